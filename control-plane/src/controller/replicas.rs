//! Proposes the changes of the [replica planner](plan::replicas()), and keeps its timers.
//!
//! The timers are not in the log, so a new leader waits the full time again before it replaces a replica.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

use godwit_proto::cluster::{
    Command, FailoverPolicy, Operation, OperationKind, ReplicaChange, ReplicaCommand, ReplicaId,
    Replication, Scheduling, Volume, VolumeBlocker, limits,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::VolumeId;

use super::in_flight::Subject;
use super::scrubs::ScrubTimers;
use super::{Controller, Tick};
use crate::health::{self, Health};
use crate::plan::{self, ReplicaFacts, replica_fault};
use crate::scheduler::Space;
use crate::state::{State, truncate_error};

/// The shortest time for which a replica on a cordoned node may be absent.
const MAINTENANCE_GRACE: Duration = Duration::from_hours(24);
/// The pause between two measurements for a volume that found no space.
const MEASURE_INTERVAL: Duration = Duration::from_secs(30);
/// The first pause between two discards of one volume's replicas. It doubles each time.
const FIRST_DISCARD_PAUSE: Duration = Duration::from_secs(1);
/// The longest such pause.
const LONGEST_DISCARD_PAUSE: Duration = Duration::from_mins(10);

/// What the controller remembers about replicas.
#[derive(Clone, Debug, Default)]
pub(super) struct Repairs {
    outages: BTreeMap<(VolumeId, ReplicaId), Outage>,
    /// The volumes that get a replica as soon as space is measured.
    unmeasured: BTreeSet<VolumeId>,
    /// When to measure again for the volumes that got none.
    postponed: BTreeMap<VolumeId, Duration>,
    /// The end and the length of the pause after each volume's last discard.
    discards: BTreeMap<VolumeId, (Duration, Duration)>,
    pub(super) scrubs: ScrubTimers,
    blocked: BTreeMap<VolumeId, CodedError>,
    /// When the next timer expires.
    pub(super) wake_at: Option<Duration>,
}

/// Lasts from a replica's first fault until it is in sync, so a resync that keeps failing does not reset it.
#[derive(Clone, Copy, Debug)]
struct Outage {
    since: Duration,
    is_maintenance: bool,
    is_overdue: bool,
}

impl Controller {
    /// Whether a new replica is waiting for [`Controller::set_space`].
    #[must_use]
    pub fn awaits_space(&self) -> bool {
        !self.repairs.unmeasured.is_empty()
    }

    pub(super) fn repair(&mut self, tick: &mut Tick<'_>) {
        let (now, state) = (tick.now, tick.state);
        self.repairs.wake_at = None;
        let mut changes = self.repairs.plan(now, state, self.space.as_ref());
        changes.retain(|one| {
            !matches!(one.change, ReplicaChange::Discard(_))
                || self.repairs.may_discard(now, one.volume)
        });
        changes.extend(self.repairs.due_scrubs(now, state));
        for change in changes {
            let subject = Subject::Volume(change.volume);
            self.propose(tick, subject, Command::Replica(change));
        }
    }
}

impl Repairs {
    /// The volumes whose replicas `drain` cannot move.
    pub(super) fn blockers(&self, state: &State, drain: &Operation) -> Vec<VolumeBlocker> {
        let OperationKind::Drain { node } = drain.kind;
        let leaving = state
            .volumes_on(node)
            .filter(|volume| drain.move_replicas || state.is_left_behind(volume, node));
        let blockers = leaving.filter_map(|volume| {
            let waiting = |found| {
                let text = format!("volume {} {found}", volume.meta.name);
                CodedError::new(ErrorCode::WrongState, text)
                    .with_fix("check that its nodes are up and can access its pool")
            };
            let error = match (&volume.replication, volume.attached) {
                _ if volume.erasing => waiting("is still being deleted"),
                (None, None) => waiting("has not been converted since the upgrade"),
                _ => self.blocked.get(&volume.id)?.clone(),
            };
            Some(VolumeBlocker {
                volume: volume.id,
                error: truncate_error(error),
            })
        });
        blockers.take(limits::MAX_BLOCKERS).collect()
    }

    fn plan(&mut self, now: Duration, state: &State, space: Option<&Space>) -> Vec<ReplicaCommand> {
        self.discards
            .retain(|_, (until, _)| now < *until + LONGEST_DISCARD_PAUSE);
        self.postponed.retain(|_, until| now < *until);
        let facts = ReplicaFacts {
            overdue: self.overdue(now, state),
            postponed: self
                .postponed
                .keys()
                .copied()
                .filter(|_| space.is_none())
                .collect(),
            vacated: None,
        };
        let mut plan = plan::replicas(state, space.unwrap_or(&Space::default()), &facts);
        let is_add = |command: &ReplicaCommand| matches!(command.change, ReplicaChange::Add(_));
        let adds = plan.commands.iter().filter(|one| is_add(one));
        let added: BTreeSet<_> = adds.map(|one| one.volume).collect();
        if space.is_some() {
            let without = &take(&mut self.unmeasured) - &added;
            self.postponed.extend(
                without
                    .into_iter()
                    .map(|volume| (volume, now + MEASURE_INTERVAL)),
            );
            self.postponed.retain(|volume, _| !added.contains(volume));
        } else {
            plan.commands.retain(|command| !is_add(command));
            // A lack of space stays the reason until the next measurement.
            plan.blocked.extend(
                added
                    .union(&facts.postponed)
                    .filter_map(|volume| self.blocked.remove_entry(volume)),
            );
            self.unmeasured = added;
        }
        plan.block_followers(state);
        self.blocked = plan.blocked;
        self.wake_at = self.postponed.values().copied().chain(self.wake_at).min();
        plan.commands
    }

    /// Whether `deadline` has passed. If not, the controller wakes up then.
    pub(super) fn has_passed(&mut self, now: Duration, deadline: Duration) -> bool {
        if now < deadline {
            self.wake_at = Some(self.wake_at.map_or(deadline, |at| at.min(deadline)));
        }
        now >= deadline
    }

    fn overdue(&mut self, now: Duration, state: &State) -> BTreeSet<(VolumeId, ReplicaId)> {
        let before = take(&mut self.outages);
        let health = Health::of(state);
        let limit = Duration::from_secs(state.settings().replication.replace_after_s.into());
        for (volume, replication) in state.volumes().filter_map(mirrored) {
            let guest = volume.attached.and_then(|guest| state.guest(guest));
            let guest = guest.filter(|guest| guest.failover != FailoverPolicy::Never);
            for replica in &replication.replicas {
                // A replica that is in sync protects nothing on a node where its VM would not work.
                let is_useless = volume.node != Some(replica.node)
                    && (health::pool_fault(state, replica.node, replica.pool).is_some()
                        || guest
                            .is_some_and(|guest| health.obstacle(guest, replica.node).is_some()));
                if !is_useless && state.is_replica_working(replica) {
                    continue;
                }
                let key = (volume.id, replica.id);
                let has_fault = is_useless || replica_fault(state, replica).is_some();
                let is_maintenance = state
                    .node(replica.node)
                    .is_some_and(|node| node.scheduling != Scheduling::Enabled);
                let known = before
                    .get(&key)
                    .copied()
                    .filter(|known| known.is_maintenance == is_maintenance);
                let new = Outage {
                    since: now,
                    is_maintenance,
                    is_overdue: false,
                };
                let Some(mut outage) = known.or(has_fault.then_some(new)) else {
                    continue;
                };
                let grace = if is_maintenance {
                    limit.max(MAINTENANCE_GRACE)
                } else {
                    limit
                };
                outage.is_overdue = !limit.is_zero()
                    && (outage.is_overdue
                        || has_fault && self.has_passed(now, outage.since + grace));
                self.outages.insert(key, outage);
            }
        }
        self.outages
            .iter()
            .filter(|(_, outage)| outage.is_overdue)
            .map(|(key, _)| *key)
            .collect()
    }

    /// Slows down the cycle of discarding and copying on a node that keeps losing its files.
    fn may_discard(&mut self, now: Duration, volume: VolumeId) -> bool {
        let (until, pause) = self.discards.get(&volume).copied().unwrap_or_default();
        let is_due = self.has_passed(now, until);
        if is_due {
            let pause = (pause * 2).clamp(FIRST_DISCARD_PAUSE, LONGEST_DISCARD_PAUSE);
            self.discards.insert(volume, (now + pause, pause));
        }
        is_due
    }
}

fn mirrored(volume: &Volume) -> Option<(&Volume, &Replication)> {
    Some((volume, volume.mirrored().filter(|_| !volume.erasing)?))
}
