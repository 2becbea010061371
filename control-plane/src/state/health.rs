//! Records the conditions of nodes. [`crate::health`] decides what follows from them.

use std::collections::BTreeMap;

use godwit_proto::cluster::{Condition, Fault, HealthCommand, LeaderReport, ObjectRef};
use godwit_proto::id::NodeId;

use super::{Context, Refusal, State, check};
use crate::health;

impl State {
    /// Whether only an HA pause keeps a node's lease from expiring.
    #[must_use]
    pub fn is_silent(&self, node: NodeId) -> bool {
        let mut conditions = self
            .node(node)
            .into_iter()
            .flat_map(|node| &node.conditions);
        self.holds_lease(node) && conditions.any(|one| one.fault == Fault::Silent)
    }

    pub(super) fn apply_health(
        &mut self,
        context: &Context<'_>,
        command: &HealthCommand,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            HealthCommand::Report(node, faults) => self.report_faults(context, *node, faults),
            HealthCommand::PauseHa(seconds) => self.pause_ha(context, *seconds),
            HealthCommand::ResumeHa { force } => self.resume_ha(context, *force),
            HealthCommand::Leader(reign, _) if *reign != self.reign() => Err(Refusal::Deposed {
                reign: *reign,
                current: self.reign(),
            }),
            HealthCommand::Leader(_, report) => match *report {
                LeaderReport::Silent(node, is_silent) => self.set_silent(context, node, is_silent),
                LeaderReport::PauseActive(request) => self.activate_ha_pause(context, request),
                LeaderReport::PauseRemaining(request, ms) => {
                    self.count_ha_pause(context, request, ms)
                }
                LeaderReport::PauseEnded(request) => self.end_ha_pause(context, request),
            },
        }
    }

    fn report_faults(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        reported: &[(Fault, String)],
    ) -> Result<ObjectRef, Refusal> {
        if reported.len() > Condition::MAX {
            return Err(Refusal::invalid("report", "has too many conditions"));
        }
        let mut faults = self.faults_of(id)?;
        faults.retain(|fault, _| *fault == Fault::Silent);
        for (fault, detail) in reported {
            check::text("condition", detail)?;
            if *fault == Fault::Silent {
                return Err(Refusal::invalid(
                    "report",
                    "has a condition that only the leader reports",
                ));
            }
            faults.insert(*fault, detail.clone());
        }
        self.note_disk_errors(context, id, &faults);
        self.put_conditions(context, id, faults)
    }

    /// Records when a VM begins and ceases to get errors. Its guest may not recover from them, even on another node.
    fn note_disk_errors(
        &mut self,
        context: &Context<'_>,
        node: NodeId,
        faults: &BTreeMap<Fault, String>,
    ) {
        let known = self.faults_of(node).unwrap_or_default();
        let changed = (faults.keys().chain(known.keys()))
            .filter(|fault| faults.contains_key(fault) != known.contains_key(fault));
        for fault in changed {
            if let Fault::DiskErrors(id) = *fault
                && let Some(vm) = health::reported_guest(self, node, id)
                && (faults.contains_key(fault) || vm.controls.disk_errors_at.is_some())
            {
                let mut vm = vm.clone();
                vm.controls.disk_errors_at = Some(context.now);
                self.put_guest(context, vm);
            }
        }
    }

    fn set_silent(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        is_silent: bool,
    ) -> Result<ObjectRef, Refusal> {
        let mut faults = self.faults_of(id)?;
        if !is_silent {
            faults.remove(&Fault::Silent);
        } else if faults.insert(Fault::Silent, String::new()).is_none() {
            self.withdraw_force(context);
        }
        self.put_conditions(context, id, faults)
    }

    fn faults_of(&self, id: NodeId) -> Result<BTreeMap<Fault, String>, Refusal> {
        let conditions = self.nodes.want(id)?.conditions.iter();
        Ok(conditions
            .map(|one| (one.fault, one.detail.clone()))
            .collect())
    }

    fn put_conditions(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        faults: BTreeMap<Fault, String>,
    ) -> Result<ObjectRef, Refusal> {
        let mut node = self.nodes.want(id)?.clone();
        let name = &node.meta.name;
        let ended = node
            .conditions
            .iter()
            // The silence of a lost node has not been resolved, only superseded.
            .filter(|old| !faults.contains_key(&old.fault) && self.holds_lease(id));
        let mut messages: Vec<_> = ended
            .map(|old| {
                format!(
                    "resolved on node {name}: {}",
                    health::summary(self, old.fault)
                )
            })
            .collect();
        let mut conditions = Vec::new();
        for (fault, detail) in faults {
            let old = node.conditions.iter().find(|old| old.fault == fault);
            let condition = Condition {
                fault,
                detail,
                since: old.map_or(context.now, |old| old.since),
            };
            if old.is_none() {
                messages.push(format!(
                    "node {name}: {}",
                    health::describe(self, &condition)
                ));
            }
            conditions.push(condition);
        }
        node.conditions = conditions;
        self.put_node(context, node);
        let object = ObjectRef::Node(id);
        for message in messages {
            self.updated(context, object, message);
        }
        Ok(object)
    }
}
