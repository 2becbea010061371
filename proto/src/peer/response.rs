//! The responses between nodes.

use rkyv::{Archive, Deserialize, Serialize};

use crate::codes::CodedError;
use crate::field::{self, Optional};
use crate::id::{NodeId, Revision};

/// A response of a node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PeerResponse {
    /// The request was carried out.
    Done,
    /// The machine is now a node.
    Joined(Joined),
    /// The reply of a replica.
    Raft(Vec<u8>),
    /// The result of the entry: a [`crate::cluster::Response`] record.
    Proposed(Vec<u8>),
    /// The revision.
    Revision(Revision),
    /// The answer to a heartbeat.
    Heartbeat(Vec<u8>),
    /// JSON, if there is any data.
    Text(Option<String>),
    /// A process of the responding node waits for a source.
    Awaiting {
        /// The address and port at which it listens.
        address: String,
        /// The token that the source needs.
        token: String,
    },
    /// The responding node does not lead; perhaps this node does.
    NotLeader(Option<Peer>),
    /// The request failed.
    Error(CodedError),
    /// What the responding node has found out about a broken checkpoint stream, if anything.
    Standby(Option<super::StandbyFinding>),
}

/// What a machine needs to run as a node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The id of the node.
    pub node: NodeId,
    /// The certificate of the cluster's authority, DER.
    pub authority: Vec<u8>,
    /// The certificate of the node, DER.
    pub certificate: Vec<u8>,
    /// Nodes that it can connect to.
    pub peers: Vec<Peer>,
    /// Confirms that the machine may be a witness. Released versions ignore that part of the request.
    #[rkyv(with = Optional<{ field::name("joined.witness") }>)]
    pub witness: bool,
    /// The certificate of the CA that issued `certificate`, if that CA has replaced `authority`.
    #[rkyv(with = Optional<{ field::name("joined.issuer") }>)]
    pub issuer: Option<Vec<u8>>,
}

/// A node and its address.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// The node.
    pub id: NodeId,
    /// Host and port.
    pub address: String,
}
