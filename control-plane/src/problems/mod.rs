//! The list of problems that notifications, the API, `godwit cluster status` and the dashboard share
//! (`docs/spec/notifications.md`).
//!
//! ```text
//! node: findings --> State --> of_cluster --+--> summarize --> API
//! node: its own view --------> of_node -----+--> Outbox --> notification --> receiver
//! ```

mod backups;
mod cluster;
mod episode;
mod health;
mod hosts;
mod outbox;
#[cfg(test)]
mod tests;
mod text;

use godwit_proto::api::{ProblemKind, Standing};
use godwit_proto::cluster::{Alert, Object, ObjectRef, ProblemKey};
use godwit_proto::id::NodeId;

pub use cluster::of_cluster;
pub use episode::Episode;
pub use hosts::{HostFacts, findings};
pub use outbox::{Batch, Outbox, quorum_delay};
pub use text::{notification, one_line, summarize};

/// One problem of one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Its identity.
    pub key: ProblemKey,
    /// What messages call the object.
    pub name: String,
    /// The cause. It can name host paths and the objects of any project.
    pub detail: String,
}

impl Problem {
    /// A problem without details.
    #[must_use]
    pub fn new(kind: ProblemKind, object: ObjectRef, name: &str) -> Self {
        let part = String::new();
        Self {
            key: ProblemKey { kind, object, part },
            name: name.into(),
            detail: String::new(),
        }
    }

    /// What is remembered once it is sent.
    #[must_use]
    pub fn to_alert(&self) -> Alert {
        Alert {
            key: self.key.clone(),
            name: self.name.clone(),
        }
    }

    fn of<T: Object>(kind: ProblemKind, object: &T) -> Self {
        Self::new(kind, T::REFERENCE(object.id()), &object.meta().name)
    }

    /// Limits the problem to a node or a backup target.
    fn on(mut self, noun: &str, name: &str) -> Self {
        self.name = format!("{} on {noun} {name}", self.name);
        self.key.part = name.into();
        self
    }

    fn because(mut self, detail: &str) -> Self {
        self.detail = detail.into();
        self
    }
}

/// What a node knows about its own part in the cluster.
#[derive(Clone, Copy, Debug)]
pub struct NodeView<'a> {
    /// The node.
    pub id: NodeId,
    /// Its name.
    pub name: &'a str,
    /// Whether it reaches a majority of the voters.
    pub has_quorum: bool,
    /// The number of voters.
    pub voters: usize,
    /// Whether it is a member.
    pub standing: Standing,
    /// Why it cannot leave, or is not a member.
    pub held_up: Option<&'a str>,
    /// Why it cannot write its store.
    pub fault: Option<&'a str>,
}

/// The problem of a node that the state cannot have.
#[must_use]
pub fn of_node(view: &NodeView<'_>) -> Option<Problem> {
    let problem = |kind| Problem::new(kind, ObjectRef::Node(view.id), view.name);
    let held_up = view.held_up.unwrap_or_default();
    Some(match (view.fault, view.standing) {
        (Some(fault), _) => problem(ProblemKind::StoreFailed).because(fault),
        (_, Standing::Invited | Standing::Left | Standing::Removed) => {
            problem(ProblemKind::NotMember).because(held_up)
        }
        _ if !view.has_quorum => {
            let detail = format!(
                "it must reach {} of {} voters whose disks work",
                view.voters / 2 + 1,
                view.voters
            );
            problem(ProblemKind::NoQuorum).because(&detail)
        }
        (_, Standing::Leaving) => problem(ProblemKind::Leaving).because(held_up),
        (_, Standing::Member) => return None,
    })
}
