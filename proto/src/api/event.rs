//! Events, and the lines of a watch.

use serde::{Deserialize, Serialize};

use super::{Named, Time};
use crate::cluster;
use crate::cluster::ObjectRef;

/// A cluster event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Event {
    /// The revision that the event produced. Several events can share a revision.
    pub revision: u64,
    /// The time of the event, according to the leader's clock.
    pub at: Time,
    /// The event type.
    pub event: EventName,
    /// The object that the event refers to.
    pub object: ObjectName,
    /// The user or component that caused the event.
    pub actor: String,
    /// A human-readable description.
    pub message: String,
}

/// An object reference: the object's kind, and its ID if there can be several objects of that kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ObjectName {
    /// The object kind: `guest`, `node`, `migration`, `pool`, `volume`, `network`, `rule`, `operation`, `lease`,
    /// `baseline`, `rebalance`, `job`, `snapshot`, `backup-target`, `backup-schedule`, `identity`,
    /// `project`, `operation-record`, `receiver` or `settings`.
    pub kind: String,
    /// The object ID. For a lease, this is the node ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<super::schema::Id>"))]
    pub id: Option<String>,
}

/// The event type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "as in `cluster::EventKind`")]
pub enum EventName {
    Created,
    Updated,
    Deleted,
    NodeReady,
    NodeLost,
    Started,
    Stopped,
    Failed,
    FailedOver,
    MigrationPrepared,
    MigrationWindowOpen,
    MigrationCompleted,
    MigrationAborted,
    Operation,
    Elected,
}

/// One line of a watch stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum WatchLine {
    /// An event.
    Event(Event),
    /// An object changed. Read the object to get its new state.
    Change {
        /// The revision that the change produced.
        revision: u64,
        /// The object.
        object: ObjectName,
        /// Whether the object was deleted.
        deleted: bool,
    },
    /// Everything up to this revision has been sent. An interrupted watch can resume from this revision.
    Heartbeat {
        /// The revision.
        revision: u64,
        /// Whether a majority of the voters is reachable, as seen by the responding node. Version `0126b1b`
        /// does not report it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        quorum: Option<bool>,
        /// The leader, as seen by the responding node.
        #[serde(default)]
        leader: Option<Named>,
    },
    /// The client missed too many changes, or the requested revision does not belong to this cluster. The client must
    /// read all objects again. The watch continues from this revision.
    Resync {
        /// The revision.
        revision: u64,
    },
}

impl From<ObjectRef> for ObjectName {
    fn from(object: ObjectRef) -> Self {
        Self {
            kind: object.kind().into(),
            id: object.id(),
        }
    }
}

impl From<cluster::EventKind> for EventName {
    fn from(kind: cluster::EventKind) -> Self {
        use cluster::EventKind;
        match kind {
            EventKind::Created => Self::Created,
            EventKind::Updated => Self::Updated,
            EventKind::Deleted => Self::Deleted,
            EventKind::NodeReady => Self::NodeReady,
            EventKind::NodeLost => Self::NodeLost,
            EventKind::Started => Self::Started,
            EventKind::Stopped => Self::Stopped,
            EventKind::Failed => Self::Failed,
            EventKind::FailedOver => Self::FailedOver,
            EventKind::MigrationPrepared => Self::MigrationPrepared,
            EventKind::MigrationWindowOpen => Self::MigrationWindowOpen,
            EventKind::MigrationCompleted => Self::MigrationCompleted,
            EventKind::MigrationAborted => Self::MigrationAborted,
            EventKind::Operation => Self::Operation,
            EventKind::Elected => Self::Elected,
        }
    }
}

impl From<&cluster::Event> for Event {
    fn from(event: &cluster::Event) -> Self {
        Self {
            revision: event.revision.get(),
            at: event.at.into(),
            event: event.kind.into(),
            object: event.object.into(),
            actor: event.actor.clone(),
            message: event.message.clone(),
        }
    }
}
