//! Commands that concern nodes.

use godwit_proto::cluster::{
    CordonCause, DrainWay, EventKind, FormerNode, Labels, Lease, LeaseState, Meta, Migration, Node,
    NodeCommand, NodeReport, NodeState, ObjectRef, ObservedState, Operation, OperationKind,
    OperationState, OwnCordon, Owner, Scheduling, Window, limits,
};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{Incarnation, NodeId, OperationId, Revision};

use super::admission::is_stand_in;
use super::workers::check_own_cordon;
use super::{Context, Refusal, State, check};

/// Checks whether a machine's name, labels and failure domain are valid in any cluster. For use
/// before a cluster is created or joined.
///
/// # Errors
/// A value that every cluster would refuse.
pub fn check_identity(name: &str, labels: &Labels, failure_domain: &str) -> Result<(), CodedError> {
    let checked = check::name("node name", name)
        .and_then(|()| check::labels("labels", labels))
        .and_then(|()| check::text("failure domain", failure_domain));
    checked.map_err(|refusal| refusal.to_coded_error())
}

impl State {
    pub(super) fn apply_node(
        &mut self,
        context: &Context<'_>,
        command: &NodeCommand,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            NodeCommand::Join {
                report,
                lower_baseline,
            } => self.join(context, report, *lower_baseline),
            NodeCommand::GrantLease { node } => self.grant_lease(context, *node),
            NodeCommand::LapseLease {
                node,
                incarnation,
                reign,
            } => self.lapse_lease(context, *node, *incarnation, *reign),
            NodeCommand::SetLabels {
                node,
                labels,
                expected,
            } => {
                let mut node = self.nodes.want_at(*node, *expected)?.clone();
                check::labels("labels", labels)?;
                if labels.value(crate::plan::rebalance::ROLL_LABEL).is_some() {
                    self.check_no_roll()?;
                }
                node.meta.labels = labels.clone();
                node.keys = self.granted_keys(&node);
                node.meta.generation = node.meta.generation.next();
                Ok(self.update_node(context, node, "has new labels"))
            }
            NodeCommand::Cordon { node, reason, .. } => self.cordon(context, *node, reason),
            NodeCommand::OwnCordon { node, change } => {
                let found = self.nodes.want(*node)?;
                check_own_cordon(found)?;
                match &**change {
                    OwnCordon::HostShutdown => Ok(self.put_cordon(
                        context,
                        found.clone(),
                        CordonCause::HostShutdown,
                        None,
                    )),
                    OwnCordon::Set { reason, .. } => self.cordon(context, *node, reason),
                    OwnCordon::Lift => self.uncordon(context, *node),
                }
            }
            NodeCommand::Uncordon { node, plan } => {
                let object = self.with_plan(
                    plan.as_deref(),
                    |_, plan| (plan.node, plan.way) == (*node, DrainWay::Home),
                    |state| state.uncordon(context, *node),
                )?;
                self.begin_restore(context, *node);
                Ok(object)
            }
            NodeCommand::Drain {
                node,
                move_replicas,
                stop_blocked_s: Some(grace_s),
                ..
            } if let Some(drain) = self
                .drain_of(*node)
                .filter(|drain| drain.move_replicas || !move_replicas)
                .cloned() =>
            {
                self.set_stop_blocked(context, drain, *grace_s)
            }
            NodeCommand::Drain {
                node,
                operation,
                plan,
                stopped_vms,
                move_replicas,
                stop_blocked_s,
                ..
            } => {
                let object = self.with_plan(
                    plan.as_deref(),
                    |_, plan| {
                        (plan.node, plan.operation, plan.way) == (*node, *operation, DrainWay::Out)
                    },
                    |state| {
                        state.drain(
                            context,
                            *node,
                            *operation,
                            *stopped_vms,
                            *move_replicas,
                            *stop_blocked_s,
                        )
                    },
                )?;
                self.list_drain(*node, *operation);
                Ok(object)
            }
            NodeCommand::PrepareDrain { node, change } => {
                self.apply_preparation(context, *node, change)
            }
            NodeCommand::Remove { node, force } => self.remove_node(context, *node, *force),
        }
    }

    pub(super) fn join(
        &mut self,
        context: &Context<'_>,
        report: &NodeReport,
        lower_baseline: bool,
    ) -> Result<ObjectRef, Refusal> {
        if let Some(former) = self.former_node(report.id) {
            return Err(match is_stand_in(former.id, &former.name) {
                true => Refusal::NeverJoined,
                false => Refusal::Former {
                    name: former.name.clone(),
                },
            });
        }
        self.check_report(report)?;
        let known = self.nodes.find(report.id).cloned();
        match &known {
            None => self.nodes.check_new(report.id, &report.name)?,
            Some(node) if node.certificate != report.certificate => {
                return Err(Refusal::OtherCertificate {
                    name: node.meta.name.clone(),
                });
            }
            Some(node) => self.check_node_name(node, &report.name)?,
        }
        self.check_role(report)?;
        let baseline = self.single_baseline_with(context, report, lower_baseline)?;
        let promises = self.promises_before(report);

        let is_new = known.is_none();
        let mut node = known.unwrap_or_else(|| Node {
            id: report.id,
            meta: Meta {
                name: report.name.clone(),
                labels: report.labels.clone(),
                created: context.now,
                ..Meta::default()
            },
            address: String::new(),
            certificate: report.certificate,
            capacity: report.capacity,
            cpu: report.cpu.clone(),
            failure_domain: String::new(),
            pools: Vec::new(),
            networks: Vec::new(),
            state: NodeState::Joining,
            scheduling: Scheduling::Enabled,
            rotation: None,
            keys: None,
            pool_reports: Vec::new(),
            findings: Vec::new(),
            conditions: Vec::new(),
            missed_baseline: None,
            preparation: None,
        });
        self.rename_node(context, &mut node, &report.name);
        node.meta.generation = node.meta.generation.next();
        node.address.clone_from(&report.address);
        node.capacity = report.capacity;
        node.cpu = report.cpu.clone();
        node.failure_domain.clone_from(&report.failure_domain);
        node.pools.clone_from(&report.pools);
        node.networks.clone_from(&report.networks);
        if is_new {
            node.keys = self.granted_keys(&node);
            let lease = Lease {
                node: node.id,
                meta: context.meta(node.meta.name.clone()),
                profile: self.settings.lease,
                incarnation: Incarnation::new(0),
                state: LeaseState::Lapsed,
            };
            self.put_lease(context, lease);
        }
        if let Some(baseline) = baseline.filter(|id| self.settings.baseline != Some(*id)) {
            self.settings.baseline = Some(baseline);
            self.settings.meta.revision = context.revision;
            self.changed(context, ObjectRef::Settings);
        }
        self.admitted.remove(&node.id);
        let object = ObjectRef::Node(node.id);
        let (kind, what) = match is_new {
            true => (EventKind::Created, "joined"),
            false => (EventKind::Updated, "updated its inventory"),
        };
        let message = format!("node {} {what}", node.meta.name);
        self.put_node(context, node);
        self.happened(context, object, kind, message);
        self.check_promises(context, report.id, promises, lower_baseline);
        Ok(object)
    }

    fn check_report(&self, report: &NodeReport) -> Result<(), Refusal> {
        check::name("node name", &report.name)?;
        check::labels("labels", &report.labels)?;
        check::filled("address", &report.address)?;
        check::text("failure domain", &report.failure_domain)?;
        check::capacity(&report.capacity)?;
        check::cpu(&report.cpu.features)?;
        for (index, pool) in report.pools.iter().enumerate() {
            self.pools.want(*pool)?;
            if report.pools[..index].contains(pool) {
                return Err(Refusal::invalid("pools", "must not contain duplicates"));
            }
        }
        for (index, network) in report.networks.iter().enumerate() {
            self.networks.want(*network)?;
            if report.networks[..index].contains(network) {
                return Err(Refusal::invalid("networks", "must not contain duplicates"));
            }
        }
        Ok(())
    }

    fn grant_lease(&mut self, context: &Context<'_>, id: NodeId) -> Result<ObjectRef, Refusal> {
        let mut node = self.nodes.want(id)?.clone();
        let mut lease = self.want_lease(id)?.clone();
        if lease.state == LeaseState::Held {
            return Err(Refusal::LeaseState {
                name: node.meta.name,
                found: "is already held",
            });
        }
        lease.state = LeaseState::Held;
        lease.incarnation = lease.incarnation.next();
        lease.profile = self.settings.lease;
        self.put_lease(context, lease);
        node.state = NodeState::Ready;
        let message = format!("node {} acquired its lease and is ready", node.meta.name);
        self.put_node(context, node);
        self.happened(context, ObjectRef::Node(id), EventKind::NodeReady, message);
        Ok(ObjectRef::Lease(id))
    }

    pub(super) fn lapse_lease(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        incarnation: Incarnation,
        reign: Revision,
    ) -> Result<ObjectRef, Refusal> {
        if reign != self.reign() {
            return Err(Refusal::Deposed {
                reign,
                current: self.reign(),
            });
        }
        let mut node = self.nodes.want(id)?.clone();
        let mut lease = self.want_lease(id)?.clone();
        let found = match lease.state {
            LeaseState::Lapsed => Some("has already expired"),
            LeaseState::Held if lease.incarnation != incarnation => Some("has since been replaced"),
            LeaseState::Held => None,
        };
        if let Some(found) = found {
            let name = node.meta.name;
            return Err(Refusal::LeaseState { name, found });
        }
        lease.state = LeaseState::Lapsed;
        self.put_lease(context, lease);
        node.state = NodeState::Lost;
        let message = format!("node {} is lost: its lease expired", node.meta.name);
        self.put_node(context, node);
        let owned = self.guests_on(id);
        let owned = owned.filter(|guest| guest.ownership.runners().any(|(node, _)| node == id));
        let guests: Vec<_> = owned.cloned().collect();
        for mut guest in guests {
            guest.observed.state = ObservedState::Unknown;
            guest.observed.at = context.now;
            self.put_guest(context, guest);
        }
        self.happened(context, ObjectRef::Node(id), EventKind::NodeLost, message);
        self.unpark_for_failover(context, id);
        Ok(ObjectRef::Lease(id))
    }

    fn want_lease(&self, id: NodeId) -> Result<&Lease, Refusal> {
        self.leases.get(&id).ok_or(Refusal::NotFound {
            object: ObjectRef::Lease(id),
        })
    }

    fn check_not_draining(&self, node: &Node) -> Result<(), Refusal> {
        let Scheduling::Draining { operation } = node.scheduling else {
            return Ok(());
        };
        let drain = self.called(ObjectRef::Operation(operation));
        Err(self.in_use(ObjectRef::Node(node.id), drain))
    }

    fn put_lease(&mut self, context: &Context<'_>, mut lease: Lease) {
        lease.meta.revision = context.revision;
        self.index.tell(lease.node, context.revision);
        self.changed(context, ObjectRef::Lease(lease.node));
        self.leases.insert(lease.node, lease);
    }

    fn update_node(&mut self, context: &Context<'_>, node: Node, what: &str) -> ObjectRef {
        let object = ObjectRef::Node(node.id);
        let message = format!("node {} {what}", node.meta.name);
        self.put_node(context, node);
        self.updated(context, object, message)
    }

    fn cordon(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        reason: &str,
    ) -> Result<ObjectRef, Refusal> {
        let node = self.nodes.want(id)?.clone();
        check::text("reason", reason)?;
        self.check_released_cordon(context, &node)?;
        self.check_not_draining(&node)?;
        Ok(self.put_cordon(context, node, CordonCause::Requested, Some(reason)))
    }

    fn put_cordon(
        &mut self,
        context: &Context<'_>,
        mut node: Node,
        cause: CordonCause,
        reason: Option<&str>,
    ) -> ObjectRef {
        node.scheduling = self.cordoned(cause, reason);
        node.meta.generation = node.meta.generation.next();
        self.end_restore(node.id);
        self.update_node(context, node, "was cordoned")
    }

    fn uncordon(&mut self, context: &Context<'_>, id: NodeId) -> Result<ObjectRef, Refusal> {
        let mut node = self.nodes.want(id)?.clone();
        self.check_released_cordon(context, &node)?;
        if let Scheduling::Draining { operation } = node.scheduling {
            self.end_operation(
                context,
                operation,
                OperationState::Aborted {
                    at: context.now,
                    reason: "the node was uncordoned".into(),
                },
            );
        }
        self.end_restore(id);
        self.end_maintenance(&node);
        node.scheduling = Scheduling::Enabled;
        node.meta.generation = node.meta.generation.next();
        let object = self.update_node(context, node, "was uncordoned");
        self.unpark(context, id);
        Ok(object)
    }

    fn drain(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        operation: OperationId,
        stopped_vms: bool,
        move_replicas: bool,
        stop_blocked_s: Option<u32>,
    ) -> Result<ObjectRef, Refusal> {
        super::parking::check_grace(stop_blocked_s)?;
        let mut node = self.nodes.want(id)?.clone();
        self.check_not_draining(&node)?;
        let object = ObjectRef::Operation(operation);
        if self.operations.find(operation).is_some() {
            return Err(Refusal::Exists { object });
        }
        let max = limits::MAX_RUNNING_OPERATIONS;
        check::below(self.running_operations(), max, "operations in progress")?;
        let name = format!("drain-{}", node.meta.name);
        let message = format!("draining node {}", node.meta.name);
        node.scheduling = Scheduling::Draining { operation };
        node.meta.generation = node.meta.generation.next();
        self.put_node(context, node);
        let drain = Operation {
            id: operation,
            meta: context.meta(name),
            kind: OperationKind::Drain { node: id },
            state: OperationState::Running,
            blockers: Vec::new(),
            stopped_vms,
            move_replicas,
            volume_blockers: Vec::new(),
            stop_blocked_s,
        };
        self.end_restore(id);
        self.drain_plans.remove(&id);
        self.put_operation(context, drain);
        self.happened(context, object, EventKind::Operation, message);
        self.end_drains(context, &[id]);
        Ok(object)
    }

    /// Ends the drain of a node, if it is draining. To be called when the node is empty.
    pub(super) fn end_drain_of_empty(&mut self, context: &Context<'_>, id: NodeId) {
        let Some(mut node) = self.nodes.find(id).cloned() else {
            return;
        };
        let Scheduling::Draining { operation } = node.scheduling else {
            return;
        };
        node.scheduling = self.cordoned(CordonCause::Drained, None);
        node.meta.generation = node.meta.generation.next();
        self.put_node(context, node);
        self.end_operation(context, operation, OperationState::Done { at: context.now });
    }

    pub(super) fn remove_node(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        force: bool,
    ) -> Result<ObjectRef, Refusal> {
        let mut node = self.nodes.want(id)?.clone();
        let object = ObjectRef::Node(id);
        if self.nodes.len() == 1 {
            return Err(Refusal::LastNode {
                name: node.meta.name,
            });
        }
        self.check_host_remains(id, force)?;
        let residents: Vec<_> = self.guests_on(id).cloned().collect();
        if let (Some(guest), false) = (residents.first(), force) {
            return Err(self.in_use(object, format!("VM {}", guest.meta.name)));
        }
        let served: Vec<_> = self.served_by(id).cloned().collect();
        if let (Some(migration), false) = (served.first(), force) {
            let guest = self.guests.find(migration.guest);
            let name = guest.map_or_else(String::new, |guest| format!(" {}", guest.meta.name));
            return Err(self.in_use(
                object,
                format!("VM{name}, which is still fetching memory from it (post-copy)"),
            ));
        }
        if !residents.is_empty() && node.state == NodeState::Ready {
            return Err(Refusal::NodeState {
                name: node.meta.name,
                state: node.state,
                fix: "drain the node, or stop it and wait for its lease to expire",
            });
        }
        for guest in &residents {
            // The target may run the guest already. Only the target's report, or the lapse of its
            // lease, can tell.
            if let Owner::Moving(handoff) = guest.ownership.owner
                && handoff.source == id
                && !handoff.is_in_place()
                && handoff.window == Window::Open
            {
                return Err(self.in_use(object, format!("migration {}", handoff.migration)));
            }
        }
        if !force && let Some(volume) = self.last_copies_on(id).next() {
            return Err(Refusal::LastCopy {
                node: node.meta.name,
                volume: volume.meta.name.clone(),
            });
        }
        if !force && let Some(volume) = self.volumes().find(|v| v.erasing && v.node == Some(id)) {
            return Err(self.in_use(object, format!("volume {}", volume.meta.name)));
        }
        if let Scheduling::Draining { operation } = node.scheduling {
            let reason = "the node was removed".into();
            let state = OperationState::Aborted {
                at: context.now,
                reason,
            };
            self.end_operation(context, operation, state);
            node.scheduling = Scheduling::Enabled;
            self.put_node(context, node.clone());
        }
        self.remove_standbys_on(context, id);
        self.abort_offline_of_node(context, id);
        for guest in residents {
            self.release_from_removed(context, guest, id);
        }
        for migration in served {
            let memory_follows = false;
            self.put_migration(
                context,
                Migration {
                    memory_follows,
                    ..migration
                },
            );
        }
        self.unpark(context, id);
        self.drain_plans.remove(&id);
        self.restore_lists.remove(&id);
        self.leases.remove(&id);
        self.deleted(context, ObjectRef::Lease(id));
        self.nodes.remove(id);
        self.index.inventory.remove_node(id);
        self.index.told.remove(&id);
        self.forget_replicas_of(context, id);
        self.remove_from_roll(context, id);
        self.abandon_retained(context, |copy| copy.node == Some(id));
        self.deleted(context, object);
        self.remember_removed(context, id, node.meta.name.clone());
        let message = format!("removed node {}", node.meta.name);
        self.happened(context, object, EventKind::Deleted, message);
        Ok(object)
    }

    /// Records that a node was removed. It still has its certificate, but is not a member any more.
    pub(super) fn remember_removed(&mut self, context: &Context<'_>, id: NodeId, name: String) {
        if self.former_nodes.len() >= limits::MAX_FORMER_NODES {
            let longest_gone = self
                .former_nodes
                .values()
                .min_by_key(|former| former.removed);
            if let Some(id) = longest_gone.map(|former| former.id) {
                self.former_nodes.remove(&id);
            }
        }
        let former = FormerNode {
            id,
            name,
            removed: context.revision,
            by_recovery: false,
        };
        self.former_nodes.insert(id, former);
    }
}
