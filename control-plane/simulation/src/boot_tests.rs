//! Boot tests: their node creates, starts and stops a temporary VM, and the leader removes those that faults leave behind.

use godwit_control_plane::agent::Action;
use godwit_proto::cluster::{
    BackupCommand, BootTest, Command, Guest, GuestTemplate, Job, JobResult, ObservedState, Owner,
    Ownership, RunIntent, Task,
};
use godwit_proto::id::GuestId;

use super::commands::{self, TARGET, create_test_vm, finish_job, new_guest, planned_volume, start};
use super::jobs::failure;
use super::world::World;

fn stop(vm: &Guest) -> Option<Command> {
    (vm.intent == RunIntent::Running).then_some(commands::stop(vm.id))
}

impl World {
    pub(super) fn boot_test_wish(&mut self, original: GuestId, id: [u8; 16]) -> Option<Task> {
        let node = self.a_node();
        let original = self.truth.guest(original)?;
        let disks = original.template.volumes.iter();
        let volumes = disks.filter_map(|disk| self.truth.volume(disk.volume));
        let disks = volumes.map(|volume| planned_volume(volume.pool)).collect();
        let template = GuestTemplate {
            networks: Vec::new(),
            slots: Default::default(),
            ..original.template.clone()
        };
        let new = new_guest(id, format!("verify-{}", self.requests), template);
        Some(Task::BootTest(Box::new(BootTest {
            target: TARGET,
            backup: "1".into(),
            vm: original.meta.name.clone(),
            new,
            disks,
            node,
            expect: "login:".into(),
            timeout_seconds: 60,
        })))
    }

    pub(super) fn advance_boot_test(
        &mut self,
        host: usize,
        job: &Job,
        test: &BootTest,
    ) -> Option<Command> {
        let attempts = &self.hosts[host].daemon.as_ref()?.attempts;
        if !attempts.contains_key(&job.id) || self.random.one_in(30) {
            return Some(failure(job));
        }
        Some(match self.hosts[host].view.0.guest(test.new.id) {
            None => create_test_vm(job, vec![1 << 30; job.volumes.len()]),
            Some(vm) if vm.ownership.highest == Ownership::NEW.highest => start(vm.id, test.node),
            Some(vm) if vm.ownership.owner == Owner::Nobody => {
                self.count("boot tests");
                finish_job(job, Vec::new(), JobResult::default())
            }
            Some(vm) => stop(vm).filter(|_| vm.observed.state == ObservedState::Running)?,
        })
    }

    pub(super) fn remove_leftover_test_vms(&mut self, host: usize) {
        if self.leader(host).is_none() {
            return;
        }
        let leftovers = self.hosts[host].view.0.leftover_test_vms();
        let commands = leftovers.filter_map(|(job, vm)| match vm.ownership.owner {
            Owner::Nobody => Some(Command::Backup(BackupCommand::DeleteTestVm(job))),
            _ => stop(vm),
        });
        for command in Vec::from_iter(commands) {
            self.count("removals of test VMs");
            self.take_up(host, Action::Propose(command));
        }
    }
}
