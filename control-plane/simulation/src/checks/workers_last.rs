//! Workers last: a worker gets no snapshot or rollback of a stopped VM in a shared pool while another kind of node is
//! ready (WRK-08). Every node has every pool here.

use godwit_control_plane::state::State;
use godwit_proto::cluster::{BackupCommand, Command, GuestCommand, Job, Task};
use godwit_proto::id::NodeId;

use crate::world::World;

impl World {
    /// Called when an entry has been applied to `before`. Also counts what happens on workers.
    pub(crate) fn check_workers(&mut self, before: &State, command: &Command) {
        match command {
            Command::Backup(BackupCommand::BeginJob(job, node)) => {
                let job = before.object::<Job>(*job).unwrap();
                self.check_workers_last(before, &job.task, *node);
            }
            Command::Backup(BackupCommand::FinishJob { job, .. }) => {
                let node = before.object::<Job>(*job).and_then(|job| job.node);
                if node.is_some_and(NodeId::is_worker) {
                    self.count("jobs that workers finished");
                }
            }
            Command::Guest(GuestCommand::FailOver { guest, .. }) => {
                let is_on_worker = |state: &State| {
                    let found = state.guest(*guest);
                    found.is_some_and(|found| found.ownership.hosts().any(NodeId::is_worker))
                };
                if is_on_worker(before) {
                    self.count("failovers from workers");
                }
                if is_on_worker(&self.truth) {
                    self.count("failovers to workers");
                }
            }
            _ => {}
        }
    }

    fn check_workers_last(&mut self, before: &State, task: &Task, node: NodeId) {
        let (guest, what) = match task {
            Task::Rollback { guest, .. } => (*guest, "rollbacks of stopped VMs"),
            Task::RestoreInPlace { guest, .. } => (*guest, "restores of stopped VMs"),
            Task::Snapshot { guest, .. } => (*guest, "snapshots of stopped VMs"),
            _ => return,
        };
        let found = before.guest(guest);
        let is_stopped = found.is_some_and(|found| found.ownership.hosts().next().is_none());
        let has_choice = before
            .nodes()
            .any(|other| !other.id.is_worker() && before.holds_lease(other.id));
        if is_stopped && has_choice {
            self.count(what);
            if node.is_worker() {
                self.fail(format!("workers last: worker {node} begins {task:?}"));
            }
        }
    }
}
