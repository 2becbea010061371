//! `godwit cluster ca`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use godwit_proto::api::{CaStage, CaStatus};

use crate::cli::common::confirm::Confirm;
use crate::cli::common::session::Reach;
use crate::cli::common::table::Table;
use crate::cli::common::text::age;

const REISSUE: &str = "once all nodes use the new CA, create new API tokens, client certificates and join tokens, and \
    revoke the old identities";

/// Show the nodes' certificates, or replace the cluster's certificate authority (CA) while VMs keep running
#[derive(Args, Debug)]
pub(crate) struct CaArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the nodes' certificates, and how far a replacement has come
    Status,
    /// Create a new CA and move all nodes to it; both CAs are trusted until `godwit cluster ca finish`
    Replace(Confirm),
    /// Stop trusting the old CA; client certificates and API tokens from before the replacement can no longer connect
    Finish(Confirm),
}

impl CaArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.without_project().run(|session| match &self.command {
            Command::Status => session.show(session.client.ca_status(), describe),
            Command::Replace(confirm) => {
                confirm.ask("Replace the CA? Every remote client will need a new credential.")?;
                let text = format!(
                    "replacing the CA; `godwit cluster ca status` shows the progress\n{REISSUE}\nthen run `godwit cluster ca finish`"
                );
                session.submit(session.client.replace_ca(), &text)
            }
            Command::Finish(confirm) => {
                confirm.ask("Stop trusting the old CA? Clients with old credentials can no longer connect.")?;
                let call = session.client.finish_ca_replacement();
                let line = "replaced the CA; clients need credentials that were created once all nodes used the new CA\nold API \
                     tokens stay valid until you revoke their identities\ntake a new `godwit cluster backup`: older \
                     ones restore the old CA";
                session.submit(call, line)
            }
        })
    }
}

fn describe(status: &CaStatus) -> String {
    let mut table = Table::new(&["NODE", "GENERATION", "AGE", "ROTATION", "API SHA-256"]);
    let mut nodes = Vec::from_iter(&status.nodes);
    nodes.sort_by(|one, other| crate::cli::common::by_name::compare(&one.node, &other.node));
    for node in nodes {
        table.row(vec![
            node.node.clone(),
            node.generation.to_string(),
            age(node.issued),
            if node.rotation_pending { "pending" } else { "" }.into(),
            node.api_sha256.clone(),
        ]);
    }
    let stage = match status.stage {
        CaStage::Idle => return table.to_string(),
        CaStage::Distributing => "nodes are storing the new CA",
        CaStage::Renewing => "nodes are getting certificates from the new CA",
        CaStage::Ready => {
            "all nodes use the new CA; create new client credentials, then run `godwit cluster ca finish`"
        }
    };
    let waiting = match status.waiting_for.join(", ").replace(char::is_control, " ") {
        names if names.is_empty() => names,
        names => format!("; waiting for {names}"),
    };
    format!("{stage}{waiting}\n\n{table}")
}
