//! The errors of a replica.

use std::sync::Arc;

use godwit_control_plane::state::RestoreError;
use godwit_proto::cluster::EntryError;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::raft::Member;
use openraft::errors::{Fatal, RaftError};

use super::link::MessageError;
use super::state_machine::StateMachineError;
use super::types::TypeConfig;
use crate::store::StoreError;

/// Why a replica cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The replica's store cannot be opened.
    #[error("cannot open the Raft store")]
    Store(#[source] Arc<StoreError>),
    /// The state in the store's snapshot cannot be read.
    #[error("cannot read the cluster state from the stored snapshot")]
    State(#[source] RestoreError),
    /// The configured timing is invalid.
    #[error("invalid Raft timing: {0}")]
    Timing(String),
    /// Raft refuses the content of the store.
    #[error("cannot start from the contents of the store: {0}")]
    Content(String),
}

impl OpenError {
    /// The error as users see it, with what they can do about it.
    #[must_use]
    pub fn to_coded_error(&self) -> CodedError {
        match self {
            Self::Store(error) => error.to_coded_error(),
            Self::Timing(_) => CodedError::from_error(ErrorCode::ConfigInvalid, self),
            Self::State(RestoreError::Record(error)) if error.is_from_newer_build() => {
                CodedError::from_error(ErrorCode::Store, self).with_fix(
                    "install the version that the cluster's other nodes run; the data directory is intact",
                )
            }
            Self::State(_) | Self::Content(_) => CodedError::from_error(ErrorCode::Store, self)
                .with_fix(
                    "remove this node from the cluster, move the directory aside, and join again under a new ID",
                ),
        }
    }
}

impl From<StateMachineError> for OpenError {
    fn from(error: StateMachineError) -> Self {
        match error {
            StateMachineError::Store(error) => Self::Store(error),
            StateMachineError::Restore(error) => Self::State(error),
            StateMachineError::Membership(error) => Self::Content(error.to_string()),
        }
    }
}

/// Why a new cluster was not created.
#[derive(Debug, thiserror::Error)]
pub enum InitializeError {
    /// This node has a log or has voted, so it belongs to a cluster already.
    #[error("the node already belongs to a cluster")]
    Exists,
    /// The given member is not this node.
    #[error("node {0} is not the local node")]
    OtherNode(NodeId),
    /// The replica has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The replica has stopped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stopped {
    /// The replica was shut down.
    #[error("the Raft replica was shut down")]
    Shutdown,
    /// The store or an internal check failed. The replica acknowledges nothing until it is opened
    /// again.
    #[error("the Raft replica failed: {0}")]
    Failed(String),
}

impl From<Fatal<TypeConfig>> for Stopped {
    fn from(error: Fatal<TypeConfig>) -> Self {
        match error {
            Fatal::Stopped => Self::Shutdown,
            error => Self::Failed(error.to_string()),
        }
    }
}

/// Why a peer's request was not answered.
#[derive(Debug, thiserror::Error)]
pub enum HandleError {
    /// The peer may not send this request, or the message is malformed.
    #[error("rejected a message from a peer")]
    Message(#[from] MessageError),
    /// The sender was removed from the cluster, or never was a member.
    #[error("node {0} is not a member of the cluster")]
    NotMember(NodeId),
    /// The request needs a voter, and as far as this node can find out the sender is none.
    #[error("node {0} is not a voter, according to this node and the voters that it can reach")]
    NotVoter(NodeId),
    /// The snapshot in the request cannot be read.
    #[error("rejected a snapshot from a peer")]
    Snapshot(#[from] RestoreError),
    /// The replica has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl From<RaftError<TypeConfig>> for HandleError {
    fn from(error: RaftError<TypeConfig>) -> Self {
        Self::Stopped(error.unwrap_fatal().into())
    }
}

impl From<Fatal<TypeConfig>> for HandleError {
    fn from(error: Fatal<TypeConfig>) -> Self {
        Self::Stopped(error.into())
    }
}

/// Why an entry was not committed, as far as is known.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// Another node leads, or no leader is known. The entry was not accepted.
    #[error("{}", not_leader(leader.as_ref()))]
    NotLeader {
        /// The leader, if known.
        leader: Option<Member>,
    },
    /// The leader reaches no majority of the voters. The entry was not accepted.
    #[error("no quorum: a majority of the voters is unreachable")]
    NoQuorum,
    /// The entry was accepted, but then the majority or the lead was lost. Whether the entry is, or
    /// will be, committed is not known. Retrying is safe only with the same request id.
    #[error("it is unknown whether the entry was committed")]
    Undecided,
    /// The entry cannot be encoded.
    #[error("cannot write the entry")]
    Entry(#[from] EntryError),
    /// The store failed, and the replica has stopped.
    #[error("the store failed: {0}")]
    Storage(String),
    /// The replica was shut down.
    #[error("the Raft replica was shut down")]
    Shutdown,
}

impl From<Stopped> for ProposeError {
    fn from(stopped: Stopped) -> Self {
        match stopped {
            Stopped::Shutdown => Self::Shutdown,
            Stopped::Failed(why) => Self::Storage(why),
        }
    }
}

/// Why a linearizable read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// Another node leads, or no leader is known.
    #[error("{}", not_leader(leader.as_ref()))]
    NotLeader {
        /// The leader, if known.
        leader: Option<Member>,
    },
    /// The leader reaches no majority of the voters.
    #[error("no quorum: a majority of the voters is unreachable")]
    NoQuorum,
    /// The replica has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Why a membership change failed, as far as is known.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// Another node leads, or no leader is known.
    #[error("{}", not_leader(leader.as_ref()))]
    NotLeader {
        /// The leader, if known.
        leader: Option<Member>,
    },
    /// The leader reaches no majority of the voters.
    #[error("no quorum: a majority of the voters is unreachable")]
    NoQuorum,
    /// It is not known whether the change was made. It may be half made; making it again completes
    /// it.
    #[error("it is unknown whether the membership change was committed")]
    Undecided,
    /// Another membership change is in progress.
    #[error("another membership change is in progress")]
    InProgress,
    /// The node is not a member.
    #[error("node {0} is not a member")]
    NotMember(NodeId),
    /// The node cannot become a voter yet: its log is too far behind.
    #[error("node {node} is {missing} log entries behind")]
    Lagging {
        /// The node.
        node: NodeId,
        /// The number of entries that the node lacks.
        missing: u64,
    },
    /// The change would leave no voter.
    #[error("the last voter cannot be removed")]
    LastVoter,
    /// Raft refuses the change.
    #[error("invalid membership change: {0}")]
    Refused(String),
    /// The replica has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

fn not_leader(leader: Option<&Member>) -> String {
    match leader {
        Some(leader) => format!("the leader is node {} at {}", leader.id, leader.address),
        None => "no leader is known".into(),
    }
}
