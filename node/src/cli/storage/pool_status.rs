//! What the nodes report about a local pool.

use godwit_proto::api::Pool;

use crate::cli::common::text::names;

/// Whether a pool shares blocks, or on which nodes it does. Empty if that is unknown.
pub(crate) fn block_sharing(pool: &Pool) -> String {
    let available = pool
        .status
        .iter()
        .filter(|status| pool.nodes.contains(&status.node));
    let sharing = available.clone().filter(|status| status.shares_blocks);
    let sharing: Vec<_> = sharing.map(|status| status.node.clone()).collect();
    match available.count() {
        0 => String::new(),
        all if all == sharing.len() => "yes".into(),
        _ if sharing.is_empty() => "no".into(),
        _ => format!("only on {}", names(&sharing, ",")),
    }
}
