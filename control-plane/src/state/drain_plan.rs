//! The plans of drains: what happens to each guest of a drained node, and which guests return to it.
//!
//! A node has at most one plan, that of its latest drain. Builds that know no plans have none, and the rest of the state
//! does not depend on them.

use godwit_proto::cluster::{
    ClusterCommand, Command, DrainPlan, DrainWay, NodeCommand, ObjectRef, OperationKind, limits,
};
use godwit_proto::id::{NodeId, OperationId};

use super::{Context, Refusal, State, check};

impl State {
    /// The plan of a node's latest drain.
    #[must_use]
    pub fn drain_plan(&self, node: NodeId) -> Option<&DrainPlan> {
        self.drain_plans.get(&node)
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

    /// Applies a command of a drain together with its plan.
    pub(super) fn apply_planned(
        &mut self,
        context: &Context<'_>,
        command: &Command,
        plan: &DrainPlan,
    ) -> Result<ObjectRef, Refusal> {
        check_plan(plan)?;
        let belongs = match command {
            Command::Node(NodeCommand::Drain { node, operation }) => {
                (*node, *operation, DrainWay::Out) == (plan.node, plan.operation, plan.way)
            }
            Command::Node(NodeCommand::Uncordon { node }) => {
                (*node, DrainWay::Home) == (plan.node, plan.way)
            }
            Command::Cluster(ClusterCommand::ReportBlockers { operation, .. }) => {
                *operation == plan.operation
                    && self
                        .plan_of(*operation)
                        .is_some_and(|now| now.node == plan.node)
                    && plan.way == DrainWay::Out
            }
            _ => false,
        };
        let object = match command {
            Command::Node(command) => self.apply_node(context, command)?,
            Command::Cluster(command) => self.apply_cluster(context, command)?,
            _ => return Err(Refusal::invalid("drain plan", "is only valid for a drain")),
        };
        // A plan that fits nothing counts as absent, as it does for builds that know no plans.
        if belongs {
            self.drain_plans.insert(plan.node, plan.clone());
        }
        Ok(object)
    }

    /// Drops the plan that a command about a node puts an end to.
    pub(super) fn end_plan(&mut self, command: &NodeCommand) {
        match command {
            NodeCommand::Drain { node, .. } | NodeCommand::Remove { node, .. } => {
                self.drain_plans.remove(node);
            }
            // Guests that are on their way home stay where they are. Those of an earlier drain can still be called.
            NodeCommand::Cordon { node, .. } | NodeCommand::Uncordon { node } => {
                let plan = self.drain_plans.get(node);
                if plan.is_some_and(|plan| plan.way == DrainWay::Home) {
                    self.drain_plans.remove(node);
                }
            }
            _ => {}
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
