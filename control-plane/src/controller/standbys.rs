//! Gives a standby to each VM that wants one, and drops those that never get ready.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_proto::cluster::{FailoverPolicy, Guest, GuestControl, StandbyChange, StandbyCommand};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, NodeId, Revision, Timestamp};

use super::in_flight::Subject;
use super::{Controller, Tick};
use crate::scheduler::Inventory;
use crate::state::State;
use crate::{commands, plan};

/// How long a node may take to create a standby's process.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The wait after the second loss in a row, which doubles with each further one. It is also the least time between two
/// assignments.
const FIRST_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// A standby that took over has worked, so the next one is worth having soon.
const MAX_BACKOFF_AFTER_TAKEOVER: Duration = Duration::from_secs(4);
/// How long an armed standby may take to propose its takeover once the primary's lease has expired, before the VM boots instead.
/// After an outage, its node may still be reconnecting.
const TAKEOVER_TIME: Duration = Duration::from_secs(5);
/// How often to check whether a suspected node has responded.
const SUSPECT_POLL: Duration = Duration::from_millis(100);

/// What a leader remembers about standbys. Its successor starts all waits again.
#[derive(Clone, Debug, Default)]
pub(super) struct Standbys {
    /// The epoch of each VM's latest standby, and when it was first seen.
    assigned: BTreeMap<GuestId, (Epoch, Duration)>,
    /// The cluster time of each VM's latest loss, and when it was first seen.
    lost: BTreeMap<GuestId, (Timestamp, Duration)>,
    /// For each VM with an armed standby and a lost node: the revision of that node's lease, and when it was first seen.
    lost_primaries: BTreeMap<GuestId, (Revision, Duration)>,
    /// The cluster time at which each node last reported that its daemon has just started.
    pub(super) restarted: BTreeMap<NodeId, Timestamp>,
    pub(super) wake_at: Option<Duration>,
}

impl Standbys {
    /// Starts the time in which the standbys of lost nodes can take over.
    pub(super) fn note_lost_primaries(&mut self, now: Duration, state: &State) {
        let lost = state.standby_guests().filter_map(|guest| {
            let standby = guest
                .standby()
                .filter(|it| it.is_armed && !state.holds_lease(it.primary))?;
            let revision = state.lease(standby.primary)?.meta.revision;
            let since = first_seen(&mut self.lost_primaries, guest.id, revision, now);
            Some((guest.id, (revision, since)))
        });
        self.lost_primaries = lost.collect();
    }

    /// Until when a VM must not boot, because its standby may take over.
    pub(super) fn takeover_deadline(&self, guest: &Guest) -> Option<Duration> {
        let (_, since) = self.lost_primaries.get(&guest.id)?;
        Some(*since + TAKEOVER_TIME)
    }

    /// Whether `deadline` has passed. If not, the controller wakes then.
    fn has_passed(&mut self, deadline: Duration, now: Duration) -> bool {
        if now < deadline {
            self.wake(deadline);
        }
        now >= deadline
    }

    fn wake(&mut self, at: Duration) {
        self.wake_at = Some(self.wake_at.map_or(at, |other| other.min(at)));
    }

    /// The earliest time for a VM's next standby.
    fn backoff_end(&mut self, guest: &Guest, now: Duration) -> Duration {
        let earliest = self
            .assigned
            .get(&guest.id)
            .map_or(now, |(_, at)| *at + FIRST_BACKOFF);
        let Some(loss) = guest
            .controls
            .standby
            .last_loss
            .as_ref()
            .filter(|loss| loss.streak > 1)
        else {
            return earliest;
        };
        let longest = if loss.error.is_some() {
            MAX_BACKOFF
        } else {
            MAX_BACKOFF_AFTER_TAKEOVER
        };
        let wait = (FIRST_BACKOFF * (1_u32 << (loss.streak - 2).min(16))).min(longest);
        earliest.max(first_seen(&mut self.lost, guest.id, loss.at, now) + wait)
    }
}

impl Controller {
    pub(super) fn assign_standbys(&mut self, tick: &mut Tick<'_>) {
        let (now, state) = (tick.now, tick.state);
        let is_wanted = |id: &GuestId| state.guest(*id).is_some_and(Guest::wants_standby);
        self.standbys.assigned.retain(|id, _| is_wanted(id));
        self.standbys.lost.retain(|id, _| is_wanted(id));
        self.standbys
            .restarted
            .retain(|id, _| state.node(*id).is_some());
        self.standbys.wake_at = None;
        let current = state.standby_guests().filter_map(Guest::standby);
        let mut seeding: Vec<NodeId> = current
            .filter(|one| !one.is_armed)
            .map(|one| one.primary)
            .collect();
        let mut inventory = None;
        for guest in state.standby_guests() {
            let mut command = self
                .confirm_loss(guest)
                .or_else(|| self.drop_unready(now, guest));
            if command.is_none()
                && guest.standby().is_none()
                && let Ok((primary, _)) = state.check_can_seed(guest)
                // Seeding loads the link like a migration.
                && seeding.iter().filter(|node| **node == primary).count() < state.settings().migrations_per_node as usize
            {
                let inventory = inventory.get_or_insert_with(|| state.inventory().clone());
                command = self.place_standby(now, state, inventory, guest);
                seeding.extend(command.is_some().then_some(primary));
            }
            if let Some(command) = command {
                let command = commands::control(guest.id, GuestControl::Standby(Box::new(command)));
                self.propose(tick, Subject::Guest(guest.id), command);
            }
        }
    }

    /// The state cannot see a power cut that is over before the lease expires.
    fn confirm_loss(&self, guest: &Guest) -> Option<StandbyCommand> {
        let loss = guest.controls.standby.last_loss.as_ref()?;
        let restarted = *self.standbys.restarted.get(&loss.node)?;
        (loss.streak > 0 && restarted >= loss.at).then_some(StandbyCommand {
            epoch: guest.ownership.highest,
            node: loss.node,
            change: StandbyChange::ConfirmLoss,
        })
    }

    fn drop_unready(&mut self, now: Duration, guest: &Guest) -> Option<StandbyCommand> {
        let standby = guest.standby()?;
        let since = first_seen(&mut self.standbys.assigned, guest.id, standby.epoch, now);
        if standby.token.is_some() || !self.standbys.has_passed(since + READY_TIMEOUT, now) {
            return None;
        }
        let text = format!(
            "the standby's process was not ready after {} s",
            READY_TIMEOUT.as_secs()
        );
        let error = CodedError::new(ErrorCode::TimedOut, text).with_fix("see the log of its node");
        Some(StandbyCommand {
            epoch: standby.epoch,
            node: standby.node,
            change: StandbyChange::Drop(Some(error)),
        })
    }

    fn place_standby(
        &mut self,
        now: Duration,
        state: &State,
        inventory: &mut Inventory,
        guest: &Guest,
    ) -> Option<StandbyCommand> {
        let earliest = self.standbys.backoff_end(guest, now);
        if !self.standbys.has_passed(earliest, now) {
            return None;
        }
        // A dead node keeps its lease for a while. The loss has changed its desired state, which only a live one confirms.
        if let Some(loss) = &guest.controls.standby.last_loss
            && loss.streak > 0
            && guest.ownership.hosts().all(|own| own != loss.node)
            && self
                .heard
                .get(&loss.node)
                .is_none_or(|heard| heard.seen < state.told_at(loss.node))
        {
            inventory.close(loss.node);
            self.standbys.wake(now + SUSPECT_POLL);
            // The VMs that have yet to fail over from it need the capacity more.
            if state
                .guests_on(loss.node)
                .any(|other| other.failover != FailoverPolicy::Never)
            {
                return None;
            }
        }
        let node = plan::standby_node(state, inventory, guest)?;
        plan::reserve_standby(inventory, guest, node);
        Some(StandbyCommand {
            epoch: guest.ownership.highest.next(),
            node,
            change: StandbyChange::Assign,
        })
    }
}

/// Since when a VM has had `value`.
fn first_seen<T: Copy + PartialEq>(
    seen: &mut BTreeMap<GuestId, (T, Duration)>,
    guest: GuestId,
    value: T,
    now: Duration,
) -> Duration {
    let entry = seen.entry(guest).or_insert((value, now));
    if entry.0 != value {
        *entry = (value, now);
    }
    entry.1
}
