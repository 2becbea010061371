//! The log, its leader and the daemons. The state and the replica planner are the real ones.

use std::cell::RefCell;
use std::rc::Rc;

use godwit_control_plane::plan::{self, ReplicaFacts};
use godwit_control_plane::scheduler::Space;
use godwit_control_plane::workload::{Size, Workload};
use godwit_proto::cluster::{
    AbortCause, Command, CpuChoice, FailoverPolicy, FeatureLevel, GuestCommand, GuestControl,
    HardwareReport, Labels, MigrationCommand, MigrationReason, NodeCommand, NodeReport,
    ObservedState, Owner, PoolKind, RaiseLevel, ReplicaChange, ReplicaCommand, ReplicaId,
    ReplicaServer, Replication, ResourceCommand, VolumeAttachment, VolumeReplica, Window,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId, NodeId, PoolId, VolumeId};
use godwit_proto::migrate::Terms;

use super::disk::{Disk, INITIAL_SIZE, Open, SIZE};
use super::process::Process;
use super::{NODES, World};

pub(super) const VM: GuestId = GuestId::from_bytes([1; 16]);
pub(super) const VOLUME: VolumeId = VolumeId::from_bytes([2; 16]);
pub(super) const POOLS: [PoolId; 2] = [
    PoolId::from_bytes([0x71; 16]),
    PoolId::from_bytes([0x72; 16]),
];

/// The bytes in the log that a simulated byte stands for.
const SCALE: u64 = 512;

pub(super) const fn id(node: u8) -> NodeId {
    NodeId::from_bytes([node + 1; 16])
}

pub(super) const fn number(node: NodeId) -> u8 {
    node.as_bytes()[0] - 1
}

/// A cluster with a stopped VM, whose volume is getting its second replica.
pub(super) fn initial(failover: FailoverPolicy) -> Workload {
    let size = Size {
        nodes: 0,
        guests: 0,
        services: 0,
    };
    let mut log = Workload::new(size, 3);
    let (report, mut vm) = (log.node(0), log.guest());
    let mut apply = |command| {
        log.apply(command).unwrap();
    };
    apply(Command::RaiseLevel(RaiseLevel {
        level: FeatureLevel::SUPPORTED,
        supporters: Vec::new(),
    }));
    for (id, name) in POOLS.into_iter().zip(["p", "q"]) {
        apply(Command::Resource(ResourceCommand::CreatePool {
            id,
            name: name.into(),
            kind: PoolKind::Local,
            path: format!("/{name}"),
        }));
    }
    for node in 0..NODES {
        let report = Box::new(NodeReport {
            id: id(node),
            name: format!("n{node}"),
            pools: POOLS.into(),
            ..report.clone()
        });
        apply(Command::Node(NodeCommand::Join {
            report,
            lower_baseline: false,
        }));
        apply(Command::Node(NodeCommand::GrantLease { node: id(node) }));
    }
    apply(Command::Resource(ResourceCommand::CreateVolume {
        id: VOLUME,
        name: "data".into(),
        pool: POOLS[0],
        node: Some(id(0)),
        size_bytes: INITIAL_SIZE * SCALE,
        content: None,
        replicas: 2,
        image: None,
    }));
    apply(replica_command(ReplicaChange::Add(id(1))));
    (vm.id, vm.labels, vm.failover) = (VM, Labels::none(), failover);
    (vm.template.cpu, vm.template.node_selector) = (CpuChoice::Host, Labels::none());
    vm.template.networks.clear();
    vm.tuning.wants_standby = failover != FailoverPolicy::Never;
    vm.template.volumes = vec![VolumeAttachment {
        id: "disk".into(),
        volume: VOLUME,
        read_only: false,
    }];
    apply(Command::Guest(GuestCommand::Create(Box::new(vm))));
    log
}

pub(super) fn committed(log: &Workload) -> &Replication {
    log.state.volume(VOLUME).unwrap().mirrored().unwrap()
}

pub(super) fn committed_size(log: &Workload) -> u64 {
    log.state.volume(VOLUME).unwrap().size_bytes / SCALE
}

const fn replica_command(change: ReplicaChange) -> Command {
    let volume = VOLUME;
    Command::Replica(ReplicaCommand { volume, change })
}

pub(super) fn control(control: GuestControl) -> Command {
    Command::Guest(GuestCommand::Control {
        guest: VM,
        control: Box::new(control),
        expected: None,
    })
}

impl World {
    fn commit(&mut self, event: &'static str, command: Command) {
        if self.is_traced {
            println!("{:?} {command:?}", self.now);
        }
        match self.log.apply(command) {
            Ok(_) => self.note(event),
            Err(refusal) if self.is_traced => println!("  rejected: {refusal:?}"),
            Err(_) => {}
        }
    }

    /// Commits a command that no test counts.
    fn apply(&mut self, command: Command) {
        self.commit("other entry", command);
    }

    pub(super) fn change(&mut self, change: ReplicaChange) {
        use godwit_proto::cluster::WriterReport::{
            Admit, Diverged, Drop, Scrubbed, UnconfirmedFlush,
        };
        let event = match &change {
            ReplicaChange::Report(_, Admit { .. }) => "admission",
            ReplicaChange::Report(_, Drop { .. }) => "drop",
            ReplicaChange::Report(_, Scrubbed { .. }) => "scrub",
            ReplicaChange::Report(_, Diverged(_) | UnconfirmedFlush(_)) => "retention",
            ReplicaChange::Erased(_) => "deletion",
            ReplicaChange::Promote(_) => "promotion",
            _ => "other entry",
        };
        self.commit(event, replica_command(change));
    }

    pub(super) fn grow(&mut self) {
        let size = committed_size(&self.log) + 1 + self.random.below(20);
        self.apply(Command::Resource(ResourceCommand::GrowVolume {
            id: VOLUME,
            size_bytes: size.min(SIZE as u64) * SCALE,
        }));
    }

    /// Reports the end of a hardware change, which would block a migration.
    pub(super) fn end_hardware_change(&mut self) {
        let guest = self.log.state.guest(VM).unwrap();
        let (Owner::Node { node, epoch }, true) = (self.owner(), guest.controls.is_changing())
        else {
            return;
        };
        let template = &guest.template;
        let report = HardwareReport {
            node,
            epoch,
            generation: guest.meta.generation,
            devices: template.volumes.iter().map(|one| one.id.clone()).collect(),
            vcpus: template.vcpus,
            memory_bytes: template.memory_bytes,
            problem: None,
        };
        self.apply(control(GuestControl::Report(report)));
    }

    /// Expires a lease at any time, even while the VM keeps running there.
    pub(super) fn expire_lease(&mut self, node: u8) {
        let (node, state) = (id(node), &self.log.state);
        let incarnation = state
            .lease(node)
            .map(|lease| lease.incarnation)
            .unwrap_or_default();
        self.apply(Command::Node(NodeCommand::LapseLease {
            node,
            incarnation,
            reign: state.reign(),
        }));
    }

    pub(super) fn migrate(&mut self, target: u8) {
        let migration = MigrationId::from_bytes(u128::from(self.random.number()).to_le_bytes());
        let prepare = MigrationCommand::Prepare {
            migration,
            guest: VM,
            target: id(target),
            reason: MigrationReason::Asked,
            terms: Terms::default(),
            expected: None,
        };
        let event = if self.owner() == Owner::Nobody {
            "offline migration"
        } else {
            "other entry"
        };
        let prepare = self.log.state.with_own_volumes(VM, prepare);
        self.commit(event, Command::Migration(prepare));
    }

    pub(super) fn abort(&mut self, cause: AbortCause) {
        let state = &self.log.state;
        if let Some(found) = state.migration_of(state.guest(VM).unwrap()) {
            let abort = MigrationCommand::Abort {
                migration: found.id,
                cause,
                error: CodedError::new(ErrorCode::Cancelled, "test"),
            };
            self.commit("abort", Command::Migration(abort));
        }
    }

    pub(super) fn owner(&self) -> Owner {
        self.log.state.guest(VM).unwrap().ownership.owner
    }

    /// One round of the leader, which tries to run the VM on `node` if it needs one.
    pub(super) fn lead(&mut self, node: u8) {
        let absent = committed(&self.log)
            .replicas
            .iter()
            .filter(|replica| !self.log.state.holds_lease(replica.node) && self.random.one_in(10));
        let facts = ReplicaFacts {
            overdue: absent.map(|replica| (VOLUME, replica.id)).collect(),
            ..ReplicaFacts::default()
        };
        let planned = plan::replicas(&self.log.state, &Space::default(), &facts).commands;
        self.proposals
            .extend(planned.into_iter().map(|command| command.change));
        if !self.is_connected(node) && self.random.one_in(2) {
            self.expire_lease(node);
        }
        let (guest, node, state) = (VM, id(node), &self.log.state);
        if self.owner() == Owner::Nobody && !self.keeps_vm_stopped {
            self.apply(Command::Guest(GuestCommand::Start {
                guest,
                node,
                expected: None,
                use_reserve: false,
            }));
        } else if state.check_fail_over(state.guest(VM).unwrap()).is_ok() {
            let (event, command) = match self.random.one_in(8) {
                true => ("release", GuestCommand::Release { guest }),
                false => ("failover", GuestCommand::FailOver { guest, node }),
            };
            self.commit(event, Command::Guest(command));
        }
    }

    pub(super) fn is_connected(&self, node: u8) -> bool {
        let node = &self.nodes[usize::from(node)];
        !node.is_off && !node.has_no_daemon
    }

    /// One round of a daemon: takes the committed state, and makes files and processes match it.
    pub(super) fn supervise(&mut self, node: u8) {
        if !self.log.state.holds_lease(id(node)) {
            self.apply(Command::Node(NodeCommand::GrantLease { node: id(node) }));
        }
        let (view, size) = (committed(&self.log).clone(), committed_size(&self.log));
        let is_own = |replica: &&VolumeReplica| replica.node == id(node);
        for replica in view.replicas.iter().filter(is_own) {
            let (_, disk) = self.disks.entry(replica.id).or_insert_with(|| {
                let disk = Disk::for_replica(replica, size, self.random.number());
                (node, Rc::new(RefCell::new(disk)))
            });
            disk.borrow_mut().length = size;
            if view.unconfirmed.contains(&replica.id) {
                self.proposals
                    .push(ReplicaChange::Confirm(replica.id, view.version));
            }
            let files = [(replica.id, Open::new(disk))].into();
            let running = self.server(replica.id).map(|one| one.certificate);
            let certificate = running.unwrap_or_else(|| {
                self.spawn(Process {
                    node,
                    serves: Some(replica.id),
                    files,
                    ..Process::default()
                })
            });
            let server = Some(ReplicaServer {
                address: "127.0.0.1:1".into(),
                certificate,
            });
            if replica.server != server {
                self.proposals
                    .push(ReplicaChange::Available(replica.id, server));
            }
        }
        let may_erase = self.log.state.is_primary_working(&view);
        for replica in view.removed.iter().filter(is_own).filter(|_| may_erase) {
            self.disks.remove(&replica.id);
            self.proposals.push(ReplicaChange::Erased(replica.id));
        }
        let known = &mut self.nodes[usize::from(node)];
        (known.view, known.size) = (view, size);
        self.supervise_vm(node);
    }

    fn supervise_vm(&mut self, node: u8) {
        match self.owner() {
            Owner::Node { node: owner, epoch } if number(owner) == node => {
                let is_rewinding = committed(&self.log).rewind.is_some();
                let state = match self.vm_process(node, epoch, false) {
                    Some(process) if process.guest.is_some() => ObservedState::Running,
                    Some(process) if !process.is_incoming && process.closed_term == 0 => return,
                    Some(_) if is_rewinding => return,
                    _ => ObservedState::Stopped,
                };
                if self.log.state.guest(VM).unwrap().observed.state != state {
                    self.log.report(VM, state).unwrap();
                }
            }
            Owner::Moving(handoff) if number(handoff.target) == node => {
                let (migration, epoch) = (handoff.migration, handoff.successor);
                let process = self.vm_process(node, epoch, true);
                match process.map(|process| process.guest.is_some()) {
                    Some(true) => self.apply(Command::Migration(MigrationCommand::Complete {
                        migration,
                        epoch,
                        receipt: Some("{}".into()),
                    })),
                    Some(false) => self.apply(Command::Migration(MigrationCommand::OpenWindow {
                        migration,
                    })),
                    None if handoff.window == Window::Open => self.abort(AbortCause::TargetGone),
                    None => self.abort(AbortCause::NotOpened),
                }
            }
            Owner::Moving(handoff) if number(handoff.source) == node => {
                let process = self.vm_process(node, handoff.epoch, false);
                match process.map(|process| process.guest.is_some()) {
                    None if handoff.window == Window::Open => self.abort(AbortCause::SourceGone),
                    None => self.abort(AbortCause::NotOpened),
                    Some(true) if self.random.one_in(60) => {
                        self.canceled_term = committed(&self.log).last_term;
                        self.abort(AbortCause::SourceKept);
                    }
                    Some(_) => {}
                }
            }
            _ => {}
        }
    }

    pub(super) fn server(&self, replica: ReplicaId) -> Option<&Process> {
        let mut processes = self.processes.iter();
        processes.find(|one| one.serves == Some(replica))
    }

    /// The process of an epoch, which is started only once.
    fn vm_process(&mut self, node: u8, epoch: Epoch, is_incoming: bool) -> Option<&Process> {
        if self.started.insert(epoch) {
            self.spawn(Process {
                node,
                epoch: Some(epoch),
                is_incoming,
                ..Process::default()
            });
        }
        self.processes.iter().find(|one| one.epoch == Some(epoch))
    }

    pub(super) fn spawn(&mut self, mut process: Process) -> [u8; 32] {
        process.certificate[..8].copy_from_slice(&self.random.number().to_le_bytes());
        self.processes.push_mut(process).certificate
    }
}
