//! Aborts migrations that can never finish.

use std::time::Duration;

use godwit_proto::cluster::{
    AbortCause, Command, FailoverPolicy, Fault, Guest, Migration, MigrationCommand, MigrationPhase,
    MigrationReason, NodeState, PoolFault, PoolKind, RunIntent,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::migrate::TimeoutAction;

use super::in_flight::Subject;
use super::{Controller, Tick};
use crate::commands;
use crate::health::{self, Health};
use crate::state::State;

/// How long a target may take to become ready.
const READY_IN: Duration = Duration::from_secs(120);
/// How long a migration without a timeout may take to copy its disks.
const COPY_TIMEOUT: Duration = Duration::from_hours(24);
/// How long a lost source may take to return, and to report the end of a post-copy migration.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(300);

impl Controller {
    /// Aborts migrations that can never finish, as long as their window is closed. Once the window
    /// is open, only the source or the target can end a migration (CLU-21).
    pub(super) fn end_migrations(&mut self, tick: &mut Tick<'_>) {
        let (now, state) = (tick.now, tick.state);
        self.end_post_copies(tick);
        let prepared = state.migrations();
        let prepared: Vec<&Migration> = prepared
            .filter(|migration| migration.phase == MigrationPhase::Prepared)
            .collect();
        self.unready.retain(|id, _| {
            let migration = state.migration(*id);
            migration.is_some_and(|migration| {
                migration.phase == MigrationPhase::Prepared
                    && migration.token.is_none()
                    && !state.is_copying_disks(migration)
            })
        });
        let deadlines = std::mem::take(&mut self.copy_deadlines);
        for migration in prepared {
            if state.is_copying_disks(migration) {
                let deadline = deadlines.get(&migration.id).copied();
                self.copy_deadlines.insert(
                    migration.id,
                    deadline.unwrap_or(now + copy_timeout(migration)),
                );
            }
            if migration.token.is_none() && !state.is_copying_disks(migration) {
                self.unready.entry(migration.id).or_insert(now);
            }
            let Some(error) = self.hopeless(now, state, migration) else {
                continue;
            };
            let abort = commands::abort(migration.id, AbortCause::NotOpened, error);
            self.propose(tick, Subject::Migration(migration.id), abort);
        }
    }

    /// Reports in place of a lost source that it serves no memory (CLU-34). The VM's jobs would otherwise wait forever.
    fn end_post_copies(&mut self, tick: &mut Tick<'_>) {
        let (now, state) = (tick.now, tick.state);
        let before = std::mem::take(&mut self.source_deadlines);
        let lost = state.nodes().filter(|node| node.state == NodeState::Lost);
        for found in lost.flat_map(|node| state.served_by(node.id)) {
            // Only a VM without failover waits for the pages of a lost node.
            let may_wait = state.guest(found.guest).is_some_and(|guest| {
                guest.failover == FailoverPolicy::Never
                    && guest
                        .ownership
                        .runners()
                        .any(|(_, epoch)| epoch == found.successor)
            });
            if may_wait {
                continue;
            }
            let migration = found.id;
            let deadline = before
                .get(&migration)
                .copied()
                .unwrap_or(now + SOURCE_TIMEOUT);
            self.source_deadlines.insert(migration, deadline);
            if now >= deadline {
                let end = Command::Migration(MigrationCommand::MemoryArrived { migration });
                self.propose(tick, Subject::Migration(migration), end);
            }
        }
    }

    fn hopeless(&self, now: Duration, state: &State, migration: &Migration) -> Option<CodedError> {
        let lost = |id: NodeId| {
            state
                .node(id)
                .is_none_or(|node| node.state == NodeState::Lost)
        };
        for (end, node) in [("source", migration.source), ("target", migration.target)] {
            if lost(node) {
                let message = format!("the {end} node's lease expired");
                return Some(CodedError::new(ErrorCode::NodeNotReady, message));
            }
        }
        let guest = state.guest(migration.guest)?;
        if guest.intent == RunIntent::Stopped && !migration.offline {
            let message = "the VM is being stopped";
            return Some(CodedError::new(ErrorCode::Cancelled, message));
        }
        if let Some(message) = host_fault(state, guest, migration) {
            return Some(CodedError::new(ErrorCode::Unschedulable, message));
        }
        if self
            .copy_deadlines
            .get(&migration.id)
            .is_some_and(|deadline| now >= *deadline)
        {
            let message = format!(
                "the disks were not copied within {:?}",
                copy_timeout(migration)
            );
            let error = CodedError::new(ErrorCode::TimedOut, message);
            return Some(error.with_fix("raise the migration's timeout or its bandwidth limit"));
        }
        let since = self.unready.get(&migration.id)?;
        (now >= *since + READY_IN).then(|| {
            let seconds = READY_IN.as_secs();
            let message = format!("the target node was not ready within {seconds} s");
            CodedError::new(ErrorCode::TimedOut, message)
        })
    }

    /// When the next migration runs out of time, after `now`.
    pub(super) fn unready_deadline(&self, now: Duration) -> Option<Duration> {
        let until = self.unready.values().map(|since| *since + READY_IN);
        until
            .chain(self.copy_deadlines.values().copied())
            .chain(self.source_deadlines.values().copied())
            .filter(|until| *until > now)
            .min()
    }
}

/// The fault for which a migration would hang, or leave its VM worse off. It would also keep other VMs from leaving (HLT-10).
fn host_fault(state: &State, guest: &Guest, migration: &Migration) -> Option<String> {
    health::with_conditions(state).next()?;
    let health = Health::of(state);
    let is_source_fit = health.obstacle(guest, migration.source).is_none();
    let needs_fit_target =
        migration.reason == MigrationReason::HostFault || is_source_fit && !migration.offline;
    let hangs = |fault: &Fault| {
        matches!(
            fault,
            Fault::Pool(_, PoolFault::Hanging) | Fault::DataDirectory
        ) && health::excludes(state, guest, *fault)
    };
    let on_target = health::faults_on(state, migration.target).find(hangs);
    let on_target = on_target.or_else(|| {
        health
            .obstacle(guest, migration.target)
            .filter(|_| needs_fit_target)
    });
    if let Some(fault) = on_target {
        let cause = health::summary(state, fault);
        return Some(format!("the target node has a fault: {cause}"));
    }
    let local = health::hanging_pool(state, guest, PoolKind::Local);
    let pool = health::hanging_pool(state, guest, PoolKind::Shared)
        .or(local.filter(|_| state.is_copying_disks(migration)))?;
    let cause = health::summary(state, Fault::Pool(pool, PoolFault::Hanging));
    Some(format!("the source node has a fault: {cause}"))
}

/// The actions `post-copy` and `pause` ask for the migration to finish, so they wait for the disks.
fn copy_timeout(migration: &Migration) -> Duration {
    let terms = &migration.terms;
    let timeout = terms.timeout_ms.map_or(COPY_TIMEOUT, Duration::from_millis);
    match terms.timeout_action {
        Some(TimeoutAction::PostCopy | TimeoutAction::Pause) if !migration.offline => {
            timeout.max(COPY_TIMEOUT)
        }
        _ => timeout,
    }
}
