//! Commands about guests.

use std::time::Duration;

use godwit_proto::cluster::{
    EventKind, FailoverPolicy, Guest, GuestCommand, GuestFact, GuestNote, GuestOptions,
    GuestPreferences, GuestReport, GuestStall, GuestTemplate, Labels, Meta, NewGuest, ObjectRef,
    Observed, ObservedState, Owner, Ownership, RunIntent, VmSnapshot, Window, limits,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Generation, GuestId, NodeId, Revision};
use godwit_proto::settings::GuestConfig;

use super::check::printable;
use super::configure::check_declared;
use super::guest_control::check_unprotected;
use super::{Context, Refusal, State, VmAction, backup, check, tuning};
use crate::scheduler::Purpose;

/// Checks the description of a new guest by itself, without a look at what exists.
///
/// # Errors
/// A name, a label or a part of the guest that every cluster would refuse.
pub fn check_new_guest(new: &NewGuest) -> Result<(), CodedError> {
    check::name_in_project("VM name", &new.name)
        .and_then(|()| check::labels("labels", &new.options.with_labels(&new.labels)))
        .and_then(|()| check::template(&new.template))
        .and_then(|()| tuning::check(&new.tuning))
        .map_err(|refusal| refusal.to_coded_error())
}

impl State {
    /// The guest that a request would create, so that the scheduler can be asked about it first.
    #[must_use]
    pub fn preview(&self, new: &NewGuest) -> Guest {
        let (labels, preferences) = GuestPreferences::split(new.labels.clone());
        Guest {
            id: new.id,
            meta: Meta {
                name: new.name.clone(),
                labels,
                generation: Generation::new(1),
                ..Meta::default()
            },
            template: without_headroom(&new.template),
            failover: new.failover,
            leased_from: Generation::new(1),
            intent: RunIntent::Stopped,
            baseline: self.promised(new.template.cpu),
            boot_cpu: None,
            ownership: Ownership::NEW,
            observed: Observed {
                state: ObservedState::Stopped,
                generation: Generation::new(0),
                at: self.now,
                failed_on: Vec::new(),
                stall: None,
                forced: None,
            },
            options: new.options.clone(),
            tuning: new.tuning,
            backups: None,
            controls: Default::default(),
            preferences,
            details: new.details.clone(),
        }
    }

    pub(super) fn apply_guest(
        &mut self,
        context: &Context<'_>,
        command: &GuestCommand,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            GuestCommand::Create(new) => {
                // A restore is exempt: a VM without its standby is better than none.
                if new.tuning.wants_standby {
                    self.check_standby_support(&new.name, &new.template)?;
                }
                self.create_guest(context, new)
            }
            GuestCommand::Update {
                guest,
                template,
                expected,
            } => self.update_guest(context, *guest, template, *expected),
            GuestCommand::SetPolicy {
                guest,
                labels,
                failover,
                expected,
                options,
            } => self.set_policy(context, *guest, labels, options, *failover, *expected),
            GuestCommand::Start {
                guest,
                node,
                expected,
                ..
            } => self.start(context, *guest, *node, *expected),
            GuestCommand::Stop { guest, expected } => self.stop(context, *guest, *expected, None),
            GuestCommand::StopWithin {
                guest,
                grace_seconds,
                expected,
            } => {
                let grace = Duration::from_secs((*grace_seconds).into());
                self.stop(context, *guest, *expected, Some(grace))
            }
            GuestCommand::Report(report) => {
                let object = self.report(context, report)?;
                if let Some(note) = &report.note {
                    self.apply_note(context, report.guest, note);
                }
                Ok(object)
            }
            GuestCommand::FailOver { guest, node } => self.fail_over(context, *guest, *node),
            GuestCommand::Release { guest } => self.release_fenced(context, *guest),
            GuestCommand::Tune {
                guest,
                tuning,
                expected,
            } => self.tune(context, *guest, **tuning, *expected),
            GuestCommand::Control {
                guest,
                control,
                expected,
            } => self.control(context, *guest, control, *expected),
            GuestCommand::Configure {
                guest,
                edits,
                expected,
            } => self.configure_guest(context, *guest, edits, *expected),
            GuestCommand::Delete { guest, expected } => {
                check_unprotected(self.guests.want(*guest)?)?;
                self.delete_guest(context, *guest, *expected)
            }
        }
    }

    pub(super) fn create_guest(
        &mut self,
        context: &Context<'_>,
        new: &NewGuest,
    ) -> Result<ObjectRef, Refusal> {
        check::name_in_project("VM name", &new.name)?;
        check::labels("labels", &new.options.with_labels(&new.labels))?;
        tuning::check(&new.tuning)?;
        check_declared(GuestConfig::of_new(new))?;
        self.guests.check_new(new.id, &new.name)?;
        self.check_template(new.id, &new.template, new.failover)?;
        self.check_nat_addresses(&new.template)?;
        let mut guest = self.preview(new);
        self.check_lan_access(&guest)?;
        guest.meta.created = context.now;
        guest.observed.at = context.now;
        self.attach(context, &guest);
        self.put_guest(context, guest);
        let object = ObjectRef::Guest(new.id);
        let message = format!("created VM {}", new.name);
        self.happened(context, object, EventKind::Created, message);
        Ok(object)
    }

    /// Checks a template against the existing objects.
    pub(super) fn check_template(
        &self,
        guest: GuestId,
        template: &GuestTemplate,
        failover: FailoverPolicy,
    ) -> Result<(), Refusal> {
        check::template(template)?;
        if let Some(vm) = self.guest(guest)
            && vm.tuning.wants_standby
            && failover != FailoverPolicy::Never
        {
            self.check_standby_support(&vm.meta.name, template)?;
        }
        let mut homes: Option<Vec<NodeId>> = None;
        for (index, attachment) in template.volumes.iter().enumerate() {
            let volume = self.volumes.want(attachment.volume)?;
            let name = &volume.meta.name;
            let earlier = &template.volumes[..index];
            if earlier.iter().any(|other| other.volume == volume.id) {
                return Err(Refusal::invalid(
                    "volumes",
                    format!("must not include {name} twice"),
                ));
            }
            let other = volume
                .attached
                .filter(|other| *other != guest)
                .map(ObjectRef::Guest);
            if let Some(user) = other.or(volume.holder) {
                return Err(self.in_use(ObjectRef::Volume(volume.id), self.called(user)));
            }
            if volume.erasing {
                return Err(Refusal::invalid(
                    "volumes",
                    format!("must not include {name}, which is being deleted"),
                ));
            }
            if volume.backup.is_some() && !attachment.read_only {
                return Err(Refusal::invalid(
                    "volumes",
                    format!("must have {name} read-only, because it presents a backup"),
                ));
            }
            if volume.node.is_none() {
                continue;
            }
            let homes = homes.get_or_insert_with(|| volume.current_nodes().collect());
            homes.retain(|home| volume.current_nodes().any(|node| node == *home));
            if homes.is_empty() {
                return Err(Refusal::invalid(
                    "volumes",
                    format!(
                        "must all be accessible from one node: {name} is local to a different node"
                    ),
                ));
            }
            if failover == FailoverPolicy::Never {
                continue;
            }
            if let Some(replication) = &volume.replication {
                if replication.wanted < 2 {
                    self.check_replica_count(replication.pool, 2)?;
                }
            } else {
                return Err(Refusal::invalid(
                    "failover",
                    format!(
                        "is not possible with volume {name}, which is local to one node and has not been converted since the \
                         upgrade; {}",
                        self.conversion_fix(
                            "upgrade all nodes, then migrate or restart its VM once"
                        )
                    ),
                ));
            }
        }
        for attachment in &template.networks {
            self.networks.want(attachment.network)?;
        }
        Ok(())
    }

    pub(super) fn attach(&mut self, context: &Context<'_>, guest: &Guest) {
        for attachment in &guest.template.volumes {
            self.set_attached(context, attachment.volume, Some(guest.id));
        }
    }

    pub(super) fn detach(&mut self, context: &Context<'_>, guest: &Guest) {
        for attachment in &guest.template.volumes {
            self.set_attached(context, attachment.volume, None);
        }
    }

    /// The guest, if no node may run it.
    pub(super) fn want_stopped(
        &self,
        id: GuestId,
        expected: Option<Revision>,
        action: VmAction,
    ) -> Result<Guest, Refusal> {
        let guest = self.guests.want_at(id, expected)?;
        match guest.ownership.hosts().next() {
            None => self.check_conflicts(guest, action).map(|()| guest.clone()),
            Some(node) => {
                let node = self.nodes.find(node);
                let node = node.map_or("(removed)", |node| &node.meta.name);
                Err(Refusal::GuestState {
                    name: guest.meta.name.clone(),
                    found: format!("is assigned to node {node}"),
                    fix: match action {
                        VmAction::Start => "it is already started",
                        VmAction::ReplaceDisks => "it was started during the job; try again",
                        _ => "stop it first",
                    },
                })
            }
        }
    }

    pub(super) fn update_guest(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        template: &GuestTemplate,
        expected: Option<Revision>,
    ) -> Result<ObjectRef, Refusal> {
        let mut guest = self.want_stopped(id, expected, VmAction::Edit)?;
        check_gone(&guest)?;
        self.check_template(id, template, guest.failover)?;
        self.check_new_nat_addresses(&guest.template, template)?;
        let volume_node = self.volume_node(&guest);
        self.detach(context, &guest);
        if guest.template.volumes != template.volumes {
            backup::end_tracking(&mut guest);
        }
        if !self.has_level_5() || guest.template.cpu != template.cpu {
            guest.baseline = self.promised(template.cpu);
        }
        (guest.template, guest.controls.change) = (without_headroom(template), None);
        guest.meta.generation = guest.meta.generation.next();
        self.attach(context, &guest);
        let message = format!("updated the configuration of VM {}", guest.meta.name);
        self.put_guest(context, guest);
        self.end_drains(context, volume_node.as_slice());
        Ok(self.updated(context, ObjectRef::Guest(id), message))
    }

    fn set_policy(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        labels: &Labels,
        options: &GuestOptions,
        failover: FailoverPolicy,
        expected: Option<Revision>,
    ) -> Result<ObjectRef, Refusal> {
        let mut guest = self.guests.want_at(id, expected)?.clone();
        check::labels("labels", &options.with_labels(labels))?;
        self.check_template(id, &guest.template, failover)?;
        let needed = guest.failover != FailoverPolicy::Never;
        let needs = failover != FailoverPolicy::Never;
        if needed != needs {
            self.check_conflicts(&guest, VmAction::SetFailover)?;
        }
        guest.meta.generation = guest.meta.generation.next();
        if needs && !needed {
            guest.leased_from = guest.meta.generation;
        }
        (guest.meta.labels, guest.preferences) = GuestPreferences::split(labels.clone());
        guest.options = options.clone();
        guest.failover = failover;
        let message = format!(
            "updated the labels or failover policy of VM {}",
            guest.meta.name
        );
        self.put_guest(context, guest);
        Ok(self.updated(context, ObjectRef::Guest(id), message))
    }

    pub(super) fn start(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        node: NodeId,
        expected: Option<Revision>,
    ) -> Result<ObjectRef, Refusal> {
        match self.stopped_by_fencing(self.guests.want_at(id, expected)?) {
            Some(_) => self.restart_fenced(context, id, node),
            None => self.start_with(context, id, node, expected, None),
        }
    }

    /// Starts a VM, with the memory of `resumed` if there is one.
    pub(super) fn start_with(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        node: NodeId,
        expected: Option<Revision>,
        resumed: Option<&VmSnapshot>,
    ) -> Result<ObjectRef, Refusal> {
        let mut guest = self.want_stopped(id, expected, VmAction::Start)?;
        guest.template.hardware.headroom =
            resumed.and_then(|snapshot| snapshot.template.hardware.headroom);
        self.check_fits(&guest, node, Purpose::Start)?;
        if let Some(snapshot) = resumed.filter(|_| self.has_level_5()) {
            self.check_resumes(&guest, snapshot, self.inventory(), node)?;
        }
        if guest.intent == RunIntent::Stopped {
            // An automatic restart is exempt: a VM without its port is better than one that stays down.
            self.enforce_ports(&guest, node, Purpose::Start)?;
            guest.meta.generation = guest.meta.generation.next();
        }
        let start = format!("starting VM {} on {}", guest.meta.name, self.name_of(node));
        let is_failover = guest.controls.awaits_failover && guest.intent == RunIntent::Running;
        let (kind, message) = match is_failover {
            true => (EventKind::FailedOver, start + " because its node was lost"),
            false => (EventKind::Started, start),
        };
        self.give(context, guest, node, resumed)?;
        let object = ObjectRef::Guest(id);
        self.happened(context, object, kind, message);
        Ok(object)
    }

    pub(super) fn stop(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        expected: Option<Revision>,
        grace: Option<Duration>,
    ) -> Result<ObjectRef, Refusal> {
        if grace > Some(GuestPreferences::MAX_GRACE) {
            return Err(Refusal::invalid("grace period", "must be at most one day"));
        }
        let mut guest = self.guests.want_at(id, expected)?.clone();
        let object = ObjectRef::Guest(id);
        let mut cancels_restart = self.keep_off_after_rollback(context, &guest);
        let mut grace = grace;
        if let Some(parked) = &mut guest.controls.parked {
            cancels_restart |= std::mem::take(&mut parked.restarts);
            // The operator's grace period stays.
            grace = guest.controls.stop_grace;
        }
        if guest.intent == RunIntent::Stopped && !cancels_restart {
            return Err(Refusal::guest_state(
                &guest,
                "is already stopped or stopping",
                "",
            ));
        }
        let message = format!("stopping VM {}", guest.meta.name);
        self.put_stopping(context, guest, grace);
        Ok(self.updated(context, object, message))
    }

    pub(super) fn put_stopping(
        &mut self,
        context: &Context<'_>,
        mut guest: Guest,
        grace: Option<Duration>,
    ) {
        guest.intent = RunIntent::Stopped;
        guest.controls.stop_grace = grace.filter(|_| guest.ownership.owner != Owner::Nobody);
        (guest.controls.is_paused, guest.controls.is_rebooting) = (false, false);
        if guest.ownership.owner == Owner::Nobody && self.migration_of(&guest).is_none() {
            self.apply_pending_change(context, &mut guest);
            self.end_rescue(context, &mut guest);
        }
        guest.meta.generation = guest.meta.generation.next();
        self.put_guest(context, guest);
    }

    fn report(
        &mut self,
        context: &Context<'_>,
        report: &GuestReport,
    ) -> Result<ObjectRef, Refusal> {
        let mut guest = self.guests.want(report.guest)?.clone();
        let owns = |runner| runner == (report.node, report.epoch);
        if !guest.ownership.runners().any(owns) {
            return Err(Refusal::StaleEpoch {
                name: guest.meta.name,
                current: guest.ownership.highest,
                found: report.epoch,
            });
        }
        if report.generation > guest.meta.generation {
            return Err(Refusal::invalid(
                "generation",
                "is newer than the VM's current generation",
            ));
        }
        let object = ObjectRef::Guest(guest.id);
        guest.observed.generation = guest.observed.generation.max(report.generation);
        match &report.state {
            ObservedState::Starting | ObservedState::Unknown => Err(Refusal::invalid(
                "state",
                "is not one that a node can report",
            )),
            ObservedState::Running | ObservedState::Paused => {
                // A running guest holds every lease that it needs, so no other copy can be left.
                guest.ownership.lingers &= report.state != ObservedState::Running;
                // The file of a disk that is being added may not exist yet.
                if !guest.controls.is_changing() || guest.observed.state == ObservedState::Starting
                {
                    self.note_volumes_used(&guest);
                }
                guest.observed.state = report.state.clone();
                guest.observed.at = context.now;
                guest.observed.failed_on.clear();
                if let Owner::Node { node, .. } = guest.ownership.owner {
                    self.settle_volumes(context, &guest, node);
                }
                self.put_guest(context, guest);
                Ok(object)
            }
            ObservedState::Stopped if guest.controls.is_rebooting => {
                self.finish_reboot(context, &guest, report.node);
                Ok(object)
            }
            ObservedState::Stopped if super::rescue::has_reset(&guest, report) => {
                self.leave_rescue_system(context, &guest, report)?;
                Ok(object)
            }
            ObservedState::Stopped => {
                // The guest was stopped, or powered itself off. It stays off in both cases.
                guest.intent = RunIntent::Stopped;
                let message = format!("VM {} stopped", guest.meta.name);
                self.ended(context, &guest, report, EventKind::Stopped, message)?;
                Ok(object)
            }
            ObservedState::Failed(error) => {
                let message = format!("VM {} failed: {error}", guest.meta.name);
                backup::end_tracking(&mut guest);
                let failed_on = &mut guest.observed.failed_on;
                failed_on.retain(|node| *node != report.node);
                if failed_on.len() == limits::MAX_FAILED_ON {
                    failed_on.remove(0);
                }
                failed_on.push(report.node);
                self.ended(context, &guest, report, EventKind::Failed, message)?;
                Ok(object)
            }
        }
    }

    /// A bad note is corrected, not rejected: members that skip it must reach the same revision.
    fn apply_note(&mut self, context: &Context<'_>, id: GuestId, note: &GuestNote) {
        if let Some(fact) = &note.fact
            && let Some(mut guest) = self.guest(id).cloned()
        {
            let has_ended = guest.ownership.owner == Owner::Nobody;
            match fact {
                GuestFact::Stalled(reason, details) => {
                    let stall = GuestStall {
                        reason: *reason,
                        details: printable(details),
                        since: context.now,
                    };
                    guest.observed.stall = (!has_ended).then(|| Box::new(stall));
                }
                GuestFact::Resumed => guest.observed.stall = None,
                // The report has had its effect.
                GuestFact::Reset => return,
                // After a reboot, the VM is already starting again.
                GuestFact::ForcedOff(forced) => {
                    guest.observed.forced = has_ended.then_some(*forced);
                }
            }
            self.put_guest(context, guest);
        }
        if !matches!(note.fact, Some(GuestFact::ForcedOff(_))) {
            self.updated(context, ObjectRef::Guest(id), printable(&note.message));
        }
    }

    pub(super) fn ended(
        &mut self,
        context: &Context<'_>,
        guest: &Guest,
        report: &GuestReport,
        kind: EventKind,
        message: String,
    ) -> Result<(), Refusal> {
        let object = ObjectRef::Guest(guest.id);
        if let Owner::Moving(handoff) = guest.ownership.owner {
            if handoff.window == Window::Open {
                return Err(Refusal::guest_state(
                    guest,
                    "is in the handover phase of a migration",
                    "complete or abort the migration first",
                ));
            }
            let error = CodedError::new(ErrorCode::WrongState, "the VM exited");
            self.abort_migration(context, handoff.migration, error);
        }
        self.release(context, guest, report.state.clone());
        self.happened(context, object, kind, message);
        Ok(())
    }

    pub(super) fn delete_guest(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        expected: Option<Revision>,
    ) -> Result<ObjectRef, Refusal> {
        let mut guest = self.want_stopped(id, expected, VmAction::Delete)?;
        check_gone(&guest)?;
        self.release_from_jobs(context, id)?;
        self.end_rescue(context, &mut guest);
        self.detach(context, &guest);
        self.remove_guest(context, id);
        self.end_drains(context, self.volume_node(&guest).as_slice());
        let object = ObjectRef::Guest(id);
        let message = format!("deleted VM {}", guest.meta.name);
        self.happened(context, object, EventKind::Deleted, message);
        Ok(object)
    }

    pub(super) fn name_of(&self, node: NodeId) -> String {
        let node = self.nodes.find(node);
        node.map_or_else(String::new, |node| format!("node {}", node.meta.name))
    }
}

/// Refuses to release the disks of a guest that may still run on the node that it was taken from.
pub(super) fn check_gone(guest: &Guest) -> Result<(), Refusal> {
    match guest.ownership.lingers {
        false => Ok(()),
        true => Err(Refusal::guest_state(
            guest,
            "may still be running on the lost node that it failed over from",
            "start the VM; it will run once the lost node has released its disk",
        )),
    }
}

/// Only the start of a VM gives it a headroom.
fn without_headroom(template: &GuestTemplate) -> GuestTemplate {
    let mut template = template.clone();
    template.hardware.headroom = None;
    template
}
