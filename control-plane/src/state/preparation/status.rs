//! How far a preparation is, and which memory is to be copied next.

use std::collections::BTreeMap;

use godwit_proto::api::PreparationState as Stage;
use godwit_proto::cluster::{Guest, Owner, PreparedVm, RunIntent};
use godwit_proto::id::{GuestId, NodeId, Timestamp};

use crate::plan::{replica_fault, switchover_target};
use crate::state::{State, is_active};

/// One VM on a node whose drain is being prepared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Readiness {
    /// The VM.
    pub guest: GuestId,
    /// The node with its copies or its standby.
    pub target: Option<NodeId>,
    /// How far it is.
    pub stage: Stage,
    /// Why it is blocked or skipped.
    pub reason: Option<String>,
    /// When its memory was copied.
    pub memory_copied: Option<Timestamp>,
}

impl State {
    /// All VMs that a drain of `node` would move, the planned ones first. Empty without a preparation.
    #[must_use]
    pub fn readiness(&self, node: NodeId) -> Vec<Readiness> {
        let Some(preparation) = self.preparation(node) else {
            return Vec::new();
        };
        // A roll leaves stopped VMs on their node.
        let stopped = match preparation.roll {
            None => self.stopped_on(node),
            Some(_) => Vec::new(),
        };
        let own = self.guests_on(node).chain(stopped);
        let own = own.filter(|guest| self.home_of(guest) == Some(node));
        let mut others = BTreeMap::from_iter(own.map(|guest| (guest.id, guest)));
        let planned = preparation.vms.iter().filter_map(|vm| {
            let guest = others.remove(&vm.guest)?;
            Some(self.readiness_of(guest, Some(vm)))
        });
        let mut all = Vec::from_iter(planned);
        all.extend(others.values().map(|guest| self.readiness_of(guest, None)));
        all
    }

    /// Whether a migration of the VM to `target` would send only changes.
    #[must_use]
    pub fn is_prepared_for(&self, guest: &Guest, target: NodeId) -> bool {
        let found = self.readiness_of(guest, self.prepared_vm(guest));
        (found.stage, found.target) == (Stage::Prepared, Some(target))
    }

    /// The VMs of `node` whose memory is to be copied now, in order, with their targets. Memory comes last, because it ages.
    pub fn due_memory_copies(&self, node: NodeId) -> impl Iterator<Item = (&Guest, NodeId)> {
        let is_due = self.drain_of(node).is_none() && self.disk_copies(node).next().is_none();
        self.with_targets(node).filter(move |&(guest, target)| {
            let found = || self.prepared_vm(guest).and_then(|vm| vm.memory);
            is_due
                && found().is_none_or(|memory| memory.is_outdated)
                && self.has_disks_on(guest, target)
                && self.why_memory_waits(guest, target).is_none()
                && has_memory(guest)
        })
    }

    fn readiness_of(&self, guest: &Guest, vm: Option<&PreparedVm>) -> Readiness {
        let memory = vm.and_then(|vm| vm.memory);
        let standby = switchover_target(self, guest);
        let target = standby.or(vm.and_then(|vm| vm.target));
        let failure = vm.and_then(|vm| vm.reason.clone());
        let blocked_or = |stage, reason: Option<String>| match reason {
            Some(_) => (Stage::Blocked, reason),
            None => (stage, None),
        };
        let down = self
            .down(self.home_of(guest).into_iter().chain(target))
            .pop();
        let (stage, reason) = match target {
            _ if standby.is_some() => blocked_or(Stage::Standby, down),
            None => {
                let unplanned = "it was blocked, elsewhere or left out by a roll when the copies were planned; see the drain's plan";
                (Stage::Skipped, failure.or_else(|| Some(unplanned.into())))
            }
            Some(target) if !self.has_disks_on(guest, target) => {
                blocked_or(Stage::DisksPending, self.disk_failure(guest, target))
            }
            Some(_) if !has_memory(guest) => blocked_or(Stage::Prepared, down),
            Some(_) if memory.is_some_and(|memory| !memory.is_outdated) => {
                blocked_or(Stage::Prepared, down)
            }
            // The migration has taken over.
            Some(_) if self.migration_of(guest).is_some() => (Stage::MemoryPending, None),
            Some(target) => blocked_or(
                Stage::MemoryPending,
                self.why_memory_waits(guest, target).or(failure),
            ),
        };
        Readiness {
            guest: guest.id,
            target,
            stage,
            reason,
            memory_copied: memory.map(|memory| memory.at),
        }
    }

    fn has_disks_on(&self, guest: &Guest, target: NodeId) -> bool {
        self.replicated_volumes(guest).all(|(_, found)| {
            let replica = found.on(target);
            replica.is_some_and(|one| self.is_replica_working(one))
        })
    }

    fn disk_failure(&self, guest: &Guest, target: NodeId) -> Option<String> {
        let mut volumes = self.replicated_volumes(guest);
        volumes.find_map(|(volume, found)| {
            let (Some(primary), Some(copy)) = (found.primary(), found.on(target)) else {
                return self.why_disks_wait(guest, target);
            };
            [copy, primary].into_iter().find_map(|one| {
                let (name, node) = (&volume.meta.name, self.name_of(one.node));
                let fault = replica_fault(self, one)?;
                Some(format!("volume {name} is unavailable on {node}: {fault}"))
            })
        })
    }

    fn why_memory_waits(&self, guest: &Guest, target: NodeId) -> Option<String> {
        let down = self
            .down(self.home_of(guest).into_iter().chain([target]))
            .pop();
        let cause = match guest.ownership.owner {
            Owner::Moving(_) => "it is migrating",
            _ if self.follows(guest.id).is_some() => "it is still receiving its memory",
            _ if guest.standby().is_some_and(|standby| !standby.is_armed) => {
                "it is waiting for its standby"
            }
            _ if !is_active(&guest.observed.state) => "it is not running yet",
            _ => return down,
        };
        down.or_else(|| Some(cause.into()))
    }
}

fn has_memory(guest: &Guest) -> bool {
    guest.ownership.owner != Owner::Nobody && guest.intent != RunIntent::Stopped
}
