//! The leader's side of the feature level: it asks the members what they support, raises the level, and keeps out commands
//! and nodes that would leave a member unable to read the log. [`godwit_control_plane::feature_level`] has the rules.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_control_plane::feature_level::{
    LOCAL_VOLUMES, Reports, Requirement, check_new_node, list, requirement,
};
use godwit_control_plane::state::State;
use godwit_peers::peers::Peers;
use godwit_proto::api::NodeUsage;
use godwit_proto::cluster::{Command, FeatureLevel, NodeCommand, NodeState};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{Peer, PeerRequest};
use godwit_raft::Replica;
use tokio::sync::{RwLock, RwLockReadGuard};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::rpc::peer::{ask_for_document, peer_of};
use crate::threads::locked;

/// How often the leader asks the members while the level could rise.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Added for each member, which limits a large cluster to 100 requests per second.
const POLL_INTERVAL_PER_NODE: Duration = Duration::from_millis(10);
/// How long a member has to respond. A command may wait for this, within its own three seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a node below level 3 looks for members of an unsupported release.
const RELEASE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The most members that are asked concurrently.
const MAX_CONCURRENT: usize = 64;

/// Keeps the level from rising until a node's join is applied.
pub(crate) type JoinGuard<'a> = Option<RwLockReadGuard<'a, ()>>;

/// Idle while another node leads, and once the cluster is at [`FeatureLevel::SUPPORTED`].
pub(crate) struct LevelGate {
    me: NodeId,
    replica: Replica,
    peers: Peers,
    /// `None` until this node has asked the members, as their leader.
    reports: Mutex<Option<Reports>>,
    /// Joins share it and a raise takes it alone, so that each is checked against the outcome of the other.
    raising: RwLock<()>,
}

/// Whether the operator keeps the level from rising, so that the nodes can still be downgraded.
pub(super) fn is_held() -> bool {
    std::env::var_os("GODWIT_HOLD_FEATURE_LEVEL").is_some_and(|value| value == "1")
}

impl LevelGate {
    pub(crate) fn new(me: NodeId, replica: Replica, peers: Peers) -> Arc<Self> {
        Arc::new(Self {
            me,
            replica,
            peers,
            reports: Mutex::default(),
            raising: RwLock::default(),
        })
    }

    /// Checks a command that the leader is about to write for a node that supports up to `proposer`.
    ///
    /// # Errors
    /// A member could not read the command, or the joining node could not read the log.
    pub(crate) async fn check(
        &self,
        command: &Command,
        proposer: FeatureLevel,
    ) -> Result<JoinGuard<'_>, CodedError> {
        let needed = self.replica.with_state(|state| requirement(state, command));
        if needed.is_some() {
            // A node may have been upgraded or downgraded a moment ago.
            let _ = timeout(2 * RESPONSE_TIMEOUT, self.survey()).await;
            self.check_reported(command)?;
        }
        let Command::Node(NodeCommand::Join { report, .. }) = command else {
            return Ok(None);
        };
        if self
            .replica
            .with_state(|state| state.node(report.id).is_some())
        {
            return Ok(None);
        }
        let guard = self.raising.read().await;
        if proposer < FeatureLevel::SUPPORTED {
            // A raise whose outcome was unknown in time may still be applied.
            self.settle().await?;
        }
        self.replica
            .with_state(|state| check_new_node(state, proposer))?;
        Ok(Some(guard))
    }

    /// Checks a command against the latest reports, without waiting for any node.
    ///
    /// # Errors
    /// A member could not read the command, or the members have not been asked yet.
    pub(crate) fn check_reported(&self, command: &Command) -> Result<(), CodedError> {
        let needed = self.replica.with_state(|state| requirement(state, command));
        needed.map_or(Ok(()), |needed| self.check_requirement(needed))
    }

    /// Why no VM with local volumes may migrate, while the level is too low for that.
    pub(crate) fn volume_blocker(&self) -> Option<CodedError> {
        let error = self.check_requirement(LOCAL_VOLUMES).err();
        error.filter(|error| error.code() == ErrorCode::FeatureLevel)
    }

    fn check_requirement(&self, needed: Requirement) -> Result<(), CodedError> {
        self.replica.with_state(|state| {
            if needed.level <= state.feature_level() {
                return Ok(());
            }
            let reports = locked(&self.reports);
            let reports = reports.as_ref().ok_or_else(|| {
                let text = "the leader has not determined the feature levels of the nodes yet";
                CodedError::new(ErrorCode::Busy, text).with_fix("try again")
            })?;
            reports.check(state, needed)
        })
    }

    /// Raises the level whenever this node leads and all members support a higher one. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut logged, mut check_at) = (String::new(), Instant::now());
        while self.replica.with_state(State::feature_level) < FeatureLevel::SUPPORTED {
            // Not only on the leader, which may be such a member. They keep their leases and votes, so their VMs keep running.
            if self.replica.with_state(State::feature_level) < FeatureLevel::COMMITTED
                && Instant::now() >= check_at
            {
                check_at = Instant::now() + RELEASE_CHECK_INTERVAL;
                let reports = self.survey().await;
                if let Err(error) = self
                    .replica
                    .with_state(|state| reports.check_supported(state))
                {
                    tracing::error!(%error, fix = error.fix, "cannot upgrade this cluster while it runs");
                }
            }
            if self.replica.role().borrow().am_leader {
                let reports = self.survey().await;
                let waiting_for = self.replica.with_state(|state| {
                    let below = reports.below(state, FeatureLevel::SUPPORTED);
                    list(&Vec::from_iter(below.map(|node| node.meta.name.as_str())))
                });
                if !waiting_for.is_empty() && waiting_for != logged {
                    tracing::info!(
                        nodes = waiting_for,
                        "the feature level will rise when these nodes are upgraded and running"
                    );
                    logged = waiting_for;
                }
                if let Err(error) = self.raise(&reports).await {
                    tracing::info!(%error, "cannot raise the feature level; retrying");
                }
            } else {
                // They would be outdated by the time that this node leads again.
                *locked(&self.reports) = None;
            }
            let members = self.replica.with_state(|state| state.nodes().len());
            tokio::time::sleep(POLL_INTERVAL + POLL_INTERVAL_PER_NODE * members as u32).await;
        }
        std::future::pending::<()>().await;
    }

    /// Raises the level as far as `reports` allow, which must be fresh.
    async fn raise(&self, reports: &Reports) -> Result<(), CodedError> {
        let possible = || {
            let voters = self.replica.role().borrow().voters.clone();
            self.replica
                .with_state(|state| reports.raise(state, &voters))
        };
        if is_held() || possible().is_none() {
            return Ok(());
        }
        let _alone = self.raising.write().await;
        self.settle().await?;
        let Some(raise) = possible() else {
            return Ok(());
        };
        let level = raise.level;
        let entry = super::leader::entry(Command::RaiseLevel(raise));
        let committed = self.replica.propose(entry).await;
        let committed =
            committed.map_err(|error| CodedError::from_error(ErrorCode::NoQuorum, &error))?;
        committed.response.into_result()?;
        tracing::info!(%level, "raised the cluster's feature level");
        Ok(())
    }

    /// Asks the members for their levels. Stores the responses, and returns only them.
    async fn survey(&self) -> Reports {
        let members: Vec<Peer> = self.replica.with_state(|state| {
            // A lost node would only delay the command that waits for this.
            let others = state
                .nodes()
                .filter(|node| node.id != self.me && node.state != NodeState::Lost);
            others.flat_map(|node| peer_of(state, node.id)).collect()
        });
        let mut fresh = Reports::default();
        fresh.insert(self.me, FeatureLevel::SUPPORTED);
        let mut members = members.into_iter();
        let mut requests = JoinSet::new();
        loop {
            for member in members.by_ref().take(MAX_CONCURRENT - requests.len()) {
                requests.spawn(level_of(self.peers.clone(), member));
            }
            match requests.join_next().await {
                Some(Ok(Some((node, level)))) => fresh.insert(node, level),
                Some(_) => {}
                None => break,
            }
        }
        self.replica.with_state(|state| {
            locked(&self.reports)
                .get_or_insert_default()
                .update(state, &fresh);
        });
        fresh
    }

    async fn settle(&self) -> Result<(), CodedError> {
        let settled = self.replica.settle().await;
        settled.map_err(|error| CodedError::from_error(ErrorCode::NoQuorum, &error))
    }
}

/// Uses a request that every version understands.
async fn level_of(peers: Peers, node: Peer) -> Option<(NodeId, FeatureLevel)> {
    let usage = ask_for_document(&peers, &node, &PeerRequest::NodeUsage, RESPONSE_TIMEOUT);
    let usage: NodeUsage = usage.await.ok()?;
    Some((node.id, usage.supported_level()))
}
