//! Renames a node, which reports the name in its configuration.

use godwit_proto::cluster::{Node, ObjectRef};

use super::admission::is_stand_in;
use super::{Context, Refusal, State};

impl State {
    /// Checks that a member can have `name`.
    ///
    /// # Errors
    /// Another node has it, or the cluster is below feature level 5.
    pub fn check_node_name(&self, node: &Node, name: &str) -> Result<(), Refusal> {
        if node.meta.name == name {
            return Ok(());
        }
        if !self.has_level_5() || is_stand_in(node.id, name) {
            let problem = format!("of node {} cannot be changed", node.meta.name);
            return Err(Refusal::invalid("name", problem));
        }
        self.nodes.by_name(name).map_or(Ok(()), |holder| {
            Err(Refusal::NameTaken {
                name: name.into(),
                object: ObjectRef::Node(holder.id),
            })
        })
    }

    pub(super) fn rename_node(&mut self, context: &Context<'_>, node: &mut Node, name: &str) {
        if node.meta.name == name {
            return;
        }
        let old = std::mem::replace(&mut node.meta.name, name.into());
        if let Some(mut lease) = self.lease(node.id).cloned() {
            // Its revision stays, because that dates the lease's last grant or expiry.
            lease.meta.name = name.into();
            self.leases.insert(node.id, lease);
        }
        let message = format!("node {old} was renamed to {name}");
        self.updated(context, ObjectRef::Node(node.id), message);
    }
}
