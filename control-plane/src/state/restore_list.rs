//! The VMs that the drains of one maintenance have moved off a node, and that its restore brings back (CLU-47).
//!
//! From feature level 5, the list outlasts the node's plan, which each drain and restore replaces.

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    CordonCause, DrainPlan, DrainWay, EventKind, Guest, Migration, MigrationReason, Node,
    ObjectRef, ObservedState, OperationRecord, OperationType, Owner, PlannedMove, RestoreList,
    RunIntent, Scheduling, SkipReason, SkippedVms, limits,
};
use godwit_proto::id::{GuestId, NodeId, OperationId};

use super::{Context, Refusal, State, is_active};

/// The number of VMs that an event names.
const MAX_NAMES: usize = 10;

impl State {
    /// The VMs to restore to a node. Below level 5, they are those of its latest plan.
    #[must_use]
    pub fn restore_list(&self, node: NodeId) -> Option<RestoreList> {
        let kept = self.restore_lists.get(&node).cloned();
        kept.or_else(|| self.drain_plan(node).map(|plan| self.list_of(plan)))
    }

    /// The VMs of a node's list that are neither on the node nor migrating to it.
    #[must_use]
    pub fn vms_away(&self, node: NodeId) -> Vec<&Guest> {
        let listed = self.restore_list(node).into_iter();
        let listed = listed.flat_map(|list| list.vms);
        let vms = listed.filter_map(|(id, _)| self.guest(id));
        vms.filter(|guest| {
            let destination = guest.ownership.hosts().last();
            destination.or_else(|| self.volume_node(guest)) != Some(node)
        })
        .collect()
    }

    /// The plan of a node's restore. It remains when the VMs are back.
    #[must_use]
    pub fn restore_plan(&self, node: NodeId) -> Option<&DrainPlan> {
        self.drain_plan(node)
            .filter(|plan| plan.way == DrainWay::Home)
    }

    /// The moves of a restore that are in progress or can still begin.
    pub(super) fn pending_returns<'a>(
        &'a self,
        plan: &'a DrainPlan,
    ) -> impl Iterator<Item = &'a PlannedMove> {
        plan.moves.iter().filter(move |one| {
            let guest = self.guest(one.guest);
            guest.is_some_and(|guest| is_returning(guest, one))
        })
    }

    /// Why a restore of `node` skips a VM of its list, given that it does.
    #[must_use]
    pub fn skip_reason(&self, node: NodeId, guest: &Guest) -> SkipReason {
        let host = match guest.ownership.owner {
            Owner::Nobody => return SkipReason::NotRunning,
            Owner::Node { node, .. } => Some(node),
            Owner::Moving(handoff) => handoff.is_in_place().then_some(handoff.source),
        };
        let is_listed_on = |host: NodeId| {
            let list = self.restore_list(node);
            list.is_some_and(|list| list.vms.contains(&(guest.id, host)))
        };
        let is_beyond = |plan: &DrainPlan| {
            plan.moves.len() == limits::MAX_PLANNED_MOVES
                && plan.moves.iter().all(|one| one.guest != guest.id)
        };
        match host {
            _ if guest.intent == RunIntent::Stopped => SkipReason::ShuttingDown,
            None => SkipReason::Migrating,
            Some(host) if !is_listed_on(host) => SkipReason::Moved,
            // The state stays unknown for a moment after the node is back.
            Some(host)
                if !self.holds_lease(host) || guest.observed.state == ObservedState::Unknown =>
            {
                SkipReason::NodeLost
            }
            _ if self.restore_plan(node).is_some_and(is_beyond) => SkipReason::LimitReached,
            _ => SkipReason::Changed,
        }
    }

    /// What the record of a node's restore says when that succeeds.
    pub(super) fn skipped_vms(&self, node: NodeId) -> Option<Box<SkippedVms>> {
        let away = self.vms_away(node);
        let first = away.iter().take(limits::MAX_BLOCKERS);
        let first = first.map(|guest| (guest.id, self.skip_reason(node, guest)));
        let skipped = SkippedVms {
            total: away.len() as u64,
            first: first.collect(),
        };
        (skipped.total > 0).then(|| Box::new(skipped))
    }

    /// Adds the VMs of a new drain to its node's list, or starts a list if the previous maintenance has ended.
    pub(super) fn list_drain(&mut self, node: NodeId, operation: OperationId) {
        if !self.has_level_5() {
            return;
        }
        let plan = self.drain_plan(node);
        let (parallel, planned) = match plan {
            Some(plan) => (plan.parallel, self.list_of(plan).vms),
            None => (None, Vec::new()),
        };
        let earlier = self.restore_lists.remove(&node);
        let earlier = earlier.filter(|list| !list.has_ended);
        let mut list = RestoreList {
            node,
            operation,
            parallel,
            has_ended: false,
            vms: earlier.map(|list| list.vms).unwrap_or_default(),
        };
        add(&mut list, &planned);
        self.restore_lists.insert(node, list);
    }

    /// Notes where a drain sends a VM. Its plan may have named another target, or may have been full.
    pub(super) fn list_migration(&mut self, migration: &Migration) {
        if let Some(list) = self.restore_lists.get_mut(&migration.source)
            && matches!(migration.reason, MigrationReason::Drain(id) if id == list.operation)
            && !migration.phase.is_finished()
        {
            add(list, &[(migration.guest, migration.target)]);
        }
    }

    /// Takes a VM off a node's list if it has just arrived there. `before` are its previous hosts.
    pub(super) fn unlist_arrived(&mut self, guest: &Guest, before: &[NodeId]) {
        if let Owner::Node { node, .. } = guest.ownership.owner
            && !matches!(before, [only] if *only == node)
            && let Some(list) = self.restore_lists.get_mut(&node)
        {
            list.vms.retain(|(id, _)| *id != guest.id);
        }
    }

    pub(super) fn unlist_deleted(&mut self, guest: GuestId) {
        for list in self.restore_lists.values_mut() {
            list.vms.retain(|(id, _)| *id != guest);
        }
    }

    /// Ends the maintenance of a node that is about to be uncordoned, unless only its host shutdown is over.
    pub(super) fn end_maintenance(&mut self, node: &Node) {
        if let Some(mut list) = self.restore_lists.remove(&node.id) {
            list.has_ended |= node.cordon_cause() != Some(CordonCause::HostShutdown);
            // An aborted drain has listed VMs that never left.
            list.vms.retain(|(id, _)| {
                let guest = self.guest(*id);
                guest.is_some_and(|guest| guest.ownership.hosts().ne([node.id]))
            });
            self.restore_lists.insert(node.id, list);
        }
    }

    /// Continues the maintenance if an uncordon has begun a restore. An event names the VMs that stay away, because
    /// nobody reads a response when a roll or a host's boot is the cause.
    pub(super) fn begin_restore(&mut self, context: &Context<'_>, node: NodeId) {
        let Some(plan) = self.restore_plan(node) else {
            return;
        };
        let called: BTreeSet<GuestId> = plan.moves.iter().map(|one| one.guest).collect();
        let Some(list) = self.restore_lists.get_mut(&node) else {
            return;
        };
        list.has_ended = false;
        let mut left = self.vms_away(node);
        left.retain(|guest| !called.contains(&guest.id));
        if left.is_empty() {
            return;
        }
        let names = left.iter().take(MAX_NAMES);
        let message = format!(
            "VMs that this restore does not bring back to node {}: {} in total, including {}",
            self.name_of(node),
            left.len(),
            Vec::from_iter(names.map(|guest| guest.meta.name.as_str())).join(", ")
        );
        self.happened(
            context,
            ObjectRef::Node(node),
            EventKind::Operation,
            message,
        );
    }

    /// Stops a node's restore. If that was complete, so is the maintenance.
    pub(super) fn end_restore(&mut self, node: NodeId) {
        let Some(plan) = self.restore_plan(node) else {
            return;
        };
        // A full plan may have left VMs to the next restore.
        let is_complete = plan.moves.len() < limits::MAX_PLANNED_MOVES
            && self.pending_returns(plan).next().is_none();
        self.drain_plans.remove(&node);
        if let Some(list) = self.restore_lists.get_mut(&node) {
            list.has_ended |= is_complete;
        }
    }

    /// Cancels a restore, which also ends the maintenance. `None` if `id` is not the record of a restore.
    pub(super) fn cancel_restore(&mut self, id: OperationId) -> Option<Result<ObjectRef, Refusal>> {
        let record = self.object::<OperationRecord>(id)?;
        let (OperationType::NodeRestore, ObjectRef::Node(node)) = (record.kind, record.subject)
        else {
            return None;
        };
        let node = self.node(node).filter(|_| record.ended.is_none()).cloned();
        Some(node.ok_or(Refusal::OperationEnded).map(|node| {
            self.end_restore(node.id);
            self.end_maintenance(&node);
            ObjectRef::Node(node.id)
        }))
    }

    /// Creates the lists from the plans when the feature level rises to 5.
    pub(super) fn adopt_restore_lists(&mut self) {
        let lists = self.drain_plans();
        let lists = lists.map(|(node, plan)| (node, self.list_of(plan)));
        self.restore_lists = lists.collect();
    }

    fn list_of(&self, plan: &DrainPlan) -> RestoreList {
        let vms = plan.moves.iter().filter_map(|one| {
            let ownership = &self.guest(one.guest)?.ownership;
            if plan.way == DrainWay::Out {
                return Some((one.guest, one.target));
            }
            // A restore's plan has only the epoch. A VM with another one is listed so that the next restore names it.
            let found = ownership.runners().find(|(_, at)| Some(*at) == one.epoch);
            let is_away = ownership.hosts().ne([plan.node]);
            is_away.then(|| (one.guest, found.map_or(plan.node, |(node, _)| node)))
        });
        let is_in_service = |node: &Node| node.scheduling == Scheduling::Enabled;
        RestoreList {
            node: plan.node,
            operation: plan.operation,
            parallel: plan.parallel,
            has_ended: plan.way == DrainWay::Out && self.node(plan.node).is_some_and(is_in_service),
            vms: vms.collect(),
        }
    }
}

fn add(list: &mut RestoreList, vms: &[(GuestId, NodeId)]) {
    let added: BTreeSet<GuestId> = vms.iter().map(|(id, _)| *id).collect();
    list.vms.retain(|(id, _)| !added.contains(id));
    list.vms.extend_from_slice(vms);
}

fn is_returning(guest: &Guest, planned: &PlannedMove) -> bool {
    let is_running = is_active(&guest.observed.state) && guest.intent != RunIntent::Stopped;
    let (epoch, can_return) = match guest.ownership.owner {
        Owner::Nobody => return false,
        Owner::Node { epoch, .. } => (epoch, is_running),
        Owner::Moving(handoff) if handoff.is_in_place() => (handoff.epoch, is_running),
        Owner::Moving(handoff) => (handoff.epoch, handoff.target == planned.target),
    };
    can_return && planned.epoch == Some(epoch)
}
