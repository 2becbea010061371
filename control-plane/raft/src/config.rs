//! The configuration of a replica.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::id::{ClusterId, NodeId};
use godwit_proto::raft::Member;
use openraft::{Config, SnapshotPolicy, StepDownPolicy};

use super::error::OpenError;
use crate::store::DEFAULT_WINDOW_BYTES;

/// The configuration of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// This node's id.
    pub node: NodeId,
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The directory of the replica's store, used by nothing else. Created if it does not exist.
    pub directory: PathBuf,
    /// The nodes that were named when this node joined, the one that admitted it first. The replica
    /// trusts them as long as its log is empty. Empty on the first node of a cluster.
    pub first: Vec<Member>,
    /// Heartbeats, elections and deadlines.
    pub timing: Timing,
    /// How much log and memory the replica keeps.
    pub limits: Limits,
}

/// The timing of a replica on fast links. [`adapt_to_round_trip`](super::adapt_to_round_trip) stretches all of it but the
/// deadline.
///
/// A follower waits for `election_max` after the leader's last heartbeat, so that the leader can
/// rely on its lead for that long, and then for a random time between `election_min` and
/// `election_max` before it stands for election. With the defaults that is 280 to 360 ms, plus a
/// few milliseconds each for the vote and for the new leader's first commit. A vote must be on the
/// voter's disk within `election_min`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The shortest interval between the leader's heartbeats. On fast links they are a fifth further apart.
    pub heartbeat: Duration,
    /// The shortest random wait before an election.
    pub election_min: Duration,
    /// The longest random wait before an election, and how long a leader can rely on its lead.
    pub election_max: Duration,
    /// How long a proposal or a read may take before it fails.
    pub deadline: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(80),
            election_min: Duration::from_millis(100),
            election_max: Duration::from_millis(180),
            deadline: Duration::from_secs(2),
        }
    }
}

impl Timing {
    /// A third of the heartbeats, and elections after about a second.
    #[must_use]
    pub fn relaxed(self) -> Self {
        Self {
            heartbeat: self.heartbeat * 3,
            election_min: self.election_min * 3,
            election_max: self.election_max * 3,
            ..self
        }
    }
}

/// How much log and memory a replica keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The number of entries after which a new snapshot is made.
    pub snapshot_entries: u64,
    /// The size of the applied commands, in bytes, after which a new snapshot is made.
    pub snapshot_bytes: usize,
    /// The number of entries that stay in the log although a snapshot covers them, for followers
    /// that are behind.
    pub kept_entries: u64,
    /// How much of the end of the log is kept in memory, in bytes.
    pub window_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            snapshot_entries: 20_000,
            snapshot_bytes: 32 << 20,
            kept_entries: 5_000,
            window_bytes: DEFAULT_WINDOW_BYTES,
        }
    }
}

/// The most entries in one message.
pub(super) const MAX_ENTRIES: u64 = 2048;
/// The most entries that a member may lack to become a voter.
pub(super) const MAX_LAG: u64 = 1000;

impl ReplicaConfig {
    pub(super) fn to_library(&self) -> Result<Arc<Config>, OpenError> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX / 4);
        let timing = &self.timing;
        let election_max = millis(timing.election_max);
        let config = Config {
            cluster_name: self.cluster.to_string(),
            heartbeat_interval: millis(timing.heartbeat),
            election_timeout_min: millis(timing.election_min),
            election_timeout_max: election_max,
            install_snapshot_timeout: 60_000,
            max_payload_entries: MAX_ENTRIES,
            replication_lag_threshold: MAX_LAG,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.limits.snapshot_entries.max(1)),
            max_in_snapshot_log_to_keep: self.limits.kept_entries,
            purge_batch_size: 256,
            removed_leader_step_down: StepDownPolicy::After(election_max),
            // `Silence` does this, with more patience.
            quorum_loss_probe_interval: None,
            // See `heartbeats`.
            enable_tick: false,
            enable_pre_vote: Some(true),
            backoff: Some("20ms 40ms 80ms ...400ms".into()),
            allow_log_reversion: Some(false),
            // The applied state is not on disk after a restart, so a restarted leader must be
            // elected again.
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        let valid = config.validate();
        valid
            .map(Arc::new)
            .map_err(|error| OpenError::Timing(error.to_string()))
    }
}
