//! A cluster with replicated volumes for tests. Nodes, pools and volumes are numbered from 1.

use godwit_proto::api::{HostSpace, HostUsage, PoolSpace};
use godwit_proto::cluster::{
    AbortCause, Command, CpuChoice, Desired, FailoverPolicy, FeatureLevel, Guest, GuestCommand,
    Labels, MigrationCommand, MigrationReason, NodeCommand, NodeReport, ObservedState, PoolKind,
    ReplicaChange, ReplicaCommand, ReplicaId, ReplicaProblem, Replication, ResourceCommand, Volume,
    WriterReport,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, MigrationId, NodeId, OperationId, PoolId, Timestamp, VolumeId};
use godwit_proto::migrate::Terms;

use super::changing::disk;
use super::commands;
use crate::invariants;
use crate::state::{Refusal, State};
use crate::workload::Workload;

pub(crate) const VM: GuestId = GuestId::from_bytes([1; 16]);

type Outcome = Result<(), Refusal>;

pub(crate) const fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 16])
}

pub(crate) const fn volume(number: u8) -> VolumeId {
    VolumeId::from_bytes([number; 16])
}

pub(crate) const fn pool(number: u8) -> PoolId {
    PoolId::from_bytes([0x70 + number; 16])
}

/// What a node measures: the free bytes of pool 1, of which one is reserved, and the bytes of its volumes.
pub(crate) fn usage(free_bytes: u64, volumes: impl Iterator<Item = (VolumeId, u64)>) -> HostUsage {
    let free = PoolSpace {
        file_system: 1,
        free_bytes,
        reserve_bytes: 1,
    };
    let space = HostSpace {
        pools: [(pool(1).to_string(), free)].into(),
        volumes: volumes.map(|(id, bytes)| (id.to_string(), bytes)).collect(),
        ..HostSpace::default()
    };
    HostUsage {
        space: Some(space),
        ..HostUsage::default()
    }
}

#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) workload: Workload,
    pub(crate) terms: Terms,
    pub(crate) failover: FailoverPolicy,
}

impl Cluster {
    /// Equal nodes with two local pools.
    pub(crate) fn new(nodes: u8) -> Self {
        Self::at_level(nodes, FeatureLevel::SUPPORTED)
    }

    pub(crate) fn at_level(nodes: u8, level: FeatureLevel) -> Self {
        let mut this = Self {
            workload: Workload::of_nodes(0, 3),
            terms: Terms::default(),
            failover: FailoverPolicy::Restart { priority: 1 },
        };
        this.raise_level(level);
        for number in [1, 2] {
            let (name, path) = (format!("p{number}"), format!("/p{number}"));
            let create = commands::create_pool(pool(number), &name, PoolKind::Local, &path);
            this.apply(create).unwrap();
        }
        for number in 1..=nodes {
            this.join(number, |_| {});
            this.grant(number).unwrap();
        }
        this
    }

    /// The VM runs on node 1, and volume 1 is in sync on nodes 1 and 2.
    pub(crate) fn running(nodes: u8) -> Self {
        Self::running_at(nodes, FeatureLevel::SUPPORTED)
    }

    pub(crate) fn running_at(nodes: u8, level: FeatureLevel) -> Self {
        let mut this = Self::at_level(nodes, level);
        this.create_volume(1, &[1, 2]);
        this.create_vm(&[1]);
        this.start(1).unwrap();
        this.sync();
        this
    }

    pub(crate) const fn state(&self) -> &State {
        &self.workload.state
    }

    pub(crate) fn vm(&self) -> &Guest {
        self.state().guest(VM).unwrap()
    }

    pub(crate) fn volume(&self, id: VolumeId) -> &Volume {
        self.state().volume(id).unwrap()
    }

    /// Applies a command, and checks the invariants.
    pub(crate) fn apply(&mut self, command: Command) -> Outcome {
        let before = self.state().clone();
        let shown = format!("{command:?}");
        let result = self.workload.apply(command).map(drop);
        let violations = [
            invariants::check(self.state()),
            invariants::check_step(&before, self.state()),
        ];
        assert_eq!(
            violations.concat(),
            [],
            "{shown} on {:#?}",
            before.volumes().collect::<Vec<_>>()
        );
        assert!(
            result.is_ok() || before.volumes().eq(self.state().volumes()),
            "{shown}"
        );
        result
    }

    pub(crate) fn raise_level(&mut self, level: FeatureLevel) {
        self.apply(commands::raise_level(self.state(), level))
            .unwrap();
    }

    pub(crate) fn configure(&mut self, edit: impl FnOnce(&mut Desired)) {
        self.apply(commands::configure(self.state(), edit)).unwrap();
    }

    pub(crate) fn report_of(number: u8, change: impl FnOnce(&mut NodeReport)) -> NodeReport {
        let mut report = NodeReport {
            id: node(number),
            name: format!("n{number}"),
            pools: vec![pool(1), pool(2)],
            failure_domain: String::new(),
            ..Workload::of_nodes(0, 9).node(0)
        };
        change(&mut report);
        report
    }

    pub(crate) fn join(&mut self, number: u8, change: impl FnOnce(&mut NodeReport)) {
        let report = Self::report_of(number, change);
        self.apply(commands::join(report, false)).unwrap();
    }

    pub(crate) fn grant(&mut self, number: u8) -> Outcome {
        self.apply(commands::grant_lease(node(number)))
    }

    pub(crate) fn lapse(&mut self, number: u8) -> Outcome {
        self.apply(commands::lapse(self.state(), node(number)))
    }

    pub(crate) fn cordon(&mut self, number: u8) {
        self.apply(commands::cordon(node(number), "")).unwrap();
    }

    pub(crate) fn uncordon(&mut self, number: u8) -> Outcome {
        self.apply(commands::uncordon(node(number)))
    }

    pub(crate) fn drain(&mut self, number: u8, move_replicas: bool) -> Outcome {
        let operation = OperationId::from_bytes(self.new_id());
        self.apply(Command::Node(NodeCommand::Drain {
            node: node(number),
            operation,
            plan: None,
            use_reserve: false,
            stopped_vms: true,
            move_replicas,
            stop_blocked_s: None,
        }))
    }

    pub(crate) fn remove(&mut self, number: u8, force: bool) -> Outcome {
        self.apply(commands::remove(node(number), force))
    }

    pub(crate) fn new_id(&self) -> [u8; 16] {
        u128::from(self.state().revision().get()).to_be_bytes()
    }

    /// Creates a volume with one file. With `replicas` 0, it is one of a released version.
    pub(crate) fn create_plain(&mut self, number: u8, on: u8, replicas: u8) -> Outcome {
        self.apply(Command::Resource(ResourceCommand::CreateVolume {
            id: volume(number),
            name: format!("v{number}"),
            pool: pool(1),
            node: Some(node(on)),
            size_bytes: 1 << 30,
            content: None,
            replicas,
            image: None,
        }))
    }

    /// Creates a volume that is in sync on `nodes`. The first has the primary.
    pub(crate) fn create_volume(&mut self, number: u8, nodes: &[u8]) {
        self.create_plain(number, nodes[0], nodes.len() as u8)
            .unwrap();
        for other in &nodes[1..] {
            self.change(number, ReplicaChange::Add(node(*other)))
                .unwrap();
        }
        self.sync();
    }

    /// The state after a recovery from the loss of these nodes, at `now_ms`.
    pub(crate) fn recovered(&self, lost: &[u8], now_ms: u64) -> State {
        let (mut state, now) = (self.state().clone(), Timestamp::from_millis(now_ms));
        let lost = lost.iter().copied().map(node).collect();
        state.recover(&lost, false, now).unwrap();
        state
    }

    pub(crate) fn erase(&mut self, number: u8) -> Outcome {
        let id = volume(number);
        self.apply(Command::Resource(ResourceCommand::EraseVolume { id }))
    }

    pub(crate) fn create_vm(&mut self, volumes: &[u8]) {
        let mut new = self.workload.guest();
        (new.id, new.labels, new.failover) = (VM, Labels::none(), self.failover);
        let template = &mut new.template;
        (template.cpu, template.node_selector) = (CpuChoice::Host, Labels::none());
        template.networks.truncate(1);
        template
            .networks
            .iter_mut()
            .for_each(|nic| nic.network = godwit_proto::id::NetworkId::from_bytes([0; 16]));
        template.volumes = volumes.iter().copied().map(disk).collect();
        self.apply(Command::Guest(GuestCommand::Create(Box::new(new))))
            .unwrap();
    }

    pub(crate) fn start(&mut self, on: u8) -> Outcome {
        self.apply(commands::start(VM, node(on)))?;
        self.observe(ObservedState::Running)
    }

    pub(crate) fn observe(&mut self, state: ObservedState) -> Outcome {
        let result = self.workload.report(VM, state).map(drop);
        assert_eq!(invariants::check(self.state()), []);
        result
    }

    pub(crate) fn fail_over(&mut self, to: u8) -> Outcome {
        self.apply(Command::Guest(GuestCommand::FailOver {
            guest: VM,
            node: node(to),
        }))
    }

    pub(crate) fn migrate(&mut self, to: u8) -> Outcome {
        self.migrate_for(to, MigrationReason::Asked)
    }

    pub(crate) fn migrate_for(&mut self, to: u8, reason: MigrationReason) -> Outcome {
        let prepare = MigrationCommand::Prepare {
            migration: MigrationId::from_bytes(self.new_id()),
            guest: VM,
            target: node(to),
            reason,
            terms: self.terms.clone(),
            expected: None,
        };
        self.apply(Command::Migration(
            self.state().with_own_volumes(VM, prepare),
        ))
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.state().migration_of(self.vm()).is_some()
    }

    fn advance(&mut self, command: impl FnOnce(MigrationId) -> MigrationCommand) -> Outcome {
        let id = self
            .state()
            .migration_of(self.vm())
            .map_or(MigrationId::from_bytes([0; 16]), |found| found.id);
        self.apply(Command::Migration(command(id)))
    }

    pub(crate) fn open_window(&mut self) -> Outcome {
        self.advance(|migration| MigrationCommand::OpenWindow { migration })
    }

    pub(crate) fn complete(&mut self) -> Outcome {
        let (epoch, receipt) = (self.vm().ownership.highest, Some("{}".into()));
        self.advance(|migration| MigrationCommand::Complete {
            migration,
            epoch,
            receipt,
        })
    }

    pub(crate) fn abort(&mut self, cause: AbortCause) -> Outcome {
        let error = CodedError::new(ErrorCode::Cancelled, "test");
        self.advance(|migration| MigrationCommand::Abort {
            migration,
            cause,
            error,
        })
    }

    pub(crate) fn of(&self, number: u8) -> &Replication {
        self.volume(volume(number)).replication.as_deref().unwrap()
    }

    /// The ID of a volume's replica on a node, or 0.
    pub(crate) fn id(&self, number: u8, on: u8) -> ReplicaId {
        self.of(number).on(node(on)).map_or(0, |replica| replica.id)
    }

    /// The nodes of a volume's replicas in ascending order, with `*` for the primary and `?` for one that is not in sync.
    pub(crate) fn layout(&self, number: u8) -> String {
        let found = self.of(number);
        let mut all: Vec<_> = found
            .replicas
            .iter()
            .map(|one| {
                let mark = match one.is_in_sync() {
                    true if one.id == found.writer.replica => "*",
                    true => "",
                    false => "?",
                };
                format!("{}{mark}", one.node.as_bytes()[0])
            })
            .collect();
        all.sort();
        all.join(" ")
    }

    pub(crate) fn change(&mut self, number: u8, change: ReplicaChange) -> Outcome {
        self.change_volume(volume(number), change)
    }

    /// As [`Cluster::change`], also for the volumes of jobs, which have no numbers.
    pub(crate) fn change_volume(&mut self, volume: VolumeId, change: ReplicaChange) -> Outcome {
        self.apply(Command::Replica(ReplicaCommand { volume, change }))
    }

    pub(crate) fn report(&mut self, number: u8, report: WriterReport) -> Outcome {
        self.change(
            number,
            ReplicaChange::Report(self.of(number).writer.term, report),
        )
    }

    /// Ends the scrub of a volume that has no digests.
    pub(crate) fn scrubbed(&mut self, number: u8, conflict_bytes: u64) {
        let report = WriterReport::Scrubbed {
            count: self.of(number).scrub.count,
            repaired_bytes: 0,
            conflict_bytes,
            digests: None,
        };
        self.report(number, report).unwrap();
    }

    pub(crate) fn admit(&mut self, number: u8, replica: ReplicaId) -> Outcome {
        self.admit_to(volume(number), replica)
    }

    pub(crate) fn admit_to(&mut self, volume: VolumeId, replica: ReplicaId) -> Outcome {
        let found = self.volume(volume).replication.as_deref().unwrap();
        let admit = WriterReport::Admit {
            replica,
            version: found.version,
            bytes: 0,
            damage: None,
        };
        self.change_volume(volume, ReplicaChange::Report(found.writer.term, admit))
    }

    pub(crate) fn drop_replica(&mut self, number: u8, on: u8) -> Outcome {
        let (replica, version) = (self.id(number, on), self.of(number).version);
        self.report(
            number,
            WriterReport::Drop {
                replica,
                version,
                reason: "timed out".into(),
            },
        )
    }

    pub(crate) fn damage(&mut self, number: u8, on: u8, is_lost: bool) -> Outcome {
        let problem = ReplicaProblem {
            reason: "bad disk".into(),
            is_lost,
        };
        self.change(
            number,
            ReplicaChange::Unavailable(self.id(number, on), problem),
        )
    }

    /// Acts as the writers: opens the primaries, and admits every replica that can be reached.
    pub(crate) fn sync(&mut self) {
        let mirrored = self
            .state()
            .volumes()
            .filter(|one| one.id == volume(one.id.as_bytes()[0]))
            .filter_map(|one| Some((one.id.as_bytes()[0], one.mirrored()?.clone())));
        for (number, found) in mirrored.collect::<Vec<_>>() {
            if let Some(next) = found
                .successor
                .filter(|next| next.epoch == found.writer.epoch)
            {
                self.change(
                    number,
                    ReplicaChange::Report(next.term, WriterReport::Opened(next.replica)),
                )
                .unwrap();
            }
            if !self
                .state()
                .is_replica_working(self.of(number).primary().unwrap())
            {
                continue;
            }
            if !self.of(number).is_primary_confirmed() {
                self.report(number, WriterReport::Opened(self.of(number).writer.replica))
                    .unwrap();
            }
            for replica in found.replicas.iter().filter(|one| !one.is_in_sync()) {
                if self.state().holds_lease(replica.node) {
                    // A damaged replica is rejected, and so is any while a handover is open.
                    self.admit(number, replica.id).ok();
                }
            }
        }
        self.confirm();
    }

    /// Acts as the nodes that are up: confirms the replicas that a removal waits for.
    pub(crate) fn confirm(&mut self) {
        for volume in Vec::from_iter(self.state().volumes().cloned()) {
            let Some(found) = volume.mirrored() else {
                continue;
            };
            for other in found
                .in_sync()
                .filter(|one| one.term < found.writer.term && !found.unconfirmed.is_empty())
            {
                let change =
                    ReplicaChange::Report(found.writer.term, WriterReport::Opened(other.id));
                self.change_volume(volume.id, change).unwrap();
            }
            for id in &found.unconfirmed {
                if self.state().is_replica_working(found.replica(*id).unwrap()) {
                    let change = ReplicaChange::Confirm(*id, found.version);
                    // The first one may have renewed the request.
                    self.change_volume(volume.id, change).ok();
                }
            }
        }
    }
}
