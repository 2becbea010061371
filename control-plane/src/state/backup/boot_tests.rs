//! The temporary VM of a boot test, which does not outlive its job however that ends (BAK-19).

use godwit_proto::cluster::{BootTest, Guest, Job, JobPhase, JobResult, ObjectRef, Task};
use godwit_proto::id::{GuestId, JobId, VolumeId};

use super::volume_of_attempt;
use crate::state::{Context, Refusal, State, check};

const MAX_TIMEOUT_SECONDS: u32 = 24 * 60 * 60;

pub(super) fn check_parameters(test: &BootTest) -> Result<(), Refusal> {
    check::name_in_project("VM name", &test.vm)?;
    check::filled("expect", &test.expect)?;
    if !test.new.template.networks.is_empty() {
        return Err(Refusal::invalid("the temporary VM", "must have no NICs"));
    }
    match (1..=MAX_TIMEOUT_SECONDS).contains(&test.timeout_seconds) {
        true => Ok(()),
        false => Err(Refusal::invalid(
            "timeout",
            format!("must be 1 to {MAX_TIMEOUT_SECONDS} seconds"),
        )),
    }
}

impl State {
    /// The VMs of the boot tests that have ended.
    pub fn leftover_test_vms(&self) -> impl Iterator<Item = (JobId, &Guest)> {
        let finished = self.objects::<Job>().filter(|job| job.phase.is_finished());
        finished.filter_map(|job| Some((job.id, self.test_vm_of(job)?)))
    }

    pub(super) fn test_vm_of(&self, job: &Job) -> Option<&Guest> {
        match &job.task {
            Task::BootTest(test) => self.guest(test.new.id),
            _ => None,
        }
    }

    /// A snapshot or a job would keep the VM from being deleted.
    pub(in crate::state) fn check_not_test_vm(&self, guest: GuestId) -> Result<(), Refusal> {
        let owns = |job: &&Job| self.test_vm_of(job).is_some_and(|vm| vm.id == guest);
        self.objects::<Job>().find(owns).map_or(Ok(()), |job| {
            Err(self.in_use(ObjectRef::Guest(guest), format!("job {}", job.meta.name)))
        })
    }

    pub(super) fn create_test_vm(
        &mut self,
        context: &Context<'_>,
        id: JobId,
        attempt: u32,
        sizes: &[u64],
    ) -> Result<ObjectRef, Refusal> {
        let mut job = self.want_attempt(id, Some(attempt))?;
        let (Task::BootTest(test), JobPhase::Running) = (job.task.clone(), &job.phase) else {
            return Err(Refusal::invalid("job", "is not a running boot test"));
        };
        // The node repeats the command if it gets no response.
        if self.test_vm_of(&job).is_some() {
            return Ok(ObjectRef::Job(id));
        }
        if sizes.len() != job.volumes.len() {
            return Err(Refusal::invalid("sizes", "do not fit the job"));
        }
        check::volume_sizes(sizes)?;
        self.create_copy(context, &job, sizes, &test.new, &mut JobResult::default())?;
        job.volumes.clear();
        Ok(self.put_job(context, job))
    }

    /// Erases only the volumes that the job has written, and only those that the VM still has.
    pub(super) fn delete_test_vm(
        &mut self,
        context: &Context<'_>,
        id: JobId,
    ) -> Result<ObjectRef, Refusal> {
        let job = self.table::<Job>().want(id)?;
        let (Some(vm), Some(restored), true) = (
            self.test_vm_of(job),
            job.task.restoration(),
            job.phase.is_finished(),
        ) else {
            return Err(Refusal::invalid("job", "has left no VM"));
        };
        let written = (0..)
            .zip(restored.disks)
            .map(|(index, _)| volume_of_attempt(job, index));
        let volumes: Vec<VolumeId> = written
            .filter(|volume| {
                vm.template
                    .volumes
                    .iter()
                    .any(|disk| disk.volume == *volume)
            })
            .collect();
        let object = self.delete_guest(context, vm.id, None)?;
        volumes
            .into_iter()
            .for_each(|volume| self.discard_volume(context, volume));
        Ok(object)
    }
}
