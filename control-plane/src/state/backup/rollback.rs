//! A rollback replaces the disks of a VM (BAK-05). What could make it fail is checked before the VM is stopped.

use godwit_proto::cluster::{
    CpuChoice, Guest, GuestTemplate, Job, JobPhase, JobResult, Object, ObjectRef, Owner, RunIntent,
    StoppedBy, Task, VmSnapshot, Volume, project_name,
};
use godwit_proto::device::Device;
use godwit_proto::id::{GuestId, JobId, NodeId, SnapshotId, VolumeId};

use super::results::with_volumes;
use super::{JobPlace, end_tracking};
use crate::scheduler::{Demand, Inventory, Purpose, check};
use crate::state::guest::check_gone;
use crate::state::replica_commands::check_undisputed;
use crate::state::{Context, Refusal, State, VmAction, as_restarted};

impl State {
    /// Checks that a rollback whose volumes are complete will succeed once its VM is off.
    ///
    /// # Errors
    /// Another job reads the disks, the new ones lack replicas, or the VM could not start again.
    pub fn check_rollback(&self, job: &Job) -> Result<(), Refusal> {
        if let Some(guest) = job.task.guest() {
            self.check_conflicts(self.guests.want(guest)?, VmAction::ReplaceDisks)?;
        }
        self.check_replaceable(&job.task)?;
        self.check_replicated(job)?;
        let (
            &Task::Rollback {
                snapshot,
                start: true,
                ..
            },
            Some(node),
        ) = (&job.task, job.node)
        else {
            return Ok(());
        };
        let snapshot = self.table::<VmSnapshot>().want(snapshot)?;
        if job.stopped_by == Some(StoppedBy::User)
            && self.guests.want(snapshot.guest)?.intent == RunIntent::Stopped
        {
            return Ok(());
        }
        self.restart_node(snapshot, job, node).map(drop)
    }

    /// The job's `own` node. If that can no longer start the VM, as during a drain, another that has the new disks and the memory.
    fn restart_node(
        &self,
        snapshot: &VmSnapshot,
        job: &Job,
        own: NodeId,
    ) -> Result<NodeId, Refusal> {
        let check = |node| {
            self.check_restart(snapshot, with_volumes(&snapshot.template, job), node)
                .map(|()| node)
        };
        check(own).or_else(|refusal| {
            let needed = job.volumes.iter().chain(&snapshot.memory);
            let volumes: Vec<_> = needed.filter_map(|id| self.volume(*id)).collect();
            let mut others = self
                .trusted_readers(&volumes)
                .filter(|_| self.has_level_4());
            others.find_map(|node| check(node).ok()).ok_or(refusal)
        })
    }

    /// Only the log's word counts for a worker: that it has a shared pool is its own claim.
    fn trusted_readers<'a>(&'a self, volumes: &'a [&Volume]) -> impl Iterator<Item = NodeId> {
        let is_local = volumes.iter().any(|volume| volume.node.is_some());
        self.readers_of(volumes)
            .map(|node| node.id)
            .filter(move |node| is_local || !node.is_worker())
    }

    pub(super) fn stop_for_rollback(
        &mut self,
        context: &Context<'_>,
        id: JobId,
        attempt: u32,
    ) -> Result<ObjectRef, Refusal> {
        let mut job = self.want_attempt(id, Some(attempt))?;
        let (&Task::Rollback { guest, .. }, JobPhase::Running) = (&job.task, &job.phase) else {
            return Err(Refusal::invalid("job", "is not a running rollback"));
        };
        self.check_rollback(&job)?;
        let guest = self.guests.want(guest)?;
        // Stopping a VM whose node is down would only delay its failover.
        guest
            .ownership
            .hosts()
            .try_for_each(|node| self.want_ready(node))?;
        if guest.intent == RunIntent::Running {
            self.stop(context, guest.id, None, None)?;
            job.stopped_by = Some(StoppedBy::Job);
        }
        Ok(self.put_job(context, job))
    }

    /// Records that a user stops `guest`. Returns whether a rollback might have started it again.
    pub(in crate::state) fn keep_off_after_rollback(
        &mut self,
        context: &Context<'_>,
        guest: &Guest,
    ) -> bool {
        let found = self.jobs_of(guest.id).find(|job| match job.stopped_by {
            Some(by) => by == StoppedBy::Job,
            None => matches!(job.task, Task::Rollback { start: true, .. }),
        });
        let Some(mut job) = found.filter(|_| self.has_level_4()).cloned() else {
            return false;
        };
        job.stopped_by = Some(StoppedBy::User);
        self.put_job(context, job);
        true
    }

    /// Has a VM started again that a rollback has stopped before it failed.
    pub(super) fn undo_rollback_stop(&mut self, context: &Context<'_>, job: &Job) {
        let guest = job.task.guest().and_then(|guest| self.guest(guest));
        let stopped = guest.filter(|guest| {
            job.stopped_by == Some(StoppedBy::Job) && guest.intent == RunIntent::Stopped
        });
        if let Some(mut guest) = stopped.cloned() {
            (guest.intent, guest.meta.generation) =
                (RunIntent::Running, guest.meta.generation.next());
            // Its process may be exiting already, which must not count as a power-off by the guest.
            guest.controls.is_rebooting = matches!(guest.ownership.owner, Owner::Node { .. });
            self.put_guest(context, guest);
        }
    }

    /// Checks that `task` erases no disputed replica: the snapshot may have been copied from the damaged one.
    pub(super) fn check_replaceable(&self, task: &Task) -> Result<(), Refusal> {
        let Task::Rollback { guest, .. } = *task else {
            return Ok(());
        };
        self.replicated_volumes(self.guests.want(guest)?)
            .try_for_each(|(volume, _)| check_undisputed(volume))
    }

    /// A node that has the snapshot and can start the VM afterwards; if possible, the `preferred` one.
    pub(super) fn place_of_restart(&self, snapshot: &VmSnapshot, preferred: NodeId) -> JobPlace {
        let check = |node| self.check_restart(snapshot, snapshot.template.clone(), node);
        let Err(refusal) = check(preferred) else {
            return JobPlace::On(preferred);
        };
        let error = refusal.to_coded_error();
        let cause = match error.causes.is_empty() {
            true => [error.message].into_iter().chain(error.fix).collect(),
            false => error.causes,
        };
        let volumes: Vec<_> = snapshot
            .volumes()
            .filter_map(|id| self.volume(id))
            .collect();
        let mut others = self.trusted_readers(&volumes);
        match others.find(|node| check(*node).is_ok()) {
            Some(node) => JobPlace::On(node),
            None => JobPlace::Nowhere(format!(
                "no node that has the snapshot could start the VM afterwards ({}); resolve that, or wait until the snapshot has followed its VM",
                cause.join("; ")
            )),
        }
    }

    fn check_restart(
        &self,
        snapshot: &VmSnapshot,
        template: GuestTemplate,
        node: NodeId,
    ) -> Result<(), Refusal> {
        let (guest, node) = (self.guests.want(snapshot.guest)?, self.nodes.want(node)?);
        // It starts as a stopped VM, which unlike a failover may not use a cordoned node.
        let mut restarted = Guest {
            intent: RunIntent::Stopped,
            ..as_restarted(guest)
        };
        let resumes = self.restore_configuration(&mut restarted, snapshot, template, true);
        let promised = snapshot
            .baseline
            .and_then(|id| self.baseline(id))
            .map(|baseline| &baseline.features.vendor);
        if let Some(vendor) = snapshot.cpu_vendor.as_ref().or(promised)
            && resumes
            && *vendor != node.cpu.features.vendor
        {
            return Err(Refusal::GuestState {
                name: guest.meta.name.clone(),
                found: format!(
                    "cannot resume memory from a CPU of vendor {vendor} on node {}",
                    node.meta.name
                ),
                fix: "roll back with --no-start, then start the VM",
            });
        }
        restarted.template.hardware.headroom =
            snapshot.template.hardware.headroom.filter(|_| resumes);
        let mut inventory = self.inventory().clone();
        inventory.remove_guest(guest);
        let demand = Demand::new(self, &inventory, &restarted, Purpose::Start);
        match resumes {
            true => self.check_resumes(&restarted, snapshot, &inventory, node.id),
            false => self.check_demand(guest, &demand, &inventory, node.id),
        }
    }

    /// Checks that a stopped VM can resume the memory of a snapshot on `node`.
    pub(in super::super) fn check_resumes(
        &self,
        guest: &Guest,
        snapshot: &VmSnapshot,
        inventory: &Inventory,
        node: NodeId,
    ) -> Result<(), Refusal> {
        let demand = Demand::new(self, inventory, guest, Purpose::Start).resuming(self, snapshot);
        self.check_demand(guest, &demand, inventory, node)
    }

    fn check_demand(
        &self,
        guest: &Guest,
        demand: &Demand<'_>,
        inventory: &Inventory,
        node: NodeId,
    ) -> Result<(), Refusal> {
        let node = self.nodes.want(node)?;
        let rejections = check(self, inventory, demand, node);
        Refusal::unless_fitting(guest, node, rejections)
    }

    /// Replaces the VM's volumes with the job's, which take over their names (BAK-05).
    pub(super) fn roll_back(
        &mut self,
        context: &Context<'_>,
        job: &Job,
        sizes: &[u64],
        (id, snapshot, start): (GuestId, SnapshotId, bool),
        result: &mut JobResult,
    ) -> Result<String, Refusal> {
        let mut guest = self.want_stopped(id, None, VmAction::ReplaceDisks)?;
        check_gone(&guest)?;
        let was_stopped = start && job.stopped_by == Some(StoppedBy::User);
        let start = start && !was_stopped;
        self.check_replaceable(&job.task)?;
        let snapshot = self.table::<VmSnapshot>().want(snapshot)?.clone();
        let node = job
            .node
            .filter(|_| start)
            .map(|own| self.restart_node(&snapshot, job, own).unwrap_or(own));
        let volume_node = self.volume_node(&guest);
        self.detach(context, &guest);
        let (mut names, mut counts) = (Vec::new(), Vec::new());
        for (disk, new) in snapshot.template.volumes.iter().zip(&job.volumes) {
            let current = guest
                .template
                .volumes
                .iter()
                .find(|current| current.id == disk.id);
            counts.push(
                current
                    .and_then(|current| self.volume(current.volume)?.replication.as_ref())
                    .map_or(1, |found| found.wanted),
            );
            names.push(
                match current
                    .and_then(|current| self.volume(current.volume))
                    .cloned()
                {
                    Some(old) if self.has_level_4() => {
                        self.replace_volume(context, &old, *new);
                        old.meta.name
                    }
                    Some(old) => {
                        let project = project_name::project(&old.meta.name);
                        let name = project_name::join(project, &format!("replaced.{}", old.id));
                        self.rename_volume(context, old.clone(), name);
                        self.discard_volume(context, old.id);
                        old.meta.name
                    }
                    None => format!("{}-{}", guest.meta.name, disk.id),
                },
            );
        }
        if self
            .retained_copies()
            .any(|copy| copy.meta.revision == context.revision)
        {
            result
                .notes
                .push("the old disks are deleted after a day, or at once if their pool is low on space; `godwit volume retained list` shows whether they are still recoverable".into());
        }
        self.release_volumes(context, job, sizes, names, None);
        for (volume, wanted) in job.volumes.iter().zip(counts) {
            self.raise_replica_count(context, *volume, wanted);
        }
        let template = with_volumes(&snapshot.template, job);
        if template.hardware.pc.is_pc() || guest.template.hardware.pc.is_pc() {
            guest.controls.last_rollback = Some(job.id);
        }
        let resumes = self.restore_configuration(&mut guest, &snapshot, template, start);
        if was_stopped && snapshot.memory.is_some() && self.has_level_5() {
            result.notes.push("the VM was stopped meanwhile, so it boots at its next start; roll back again to resume it".into());
        }
        if start && snapshot.memory.is_some() && !resumes {
            result
                .notes
                .push("the VM was booted instead of resumed, because its NICs have changed since the snapshot".into());
        }
        (guest.intent, guest.meta.generation) = (RunIntent::Stopped, guest.meta.generation.next());
        if let Some(parked) = &mut guest.controls.parked
            && std::mem::replace(&mut parked.restarts, start)
            && !start
        {
            result
                .notes
                .push("the VM now stays off after the maintenance of its node".into());
        }
        guest.controls.change = None;
        end_tracking(&mut guest);
        let message = format!(
            "rolled VM {} back to snapshot {}",
            guest.meta.name, snapshot.meta.name
        );
        self.attach(context, &guest);
        self.put_guest(context, guest);
        self.end_drains(context, volume_node.as_slice());
        if let Some(node) = node {
            match self.start_with(context, id, node, None, resumes.then_some(&snapshot)) {
                Ok(_) => {
                    result.resumes = self
                        .guest(id)
                        .map(|guest| guest.ownership.highest)
                        .filter(|_| resumes);
                }
                // Something has changed since the check. The controller starts the VM wherever it can.
                Err(refusal)
                    if self.has_level_4()
                        && let Some(guest) = self.guest(id).cloned()
                        && guest.controls.parked.is_none() =>
                {
                    self.put_guest(
                        context,
                        Guest {
                            intent: RunIntent::Running,
                            ..guest
                        },
                    );
                    result.notes.push(format!(
                        "the VM boots as soon as a node can run it: {}",
                        refusal.to_coded_error()
                    ));
                }
                Err(refusal) => result.notes.push(format!(
                    "the VM was not started: {}",
                    refusal.to_coded_error()
                )),
            }
        }
        Ok(message)
    }

    /// Retains the files of a detached volume, and passes its public ID on to `new`, whose file keeps its name (RET-06).
    fn replace_volume(&mut self, context: &Context<'_>, old: &Volume, new: VolumeId) {
        self.retain_volume(context, old);
        if let Some(mut new) = self.volume(new).cloned() {
            // Watchers have known the job's volume by its own ID.
            self.deleted(context, ObjectRef::Volume(new.id));
            self.changed(context, ObjectRef::Volume(old.public_id()));
            (new.inherited_id, new.meta.created) = (Some(old.public_id()), old.meta.created);
            new.restored_from.clone_from(&old.restored_from);
            self.volumes.put(new);
        }
    }

    /// Gives `guest` the snapshot's `template`. Returns whether it resumes the snapshot's memory.
    fn restore_configuration(
        &self,
        guest: &mut Guest,
        snapshot: &VmSnapshot,
        mut template: GuestTemplate,
        start: bool,
    ) -> bool {
        // Where the VM may run and what it may send are policies, which a rollback must not undo.
        template
            .node_selector
            .clone_from(&guest.template.node_selector);
        if self.has_level_5() && template.firmware != guest.template.firmware {
            template.adopt_selector(&guest.template);
        }
        let networks = |template: &GuestTemplate| {
            Vec::from_iter(template.networks.iter().map(|nic| nic.id.clone()))
        };
        let before = networks(&template);
        template.networks.clone_from(&guest.template.networks);
        if networks(&template) != before {
            // NICs that were added since keep their interface names, if the snapshot's machine type allows that.
            let current = guest.template.slots.stored().iter();
            let named = current.filter(|device| device.connection.name.is_some());
            let named = Vec::from_iter(named.map(Device::in_any_slot));
            let (set, old) = (template.device_set(), template.slots.stored());
            template.slots = set
                .change(old, &named)
                .or_else(|_| set.keep(old))
                .unwrap_or_default();
        }
        let macs =
            |template: &GuestTemplate| Vec::from_iter(template.networks.iter().map(|nic| nic.mac));
        let has_same_nics =
            networks(&template) == before && macs(&template) == macs(&snapshot.template);
        let resumes = start && snapshot.memory.is_some() && has_same_nics;
        template.hardware.headroom = None;
        if resumes || template.cpu != guest.template.cpu {
            let is_promised = resumes || template.cpu == CpuChoice::Cluster;
            guest.baseline = snapshot
                .baseline
                .filter(|baseline| is_promised && self.baseline(*baseline).is_some());
        }
        guest.template = template;
        resumes
    }
}
