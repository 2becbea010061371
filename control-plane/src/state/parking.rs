//! Keeps the VMs that a drain cannot migrate off until their node is uncordoned, if an operator asks for that (OPS-06).

use std::time::Duration;

use godwit_proto::cluster::{
    EventKind, FailoverPolicy, Guest, GuestPreferences, ObjectRef, Operation, OperationKind,
    OperationState, Owner, Parked, RollStep, RunIntent,
};
use godwit_proto::id::{GuestId, NodeId};

use super::{Context, Refusal, State};

impl State {
    /// The grace period with which a drain shuts down the VMs that cannot migrate, if it or its roll has that option.
    #[must_use]
    pub fn stop_blocked_s(&self, drain: &Operation) -> Option<u32> {
        let OperationKind::Drain { node } = drain.kind;
        drain.stop_blocked_s.or_else(|| {
            let roll = self
                .active_roll()
                .filter(|roll| roll.error.is_none() && !drain.state.is_finished())?;
            let is_own = roll
                .batch()
                .any(|one| (one.id, one.step) == (node, RollStep::Draining));
            roll.options.stop_blocked_s.filter(|_| is_own)
        })
    }

    /// The VMs that a drain of `node` has left off.
    pub fn parked_on(&self, node: NodeId) -> impl Iterator<Item = &Guest> {
        self.guests().filter(move |vm| is_parked_on(vm, node))
    }

    /// The grace period with which the drain of `node` may park a VM now.
    pub(crate) fn grace_to_park(&self, guest: &Guest, node: NodeId) -> Option<Duration> {
        let drain = self.drain_of(node)?;
        let should_run = guest.intent == RunIntent::Running;
        let is_in_the_way = match guest.ownership.owner {
            Owner::Node { node: owner, .. } => owner == node && should_run,
            Owner::Moving(_) => false,
            Owner::Nobody => {
                drain.stopped_vms
                    && !is_parked_on(guest, node)
                    && self.offline_migration_of(guest.id).is_none()
                    && self.volume_users(node).any(|id| id == guest.id)
            }
        };
        // Stopping the VM of a lost node would cancel its failover.
        let is_due =
            is_in_the_way && drain.state == OperationState::Running && self.holds_lease(node);
        self.stop_blocked_s(drain)
            .filter(|_| is_due)
            .map(|seconds| Duration::from_secs(seconds.into()))
    }

    /// Whether the drain of `node` does not wait for the disks of a VM.
    pub(super) fn leaves_disks(&self, node: NodeId, guest: GuestId) -> bool {
        self.drain_of(node)
            .is_some_and(|drain| drain.stop_blocked_s.is_some() && !drain.move_replicas)
            && self.guest(guest).is_some_and(|vm| is_parked_on(vm, node))
    }

    /// Gives the option to a drain in progress. A new drain would forget which VMs are to return.
    pub(super) fn set_stop_blocked(
        &mut self,
        context: &Context<'_>,
        mut drain: Operation,
        grace_s: u32,
    ) -> Result<ObjectRef, Refusal> {
        check_grace(Some(grace_s))?;
        let (object, OperationKind::Drain { node }) = (ObjectRef::Operation(drain.id), drain.kind);
        drain.stop_blocked_s = Some(grace_s);
        self.put_operation(context, drain);
        let message = format!(
            "the drain of {} now shuts down the VMs that cannot migrate",
            self.name_of(node)
        );
        self.happened(context, object, EventKind::Operation, message);
        self.end_drains(context, &[node]);
        Ok(object)
    }

    pub(super) fn park(
        &mut self,
        context: &Context<'_>,
        mut guest: Guest,
        node: NodeId,
    ) -> Result<ObjectRef, Refusal> {
        let Some(grace) = self.grace_to_park(&guest, node) else {
            return Err(Refusal::guest_state(
                &guest,
                "blocks no drain that may stop it",
                "",
            ));
        };
        let (object, name, host) = (
            ObjectRef::Guest(guest.id),
            &guest.meta.name,
            self.name_of(node),
        );
        let should_run = guest.intent == RunIntent::Running;
        let message = match should_run {
            true => format!(
                "stopping VM {name} for maintenance, because it cannot migrate; it starts again when {host} is uncordoned"
            ),
            false => format!("the disks of stopped VM {name} cannot migrate from {host}"),
        };
        // Its disks may have come here since the drain of another node shut it down.
        let restarts = should_run || guest.controls.parked.is_some_and(|parked| parked.restarts);
        guest.controls.parked = Some(Parked { node, restarts });
        self.updated(context, object, message);
        self.put_stopping(context, guest, Some(grace));
        self.end_drains(context, &[node]);
        Ok(object)
    }

    /// Has the controller start the VMs that were shut down for a node, which is now uncordoned or removed.
    pub(super) fn unpark(&mut self, context: &Context<'_>, node: NodeId) {
        let vms = self.parked_on(node).cloned().collect();
        self.end_parking(context, vms, "after maintenance");
    }

    /// A node that is lost before it is empty has failed, and may never be uncordoned. Its VMs keep their failover (OPS-05).
    pub(super) fn unpark_for_failover(&mut self, context: &Context<'_>, node: NodeId) {
        let is_draining = self.drain_of(node).is_some();
        let vms = self.parked_on(node).filter(|vm| {
            vm.failover != FailoverPolicy::Never
                && vm.controls.parked.is_some_and(|parked| parked.restarts)
                && (is_draining || vm.ownership.owner != Owner::Nobody)
        });
        let vms = vms.cloned().collect();
        self.end_parking(context, vms, "because its node was lost");
    }

    fn end_parking(&mut self, context: &Context<'_>, vms: Vec<Guest>, reason: &str) {
        for mut guest in vms {
            let restarts = guest
                .controls
                .parked
                .take()
                .is_some_and(|parked| parked.restarts);
            if restarts && guest.intent == RunIntent::Stopped {
                (guest.intent, guest.meta.generation) =
                    (RunIntent::Running, guest.meta.generation.next());
                // Its process may be exiting already, which must not count as a power-off by the guest.
                guest.controls.is_rebooting = guest.ownership.owner != Owner::Nobody;
                let message = format!("VM {} starts again {reason}", guest.meta.name);
                self.updated(context, ObjectRef::Guest(guest.id), message);
            }
            self.put_guest(context, guest);
        }
    }
}

pub(super) fn check_grace(seconds: Option<u32>) -> Result<(), Refusal> {
    match seconds.map(u64::from) > Some(GuestPreferences::MAX_GRACE.as_secs()) {
        true => Err(Refusal::invalid("grace period", "must be at most one day")),
        false => Ok(()),
    }
}

fn is_parked_on(vm: &Guest, node: NodeId) -> bool {
    vm.controls.parked.is_some_and(|parked| parked.node == node)
}
