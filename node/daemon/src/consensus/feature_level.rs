//! The leader's side of the feature level: it asks the members what they support, raises the level, and keeps out commands
//! and nodes that would leave a member unable to read the log. [`godwit_control_plane::feature_level`] has the rules.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use godwit_control_plane::feature_level::{Reports, check_new_node, list, requirement};
use godwit_control_plane::raft::Replica;
use godwit_control_plane::state::State;
use godwit_peers::peers::Peers;
use godwit_proto::api::NodeUsage;
use godwit_proto::cluster::{Command, Entry, EntryHeader, FeatureLevel, NodeCommand};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{Peer, PeerRequest, PeerResponse};
use tokio::sync::{RwLock, RwLockReadGuard};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::host::clock::now_millis;
use crate::rpc::peer::{ask, peer_of};

/// How often the leader asks the members that hold the level back.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a member has to respond. A command may wait for this, within its own three seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most members that are asked concurrently.
const MAX_CONCURRENT: usize = 64;

/// Keeps the level from rising until a node's join is applied.
pub(crate) type JoinGuard<'a> = Option<RwLockReadGuard<'a, ()>>;

/// Idle while another node leads, and once the cluster is at [`FeatureLevel::SUPPORTED`].
pub(crate) struct LevelGate {
    me: NodeId,
    replica: Replica,
    peers: Peers,
    /// `None` until this node has asked the members once.
    reports: Mutex<Option<Reports>>,
    /// Joins share it and a raise takes it alone, so that each is checked against the outcome of the other.
    raising: RwLock<()>,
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
        if self.check_reported(command).is_err() {
            // The nodes in the way may have been upgraded a moment ago.
            let _ = timeout(2 * RESPONSE_TIMEOUT, self.poll()).await;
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
        self.replica.with_state(|state| {
            let Some(needed) = requirement(state, command) else {
                return Ok(());
            };
            let reports = self.reports();
            let reports = reports.as_ref().ok_or_else(|| {
                let text = "the leader has not determined the feature levels of the nodes yet";
                CodedError::new(ErrorCode::Busy, text).with_fix("try again")
            })?;
            reports.check(state, needed)
        })
    }

    /// Raises the level whenever this node leads and all members support a higher one. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut logged = String::new();
        while self.replica.with_state(State::feature_level) < FeatureLevel::SUPPORTED {
            if self.replica.role().borrow().am_leader {
                let reports = self.poll().await;
                let (may_rise, waiting_for) = self.replica.with_state(|state| {
                    let below = reports.below(state, FeatureLevel::SUPPORTED);
                    let names: Vec<_> = below.map(|node| node.meta.name.as_str()).collect();
                    (reports.raise(state).is_some(), list(&names))
                });
                if may_rise {
                    if let Err(error) = self.raise().await {
                        tracing::info!(%error, "cannot raise the feature level; retrying");
                    }
                } else if waiting_for != logged {
                    tracing::info!(
                        nodes = waiting_for,
                        "the feature level will rise when these nodes are upgraded and running"
                    );
                    logged = waiting_for;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        std::future::pending().await
    }

    async fn raise(&self) -> Result<(), CodedError> {
        // Ask everyone again: a node may have been downgraded since it reported.
        let reports = self.survey(&Reports::default()).await;
        let _alone = self.raising.write().await;
        self.settle().await?;
        let Some(raise) = self.replica.with_state(|state| reports.raise(state)) else {
            return Ok(());
        };
        let level = raise.level;
        let entry = Entry {
            header: EntryHeader {
                now: now_millis(),
                actor: "controller".into(),
                request: None,
            },
            command: Command::RaiseLevel(raise),
        };
        let committed = self.replica.propose(entry).await;
        let committed =
            committed.map_err(|error| CodedError::from_error(ErrorCode::NoQuorum, &error))?;
        committed.response.into_result()?;
        tracing::info!(%level, "raised the cluster's feature level");
        Ok(())
    }

    /// Asks the members that are not known to support this version's level. Returns all reports.
    async fn poll(&self) -> Reports {
        let known = self.reports().clone().unwrap_or_default();
        self.survey(&known).await;
        self.reports().clone().unwrap_or_default()
    }

    /// Asks the members that `known` does not have at this version's level. Stores the responses, and returns only them.
    async fn survey(&self, known: &Reports) -> Reports {
        let members: Vec<Peer> = self.replica.with_state(|state| {
            let below = known.below(state, FeatureLevel::SUPPORTED);
            let others = below.filter(|node| node.id != self.me);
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
            self.reports().get_or_insert_default().update(state, &fresh);
        });
        fresh
    }

    async fn settle(&self) -> Result<(), CodedError> {
        let settled = self.replica.settle().await;
        settled.map_err(|error| CodedError::from_error(ErrorCode::NoQuorum, &error))
    }

    fn reports(&self) -> MutexGuard<'_, Option<Reports>> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Uses a request that every version understands.
async fn level_of(peers: Peers, node: Peer) -> Option<(NodeId, FeatureLevel)> {
    let response = ask(&peers, &node, &PeerRequest::NodeUsage, RESPONSE_TIMEOUT).await;
    let Ok(PeerResponse::Text(Some(text))) = response else {
        return None;
    };
    let usage: NodeUsage = serde_json::from_str(&text).ok()?;
    Some((node.id, usage.supported_level()))
}
