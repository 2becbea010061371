//! Shows which node the scheduler would choose for a VM.

use godwit_proto::api::Explanation;

use crate::cli::common::table::Table;
use crate::cli::common::text::sign;

/// The nodes and their reasons, as a table.
pub(super) fn explained(explanation: &Explanation) -> String {
    let mut table = Table::new(&["NODE", "VERDICT", "LOAD", "REASON"]);
    for node in &explanation.nodes {
        table.row(vec![
            node.name.clone(),
            sign(&node.verdict),
            node.score.map_or_else(String::new, |score| {
                format!("{:.1} %", f64::from(score.load_permille) / 10.0)
            }),
            node.reasons.join("; "),
        ]);
    }
    let mut text = match &explanation.chosen {
        Some(node) => format!(
            "VM {} would be placed on node {}\n",
            explanation.guest, node.name
        ),
        None => format!("VM {} cannot be placed\n", explanation.guest),
    };
    text.push_str(&table.to_string());
    for remedy in &explanation.remedies {
        text.push_str(&format!("suggestion: {remedy}\n"));
    }
    text
}
