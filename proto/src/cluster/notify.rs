//! Receivers of notifications, and what they have been sent (`docs/spec/notifications.md`).

use rkyv::{Archive, Deserialize, Serialize};

use super::{FeatureLevel, Meta, Object, ObjectRef};
use crate::api::{ProblemKind, ReceiverType};
use crate::id::{NodeId, PoolId, ReceiverId, Timestamp};
use crate::record::Kind;
use crate::{api, record};

/// A webhook or a mail server that is notified of problems.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Receiver {
    /// Its ID.
    pub id: ReceiverId,
    /// Name and age.
    pub meta: Meta,
    /// Its address and credentials.
    pub endpoint: SealedEndpoint,
    /// The problems that it was notified of, and not yet of their end, sorted by key.
    pub alerts: Vec<Alert>,
    /// The problems that could not be delivered yet. They are sent even if they have ended.
    pub owed: Vec<Alert>,
    /// The number of recorded deliveries.
    pub messages: u64,
    /// Why the last delivery failed.
    pub error: Option<String>,
}
record!(Receiver, Kind::Receiver, version = 1);

impl Receiver {
    /// The most alerts of one kind for a receiver, and the most that one message raises or resolves.
    pub const MAX_ALERTS: usize = 1000;
}

impl Object for Receiver {
    type Id = ReceiverId;
    type Document = api::Receiver;
    const REFERENCE: fn(ReceiverId) -> ObjectRef = ObjectRef::Receiver;
    const PLURAL: &str = "receivers";
    const MAX: usize = 16;
    const REQUIRES: Option<(FeatureLevel, &str)> =
        Some((FeatureLevel::OPERATIONS, "sending notifications"));

    fn id(&self) -> ReceiverId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

/// An encrypted [`api::CreateReceiver`]. Its key is not in the log, which workers read.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SealedEndpoint {
    /// The protocol.
    pub kind: ReceiverType,
    /// The SHA-256 of the key.
    pub key_digest: [u8; 32],
    /// The JSON document, encrypted with ChaCha20-Poly1305.
    pub ciphertext: Vec<u8>,
}

/// The identity of a problem, which survives renames and changes of its details.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProblemKey {
    /// What is wrong.
    pub kind: ProblemKind,
    /// The affected object.
    pub object: ObjectRef,
    /// Distinguishes the problems of one object, such as those of a pool on several nodes.
    pub part: String,
}

/// A problem that was sent.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Alert {
    /// Which problem.
    pub key: ProblemKey,
    /// What the message called the object, which may be gone when the problem is resolved.
    pub name: String,
}

/// A problem that only a node can see.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostFinding {
    /// A pool has little free space.
    PoolFilling(PoolId),
    /// The certificate of the node's dashboard expires at this time.
    DashboardCertificate(Timestamp),
    /// The certificate that the client with this name has presented last expires at this time.
    ClientCertificate(String, Timestamp),
    /// The last of the certificates that verify the receiver with this name expires at this time. Requires feature level 5.
    ReceiverCertificate(String, Timestamp),
    /// The same for the node's OpenID Connect provider. Requires feature level 5.
    ProviderCertificate(Timestamp),
    /// A pool that has little free space will be full at about this time. Requires feature level 5.
    PoolFullAt(Box<(PoolId, Timestamp)>),
}

impl HostFinding {
    /// The most findings of a node.
    pub const MAX: usize = 256;

    /// Whether releases below feature level 5 cannot read it.
    #[must_use]
    pub const fn needs_level_5(&self) -> bool {
        matches!(
            self,
            Self::ReceiverCertificate(..) | Self::ProviderCertificate(_) | Self::PoolFullAt(..)
        )
    }
}

/// Commands about notifications. They require feature level 4.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum NotifyCommand {
    /// Create a receiver with this name.
    Create(ReceiverId, String, SealedEndpoint),
    /// Delete a receiver.
    Delete(ReceiverId),
    /// A receiver has accepted a message.
    Delivered {
        /// The receiver.
        receiver: ReceiverId,
        /// Its [`Receiver::messages`] when the message was composed.
        after: u64,
        /// The new problems.
        raised: Vec<Alert>,
        /// The problems that have ended.
        resolved: Vec<ProblemKey>,
    },
    /// A delivery has failed for this reason.
    Failed(ReceiverId, String),
    /// Replace the findings of a node.
    Report(NodeId, Vec<HostFinding>),
    /// Replace [`Receiver::owed`], if [`Receiver::messages`] still has this value.
    Owe(ReceiverId, u64, Vec<Alert>),
    /// Replace the endpoint of a receiver, if it still has the key with this digest. Requires feature level 5.
    Change(ReceiverId, Box<([u8; 32], SealedEndpoint)>),
}
record!(NotifyCommand, Kind::NotifyCommand, version = 1);
