//! The plans of drains: what happens to each guest of a drained node, and which guests return to it.
//!
//! A node has at most one plan, that of its latest drain. Builds that know no plans have none, so only from feature
//! level 5 does other state depend on them.

use godwit_proto::cluster::{CordonCause, DrainPlan, ObjectRef, OperationKind, Scheduling, limits};
use godwit_proto::id::{Epoch, GuestId, NodeId, OperationId};

use super::{Refusal, State, check};

impl State {
    /// The plan of a node's latest drain.
    #[must_use]
    pub fn drain_plan(&self, node: NodeId) -> Option<&DrainPlan> {
        self.drain_plans.get(&node)
    }

    /// Whether a node is being drained, or is still cordoned after a drain, and so may be stopped soon.
    #[must_use]
    pub fn is_drained(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|node| match &node.scheduling {
            Scheduling::Enabled => false,
            Scheduling::Draining { .. } => true,
            Scheduling::Cordoned { .. } => node.cordon_cause() == Some(CordonCause::Drained),
        })
    }

    /// The plan that a drain follows.
    #[must_use]
    pub fn plan_of(&self, operation: OperationId) -> Option<&DrainPlan> {
        let OperationKind::Drain { node } = self.operation(operation)?.kind;
        let plan = self.drain_plans.get(&node);
        plan.filter(|plan| plan.operation == operation)
    }

    /// The plans, by node.
    pub fn drain_plans(&self) -> impl ExactSizeIterator<Item = (NodeId, &DrainPlan)> {
        self.drain_plans.iter().map(|(node, plan)| (*node, plan))
    }

    /// Applies a command with `apply`, and stores its plan. A plan that does not `fit` the command is ignored, as it is by
    /// versions that know no plans.
    pub(super) fn with_plan(
        &mut self,
        plan: Option<&DrainPlan>,
        fits: impl FnOnce(&Self, &DrainPlan) -> bool,
        apply: impl FnOnce(&mut Self) -> Result<ObjectRef, Refusal>,
    ) -> Result<ObjectRef, Refusal> {
        plan.map_or(Ok(()), check_plan)?;
        let plan = plan.filter(|plan| fits(self, plan));
        let object = apply(self)?;
        if let Some(plan) = plan {
            self.drain_plans.insert(plan.node, plan.clone());
        }
        Ok(object)
    }

    /// A restore names each VM's epoch, and must follow it through an in-place migration.
    pub(super) fn keep_returning(&mut self, guest: GuestId, before: Epoch, after: Epoch) {
        let moves = self
            .drain_plans
            .values_mut()
            .flat_map(|plan| &mut plan.moves);
        for one in moves.filter(|one| (one.guest, one.epoch) == (guest, Some(before))) {
            one.epoch = Some(after);
        }
    }
}

fn check_plan(plan: &DrainPlan) -> Result<(), Refusal> {
    if plan.moves.len() > limits::MAX_PLANNED_MOVES {
        let problem = format!("must have at most {} migrations", limits::MAX_PLANNED_MOVES);
        return Err(Refusal::invalid("drain plan", problem));
    }
    let departures = plan.moves.iter().filter_map(|one| one.departure.as_ref());
    for departure in departures {
        check::longest("departure", &departure.reason, limits::MAX_DEPARTURE_BYTES)?;
        check::text("departure", &departure.reason)?;
    }
    Ok(())
}
