//! Changes of a guest's owner. The diagram is in the module of
//! [`Ownership`](godwit_proto::cluster::Ownership). Each arrow is a function here, or a command in
//! `guest` or `migration` that calls one.

use godwit_proto::cluster::{
    CpuChoice, EventKind, FailoverPolicy, FeatureLevel, Guest, Handoff, MigrationCommand,
    MigrationPhase, ObjectRef, Observed, ObservedState, Owner, Ownership, RunIntent, VmSnapshot,
    Window,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, MigrationId, NodeId};

use super::hardware_change::begin_change;
use super::{Context, Refusal, State};
use crate::scheduler::{Demand, Purpose, Rejection, check};

/// The state of a guest when it is booted again: it has no owner, and a guest with the CPU of its
/// node may get that of another one.
#[must_use]
pub(crate) fn as_restarted(guest: &Guest) -> Guest {
    let mut guest = guest.clone();
    guest.ownership.owner = Owner::Nobody;
    guest.ownership.revives = None;
    guest.boot_cpu = None;
    (guest.controls.stop_grace, guest.observed.stall) = (None, None);
    guest.template.hardware.headroom = None;
    (guest.controls.is_paused, guest.controls.is_rebooting) = (false, false);
    if guest.template.cpu == CpuChoice::Host {
        guest.baseline = None;
    }
    guest
}

impl State {
    /// Checks whether a node can take a guest, except for its published ports: released versions ignore those, and every
    /// replica must get the same result from the log.
    ///
    /// # Errors
    /// All reasons why the node cannot take it.
    pub fn check_fits(&self, guest: &Guest, node: NodeId, purpose: Purpose) -> Result<(), Refusal> {
        self.check_rejections(guest, node, purpose, false)
    }

    /// Checks that no other VM on a node publishes a port of a guest.
    ///
    /// # Errors
    /// The ports that are in use.
    pub fn check_ports(
        &self,
        guest: &Guest,
        node: NodeId,
        purpose: Purpose,
    ) -> Result<(), Refusal> {
        self.check_rejections(guest, node, purpose, true)
    }

    /// [`State::check_ports`] for a command in the log. Entries below level 3 keep the result that released versions give them.
    pub(super) fn enforce_ports(
        &self,
        guest: &Guest,
        node: NodeId,
        purpose: Purpose,
    ) -> Result<(), Refusal> {
        if self.feature_level < FeatureLevel::COMMITTED || guest.port_mappings().next().is_none() {
            return Ok(());
        }
        self.check_ports(guest, node, purpose)
    }

    fn check_rejections(
        &self,
        guest: &Guest,
        node: NodeId,
        purpose: Purpose,
        of_ports: bool,
    ) -> Result<(), Refusal> {
        let node = self.nodes.want(node)?;
        let demand = Demand::new(self, self.inventory(), guest, purpose);
        // An automatic restart on a node with a poor network is better than none.
        let is_restart = purpose == Purpose::Start && guest.intent == RunIntent::Running;
        let demand = demand
            .with_network_faults()
            .filter(|_| is_restart)
            .unwrap_or(demand);
        let mut rejections = check(self, self.inventory(), &demand, node);
        rejections.retain(|rejection| matches!(rejection, Rejection::Port { .. }) == of_ports);
        Refusal::unless_fitting(guest, node, rejections)
    }

    /// Gives a guest without an owner to a node, under a fresh epoch.
    pub(super) fn give(
        &mut self,
        context: &Context<'_>,
        mut guest: Guest,
        node: NodeId,
        resumed: Option<&VmSnapshot>,
    ) -> Result<(), Refusal> {
        self.assign_cpu(context, &mut guest, node, resumed)?;
        guest.template.hardware.headroom = self.headroom_on(&guest.template, node);
        if guest.controls.change.is_some() {
            begin_change(&mut guest);
        }
        let epoch = guest.ownership.highest.next();
        guest.ownership = Ownership {
            highest: epoch,
            owner: Owner::Node { node, epoch },
            revives: None,
            lingers: guest.ownership.lingers,
        };
        (guest.intent, guest.controls.awaits_failover) = (RunIntent::Running, false);
        (guest.controls.parked, guest.controls.disk_errors_at) = (None, None);
        guest.observed = Observed {
            state: ObservedState::Starting,
            generation: guest.meta.generation,
            at: context.now,
            failed_on: guest.observed.failed_on,
            stall: None,
            forced: None,
        };
        self.put_guest(context, guest);
        Ok(())
    }

    /// Removes the owner of a guest, because the guest has ended or its owner is gone for good.
    pub(super) fn release(&mut self, context: &Context<'_>, guest: &Guest, state: ObservedState) {
        let mut guest = as_restarted(guest);
        self.settle_pending_change(context, &mut guest);
        // After a crash or a failover it boots the rescue system again, because its disks may be half repaired.
        if guest.intent == RunIntent::Stopped {
            self.end_rescue(context, &mut guest);
        }
        guest.observed.state = state;
        guest.observed.at = context.now;
        self.put_guest(context, guest);
    }

    /// Takes a guest from a node that is removed by force.
    pub(super) fn release_from_removed(
        &mut self,
        context: &Context<'_>,
        mut guest: Guest,
        node: NodeId,
    ) {
        let gone = CodedError::new(ErrorCode::NodeNotReady, "the node was removed");
        super::backup::end_tracking(&mut guest);
        // A VM that renews its disk lease was not failed over, which would have protected its disks. Older logs replay unchanged.
        let lingers = self.feature_level >= FeatureLevel::COMMITTED
            && guest.failover != FailoverPolicy::Never
            && self.has_disk_lease(&guest)
            && guest.ownership.runners().any(|(runner, _)| runner == node);
        guest.ownership.lingers |= lingers;
        match guest.ownership.owner {
            Owner::Moving(handoff) => {
                self.abort_migration(context, handoff.migration, gone);
                if handoff.source == node {
                    // The window is closed: otherwise the removal would have been refused.
                    self.release(context, &guest, ObservedState::Stopped);
                    return;
                }
                match handoff.window {
                    Window::Closed => take_back(&mut guest, handoff),
                    Window::Open if self.has_detached_volume(&guest) => {
                        take_back(&mut guest, handoff);
                    }
                    Window::Open => revive(&mut guest, handoff),
                }
                guest.ownership.lingers |= lingers;
                self.put_guest(context, guest);
            }
            Owner::Node { .. } | Owner::Nobody => {
                self.release(context, &guest, ObservedState::Stopped);
            }
        }
    }

    /// Records that the volumes of a guest that only one node has are on `node`. They are
    /// elsewhere only if they came with a migration.
    pub(super) fn settle_volumes(&mut self, context: &Context<'_>, guest: &Guest, node: NodeId) {
        for attachment in &guest.template.volumes {
            let volume = self
                .volumes
                .find(attachment.volume)
                .filter(|volume| volume.replication.is_none())
                .cloned();
            let moved = volume.filter(|volume| volume.node.is_some_and(|home| home != node));
            if let Some(mut volume) = moved {
                let source = volume.node.replace(node);
                volume.meta.revision = context.revision;
                volume.meta.generation = volume.meta.generation.next();
                self.changed(context, ObjectRef::Volume(volume.id));
                self.volumes.put(volume);
                self.end_drains(context, source.as_slice());
            }
        }
    }

    /// The command that begins a migration of a guest, with the volumes that only its node has. Members of a build that
    /// cannot move such volumes do not read it.
    #[must_use]
    pub fn with_own_volumes(&self, guest: GuestId, prepare: MigrationCommand) -> MigrationCommand {
        let guest = self.guests.find(guest);
        let mut volumes = guest.into_iter().flat_map(|guest| &guest.template.volumes);
        let is_local = |id| self.volume(id).is_some_and(|volume| volume.node.is_some());
        let is_stopped = guest.is_some_and(|guest| guest.ownership.owner == Owner::Nobody);
        match volumes.any(|attachment| is_local(attachment.volume)) {
            true if is_stopped => prepare.offline(),
            true => prepare.with_volumes(),
            false => prepare,
        }
    }

    /// Whether a guest has a lease on a shared disk.
    pub(crate) fn has_disk_lease(&self, guest: &Guest) -> bool {
        self.lease_disk(&guest.template).is_some()
    }

    /// Marks a migration as aborted. The caller decides which node owns the guest.
    pub(super) fn abort_migration(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        error: CodedError,
    ) {
        let Some(mut migration) = self.migrations.find(id).cloned() else {
            return;
        };
        let message = format!("migration {} was aborted: {error}", migration.meta.name);
        migration.phase = MigrationPhase::Aborted {
            at: context.now,
            error,
        };
        let guest = migration.guest;
        migration.token = None;
        self.put_migration(context, migration);
        self.update_replicas(context, guest);
        let object = ObjectRef::Migration(id);
        self.happened(context, object, EventKind::MigrationAborted, message);
    }
}

/// Returns the guest to the source under its old epoch. The reserved epoch is never used.
pub(super) fn take_back(guest: &mut Guest, handoff: Handoff) {
    guest.ownership.owner = Owner::Node {
        node: handoff.source,
        epoch: handoff.epoch,
    };
}

/// Returns the guest to the source after the source had relinquished it. The source gets a fresh
/// epoch, and may continue the copy that it gave up if it still has it.
pub(super) fn revive(guest: &mut Guest, handoff: Handoff) {
    let epoch = guest.ownership.highest.next();
    guest.ownership = Ownership {
        highest: epoch,
        owner: Owner::Node {
            node: handoff.source,
            epoch,
        },
        revives: Some(handoff.epoch),
        lingers: false,
    };
    guest.observed.state = ObservedState::Starting;
}

/// Gives the guest to the target, because the source cannot have it any more.
pub(super) fn pass_on(guest: &mut Guest, handoff: Handoff) {
    guest.ownership.owner = Owner::Node {
        node: handoff.target,
        epoch: handoff.successor,
    };
    guest.observed.state = ObservedState::Starting;
}
