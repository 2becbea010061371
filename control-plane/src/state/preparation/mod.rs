//! Prepared drains (`docs/spec/prepared-drain.md`).
//!
//! Every entry ends in [`State::settle_preparations`], so other commands need no rules about them.

mod disks;
mod status;

use godwit_proto::cluster::{
    Command, CordonCause, Guest, MemoryCopy, Node, NodeCommand, ObjectRef, OperationRecord,
    OperationType, Preparation, PreparationChange, PreparationEnd, PreparedMemory, PreparedVm,
    limits,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::{GuestId, NodeId, OperationId, Timestamp};
use godwit_proto::migrate::MIN_BANDWIDTH_CAP;

use super::{Context, Refusal, State};

pub use status::Readiness;

/// The command that changes the preparation of `node`.
#[must_use]
pub fn prepare_drain(node: NodeId, change: PreparationChange) -> Command {
    let change = Box::new(change);
    Command::Node(NodeCommand::PrepareDrain { node, change })
}

impl State {
    /// A node's preparation, unless it has ended.
    #[must_use]
    pub fn preparation(&self, node: NodeId) -> Option<&Preparation> {
        let found = self.node(node)?.preparation.as_deref()?;
        found.end.is_none().then_some(found)
    }

    /// The preparations that have not ended, by node.
    pub fn preparations(&self) -> impl Iterator<Item = (NodeId, &Preparation)> {
        // The records spare each log entry a search of all nodes.
        let key = |byte| {
            (
                ObjectRef::Node(NodeId::from_bytes([byte; 16])),
                OperationType::DrainPreparation,
            )
        };
        let open = self.index.open_records.range(key(0)..=key(0xff));
        open.filter_map(|(key, _)| match *key {
            (ObjectRef::Node(node), OperationType::DrainPreparation) => {
                Some((node, self.preparation(node)?))
            }
            _ => None,
        })
    }

    /// A VM's entry in the preparation of its node.
    #[must_use]
    pub fn prepared_vm(&self, guest: &Guest) -> Option<&PreparedVm> {
        self.preparation(self.home_of(guest)?)?.vm(guest.id)
    }

    pub(super) fn apply_preparation(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        change: &PreparationChange,
    ) -> Result<ObjectRef, Refusal> {
        let node = self.nodes.want(id)?;
        let current = self.preparation(id).cloned();
        let outdated =
            || Refusal::invalid("report", "is about an earlier state of the preparation");
        let (copy, by) = match *change {
            PreparationChange::Start {
                bandwidth,
                lifetime_s,
                roll,
                ref moves,
            } => {
                self.check_preparation(node, bandwidth, lifetime_s, moves)?;
                let expires = context.now.as_millis() + u64::from(lifetime_s) * 1000;
                let next = Preparation {
                    bandwidth,
                    expires: Timestamp::from_millis(expires),
                    roll,
                    vms: entries(moves, current.as_ref()),
                    end: None,
                };
                let message = format!("preparing the drain of node {}", node.meta.name);
                self.updated(context, ObjectRef::Node(id), message);
                self.put_preparation(context, id, next);
                self.settle_preparation(context, id);
                return Ok(ObjectRef::Node(id));
            }
            PreparationChange::Expire(at) => {
                current
                    .filter(|one| one.expires == at)
                    .ok_or_else(outdated)?;
                let message = format!("the prepared drain of {} has expired", self.name_of(id));
                self.updated(context, ObjectRef::Node(id), message);
                self.end_preparation(context, id, PreparationEnd::Expired);
                return Ok(ObjectRef::Node(id));
            }
            PreparationChange::MemoryCopied(by, copy) | PreparationChange::MemoryLost(by, copy) => {
                (copy, Some(by))
            }
            PreparationChange::MemoryFailed(copy, _) => (copy, None),
        };
        let mut next = current.ok_or_else(outdated)?;
        let mut entries = next.vms.iter_mut();
        let vm = entries.find(|one| {
            one.guest == copy.guest && one.target.is_some_and(|to| by.is_none_or(|by| by == to))
        });
        let vm = vm.filter(|_| self.is_current(copy)).ok_or_else(outdated)?;
        match change {
            PreparationChange::MemoryCopied(..) => {
                let memory = PreparedMemory {
                    copy,
                    at: context.now,
                    is_outdated: false,
                };
                (vm.memory, vm.reason) = (Some(memory), None);
            }
            PreparationChange::MemoryFailed(_, reason)
                if vm.memory.is_none_or(|memory| memory.is_outdated) =>
            {
                vm.reason = Some(shortened(reason));
            }
            PreparationChange::MemoryLost(..)
                if vm.memory.is_some_and(|memory| memory.copy == copy) =>
            {
                let reason =
                    "the target has released its memory, after a reboot or for lack of memory";
                // A migration takes the copy from its keeper.
                let guest = self.guest(copy.guest);
                let is_taken = guest.is_some_and(|guest| self.migration_of(guest).is_some());
                (vm.memory, vm.reason) = (None, (!is_taken).then(|| reason.into()));
            }
            _ => return Err(outdated()),
        }
        self.put_preparation(context, id, next);
        Ok(ObjectRef::Node(id))
    }

    fn check_preparation(
        &self,
        node: &Node,
        bandwidth: u64,
        lifetime_s: u32,
        moves: &[(GuestId, NodeId)],
    ) -> Result<(), Refusal> {
        if self.is_drained(node.id) {
            return Err(Refusal::Busy {
                code: ErrorCode::WrongState,
                message: format!("node {} is drained, or is being drained", node.meta.name),
                fix: "a drain can only be prepared before it begins".into(),
            });
        }
        self.want_ready(node.id)?;
        if bandwidth < MIN_BANDWIDTH_CAP {
            let problem = format!("must be at least {MIN_BANDWIDTH_CAP} bytes per second");
            return Err(Refusal::invalid("bandwidth", problem));
        }
        if !(1..=Preparation::MAX_LIFETIME_S).contains(&lifetime_s) {
            let problem = format!("must be 1 to {} seconds", Preparation::MAX_LIFETIME_S);
            return Err(Refusal::invalid("lifetime", problem));
        }
        let vms = std::collections::BTreeSet::from_iter(moves.iter().map(|(guest, _)| guest));
        if moves.len() > vms.len().min(limits::MAX_PLANNED_MOVES)
            || moves.iter().any(|(_, target)| *target == node.id)
        {
            let max = limits::MAX_PLANNED_MOVES;
            let problem = format!("must send at most {max} VMs to other nodes, each once");
            return Err(Refusal::invalid("plan", problem));
        }
        Ok(())
    }

    /// Cancels a preparation. `None` if `id` is not the record of one.
    pub(super) fn cancel_preparation(
        &mut self,
        context: &Context<'_>,
        id: OperationId,
    ) -> Option<Result<ObjectRef, Refusal>> {
        let record = self.object::<OperationRecord>(id)?;
        let (OperationType::DrainPreparation, ObjectRef::Node(node)) =
            (record.kind, record.subject)
        else {
            return None;
        };
        if record.ended.is_some() {
            return Some(Err(Refusal::OperationEnded));
        }
        self.end_preparation(context, node, PreparationEnd::Canceled);
        Some(Ok(ObjectRef::Node(node)))
    }

    pub(super) fn settle_preparations(&mut self, context: &Context<'_>) {
        let nodes = Vec::from_iter(self.preparations().map(|(node, _)| node));
        if !nodes.is_empty() {
            self.release_detached(context);
        }
        for node in nodes {
            self.settle_preparation(context, node);
        }
    }

    /// Forgets the VMs that have left, gives up the copies that are in the way, and begins the next one.
    fn settle_preparation(&mut self, context: &Context<'_>, node: NodeId) {
        let Some(current) = self.preparation(node) else {
            return;
        };
        if self.node(node).and_then(Node::cordon_cause) == Some(CordonCause::Drained) {
            return self.end_preparation(context, node, PreparationEnd::Drained);
        }
        if current.roll.is_some() && current.roll != self.active_roll().map(|roll| roll.id) {
            return self.end_preparation(context, node, PreparationEnd::RollEnded);
        }
        let settled = current.vms.iter().filter_map(|vm| {
            let guest = self.guest(vm.guest);
            let guest = guest.filter(|guest| self.home_of(guest) == Some(node))?;
            Some(match vm.target.and_then(|to| self.obstacle(guest, to)) {
                Some(reason) => given_up(vm.guest, &reason),
                None => PreparedVm {
                    memory: vm.memory.filter(|memory| self.is_current(memory.copy)),
                    ..vm.clone()
                },
            })
        });
        let vms = Vec::from_iter(settled);
        if vms != current.vms {
            let next = Preparation {
                vms,
                ..current.clone()
            };
            self.put_preparation(context, node, next);
        }
        self.begin_disk_copy(context, node);
    }

    /// Releases the copies of one VM.
    pub(super) fn give_up_copies(&mut self, context: &Context<'_>, guest: &Guest, reason: &str) {
        let Some(node) = self.home_of(guest) else {
            return;
        };
        if let Some(mut next) = self.preparation(node).cloned() {
            for vm in next.vms.iter_mut().filter(|vm| vm.guest == guest.id) {
                *vm = given_up(guest.id, reason);
            }
            self.put_preparation(context, node, next);
        }
    }

    fn end_preparation(&mut self, context: &Context<'_>, node: NodeId, end: PreparationEnd) {
        if let Some(current) = self.preparation(node) {
            let ended = Preparation {
                vms: Vec::new(),
                end: Some(end),
                ..*current
            };
            self.put_preparation(context, node, ended);
        }
    }

    fn put_preparation(&mut self, context: &Context<'_>, id: NodeId, next: Preparation) {
        let Some(mut node) = self.node(id).cloned() else {
            return;
        };
        let before = node.preparation.iter().flat_map(|before| &before.vms);
        let released = before.filter(|vm| next.vm(vm.guest).and_then(|it| it.target) != vm.target);
        let released = Vec::from_iter(released.map(|vm| vm.guest));
        node.preparation = Some(Box::new(next));
        self.put_node(context, node);
        // Its desired state has the rate of the copies.
        self.index.tell(id, context.revision);
        for guest in released {
            self.update_replicas(context, guest);
        }
    }

    /// Whether the VM's process can still have the digests of this copy.
    fn is_current(&self, copy: MemoryCopy) -> bool {
        self.guest(copy.guest).is_some_and(|guest| {
            // The migration that uses the copy has reserved the next epoch.
            let is_migrating = self.migration_of(guest).is_some_and(|it| !it.is_in_place());
            let highest = match is_migrating {
                true => copy.epoch.next(),
                false => copy.epoch,
            };
            guest.ownership.highest == highest && guest.ownership.hosts().next().is_some()
        })
    }
}

fn entries(moves: &[(GuestId, NodeId)], before: Option<&Preparation>) -> Vec<PreparedVm> {
    let entry = |&(guest, target): &(GuestId, NodeId)| {
        let kept = before.and_then(|before| before.vm(guest));
        let memory = kept.and_then(|vm| vm.memory.filter(|_| vm.target == Some(target)));
        PreparedVm {
            guest,
            target: Some(target),
            memory: memory.map(|memory| PreparedMemory {
                is_outdated: true,
                ..memory
            }),
            reason: None,
        }
    };
    moves.iter().map(entry).collect()
}

fn given_up(guest: GuestId, reason: &str) -> PreparedVm {
    PreparedVm {
        guest,
        target: None,
        memory: None,
        reason: Some(shortened(reason)),
    }
}

/// The reasons of all VMs must fit into the node's record.
fn shortened(reason: &str) -> String {
    let end = reason.floor_char_boundary(limits::MAX_DEPARTURE_BYTES);
    reason[..end].replace(char::is_control, " ")
}
