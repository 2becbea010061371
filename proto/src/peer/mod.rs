//! The messages between the nodes of a cluster, over QUIC with mutual TLS.
//!
//! Each request has a stream of its own: one frame in each direction. The transport authenticates the
//! sender by a certificate of the cluster's authority; only the sender of a [`PeerRequest::Join`] has
//! none yet. Data with a format of its own (log entries, Raft messages, heartbeats) is embedded as
//! bytes, with its own checksums and versions.

mod history;
mod request;
mod response;
mod standby;

pub use history::{HistoryPoint, HistoryQuery, HistoryRequest, Measurement, SeriesId};
pub use request::{
    CloneRequest, CloneStep, DataRequest, FlowQuery, JoinRequest, LeaderRequest, NewVolume,
    PeerRequest, Relayed, RelayedNotification, VolumeSource,
};
pub use response::{Joined, Peer, PeerResponse};
pub use standby::{StandbyFinding, StandbyQuery};

pub use crate::message::MessageError;

use crate::frame::{FrameKind, Limits};
use crate::message::message;
use crate::version::VersionRange;

/// The versions of this protocol that this build speaks.
pub const VERSIONS: VersionRange = match VersionRange::new(1, 1) {
    Ok(versions) => versions,
    Err(_) => panic!("the oldest version is not above the newest"),
};

/// The longest message, in bytes of payload: a batch of log entries or a chunk of a snapshot.
pub const MAX_MESSAGE_BYTES: u32 = 8 << 20;

/// The limits for messages in both directions.
pub const LIMITS: Limits = Limits {
    versions: VERSIONS,
    max_payload_bytes: MAX_MESSAGE_BYTES,
};

message!(PeerRequest, FrameKind::PeerRequest, LIMITS);
message!(PeerResponse, FrameKind::PeerResponse, LIMITS);
