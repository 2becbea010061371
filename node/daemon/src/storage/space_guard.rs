//! Keeps migrations from filling this node's pools, and supplies the leader's drains with measurements.
//!
//! Placement works with figures that may be old or missing, and two nodes may place migrations concurrently. So the
//! target decides: before it publishes the token that lets the source send, and repeatedly while data arrives. It checks
//! that the *rest* of the data fits, so a migration is aborted as soon as it is bound to reach the reserve.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::controller::needs_space;
use godwit_control_plane::scheduler::{Space, has_local_volumes};
use godwit_control_plane::state::State;
use godwit_proto::cluster::{
    AbortCause, Command, Migration, MigrationCommand, MigrationPhase, Owner,
};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{MigrationId, NodeId};
use godwit_raft::Replica;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::consensus::cluster_log::ClusterLog;
use crate::consensus::leader::Leadership;
use crate::host::poll::next_poll;
use crate::rpc::vm_requests::VmRequests;

/// The pause between two checks of the migrations to this node.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between two measurements for drains.
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause between two checks whether a drain needs measurements.
const IDLE_INTERVAL: Duration = Duration::from_millis(20);
/// How long this node's replica may take to learn of a migration, and the log to commit an abort.
const LOG_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the partial copy of an aborted migration takes to be deleted.
const CLEANUP_TIME: Duration = Duration::from_secs(1);

/// Checks migrations against the free space of their target.
pub(crate) struct SpaceGuard {
    me: NodeId,
    log: Arc<ClusterLog>,
    requests: Arc<VmRequests>,
}

impl SpaceGuard {
    pub(crate) fn new(me: NodeId, log: Arc<ClusterLog>, requests: Arc<VmRequests>) -> Arc<Self> {
        Arc::new(Self { me, log, requests })
    }

    /// Passes on a command of the agent. If it would admit a migration whose volumes do not fit, returns its abort.
    pub(crate) async fn screen(&self, command: Command) -> Command {
        let Command::Migration(MigrationCommand::TargetReady { migration: id, .. }) = command
        else {
            return command;
        };
        let knows = |state: &State| state.migration(id).is_some();
        self.log.learn(LOG_TIMEOUT, knows).await;
        let copies = |state: &State| self.arriving(state).iter().any(|one| one.id == id);
        if !self.log.with_state(copies) {
            return command;
        }
        let space = self.measure_arrivals().await;
        let checked = self.log.with_state(|state| {
            let Some(migration) = state.migration(id) else {
                return Ok(());
            };
            let precedes = |other: &Migration| other.token.is_some() || age(other) < age(migration);
            space.check_rest(state, migration, precedes)
        });
        match checked {
            Ok(()) => command,
            Err(error) => abort(id, error),
        }
    }

    /// Aborts migrations to this node that no longer fit, the newest first, as long as the daemon runs.
    pub(crate) async fn watch_arrivals(self: Arc<Self>) {
        // The revision at which nothing was arriving.
        let mut idle_at = None;
        loop {
            next_poll(CHECK_INTERVAL).await;
            idle_at = self.log.with_state(|state| {
                let revision = state.revision();
                (idle_at == Some(revision) || self.arriving(state).is_empty()).then_some(revision)
            });
            if idle_at.is_some() {
                continue;
            }
            let space = self.measure_arrivals().await;
            let found = self.log.with_state(|state| {
                let mut copying = self.arriving(state);
                // Once the window is open, nearly everything is copied and the log accepts no abort from here.
                copying.retain(|one| {
                    one.phase == MigrationPhase::Prepared && one.token.is_some()
                        || state.is_copying_disks(one)
                });
                copying.sort_by_key(|one| age(one));
                copying.into_iter().rev().find_map(|one| {
                    let checked = space.check_rest(state, one, |other| age(other) < age(one));
                    Some((one.id, checked.err()?))
                })
            });
            let Some((migration, error)) = found else {
                continue;
            };
            tracing::warn!(%error, %migration, "aborting a migration that would fill up a pool on this node");
            let aborted = timeout(
                LOG_TIMEOUT,
                self.log.propose_as_node(abort(migration, error)),
            );
            // The source keeps sending without a quorum, so it is asked directly.
            if !matches!(aborted.await, Ok(Ok(_)))
                && let Err(error) = self.requests.cancel(migration).await
            {
                tracing::warn!(%error, %migration, "cannot abort the migration; retrying");
                continue;
            }
            sleep(CLEANUP_TIME).await;
        }
    }

    /// Measures all nodes for the controller while this node leads and a drain, a restore or a new replica needs space.
    pub(crate) async fn supply_drains(
        self: Arc<Self>,
        replica: Replica,
        leadership: Arc<Leadership>,
    ) {
        let mut changes = replica.changes();
        loop {
            changes.borrow_and_update();
            let leads = replica.role().borrow().am_leader;
            if leads && (leadership.awaits_space() || replica.with_state(needs_space)) {
                let all = |state: &State| state.nodes().map(|node| node.id).collect();
                leadership.set_space(Some(self.measure(all).await));
                sleep(DRAIN_INTERVAL).await;
            } else {
                leadership.set_space(None);
                sleep(IDLE_INTERVAL).await;
                let changed = tokio::select! {
                    changed = timeout(DRAIN_INTERVAL, changes.changed()) => changed,
                    () = leadership.space_requested.notified() => continue,
                };
                // Fails immediately after the replica has stopped.
                if let Ok(Err(_)) = changed {
                    sleep(DRAIN_INTERVAL).await;
                }
            }
        }
    }

    /// The unfinished migrations that copy volumes to this node.
    fn arriving<'a>(&self, state: &'a State) -> Vec<&'a Migration> {
        let arriving = state
            .guests_on(self.me)
            .filter_map(|guest| match guest.ownership.owner {
                Owner::Moving(handoff)
                    if handoff.target == self.me
                        && !handoff.is_in_place()
                        && has_local_volumes(state, guest) =>
                {
                    state.migration(handoff.migration)
                }
                _ => None,
            });
        let offline = state
            .offline_migrations()
            .filter(|one| one.target == self.me);
        arriving.chain(offline).collect()
    }

    async fn measure_arrivals(&self) -> Space {
        self.measure(|state| {
            let sources = self.arriving(state).into_iter().map(|one| one.source);
            sources.chain([self.me]).collect()
        })
        .await
    }

    async fn measure(&self, nodes: impl FnOnce(&State) -> BTreeSet<NodeId>) -> Space {
        let (mut space, nodes) = self
            .log
            .with_state(|state| (Space::before(state), nodes(state)));
        let mut asked = JoinSet::new();
        for node in nodes {
            let requests = self.requests.clone();
            asked.spawn(async move { (node, requests.host_usage(node).await) });
        }
        while let Some(response) = asked.join_next().await {
            // Without its own fresh figures this node cannot tell how much has arrived.
            if let Ok((node, Some(usage))) = response
                && (node != self.me || usage.space.is_some())
            {
                space.add(node, &usage);
            }
        }
        space
    }
}

/// Orders migrations from the oldest to the newest.
const fn age(migration: &Migration) -> (u64, MigrationId) {
    (migration.meta.created.as_millis(), migration.id)
}

/// The command that aborts a migration whose window is closed.
pub(crate) const fn abort(migration: MigrationId, error: CodedError) -> Command {
    Command::Migration(MigrationCommand::Abort {
        migration,
        cause: AbortCause::NotOpened,
        error,
    })
}
