//! Commands that concern the whole cluster.

use godwit_proto::cluster::{
    Blocker, ClusterCommand, CordonCause, Desired, DrainWay, EventKind, ObjectRef, Operation,
    OperationKind, OperationState, Reign, VolumeBlocker, limits,
};
use godwit_proto::id::{NodeId, OperationId, Revision};

use super::migration::check_error;
use super::{Context, Refusal, State, check};

impl State {
    /// Whether failover capacity (N+1) is reserved. The leader [checks](crate::plan::check_room) commands before they are
    /// in the log, so that members of all versions apply the same ones.
    #[must_use]
    pub const fn keeps_room_for_node_loss(&self) -> bool {
        self.settings.reserve_failover_capacity
    }

    pub(super) fn apply_cluster(
        &mut self,
        context: &Context<'_>,
        command: &ClusterCommand,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            ClusterCommand::Configure { settings, expected } => {
                self.configure(context, settings, *expected)
            }
            ClusterCommand::RaiseBaseline => self.raise_baseline(context),
            ClusterCommand::PauseOperation { operation } => {
                self.set_operation(context, *operation, OperationState::Paused)
            }
            ClusterCommand::ResumeOperation { operation } => {
                self.set_operation(context, *operation, OperationState::Running)
            }
            ClusterCommand::AbortOperation { operation, reason } => {
                self.abort_operation(context, *operation, reason)
            }
            ClusterCommand::ReportBlockers {
                operation,
                blockers,
                plan,
                volumes,
            } => self.with_plan(
                plan.as_deref(),
                |state, plan| {
                    let current = state.plan_of(*operation);
                    current.is_some_and(|current| current.node == plan.node)
                        && (plan.operation, plan.way) == (*operation, DrainWay::Out)
                },
                |state| state.report_blockers(context, *operation, blockers, volumes),
            ),
            ClusterCommand::Admit { by, machine } => self.admit(context, by, machine),
            ClusterCommand::Revoke { node } => self.revoke(context, *node),
            ClusterCommand::SetTimeBack { node, clock } => {
                self.set_time_back(context, *node, *clock)
            }
            ClusterCommand::Lead { node } => Ok(self.lead(context, *node)),
        }
    }

    fn lead(&mut self, context: &Context<'_>, node: NodeId) -> ObjectRef {
        self.reign = Some(Reign {
            node,
            since: context.revision,
        });
        let object = ObjectRef::Node(node);
        let name = self.nodes.find(node).map(|node| node.meta.name.clone());
        // The first leader leads before it has joined as a member.
        let name = name.unwrap_or_else(|| node.to_string());
        let message = format!("node {name} was elected leader");
        self.happened(context, object, EventKind::Elected, message);
        object
    }

    fn configure(
        &mut self,
        context: &Context<'_>,
        desired: &Desired,
        expected: Option<Revision>,
    ) -> Result<ObjectRef, Refusal> {
        let object = ObjectRef::Settings;
        let found = self.settings.meta.revision;
        if let Some(expected) = expected.filter(|expected| *expected < found) {
            return Err(Refusal::Conflict {
                object,
                expected,
                found,
            });
        }
        let mut settings = self.settings.with(desired);
        settings.meta.revision = context.revision;
        settings.meta.generation = settings.meta.generation.next();
        check::settings(&settings)?;
        self.index.inventory.configure(&settings, self.nodes.iter());
        self.settings = settings;
        self.changed(context, object);
        let message = "cluster settings were updated".into();
        Ok(self.updated(context, object, message))
    }

    fn want_operation(&self, id: OperationId) -> Result<&Operation, Refusal> {
        let object = ObjectRef::Operation(id);
        match self.operations.find(id) {
            None => Err(Refusal::NotFound { object }),
            Some(operation) if operation.state.is_finished() => Err(Refusal::OperationEnded),
            Some(operation) => Ok(operation),
        }
    }

    fn set_operation(
        &mut self,
        context: &Context<'_>,
        id: OperationId,
        state: OperationState,
    ) -> Result<ObjectRef, Refusal> {
        let mut operation = self.want_operation(id)?.clone();
        let verb = match state {
            OperationState::Paused => "was paused",
            _ => "was resumed",
        };
        operation.state = state;
        operation.meta.generation = operation.meta.generation.next();
        let message = format!("{} {verb}", operation.meta.name);
        self.put_operation(context, operation);
        let object = ObjectRef::Operation(id);
        self.happened(context, object, EventKind::Operation, message);
        Ok(object)
    }

    fn abort_operation(
        &mut self,
        context: &Context<'_>,
        id: OperationId,
        reason: &str,
    ) -> Result<ObjectRef, Refusal> {
        check::text("reason", reason)?;
        let canceled = self.cancel_restore(id);
        if let Some(result) = canceled.or_else(|| self.cancel_preparation(context, id)) {
            return result;
        }
        let OperationKind::Drain { node } = self.want_operation(id)?.kind;
        let state = OperationState::Aborted {
            at: context.now,
            reason: reason.into(),
        };
        self.end_operation(context, id, state);
        if let Some(mut node) = self.nodes.find(node).cloned() {
            node.scheduling = self.cordoned(CordonCause::DrainAborted, None);
            node.meta.generation = node.meta.generation.next();
            self.put_node(context, node);
        }
        Ok(ObjectRef::Operation(id))
    }

    /// Ends an operation, if it has not ended yet.
    pub(super) fn end_operation(
        &mut self,
        context: &Context<'_>,
        id: OperationId,
        state: OperationState,
    ) {
        let Ok(operation) = self.want_operation(id) else {
            return;
        };
        let mut operation = operation.clone();
        let verb = match &state {
            OperationState::Aborted { .. } => "was aborted",
            _ => "completed",
        };
        operation.state = state;
        operation.blockers = Vec::new();
        operation.volume_blockers = Vec::new();
        let message = format!("{} {verb}", operation.meta.name);
        self.put_operation(context, operation);
        let object = ObjectRef::Operation(id);
        self.happened(context, object, EventKind::Operation, message);
    }

    fn report_blockers(
        &mut self,
        context: &Context<'_>,
        id: OperationId,
        blockers: &[Blocker],
        volumes: &[VolumeBlocker],
    ) -> Result<ObjectRef, Refusal> {
        let mut operation = self.want_operation(id)?.clone();
        let count = blockers.len().max(volumes.len());
        check::entries("blockers", count, limits::MAX_BLOCKERS)?;
        for blocker in blockers {
            self.guests.want(blocker.guest)?;
            check_error(&blocker.error)?;
        }
        for blocker in volumes {
            self.volumes.want(blocker.volume)?;
            check_error(&blocker.error)?;
        }
        operation.blockers = blockers.to_vec();
        operation.volume_blockers = volumes.to_vec();
        self.put_operation(context, operation);
        Ok(ObjectRef::Operation(id))
    }
}
