//! A snapshot, a rollback or a block-sharing clone succeeds only when its volumes survive what the VM's disks survive (BAK-20).

use std::time::Duration;

use godwit_proto::cluster::{
    Job, JobPhase, ObjectRef, Replication, StoppedBy, Task, VmSnapshot, Volume,
};
use godwit_proto::id::{JobId, NodeId, VolumeId};

use crate::state::{Context, Refusal, State, check};
use crate::volumes::shares_blocks;

/// Long enough for a replica to reconnect, but not for a full copy.
const STOPPED_VM_TIMEOUT: Duration = Duration::from_secs(10);

impl State {
    /// How long a job may wait for replicas that are being copied. There is a limit only while the job keeps its VM off.
    #[must_use]
    pub fn replica_wait_limit(&self, job: JobId) -> Option<Duration> {
        (self.object::<Job>(job)?.stopped_by == Some(StoppedBy::Job)).then_some(STOPPED_VM_TIMEOUT)
    }

    /// A volume of the job that has fewer working replicas than the VM's disk.
    #[must_use]
    pub fn under_replicated<'a>(&'a self, job: &'a Job) -> Option<&'a Volume> {
        self.counterparts(job).find_map(|(copy, own)| {
            let (has, own) = copy.replication.as_ref().zip(own.replication.as_ref())?;
            let needed = self.working_nodes(own).count().min(own.wanted.into());
            (self.working_nodes(has).count() < needed).then_some(copy)
        })
    }

    /// Whether the job's volumes get replicas before it finishes.
    #[must_use]
    pub fn needs_replicas(&self, job: &Job) -> bool {
        self.counterparts(job).any(|(_, own)| {
            own.replication
                .as_ref()
                .is_some_and(|found| found.wanted > 1)
        })
    }

    /// As [`State::snapshot_homes`]. The copy on the job's node stays until the job has finished.
    pub(crate) fn job_homes(&self, job: &Job) -> Option<Vec<NodeId>> {
        let homes = self.homes_beside(job.task.guest()?, &job.volumes)?;
        homes.contains(&job.node?).then_some(homes)
    }

    pub(super) fn replicate_job(
        &mut self,
        context: &Context<'_>,
        id: JobId,
        attempt: u32,
        sizes: &[u64],
        clones: &[(VolumeId, NodeId)],
    ) -> Result<ObjectRef, Refusal> {
        let mut job = self.want_attempt(id, Some(attempt))?;
        if job.phase != JobPhase::Running
            || sizes.len() != job.volumes.len()
            || !is_replicated(&job.task)
        {
            return Err(Refusal::invalid("result", "does not fit the job"));
        }
        // The node repeats a proposal whose result it has not received.
        if job.is_written {
            return Ok(ObjectRef::Job(id));
        }
        check::volume_sizes(sizes)?;
        self.check_source(&job)?;
        for (id, &size_bytes) in job.volumes.iter().zip(sizes) {
            if let Some(volume) = self.volume(*id).cloned() {
                self.volumes.put(Volume {
                    size_bytes,
                    ..volume
                });
            }
        }
        let counts = self
            .counterparts(&job)
            .filter_map(|(copy, own)| Some((copy.id, own.replication.as_ref()?.wanted)));
        for (volume, wanted) in counts.collect::<Vec<_>>() {
            self.raise_replica_count(context, volume, wanted);
        }
        self.add_clones(context, &job, clones);
        job.is_written = true;
        Ok(self.put_job(context, job))
    }

    /// What the user of a job that succeeds should know about replicas.
    pub(super) fn replica_warnings(&self, job: &Job) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.damage_warning(job));
        let mut read = self.volumes_read_by(&job.task).into_iter();
        if let Some(volume) =
            read.find(|volume| volume.mirrored().is_some_and(Replication::has_dispute))
        {
            let name = &volume.meta.name;
            warnings.push(format!(
                "the replicas of volume {name} differ, and this copy may be of the damaged one"
            ));
        }
        let mut copies = self
            .counterparts(job)
            .filter_map(|(copy, _)| copy.replication.as_deref());
        if copies.any(|found| self.working_nodes(found).count() < found.wanted.into()) {
            warnings.push("the copy lacks replicas for now, like the VM's disks".into());
        }
        warnings
    }

    pub(super) fn check_replicated(&self, job: &Job) -> Result<(), Refusal> {
        self.under_replicated(job).map_or(Ok(()), |_| {
            Err(Refusal::Unavailable {
                task: job.task.name(),
                reason: "its copy has fewer replicas than the VM's disks".into(),
            })
        })
    }

    /// Each volume of the job, with the VM's volume for the same disk. Memory, and a disk that the VM has lost, go with its first.
    pub(super) fn counterparts<'a>(
        &'a self,
        job: &'a Job,
    ) -> impl Iterator<Item = (&'a Volume, &'a Volume)> {
        let volumes = job
            .volumes
            .iter()
            .filter(|_| self.has_level_4() && is_replicated(&job.task));
        volumes.enumerate().filter_map(|(index, copy)| {
            let copied = match (job.task.snapshot(), job.task.restoration()) {
                (Some(snapshot), _) => &self.object::<VmSnapshot>(snapshot)?.template,
                (None, Some(restored)) => restored.template,
                (None, None) => &job.source.as_ref()?.template,
            };
            let id = copied.volumes.get(index).map(|disk| &disk.id);
            let disks = &self.guest(job.task.guest()?)?.template.volumes;
            let own = disks
                .iter()
                .find(|disk| Some(&disk.id) == id)
                .or(disks.first())?;
            // A clone waits for its replicas only to share blocks with its source, which it cannot do later (REP-25).
            let is_awaited = |copy: &&Volume| {
                !matches!(job.task, Task::Clone { .. })
                    || job
                        .node
                        .is_some_and(|node| shares_blocks(self, node, copy.pool))
            };
            self.volume(*copy)
                .filter(is_awaited)
                .zip(self.volume(own.volume))
        })
    }
}

/// A VM that a restore creates gets its replicas afterwards like any other.
const fn is_replicated(task: &Task) -> bool {
    matches!(
        task,
        Task::Snapshot { .. }
            | Task::Rollback { .. }
            | Task::Clone { .. }
            | Task::RestoreInPlace { .. }
    )
}
