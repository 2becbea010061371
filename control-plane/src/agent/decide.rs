//! Compares the desired state with the guest processes and decides what to do.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::time::Duration;

use godwit_proto::cluster::{
    Command, DesiredGuest, GuestCommand, GuestFact, GuestNote, GuestReport, LeaseProfile, Ledger,
    MigrationCommand, ObservedState, Pledge, Role, RunIntent,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId};

use super::{Action, Agent, Doing, End, Found, Launch};
use crate::ownership::Origin;

/// How long the receipt of a migration may take after the source has finished.
const RECEIPT_TIME: Duration = Duration::from_secs(2);
/// How long after a daemon's start an adopted process may take to respond: as long as a post-copy target waits for its
/// source by default. Without a limit, one that hangs would keep a VM waiting for memory that another process had.
const ADOPTION_TIME: Duration = Duration::from_secs(300);

/// One pass over all guests. Collects the actions, and the pledges that must be recorded before
/// others.
pub(super) struct Look<'a> {
    pub(super) agent: &'a mut Agent,
    pub(super) now: Duration,
    /// The length of leases.
    pub(super) lease: LeaseProfile,
    /// When the proofs for this node's VMs end.
    pub(super) proven_until: Option<Duration>,
    /// Whether a VM elsewhere may still need memory from a process that has yet to respond.
    awaits_adoption: bool,
    /// The new content of the ledger.
    pub(super) pledges: BTreeMap<GuestId, Pledge>,
    pub(super) actions: Vec<Action>,
}

impl Agent {
    /// Decides what to do next. `found` must contain *all* guest processes of the node: a process
    /// that is missing there is considered gone.
    ///
    /// Call this after each change and at [`Agent::next_wake`]. The daemon must have taken up all
    /// actions of one call, in order, before the next call.
    pub fn decide(&mut self, now: Duration, found: &[Found]) -> Vec<Action> {
        self.proposals.expire(now);
        let proven_until = self.proofs().next().map(|proof| proof.until);
        let Some(desired) = self.desired.take() else {
            return Vec::new();
        };
        self.broken_streams.expire(now, &desired.guests);
        let pledges = self.ledger.clone();
        let is_new = now < *self.first_decision.get_or_insert(now) + ADOPTION_TIME;
        let mut look = Look {
            agent: self,
            now,
            lease: desired.lease,
            proven_until,
            awaits_adoption: is_new && !desired.serves.is_empty(),
            pledges,
            actions: Vec::new(),
        };
        for guest in &desired.guests {
            look.guest(guest, found);
        }
        let listed: BTreeSet<GuestId> = desired.guests.iter().map(|guest| guest.id).collect();
        for process in found
            .iter()
            .filter(|process| !listed.contains(&process.guest))
        {
            look.unwanted(process);
        }
        // A process whose VM still belongs on this node has not given it away.
        let is_assigned = |process: &Found| {
            let mut guests = desired.guests.iter();
            guests.any(|guest| (guest.id, guest.epoch) == (process.guest, process.epoch))
        };
        let may_serve = |process: &Found| process.is_unread && !is_assigned(process);
        let awaits_source = look.awaits_adoption && found.iter().any(may_serve);
        for migration in &desired.serves {
            look.served(*migration, found, awaits_source);
        }
        // A guest that is neither listed nor found never returns under an epoch that it had, so its
        // pledge is not needed any more.
        let is_found = |id: GuestId| found.iter().any(|process| process.guest == id);
        look.pledges
            .retain(|id, _| listed.contains(id) || is_found(*id));
        let Look {
            pledges,
            mut actions,
            ..
        } = look;
        if pledges != self.ledger {
            let ledger = Ledger {
                seen: desired.revision,
                pledges: pledges.into_values().collect(),
            };
            actions.insert(0, Action::Record(ledger));
        }
        self.due.retain(|(id, _)| listed.contains(id));
        self.served.retain(|id, _| desired.serves.contains(id));
        self.desired = Some(desired);
        actions
    }

    /// When to call [`Agent::decide`] again if nothing else happens: a proposal may have been lost.
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        let served = self.served.values().copied();
        served
            .chain(self.proposals.deadline())
            .chain(self.broken_streams.deadline())
            .min()
    }
}

impl Look<'_> {
    fn guest(&mut self, desired: &DesiredGuest, found: &[Found]) {
        // The other end of an in-place migration has its own entry in the desired state.
        let peer = match &desired.role {
            Role::Source(moving) | Role::Target(moving) if moving.peer == self.agent.node => {
                Some(moving.peer_epoch)
            }
            _ => None,
        };
        let of_guest = || {
            found
                .iter()
                .filter(|process| process.guest == desired.id && Some(process.epoch) != peer)
        };
        if of_guest().any(|process| process.epoch > desired.aborted.unwrap_or(desired.epoch)) {
            // The process is newer than this desired state, so a newer desired state is on its way.
            return;
        }
        let own = of_guest().find(|process| process.epoch == desired.epoch);
        let mut in_the_way = false;
        for process in of_guest().filter(|process| process.epoch != desired.epoch) {
            let revivable = desired.revives == Some(process.epoch)
                && own.is_none()
                && !matches!(process.doing, Doing::Ended(_))
                && !matches!(desired.role, Role::Target(_) | Role::Standby);
            // The VM is to boot here, so this source's target is gone, unless it runs under a disk lease. Waiting for it would
            // take the VM's memory twice.
            let is_obsolete = matches!((&desired.role, own), (Role::Owner, None))
                && desired.lease_pool.is_none()
                && process.is_serving();
            in_the_way |= revivable || is_obsolete || !process.is_serving();
            match revivable {
                true => self.revive(desired, process),
                false if is_obsolete => self.destroy(process.guest, process.epoch),
                false => self.unwanted(process),
            }
        }
        if self.defers_for_standby(desired, own) || self.defers_for_shutdown(desired, own) {
            return;
        }
        match (&desired.role, own) {
            (Role::Owner, Some(process)) => self.owned(desired, process),
            (Role::Source(moving), Some(process)) => self.source(desired, moving, process),
            (Role::Target(moving), Some(process)) => self.target(desired, moving, process),
            (_, None) if in_the_way => {}
            (Role::Standby, _) => self.standby(desired, own),
            (Role::Owner, None) => self.missing(desired),
            (Role::Source(moving), None) => self.source_missing(desired, moving),
            (Role::Target(moving), None) => self.target_missing(desired, moving),
        }
    }

    /// Handles a migration away from this node whose guest may still need memory from here,
    /// according to the cluster's state. The receipt normally ends that, but it can get lost.
    fn served(&mut self, migration: MigrationId, found: &[Found], awaits_source: bool) {
        let serves = |process: &Found| {
            let sending = process.sending.as_ref();
            let is_it = sending.is_some_and(|sending| sending.migration == migration);
            is_it && (process.is_serving() || !process.is_relinquished())
        };
        if awaits_source || found.iter().any(serves) {
            self.agent.served.remove(&migration);
            return;
        }
        let later = self.now + RECEIPT_TIME;
        let told_at = self.agent.served.entry(migration).or_insert(later);
        if self.now >= *told_at {
            *told_at = later;
            let arrived = MigrationCommand::MemoryArrived { migration };
            self.propose(Command::Migration(arrived));
        }
    }

    /// Handles a process whose epoch does not belong to this node.
    fn unwanted(&mut self, process: &Found) {
        let sending = process.sending.as_ref();
        let has_target = sending.is_some_and(|it| !self.agent.peers.ended.contains(&it.migration));
        if process.is_serving() && has_target || self.awaits_adoption && process.is_unread {
            // The process cannot run the guest any more, but the target needs its memory. It ends
            // by itself.
        } else if let Some(migration) = process.may_have_switched() {
            // If the process has switched, it now serves memory and ignores the cancellation. If
            // not, it keeps the guest and is destroyed by a later call.
            self.cancel(process.guest, migration);
        } else {
            self.destroy(process.guest, process.epoch);
        }
    }

    fn owned(&mut self, desired: &DesiredGuest, process: &Found) {
        if process.is_relinquished() {
            // The target is gone as well, so the guest was lost there.
            let message = "the VM was lost on the target node after the handover";
            let error = CodedError::new(ErrorCode::Unconfirmed, message);
            self.report(desired, Some(process), ObservedState::Failed(error));
            return;
        }
        match &process.doing {
            Doing::Ended(end) => self.report(desired, Some(process), ended(desired, end)),
            // No source is left that could hand the guest over.
            Doing::Receiving { .. } => self.destroy(desired.id, desired.epoch),
            Doing::Starting | Doing::Running | Doing::Paused => {
                self.cancel_other(desired, process, None);
                self.settle(desired, process);
            }
        }
    }

    /// Handles a guest that this node owns and whose process is alive.
    pub(super) fn settle(&mut self, desired: &DesiredGuest, process: &Found) {
        let (guest, epoch) = (desired.id, desired.epoch);
        if desired.intent == RunIntent::Stopped {
            self.actions.push(Action::Stop { guest, epoch });
            return;
        }
        if process.leased != desired.leased {
            self.actions.push(Action::SetLeased {
                guest,
                epoch,
                leased: desired.leased,
            });
        }
        let state = match process.doing {
            Doing::Running => ObservedState::Running,
            Doing::Paused => ObservedState::Paused,
            _ => return,
        };
        let differs = discriminant(&desired.observed) != discriminant(&state);
        if differs || desired.observed_generation < real(desired, Some(process)) {
            self.report(desired, Some(process), state);
        }
    }

    /// Handles a guest that this node owns but that has no process.
    fn missing(&mut self, desired: &DesiredGuest) {
        let pledge = self.agent.ledger.get(&desired.id);
        let is_spent = pledge.is_some_and(|pledge| pledge.spent >= desired.epoch);
        if self.was_begun(desired) || is_spent && desired.intent == RunIntent::Running {
            self.report(desired, None, gone());
        } else if desired.intent == RunIntent::Stopped {
            if self.spend(desired) {
                self.report(desired, None, ObservedState::Stopped);
            }
        } else if self.begin(desired) {
            let has_disk_lease = desired.lease_pool.is_some();
            // The previous owner may still hold the guest's lease on the disk.
            let origin = match has_disk_lease {
                true => Origin::FailedOver { has_disk_lease },
                false => Origin::Fresh,
            };
            let launch = self.launch(desired, origin);
            self.actions.push(Action::Start(Box::new(launch)));
        }
    }

    fn revive(&mut self, desired: &DesiredGuest, process: &Found) {
        let (guest, epoch) = (desired.id, desired.epoch);
        let pledge = self.agent.ledger.get(&guest).copied();
        if pledge.is_some_and(|pledge| pledge.begun >= epoch) {
            self.agent.due.remove(&(guest, epoch));
            let from = process.epoch;
            self.actions.push(Action::Revive { guest, from, epoch });
        } else {
            self.pledge(guest).begun = epoch;
        }
    }

    /// Whether a process was created for this epoch, or the ledger says that none ever will be.
    pub(super) fn was_begun(&self, desired: &DesiredGuest) -> bool {
        let key = (desired.id, desired.epoch);
        let pledge = self.agent.ledger.get(&desired.id);
        !self.agent.due.contains(&key) && pledge.is_some_and(|pledge| pledge.begun >= desired.epoch)
    }

    /// Whether to create the process for this epoch now, which happens only once. If it was not
    /// pledged yet, this pledges it, unless the ledger says that no process ever will be created.
    pub(super) fn begin(&mut self, desired: &DesiredGuest) -> bool {
        let key = (desired.id, desired.epoch);
        if self.agent.due.remove(&key) {
            return true;
        }
        let pledge = self.pledge(desired.id);
        if pledge.spent < desired.epoch {
            pledge.begun = pledge.begun.max(desired.epoch);
        }
        false
    }

    /// Whether the ledger on disk says that no process will be created for this epoch. If not, this
    /// pledges it.
    pub(super) fn spend(&mut self, desired: &DesiredGuest) -> bool {
        self.agent.due.remove(&(desired.id, desired.epoch));
        let recorded = self.agent.ledger.get(&desired.id);
        let is_spent = recorded.is_some_and(|pledge| pledge.spent >= desired.epoch);
        let pledge = self.pledge(desired.id);
        pledge.spent = pledge.spent.max(desired.epoch);
        is_spent
    }

    fn pledge(&mut self, guest: GuestId) -> &mut Pledge {
        let none = Pledge {
            guest,
            begun: Epoch::new(0),
            spent: Epoch::new(0),
        };
        self.pledges.entry(guest).or_insert(none)
    }

    pub(super) fn launch(&self, desired: &DesiredGuest, origin: Origin) -> Launch {
        Launch {
            guest: desired.id,
            name: desired.name.clone(),
            epoch: desired.epoch,
            leased: desired.leased,
            origin,
            lease_pool: desired.lease_pool.clone(),
            lease: self.lease,
            machine: desired.machine.clone(),
            exits_on_reset: desired.controls.exits_on_reset,
        }
    }

    pub(super) fn destroy(&mut self, guest: GuestId, epoch: Epoch) {
        self.actions.push(Action::Destroy { guest, epoch });
    }

    pub(super) fn report(
        &mut self,
        desired: &DesiredGuest,
        process: Option<&Found>,
        state: ObservedState,
    ) {
        let has_reset = process.is_some_and(|it| it.doing == Doing::Ended(End::Reset));
        let report = GuestReport {
            guest: desired.id,
            node: self.agent.node,
            epoch: desired.epoch,
            state,
            generation: real(desired, process),
            note: (has_reset && desired.controls.exits_on_reset).then(|| GuestNote {
                message: String::new(),
                fact: Some(GuestFact::Reset),
            }),
        };
        self.propose(Command::Guest(GuestCommand::Report(report)));
    }

    pub(super) fn propose(&mut self, command: Command) {
        if self.agent.proposals.begin(&command, self.now) {
            self.actions.push(Action::Propose(command));
        }
    }
}

/// The generation that is in effect: the guest's current one, unless its process still has an older
/// policy.
fn real(desired: &DesiredGuest, process: Option<&Found>) -> godwit_proto::id::Generation {
    match process {
        Some(process) if process.leased != desired.leased => desired.observed_generation,
        _ => desired.generation,
    }
}

/// A guest that is reported as stopped stays off; one that is reported as failed is started again.
fn ended(desired: &DesiredGuest, end: &End) -> ObservedState {
    match end {
        End::Stopped | End::Reset => ObservedState::Stopped,
        End::Interrupted(_) if desired.intent == RunIntent::Stopped => ObservedState::Stopped,
        End::Interrupted(error) | End::Failed(error) | End::NeverRan(error) => {
            ObservedState::Failed(error.clone())
        }
    }
}

pub(super) fn gone() -> ObservedState {
    ObservedState::Failed(process_gone())
}

pub(super) fn process_gone() -> CodedError {
    CodedError::new(ErrorCode::Other, "the VM process no longer exists")
}
