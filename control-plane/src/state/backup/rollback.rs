//! A rollback replaces the disks of a VM (BAK-05), and so does a restore in place (BAK-44). What could make it fail is checked
//! before the VM is stopped.

use godwit_proto::cluster::{
    CpuChoice, Guest, GuestTemplate, Job, JobPhase, JobResult, Object, ObjectRef, Owner, RunIntent,
    StoppedBy, Task, VmSnapshot, Volume, project_name,
};
use godwit_proto::device::Device;
use godwit_proto::id::{GuestId, JobId, NodeId, VolumeId};

use super::results::{new_volume_name, with_volumes};
use super::{JobPlace, end_tracking};
use crate::scheduler::{Demand, Inventory, Purpose, check};
use crate::state::guest::check_gone;
use crate::state::guest_control::check_unprotected;
use crate::state::replica_commands::check_undisputed;
use crate::state::{Context, Refusal, State, VmAction, as_restarted};

/// What takes the place of a VM's disks and hardware.
#[derive(Clone, Copy)]
pub(super) struct Replacement<'a> {
    pub(super) guest: GuestId,
    pub(super) template: &'a GuestTemplate,
    /// `None` for a backup.
    pub(super) snapshot: Option<&'a VmSnapshot>,
}

impl<'a> Replacement<'a> {
    const fn of_snapshot(snapshot: &'a VmSnapshot) -> Self {
        Self {
            guest: snapshot.guest,
            template: &snapshot.template,
            snapshot: Some(snapshot),
        }
    }

    /// `snapshot` is the one that `task` reads.
    fn of(task: &'a Task, snapshot: Option<&'a VmSnapshot>) -> Result<Self, Refusal> {
        match (task, snapshot) {
            (Task::Rollback { .. }, Some(snapshot)) => Ok(Self::of_snapshot(snapshot)),
            (Task::RestoreInPlace { guest, restore }, _) => Ok(Self {
                guest: *guest,
                template: &restore.template,
                snapshot: None,
            }),
            _ => Err(Refusal::invalid("job", "replaces no disks")),
        }
    }
}

/// Whether a job starts `guest` afterwards, unless a user has stopped it. A restore may take hours, so it keeps the run state
/// that the VM has at its end.
fn wants_start(job: &Job, guest: &Guest) -> bool {
    match job.task {
        Task::Rollback { start, .. } => start,
        _ => guest.intent == RunIntent::Running || job.stopped_by == Some(StoppedBy::Job),
    }
}

/// Why a node cannot start a VM, for [`JobPlace::Nowhere`].
pub(super) fn start_obstacle(refusal: &Refusal) -> String {
    let error = refusal.to_coded_error();
    let cause = match error.causes.is_empty() {
        true => [error.message].into_iter().chain(error.fix).collect(),
        false => error.causes,
    };
    cause.join("; ")
}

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
        let new = Replacement::of(&job.task, self.snapshot_of(&job.task)?)?;
        let guest = self.guests.want(new.guest)?;
        let stays_off =
            job.stopped_by == Some(StoppedBy::User) && guest.intent == RunIntent::Stopped;
        match job.node {
            Some(node) if wants_start(job, guest) && !stays_off => {
                self.restart_node(new, job, node).map(drop)
            }
            _ => Ok(()),
        }
    }

    fn snapshot_of(&self, task: &Task) -> Result<Option<&VmSnapshot>, Refusal> {
        task.snapshot()
            .map(|id| self.table::<VmSnapshot>().want(id))
            .transpose()
    }

    /// The job's `own` node. If that can no longer start the VM, as during a drain, another that has the new disks and the memory.
    fn restart_node(
        &self,
        new: Replacement<'_>,
        job: &Job,
        own: NodeId,
    ) -> Result<NodeId, Refusal> {
        let check = |node| {
            self.check_restart(new, with_volumes(new.template, job), node)
                .map(|()| node)
        };
        check(own).or_else(|refusal| {
            let memory = new.snapshot.and_then(|snapshot| snapshot.memory);
            let needed = job.volumes.iter().chain(&memory);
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
        let (Some(guest), JobPhase::Running) = (job.task.replaced_guest(), &job.phase) else {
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

    /// Checks that `task` erases no disputed replica: the snapshot or the backup may have been copied from the damaged one.
    pub(super) fn check_replaceable(&self, task: &Task) -> Result<(), Refusal> {
        let Some(guest) = task.replaced_guest() else {
            return Ok(());
        };
        let guest = self.guests.want(guest)?;
        // Unlike a snapshot, a backup need not be a state of this VM.
        if task.restoration().is_some() {
            check_unprotected(guest)?;
        }
        self.replicated_volumes(guest)
            .try_for_each(|(volume, _)| check_undisputed(volume))
    }

    /// A node that has the snapshot and can start the VM afterwards; if possible, the `preferred` one.
    pub(super) fn place_of_restart(&self, snapshot: &VmSnapshot, preferred: NodeId) -> JobPlace {
        let new = Replacement::of_snapshot(snapshot);
        let check = |node| self.check_restart(new, snapshot.template.clone(), node);
        let Err(refusal) = check(preferred) else {
            return JobPlace::On(preferred);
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
                start_obstacle(&refusal)
            )),
        }
    }

    pub(super) fn check_restart(
        &self,
        new: Replacement<'_>,
        template: GuestTemplate,
        node: NodeId,
    ) -> Result<(), Refusal> {
        let (guest, node) = (self.guests.want(new.guest)?, self.nodes.want(node)?);
        // It starts as a stopped VM, which unlike a failover may not use a cordoned node.
        let mut restarted = Guest {
            intent: RunIntent::Stopped,
            ..as_restarted(guest)
        };
        let resumed = self.restore_configuration(&mut restarted, new, template, true);
        let mut inventory = self.inventory().clone();
        inventory.remove_guest(guest);
        let Some(snapshot) = resumed else {
            let demand = Demand::new(self, &inventory, &restarted, Purpose::Start);
            return self.check_demand(guest, &demand, &inventory, node.id);
        };
        let promised = snapshot
            .baseline
            .and_then(|id| self.baseline(id))
            .map(|baseline| &baseline.features.vendor);
        if let Some(vendor) = snapshot.cpu_vendor.as_ref().or(promised)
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
        restarted.template.hardware.headroom = snapshot.template.hardware.headroom;
        self.check_resumes(&restarted, snapshot, &inventory, node.id)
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
    pub(super) fn replace_disks(
        &mut self,
        context: &Context<'_>,
        job: &Job,
        sizes: &[u64],
        result: &mut JobResult,
    ) -> Result<String, Refusal> {
        let snapshot = self.snapshot_of(&job.task)?.cloned();
        let new = Replacement::of(&job.task, snapshot.as_ref())?;
        let has_memory = new.snapshot.is_some_and(|found| found.memory.is_some());
        let id = new.guest;
        let mut guest = self.want_stopped(id, None, VmAction::ReplaceDisks)?;
        check_gone(&guest)?;
        let start = wants_start(job, &guest);
        let was_stopped =
            start && new.snapshot.is_some() && job.stopped_by == Some(StoppedBy::User);
        let start = start && !was_stopped;
        self.check_replaceable(&job.task)?;
        let node = job
            .node
            .filter(|_| start)
            .map(|own| self.restart_node(new, job, own).unwrap_or(own));
        let volume_node = self.volume_node(&guest);
        self.detach(context, &guest);
        let (mut names, mut counts) = (Vec::new(), Vec::new());
        for (index, (disk, volume)) in new.template.volumes.iter().zip(&job.volumes).enumerate() {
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
                        self.replace_volume(context, &old, *volume);
                        old.meta.name
                    }
                    Some(old) => {
                        let project = project_name::project(&old.meta.name);
                        let name = project_name::join(project, &format!("replaced.{}", old.id));
                        self.rename_volume(context, old.clone(), name);
                        self.discard_volume(context, old.id);
                        old.meta.name
                    }
                    None => new_volume_name(&job.task, &guest.meta.name, index, &disk.id),
                },
            );
        }
        if self
            .retained_copies()
            .any(|copy| copy.meta.revision == context.revision)
        {
            // Below level 5, older daemons store this text too.
            let limit = if self.has_level_5() {
                " after three more rollbacks or restores,"
            } else {
                ""
            };
            result.notes.push(format!(
                "the old disks are deleted after a day,{limit} or at once if their pool is low on space; `godwit volume retained list` shows whether they are still recoverable"
            ));
        }
        self.release_volumes(context, job, sizes, names, None);
        for (volume, wanted) in job.volumes.iter().zip(counts) {
            self.raise_replica_count(context, *volume, wanted);
        }
        let template = with_volumes(new.template, job);
        if template.hardware.pc.is_pc() || guest.template.hardware.pc.is_pc() {
            guest.controls.last_rollback = Some(job.id);
        }
        let resumed = self.restore_configuration(&mut guest, new, template, start);
        let resumes = resumed.is_some();
        if was_stopped && has_memory && self.has_level_5() {
            result.notes.push("the VM was stopped meanwhile, so it boots at its next start; roll back again to resume it".into());
        }
        if start && has_memory && !resumes {
            result
                .notes
                .push("the VM was booted instead of resumed, because its NICs have changed since the snapshot".into());
        }
        (guest.intent, guest.meta.generation) = (RunIntent::Stopped, guest.meta.generation.next());
        if let Some(parked) = &mut guest.controls.parked
            && new.snapshot.is_some()
            && std::mem::replace(&mut parked.restarts, start)
            && !start
        {
            result
                .notes
                .push("the VM now stays off after the maintenance of its node".into());
        }
        guest.controls.change = None;
        end_tracking(&mut guest);
        let name = &guest.meta.name;
        let message = match new.snapshot {
            Some(snapshot) => format!("rolled VM {name} back to snapshot {}", snapshot.meta.name),
            None => {
                let backup = job.task.restoration().map_or("", |found| found.backup);
                format!("restored VM {name} in place from backup {backup:.8}")
            }
        };
        self.attach(context, &guest);
        self.put_guest(context, guest);
        self.end_drains(context, volume_node.as_slice());
        if let Some(node) = node {
            match self.start_with(context, id, node, None, resumed) {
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

    /// Gives `guest` the `template` of `new`. Returns the snapshot whose memory it resumes.
    fn restore_configuration<'a>(
        &self,
        guest: &mut Guest,
        new: Replacement<'a>,
        mut template: GuestTemplate,
        start: bool,
    ) -> Option<&'a VmSnapshot> {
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
        let has_same_nics = networks(&template) == before && macs(&template) == macs(new.template);
        let resumed = new
            .snapshot
            .filter(|snapshot| start && snapshot.memory.is_some() && has_same_nics);
        let resumes = resumed.is_some();
        template.hardware.headroom = None;
        if resumes || template.cpu != guest.template.cpu {
            let is_promised = resumes || template.cpu == CpuChoice::Cluster;
            guest.baseline = new
                .snapshot
                .and_then(|snapshot| snapshot.baseline)
                .filter(|baseline| is_promised && self.baseline(*baseline).is_some());
        }
        guest.template = template;
        resumed
    }
}
