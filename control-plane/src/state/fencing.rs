//! Takes VMs from the nodes that have lost their leases.

use godwit_proto::cluster::{
    EventKind, FailoverPolicy, Guest, NodeState, ObjectRef, ObservedState, Owner, Ownership,
    RunIntent,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, NodeId};

use super::ownership::as_restarted;
use super::{Context, Refusal, State, backup};
use crate::scheduler::Purpose;

impl State {
    /// Checks whether a guest can be taken from its owner.
    ///
    /// # Errors
    /// The reason why the guest cannot be taken.
    pub fn check_fail_over(&self, guest: &Guest) -> Result<(), Refusal> {
        if guest.failover != FailoverPolicy::Never && guest.intent == RunIntent::Stopped {
            return Err(Refusal::guest_state(
                guest,
                "is being stopped",
                "start it after it has stopped",
            ));
        }
        self.check_fenced(guest)
    }

    /// Checks that every node that may run a VM has lost its lease, and that the VM has needed one.
    ///
    /// # Errors
    /// Why the VM may still be running.
    pub fn check_fenced(&self, guest: &Guest) -> Result<(), Refusal> {
        let state = |found, fix| Err(Refusal::guest_state(guest, found, fix));
        if guest.failover == FailoverPolicy::Never {
            return state(
                "does not have failover enabled",
                "once you are sure that the node is down, remove it with --force",
            );
        }
        if guest.ownership.owner == Owner::Nobody {
            return state("is not running", "start it");
        }
        if guest.observed.generation < guest.leased_from {
            return state(
                "may be running without a lease: its node never confirmed that failover was enabled",
                "once you are sure that the node is down, remove it with --force",
            );
        }
        // While a window is open, both the source and the target can prove that they own the guest.
        for (id, _) in guest.ownership.runners() {
            let node = self.nodes.want(id)?;
            if node.state != NodeState::Lost || self.holds_lease(id) {
                return Err(Refusal::NodeState {
                    name: node.meta.name.clone(),
                    state: node.state,
                    fix: "wait for its lease to expire",
                });
            }
        }
        Ok(())
    }

    pub(super) fn fail_over(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        node: NodeId,
    ) -> Result<ObjectRef, Refusal> {
        self.check_fail_over(self.guests.want(id)?)?;
        self.restart_fenced(context, id, node)
    }

    /// The VM without its owner, if it was told to stop on a node that is lost. A user may start it again.
    #[must_use]
    pub fn stopped_by_fencing(&self, guest: &Guest) -> Option<Guest> {
        let is_stopped = self.has_level_4()
            && guest.intent == RunIntent::Stopped
            && self.check_fenced(guest).is_ok();
        is_stopped.then(|| self.as_fenced(guest))
    }

    pub(super) fn restart_fenced(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        node: NodeId,
    ) -> Result<ObjectRef, Refusal> {
        let guest = self.guests.want(id)?;
        let (mut restarted, before) = (self.as_fenced(guest), guest.ownership);
        if guest.intent == RunIntent::Stopped {
            restarted.meta.generation = restarted.meta.generation.next();
        }
        self.check_fits(&restarted, node, Purpose::Start)?;
        let message = format!(
            "restarting VM {} on {} because its node was lost",
            restarted.meta.name,
            self.name_of(node)
        );
        self.give(context, restarted, node, None)?;
        self.leave_lost_nodes(context, id, before);
        let object = ObjectRef::Guest(id);
        self.happened(context, object, EventKind::FailedOver, message);
        Ok(object)
    }

    /// Leaves a fenced VM without an owner, so that the ordinary planners can promote its replicas, copy them and start it.
    pub(super) fn release_fenced(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
    ) -> Result<ObjectRef, Refusal> {
        let guest = self.guests.want(id)?;
        self.check_fenced(guest)?;
        let (mut fenced, before) = (self.as_fenced(guest), guest.ownership);
        fenced.controls.awaits_failover = self.has_level_4() && fenced.intent == RunIntent::Running;
        self.release(context, &fenced, ObservedState::Stopped);
        self.leave_lost_nodes(context, id, before);
        let next = match fenced.intent {
            RunIntent::Stopped => "",
            RunIntent::Running => "; it restarts once a node that can run it has all of its disks",
        };
        let message = format!("VM {} stopped with its lost node{next}", fenced.meta.name);
        let object = ObjectRef::Guest(id);
        self.happened(context, object, EventKind::Stopped, message);
        Ok(object)
    }

    fn as_fenced(&self, guest: &Guest) -> Guest {
        let mut fenced = as_restarted(guest);
        backup::end_tracking(&mut fenced);
        fenced.ownership.lingers |= self.has_disk_lease(guest);
        fenced
    }

    fn leave_lost_nodes(&mut self, context: &Context<'_>, id: GuestId, before: Ownership) {
        // The new writer drops a replica without a server at once, instead of waiting for it.
        self.change_replicas(context, id, |found| {
            for replica in &mut found.replicas {
                replica
                    .server
                    .take_if(|_| before.runners().any(|(node, _)| node == replica.node));
            }
        });
        if let Owner::Moving(handoff) = before.owner {
            let error = CodedError::new(ErrorCode::NodeNotReady, "the VM's node was lost");
            self.abort_migration(context, handoff.migration, error);
        }
    }
}
