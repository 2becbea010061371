//! What users ask for. A request returns `None` if it is rejected or does not apply.

use godwit_control_plane::state::Cancellation;
use godwit_control_plane::workload::change_of;
use godwit_proto::cluster::{
    AbortCause, BackupCommand, BootTest, Command, Guest, GuestCommand, GuestControl,
    MigrationCommand, MigrationReason, MoveOutcome, MoveReason, NodeCommand, OperationRecord,
    OperationType as Type, RebalanceCommand, RebalanceMove, ReplicaChange, ResourceCommand, Task,
};
use godwit_proto::id::{GuestId, MigrationId, NodeId, OperationId, RebalanceId, VolumeId};
use godwit_proto::migrate::Terms;

use super::files::{replica_command, replication};
use super::setup::{DISK_BYTES, NODES, POOLS, VMS};
use super::world::{Proposer, World};
use crate::commands::{
    TARGET, abort, control, create_job, new_guest, planned_volume, restore_in_place, start, stop,
    stop_blocked_s, uncordon,
};

const MAX_DISKS: usize = 3;
/// Long enough for a lease to expire.
const FAILOVER_OUTAGE_S: u64 = 8;

/// The types that this simulation models. It has neither standbys nor certificates. A node's restore needs an earlier drain,
/// and has its own tests.
pub(super) fn modeled_types() -> impl Iterator<Item = Type> {
    let all = Type::ALL.iter().copied();
    all.filter(|kind| {
        !matches!(
            kind,
            Type::StandbySeeding | Type::CaReplacement | Type::NodeRestore
        )
    })
}

impl World {
    pub(super) fn ask(&mut self, command: Command) -> Option<()> {
        self.commit(Proposer::User, command).ok()
    }

    pub(super) fn ask_change(&mut self, volume: VolumeId, change: ReplicaChange) -> Option<()> {
        self.ask(replica_command(volume, change))
    }

    pub(super) fn pick<T>(&mut self, values: impl IntoIterator<Item = T>) -> Option<T> {
        let values = Vec::from_iter(values);
        let index = self.random.below(values.len() as u64);
        values.into_iter().nth(index as usize)
    }

    /// The node of a VM's first primary.
    pub(super) fn home(&self, guest: GuestId) -> NodeId {
        let mut volumes = self
            .state
            .replicated_volumes(self.state.guest(guest).unwrap());
        volumes.next().unwrap().0.node.unwrap()
    }

    /// Begins an operation on a VM, on one of its disks, or on its node.
    pub(super) fn request(&mut self, kind: Type, guest: GuestId, disk: usize) -> Option<()> {
        let (vm, node) = (self.state.guest(guest)?.clone(), self.home(guest));
        let disk = &vm.template.volumes[disk % vm.template.volumes.len()];
        let volume = self.state.volume(disk.volume)?.clone();
        let (id, name, option) = (self.new_id(), self.new_name(), self.random.one_in(3));
        let other = self.pick(NODES.into_iter().filter(|other| *other != node))?;
        let snapshot = self.pick(Vec::from_iter(
            self.state.snapshots_of(guest).map(|one| one.id),
        ));
        let (migration, target) = (MigrationId::from_bytes(id), TARGET);
        let job = |task| create_job(id, task);
        let new = new_guest(id, name.clone(), vm.template.clone());
        let disks = vec![planned_volume(POOLS[0]); vm.template.volumes.len()];
        let command = match kind {
            Type::Migration => {
                let terms = Terms {
                    verify: option,
                    ..Terms::default()
                };
                let prepare = MigrationCommand::Prepare {
                    migration,
                    guest,
                    target: other,
                    reason: MigrationReason::Asked,
                    terms,
                    expected: None,
                };
                Command::Migration(self.state.with_own_volumes(guest, prepare))
            }
            Type::VmUpgrade => {
                Command::Migration(MigrationCommand::PrepareInPlace { migration, guest })
            }
            Type::Failover => return self.cut_power(node, FAILOVER_OUTAGE_S),
            Type::Reboot => control(guest, GuestControl::Reboot),
            Type::HardwareChange if vm.template.volumes.len() < MAX_DISKS => {
                return self.add_disk(&vm, node);
            }
            Type::HardwareChange => control(guest, change_of(&vm, |wanted| wanted.vcpus += 1)),
            Type::Snapshot => job(Task::Snapshot {
                guest,
                name,
                memory: option,
                description: String::new(),
            }),
            Type::Rollback => job(Task::Rollback {
                guest,
                snapshot: snapshot?,
                start: self.checks.should_run.contains(&guest),
            }),
            Type::Clone => job(Task::Clone {
                guest,
                snapshot: snapshot.filter(|_| option),
                new: Box::new(new),
            }),
            Type::Template => job(Task::Template {
                guest,
                disk: disk.id.clone(),
                image: name,
            }),
            Type::Backup => job(Task::Backup {
                guest,
                target,
                schedule: None,
                full: option,
            }),
            Type::Restore if self.state.has_level_5() && !option => {
                job(restore_in_place(&self.state, &vm))
            }
            Type::Restore => job(Task::Restore {
                details: None,
                target,
                backup: name,
                new: Box::new(new),
                disks,
                node,
            }),
            Type::Verify => job(Task::Verify {
                target,
                vm: None,
                backup: None,
            }),
            Type::BootTest => job(Task::BootTest(Box::new(BootTest {
                target,
                backup: name,
                vm: vm.meta.name,
                new,
                disks,
                node,
                expect: "login:".into(),
                timeout_seconds: 60,
            }))),
            Type::Repair => job(Task::Repair {
                target,
                accepts_loss: false,
            }),
            Type::Prune => job(Task::Prune {
                target,
                is_forced: false,
            }),
            Type::VolumeMove => {
                let pool = POOLS
                    .into_iter()
                    .find(|pool| *pool != replication(&volume).pool)?;
                replica_command(volume.id, ReplicaChange::MovePool(pool))
            }
            Type::Scrub => replica_command(volume.id, ReplicaChange::Scrub),
            Type::Drain => Command::Node(NodeCommand::Drain {
                node,
                operation: OperationId::from_bytes(id),
                plan: None,
                use_reserve: false,
                stopped_vms: true,
                move_replicas: option,
                stop_blocked_s: stop_blocked_s(&self.state),
            }),
            Type::DrainPreparation => return self.prepare_drain(guest, other),
            Type::Rebalance => {
                let moves = vec![RebalanceMove {
                    guest,
                    source: node,
                    target: other,
                    reason: MoveReason::CpuWait,
                    detail: name,
                    expected_gain: 1,
                    wait_before: None,
                    actual_gain: None,
                    outcome: MoveOutcome::Pending,
                }];
                Command::Rebalance(RebalanceCommand::Start {
                    id: RebalanceId::from_bytes(id),
                    automatic: false,
                    moves,
                })
            }
            Type::Resize => Command::Resource(ResourceCommand::BeginGrowth {
                id: volume.id,
                size_bytes: volume.size_bytes + DISK_BYTES,
            }),
            Type::Resync => {
                let mut replicas = replication(&volume).replicas.iter();
                let secondary = replicas.find(|replica| replica.node != node)?;
                replica_command(volume.id, ReplicaChange::Discard(secondary.id))
            }
            Type::StandbySeeding | Type::CaReplacement | Type::NodeRestore => return None,
            Type::Roll | Type::Upgrade => {
                let nodes = &[node, other][..=usize::from(option)];
                return self.start_roll(nodes, kind == Type::Upgrade);
            }
        };
        self.ask(command)
    }

    fn add_disk(&mut self, vm: &Guest, node: NodeId) -> Option<()> {
        let disk = self.create_disk(&[node])?;
        let id = disk.volume;
        let change = change_of(vm, |wanted| wanted.volumes.push(disk));
        let added = self.ask(control(vm.id, change));
        if added.is_none() {
            self.ask(Command::Resource(ResourceCommand::EraseVolume { id }));
        }
        added
    }

    pub(super) fn start(&mut self, guest: GuestId) -> Option<()> {
        let mut nodes = [self.home(guest)].into_iter().chain(NODES);
        nodes.find_map(|node| self.ask(start(guest, node)))
    }

    pub(super) fn cancel(&mut self, record: &OperationRecord) -> Option<()> {
        self.note(|| format!("canceling {}", record.meta.name));
        match self.state.cancellation(record).ok()? {
            Cancellation::Command(command) => self.ask(*command),
            Cancellation::Migration(id) => {
                self.host(self.state.migration(id)?.source).kept.insert(id);
                self.ask(abort(id, AbortCause::NotOpened))
            }
        }
    }

    pub(super) fn uncordon(&mut self, node: NodeId) -> Option<()> {
        self.ask(uncordon(node))
    }

    pub(super) fn random_request(&mut self) -> Option<()> {
        let guest = self.random.one_of(&VMS);
        let disks = self.state.guest(guest)?.template.volumes.clone();
        let disk = self.random.below(disks.len() as u64) as usize;
        let volume = disks[disk].volume;
        let records = self.state.open_records();
        let open = records.filter(|one| !one.kind.is_routine() && one.kind != Type::NodeRestore);
        let open = self.pick(Vec::from_iter(open.cloned()));
        match self.random.below(28) {
            0 => self.ask(stop(guest)),
            1..=3 => self.start(guest),
            4 => {
                // Replicas go only where the VM can run, and only two nodes with a TPM may survive.
                let has_tpm = self.state.guest(guest)?.template.hardware.pc.tpm;
                let wanted = self.random.one_of(&[1, 2, 2, if has_tpm { 2 } else { 3 }]);
                self.ask_change(volume, ReplicaChange::SetWanted(wanted))
            }
            5 | 6 => {
                let replica =
                    self.pick(replication(self.state.volume(volume)?).replicas.clone())?;
                self.ask_change(volume, ReplicaChange::Discard(replica.id))
            }
            7 => self.cancel(&open?),
            8 => self.request(open?.kind, guest, disk),
            9 => {
                let node = self.random.one_of(&NODES);
                self.uncordon(node)
            }
            10 => {
                let snapshot = self.state.snapshots_of(guest).nth(1)?.id;
                self.ask(Command::Backup(BackupCommand::DeleteSnapshot(snapshot)))
            }
            11 => self.resume_roll(),
            // Other work rejects most rollbacks.
            12 => self.request(Type::Rollback, guest, disk),
            _ => {
                // Faults and the requests above cause enough resyncs.
                let mut kinds = Vec::from_iter(modeled_types().filter(|kind| !kind.is_routine()));
                kinds.retain(|kind| *kind != Type::DrainPreparation || self.state.has_level_5());
                let kind = self.random.one_of(&kinds);
                self.request(kind, guest, disk)
            }
        }
    }

    /// Deletes the clones and restored VMs once they are checked, which keeps the cluster small.
    pub(super) fn delete_copies(&mut self) {
        for guest in std::mem::take(&mut self.checks.copies) {
            let disks = self.state.guest(guest).unwrap().template.volumes.clone();
            self.ask(Command::Guest(GuestCommand::Delete {
                guest,
                expected: None,
            }));
            for id in disks.iter().map(|disk| disk.volume) {
                self.ask(Command::Resource(ResourceCommand::EraseVolume { id }));
            }
        }
    }
}
