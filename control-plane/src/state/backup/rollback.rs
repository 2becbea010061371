//! A rollback replaces the disks of a VM (BAK-05). What could make it fail is checked before the VM is stopped.

use godwit_proto::cluster::{
    CpuChoice, Guest, GuestTemplate, Job, JobResult, RunIntent, Task, VmSnapshot, project_name,
};
use godwit_proto::id::{GuestId, NodeId, SnapshotId};

use super::results::with_volumes;
use super::{JobPlace, end_tracking};
use crate::scheduler::{Demand, Purpose, check};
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
        self.check_restart(snapshot, with_volumes(&snapshot.template, job), node)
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
        let volumes: Vec<_> = snapshot
            .volumes()
            .filter_map(|id| self.volume(id))
            .collect();
        // Only the log's word counts for a worker: that it has a shared pool is its own claim.
        let is_local = volumes.iter().any(|volume| volume.node.is_some());
        let mut others = self
            .readers_of(&volumes)
            .map(|node| node.id)
            .filter(|node| is_local || !node.is_worker());
        match others.find(|node| check(*node).is_ok()) {
            Some(node) => JobPlace::On(node),
            None => JobPlace::Nowhere(format!(
                "no node that has the snapshot could start the VM afterwards ({}); resolve that, or wait until the snapshot has followed its VM",
                refusal.to_coded_error().causes.join("; ")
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
        restarted.template.hardware.headroom =
            snapshot.template.hardware.headroom.filter(|_| resumes);
        let mut inventory = self.inventory().clone();
        inventory.remove_guest(guest);
        let demand = Demand::new(self, &inventory, &restarted, Purpose::Start);
        let rejections = check(self, &inventory, &demand, node);
        match rejections.is_empty() {
            true => Ok(()),
            false => Err(Refusal::DoesNotFit {
                guest: guest.meta.name.clone(),
                node: node.meta.name.clone(),
                rejections,
            }),
        }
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
        self.check_replaceable(&job.task)?;
        let snapshot = self.table::<VmSnapshot>().want(snapshot)?.clone();
        let volume_node = self.volume_node(&guest);
        self.detach(context, &guest);
        let (mut names, mut counts) = (Vec::new(), Vec::new());
        for disk in &snapshot.template.volumes {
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
        self.release_volumes(context, job, sizes, names, None);
        for (volume, wanted) in job.volumes.iter().zip(counts) {
            self.raise_replica_count(context, *volume, wanted);
        }
        let template = with_volumes(&snapshot.template, job);
        let resumes = self.restore_configuration(&mut guest, &snapshot, template, start);
        let headroom = snapshot.template.hardware.headroom.filter(|_| resumes);
        if start && snapshot.memory.is_some() && !resumes {
            result.notes.push("the VM was booted instead of resumed, because its NICs have changed since the snapshot".into());
        }
        (guest.intent, guest.meta.generation) = (RunIntent::Stopped, guest.meta.generation.next());
        guest.controls.change = None;
        end_tracking(&mut guest);
        let message = format!(
            "rolled VM {} back to snapshot {}",
            guest.meta.name, snapshot.meta.name
        );
        self.attach(context, &guest);
        self.put_guest(context, guest);
        self.end_drains(context, volume_node.as_slice());
        if let Some(node) = job.node.filter(|_| start) {
            match self.start_with(context, id, node, None, headroom) {
                Ok(_) => {
                    result.resumes = self
                        .guest(id)
                        .map(|guest| guest.ownership.highest)
                        .filter(|_| resumes);
                }
                // Something has changed since the check. The controller starts the VM wherever it can.
                Err(refusal)
                    if self.has_level_4()
                        && let Some(guest) = self.guest(id).cloned() =>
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
        let networks = |template: &GuestTemplate| {
            Vec::from_iter(template.networks.iter().map(|nic| nic.id.clone()))
        };
        let before = networks(&template);
        template.networks.clone_from(&guest.template.networks);
        if networks(&template) != before {
            template.slots = template
                .device_set()
                .keep(template.slots.stored())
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
