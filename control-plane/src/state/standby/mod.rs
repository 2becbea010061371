//! The standbys of VMs (`docs/spec/standby.md`).
//!
//! Every entry ends in [`State::settle_standbys`], so other commands need no rules about standbys, and an armed standby that
//! is in the state may always take over.

mod conditions;

use godwit_proto::cluster::{
    CordonCause, EventKind, Guest, Node, ObjectRef, ObservedState, Owner, RunIntent, Standby,
    StandbyChange, StandbyCommand, StandbyLoss, Switchover,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, NodeId, Timestamp};

use super::{Context, Refusal, State, backup, check, truncate_error};
use crate::scheduler::Purpose;

const FIRST_TIMEOUT_MS: u32 = 200;
/// A longer timeout would approach the shortest leases.
const MAX_DOUBLINGS: u32 = 3;
/// A loss after this long without one starts a new streak.
const STREAK_MS: u64 = 600_000;

/// Why a standby is removed.
enum Removal {
    Planned(String),
    Failed(CodedError),
}

impl State {
    /// The VMs that want a standby, by ID.
    pub fn standby_guests(&self) -> impl Iterator<Item = &Guest> {
        self.index
            .standby_guests
            .iter()
            .filter_map(|id| self.guest(*id))
    }

    /// The VMs whose standby is on `node`, by ID. [`State::guests_on`] does not list them.
    pub fn standbys_on(&self, node: NodeId) -> impl Iterator<Item = &Guest> {
        self.standby_guests()
            .filter(move |guest| guest.standby().is_some_and(|standby| standby.node == node))
    }

    /// The VM keeps its generation, because its configuration does not change.
    pub(super) fn change_standby(
        &mut self,
        context: &Context<'_>,
        mut guest: Guest,
        command: &StandbyCommand,
    ) -> Result<ObjectRef, Refusal> {
        let (object, node) = (ObjectRef::Guest(guest.id), command.node);
        let current = guest
            .standby()
            .filter(|found| found.epoch == command.epoch)
            .cloned();
        match (&command.change, current) {
            (StandbyChange::Assign, _) => self.assign_standby(context, guest, command)?,
            (StandbyChange::ConfirmLoss, _) => self.confirm_loss(context, guest, node),
            (_, None) => {
                return Err(Refusal::guest_state(
                    &guest,
                    &format!("has no standby with epoch {}", command.epoch),
                    "",
                ));
            }
            (StandbyChange::Ready(token), Some(mut standby))
                if node == standby.node && standby.token.is_none() =>
            {
                check::filled("token", token)?;
                standby.token = Some(token.clone());
                guest.controls.standby.current = Some(Box::new(standby));
                self.put_guest(context, guest);
            }
            (StandbyChange::Arm | StandbyChange::ArmOutdated, Some(mut standby))
                if node == standby.primary && standby.token.is_some() && !standby.is_armed =>
            {
                let message = format!(
                    "the standby of VM {} on {} is armed",
                    guest.meta.name,
                    self.name_of(standby.node)
                );
                (standby.is_armed, standby.since) = (true, context.now);
                if self.has_level_5() && command.change == StandbyChange::Arm {
                    standby.switchover = Switchover::Available;
                }
                guest.controls.standby.current = Some(Box::new(standby));
                self.put_guest(context, guest);
                self.updated(context, object, message);
            }
            (StandbyChange::SwitchOver, Some(mut standby))
                if standby.switchover != Switchover::Unavailable
                    && self.drain_of(standby.primary).is_some() =>
            {
                standby.switchover = Switchover::Requested;
                guest.controls.standby.current = Some(Box::new(standby));
                self.put_guest(context, guest);
            }
            // Without its standby, the VM of a lost node would boot.
            (StandbyChange::Drop(_), Some(standby))
                if node == standby.primary
                    && standby.is_armed
                    && self.has_level_5()
                    && !self.holds_lease(node) =>
            {
                return Err(Refusal::guest_state(
                    &guest,
                    "keeps its standby while its node has no lease",
                    "",
                ));
            }
            (StandbyChange::Drop(error), Some(standby))
                if [standby.node, standby.primary].contains(&node) =>
            {
                // The primary holds its output until this is applied, so a long error is no reason to reject it.
                let removal = match error {
                    Some(error) => Removal::Failed(truncate_error(error.clone())),
                    None => Removal::Planned(format!("{} has ended it", self.name_of(node))),
                };
                self.remove_standby(context, guest, removal);
            }
            (StandbyChange::TakeOver(checkpoint), Some(standby))
                if node == standby.node && standby.is_armed =>
            {
                self.promote_standby(context, guest, &standby, *checkpoint);
            }
            (_, Some(_)) => {
                return Err(Refusal::guest_state(
                    &guest,
                    "has a standby that this node cannot change in this way now",
                    "",
                ));
            }
        }
        Ok(object)
    }

    /// Removes the standbys that can no longer take over.
    pub(super) fn settle_standbys(&mut self, context: &Context<'_>) {
        let ended = self.standby_guests().filter_map(|guest| {
            let removal =
                self.standby_removal(guest, guest.controls.standby.current.as_deref()?)?;
            Some((guest.clone(), removal))
        });
        for (guest, removal) in ended.collect::<Vec<_>>() {
            self.remove_standby(context, guest, removal);
        }
        let confirmed = self.standby_guests().filter_map(|guest| {
            let loss = guest.controls.standby.last_loss.as_ref()?;
            (loss.streak > 0 && !self.holds_lease(loss.node)).then(|| (guest.clone(), loss.node))
        });
        for (guest, node) in confirmed.collect::<Vec<_>>() {
            self.confirm_loss(context, guest, node);
        }
    }

    /// Their allocations must be freed while the node is still in the inventory.
    pub(super) fn remove_standbys_on(&mut self, context: &Context<'_>, node: NodeId) {
        for guest in Vec::from_iter(self.standbys_on(node).cloned()) {
            self.remove_standby(
                context,
                guest,
                Removal::Planned("the node was removed".into()),
            );
        }
    }

    /// Marks the desired state of the standby's node as changed.
    pub(super) fn tell_standby(&mut self, context: &Context<'_>, id: GuestId) {
        if let Some(node) = self
            .guest(id)
            .and_then(Guest::standby)
            .map(|standby| standby.node)
        {
            self.index.tell(node, context.revision);
        }
    }

    fn assign_standby(
        &mut self,
        context: &Context<'_>,
        mut guest: Guest,
        command: &StandbyCommand,
    ) -> Result<(), Refusal> {
        if !guest.wants_standby() || guest.standby().is_some() {
            return Err(Refusal::guest_state(&guest, "needs no new standby", ""));
        }
        if command.epoch != guest.ownership.highest.next() {
            return Err(Refusal::invalid("epoch", "is not the VM's next one"));
        }
        let (primary, primary_epoch) = self.check_can_seed(&guest)?;
        self.check_fits(&guest, command.node, Purpose::MoveWithoutVolumes)?;
        // The latest loss may yet be confirmed, so it does not count.
        let doublings = streak(&guest, context.now)
            .saturating_sub(1)
            .min(MAX_DOUBLINGS);
        // A full pool is no false suspicion, and the standby would keep the longer timeout for good.
        let is_disk_error = self
            .standby_failure(&guest)
            .is_some_and(|error| error.code() == ErrorCode::Disk);
        let doublings = if is_disk_error { 0 } else { doublings };
        guest.controls.standby.current = Some(Box::new(Standby {
            node: command.node,
            epoch: command.epoch,
            primary,
            primary_epoch,
            token: None,
            is_armed: false,
            timeout_ms: FIRST_TIMEOUT_MS << doublings,
            since: context.now,
            switchover: Switchover::Unavailable,
        }));
        (guest.ownership.highest, guest.ownership.revives) = (command.epoch, None);
        let message = format!(
            "seeding a standby for VM {} on {}",
            guest.meta.name,
            self.name_of(command.node)
        );
        self.updated(context, ObjectRef::Guest(guest.id), message);
        self.put_guest(context, guest);
        Ok(())
    }

    fn promote_standby(
        &mut self,
        context: &Context<'_>,
        mut guest: Guest,
        standby: &Standby,
        checkpoint: u64,
    ) {
        let id = guest.id;
        let name = &guest.meta.name;
        let (to, from) = (self.name_of(standby.node), self.name_of(standby.primary));
        let cordon = self.node(standby.primary).and_then(Node::cordon_cause);
        let is_planned =
            standby.switchover == Switchover::Requested && self.holds_lease(standby.primary);
        let message = if is_planned {
            format!(
                "VM {name} is switching over to its standby on {to}, because {from} is being drained"
            )
        } else if self.has_level_5() && cordon == Some(CordonCause::HostShutdown) {
            format!(
                "VM {name} is switching over to its standby on {to}, because {from} is shutting down"
            )
        } else {
            format!(
                "VM {name} is failing over to its standby on {to}, which lost contact with {from}"
            )
        };
        guest.ownership.owner = Owner::Node {
            node: standby.node,
            epoch: standby.epoch,
        };
        guest.controls.standby.current = None;
        guest.controls.standby.resuming = Some(standby.epoch);
        record_loss(&mut guest, standby.primary, None, context.now);
        if let Some(loss) = guest
            .controls
            .standby
            .last_loss
            .as_mut()
            .filter(|_| is_planned)
        {
            loss.streak = 0;
        }
        guest.observed.state = ObservedState::Starting;
        (guest.observed.at, guest.observed.stall) = (context.now, None);
        backup::end_tracking(&mut guest);
        self.put_guest(context, guest);
        self.take_over_volumes(context, id, checkpoint);
        // A failover raises an alert.
        let kind = match is_planned {
            true => EventKind::Updated,
            false => EventKind::FailedOver,
        };
        self.happened(context, ObjectRef::Guest(id), kind, message);
    }

    /// Counts a takeover once the VM, which is about to be stored, has resumed or has lost that process.
    pub(super) fn settle_takeover(&mut self, context: &Context<'_>, guest: &mut Guest) {
        let (name, standby) = (&guest.meta.name, &mut guest.controls.standby);
        let Some(resuming) = standby.resuming else {
            return;
        };
        let has_process = guest
            .ownership
            .runners()
            .any(|(_, epoch)| epoch == resuming);
        let message = match guest.observed.state {
            ObservedState::Running | ObservedState::Paused if has_process => {
                standby.takeovers += 1;
                format!("VM {name} has resumed from its standby")
            }
            _ if has_process => return,
            _ if guest.intent == RunIntent::Stopped => {
                format!("VM {name} was stopped during a takeover")
            }
            _ => {
                standby.failed_takeovers += 1;
                format!(
                    "the takeover of VM {name} has failed: its memory is lost, and it must boot"
                )
            }
        };
        standby.resuming = None;
        self.updated(context, ObjectRef::Guest(guest.id), message);
    }

    fn remove_standby(&mut self, context: &Context<'_>, mut guest: Guest, removal: Removal) {
        let Some(standby) = guest.controls.standby.current.take() else {
            return;
        };
        let (name, node) = (guest.meta.name.clone(), self.name_of(standby.node));
        let message = match removal {
            Removal::Planned(reason) => {
                format!("removed the standby of VM {name} from {node}: {reason}")
            }
            Removal::Failed(error) => {
                let chain = std::iter::once(&error.message).chain(error.causes.first());
                let reason = Vec::from_iter(chain.map(String::as_str))
                    .join(": ")
                    .replace(char::is_control, " ");
                record_loss(&mut guest, standby.node, Some(error), context.now);
                format!("VM {name} lost its standby on {node}: {reason}")
            }
        };
        // `Failed` would count as a crash of the VM.
        self.updated(context, ObjectRef::Guest(guest.id), message);
        self.put_guest(context, guest);
    }

    /// A node that really went down is no reason to wait, or to be more patient with the next one.
    fn confirm_loss(&mut self, context: &Context<'_>, mut guest: Guest, node: NodeId) {
        if let Some(loss) = &mut guest.controls.standby.last_loss
            && loss.node == node
        {
            loss.streak = 0;
            self.put_guest(context, guest);
        }
    }
}

/// The number of recent losses in a row that no outage of a node explains.
fn streak(guest: &Guest, now: Timestamp) -> u32 {
    let loss = guest.controls.standby.last_loss.as_ref();
    loss.filter(|loss| now.as_millis().abs_diff(loss.at.as_millis()) < STREAK_MS)
        .map_or(0, |loss| loss.streak)
}

fn record_loss(guest: &mut Guest, node: NodeId, error: Option<CodedError>, at: Timestamp) {
    let streak = streak(guest, at).saturating_add(1);
    guest.controls.standby.last_loss = Some(Box::new(StandbyLoss {
        node,
        at,
        error,
        streak,
    }));
}
