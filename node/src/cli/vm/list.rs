//! `godwit vm list`.

use std::collections::BTreeSet;

use clap::Args;
use godwit_proto::api::{Guest, Node, Page};
use godwit_proto::codes::CodedError;
use serde_json::{Value, json};

use super::{backup_status, selection};
use crate::cli::common::args::Assignment;
use crate::cli::common::resource;
use crate::cli::common::session::Session;
use crate::cli::common::text::without_kvm;

/// List VMs
#[derive(Args, Debug)]
pub(super) struct List {
    /// List only VMs on this node (name or ID)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// List only the VMs that this selects in other commands: those of the current project with this label; repeatable
    #[arg(short = 'l', long, value_name = "KEY=VALUE", value_delimiter = ',')]
    selector: Vec<Assignment>,
    /// List only VMs with these labels, in any project
    #[arg(long, value_name = "KEY=VALUE[,KEY=VALUE...]")]
    label: Option<String>,
    /// Show each VM's last good backup instead of its resources
    #[arg(long)]
    backups: bool,
    /// No effect: unlike in `virsh list` and `docker ps`, stopped VMs are always listed
    #[arg(short, long, hide = true)]
    all: bool,
}

impl List {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let node = session.find_given::<Node>(self.node.as_deref())?;
        let call = session.client.list::<Guest>().on_node(node.as_deref());
        let mut page: Page<Value> =
            session.fetch(call.with_labels(self.label.as_deref()).parse_as())?;
        if !self.selector.is_empty() {
            let selected = selection::matching(session, &self.selector)?;
            let ids = BTreeSet::from_iter(selected.iter().map(|vm| vm.id.as_str()));
            page.items
                .retain(|vm| vm["id"].as_str().is_some_and(|id| ids.contains(id)));
        }
        if self.backups {
            return session.write(json!(page), |page: &Page<Guest>| {
                backup_status::table(&page.items)
            });
        }
        resource::print_list::<Guest>(session, page)?;
        report_slow_nodes(session);
        Ok(())
    }
}

/// Names the nodes whose VMs are slow, because they lack KVM.
fn report_slow_nodes(session: &Session) {
    if !session.output.is_for_people() {
        return;
    }
    let status = session.fetch(session.client.cluster_status());
    if let Some(nodes) = status.ok().as_ref().and_then(without_kvm) {
        session.say(&format!("without KVM: {nodes}"));
    }
}
