//! The rules for prepared drains in the log (`docs/spec/prepared-drain.md`).

use godwit_proto::api::PreparationState as Stage;
use godwit_proto::cluster::{
    AbortCause, Command, FailoverPolicy, FeatureLevel, GuestCommand, MemoryCopy, MigrationCommand,
    ObjectRef, ObservedState, OperationRecord, OperationType, PreparationChange as Change,
    ReplicaChange,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::MigrationId;

use super::replicated::{Cluster, VM, node, pool, volume};
use super::{assert_refused, commands, restored};
use crate::controller::desired;
use crate::scheduler::Space;
use crate::state::{Cancellation, Refusal, prepare_drain};
use crate::{feature_level, plan};

const BANDWIDTH: u64 = 1 << 20;

pub(crate) fn start(target: u8) -> Command {
    let start = Change::Start {
        bandwidth: BANDWIDTH,
        lifetime_s: 60,
        roll: None,
        moves: vec![(VM, node(target))],
    };
    prepare_drain(node(1), start)
}

impl Cluster {
    /// The VM runs on node 1 with two disks that are only there, and its drain to node 3 is being prepared.
    pub(crate) fn preparing() -> Self {
        let mut this = Self::new(3);
        this.failover = FailoverPolicy::Never;
        this.create_volume(1, &[1]);
        this.create_volume(2, &[1]);
        this.create_vm(&[1, 2]);
        this.start(1).unwrap();
        this.apply(start(3)).unwrap();
        this
    }

    fn prepared() -> Self {
        let mut this = Self::preparing();
        this.sync();
        this.tell(Change::MemoryCopied(node(3), this.copy()))
            .unwrap();
        this
    }

    fn copy(&self) -> MemoryCopy {
        MemoryCopy {
            guest: VM,
            epoch: self.vm().ownership.highest,
            id: MigrationId::from_bytes([9; 16]),
        }
    }

    fn tell(&mut self, change: Change) -> Result<(), Refusal> {
        self.apply(prepare_drain(node(1), change))
    }

    fn stage(&self) -> Stage {
        self.state().readiness(node(1))[0].stage
    }

    fn reason(&self) -> String {
        self.state().readiness(node(1))[0].reason.clone().unwrap()
    }

    pub(crate) fn preparation_record(&self) -> &OperationRecord {
        let mut records = self.state().objects::<OperationRecord>();
        records
            .find(|one| one.kind == OperationType::DrainPreparation)
            .unwrap()
    }

    fn settled_layout(&mut self, volume: u8) -> String {
        self.sync();
        self.confirm();
        self.layout(volume)
    }
}

#[test]
fn a_prepared_drain_copies_no_disk_and_ends_its_preparation() {
    let mut cluster = Cluster::preparing();
    assert_eq!(cluster.stage(), Stage::DisksPending);
    assert_eq!(cluster.state().due_memory_copies(node(1)).count(), 0);
    let rates = desired(cluster.state(), node(1)).volumes.into_iter();
    assert_eq!(
        rates.filter_map(|one| one.resync_rate).sum::<u64>(),
        BANDWIDTH
    );

    cluster.sync();
    assert_eq!(cluster.stage(), Stage::MemoryPending);
    assert_eq!(cluster.state().due_memory_copies(node(1)).count(), 1);
    cluster
        .tell(Change::MemoryCopied(node(3), cluster.copy()))
        .unwrap();
    let state = restored(cluster.state());
    assert_eq!(
        state.progress(cluster.preparation_record()).unwrap().phase,
        "ready"
    );
    assert_eq!(
        plan::evacuate(&state, &Space::default(), node(1), true).moves[0].reason,
        "prepared"
    );

    cluster.drain(1, false).unwrap();
    cluster.migrate(3).unwrap();
    cluster.open_window().unwrap();
    cluster.complete().unwrap();
    let record = cluster.preparation_record();
    assert!(record.ended.is_some() && record.error.is_none());
    assert_eq!(cluster.settled_layout(1), "3*");
}

#[test]
fn a_failed_migration_keeps_the_disks_and_the_memory_is_copied_again() {
    let mut cluster = Cluster::prepared();
    let used = cluster.copy();
    cluster.migrate(3).unwrap();
    assert_eq!(cluster.stage(), Stage::Prepared, "the target needs the ID");
    cluster.abort(AbortCause::SourceKept).unwrap();
    assert_eq!(cluster.settled_layout(1), "1* 3");
    assert_eq!(cluster.stage(), Stage::MemoryPending);
    assert!(cluster.tell(Change::MemoryCopied(node(3), used)).is_err());

    let mut cluster = Cluster::prepared();
    cluster.migrate(3).unwrap();
    cluster.tell(Change::MemoryLost(node(3), used)).unwrap();
    cluster.abort(AbortCause::SourceKept).unwrap();
    assert_eq!(cluster.stage(), Stage::MemoryPending);
}

#[test]
fn an_upgrade_or_a_restart_keeps_the_disks_but_not_the_memory() {
    let mut upgraded = Cluster::prepared();
    let (migration, guest) = (MigrationId::from_bytes([4; 16]), VM);
    let upgrade = MigrationCommand::PrepareInPlace { migration, guest };
    upgraded.apply(Command::Migration(upgrade)).unwrap();
    upgraded.open_window().unwrap();
    upgraded.complete().unwrap();

    let mut restarted = Cluster::prepared();
    restarted.apply(commands::stop(VM)).unwrap();
    restarted.observe(ObservedState::Stopped).unwrap();
    assert_eq!(restarted.stage(), Stage::Prepared);
    restarted.start(1).unwrap();

    for mut cluster in [upgraded, restarted] {
        assert_eq!(cluster.settled_layout(1), "1* 3");
        assert_eq!(cluster.stage(), Stage::MemoryPending);
    }
}

#[test]
fn a_vm_counts_as_prepared_only_while_its_target_has_the_copies() {
    let mut cluster = Cluster::prepared();
    let copy = cluster.copy();
    assert!(cluster.tell(Change::MemoryLost(node(2), copy)).is_err());
    cluster.lapse(3).unwrap();
    assert_eq!(cluster.stage(), Stage::Blocked);
    cluster.grant(3).unwrap();
    let mut without_source = cluster.clone();
    without_source.lapse(1).unwrap();
    assert_eq!(without_source.reason(), "node n1 is down");
    assert_eq!(cluster.stage(), Stage::Prepared);
    cluster.tell(Change::MemoryLost(node(3), copy)).unwrap();
    assert!(cluster.reason().contains("released its memory"));
    assert_eq!(cluster.state().due_memory_copies(node(1)).count(), 1);

    let mut cluster = Cluster::prepared();
    cluster.drop_replica(2, 3).unwrap();
    assert!(
        cluster
            .reason()
            .contains("volume v2 is unavailable on node n3")
    );
    cluster.sync();
    assert_eq!(cluster.stage(), Stage::Prepared);
}

#[test]
fn a_repeated_request_refreshes_the_memory_and_keeps_the_disks() {
    let mut cluster = Cluster::prepared();
    let replica = cluster.id(1, 3);
    cluster.apply(start(3)).unwrap();
    assert_eq!(
        (cluster.id(1, 3), cluster.stage()),
        (replica, Stage::MemoryPending)
    );
    cluster.apply(start(2)).unwrap();
    cluster.sync();
    assert_eq!(cluster.settled_layout(1), "1* 2");
}

#[test]
fn the_copies_are_released_when_they_are_in_the_way_or_canceled() {
    type Event = fn(&mut Cluster) -> Result<(), Refusal>;
    let events: [(Event, &str); 6] = [
        (
            |cluster| cluster.change(1, ReplicaChange::Yield(cluster.id(1, 3), 1)),
            "the pool is nearly full",
        ),
        (
            |cluster| cluster.drain(3, true),
            "its target n3 was drained",
        ),
        (
            |cluster| cluster.change(1, ReplicaChange::SetWanted(2)),
            "volume v1 must be",
        ),
        (
            |cluster| cluster.change(2, ReplicaChange::MovePool(pool(2))),
            "volume v2 must be",
        ),
        (
            |cluster| cluster.change(1, ReplicaChange::Discard(cluster.id(1, 3))),
            "volume v1",
        ),
        (|cluster| cluster.migrate(2), "migrate to node n2"),
    ];
    for (event, reason) in events {
        for mut cluster in [Cluster::preparing(), Cluster::prepared()] {
            event(&mut cluster).unwrap();
            assert_eq!(cluster.stage(), Stage::Skipped, "{reason}");
            assert!(cluster.reason().contains(reason), "{}", cluster.reason());
            assert!(!cluster.state().has_prepared_replica(cluster.vm()));
        }
    }

    let mut cluster = Cluster::prepared();
    cluster
        .change(1, ReplicaChange::Yield(cluster.id(1, 3), 1))
        .unwrap();
    assert_eq!(
        cluster.layout(1),
        "1* 3",
        "the primary is not confirmed yet"
    );
    assert_eq!([cluster.settled_layout(1), cluster.layout(2)], ["1*", "1*"]);

    let mut cluster = Cluster::prepared();
    let cancel = cluster.state().cancellation(cluster.preparation_record());
    let Ok(Cancellation::Command(cancel)) = cancel else {
        panic!("{cancel:?}");
    };
    cluster.apply(*cancel).unwrap();
    assert_eq!(
        cluster.preparation_record().error.as_ref().unwrap().code(),
        ErrorCode::Cancelled
    );
    assert_eq!(cluster.settled_layout(1), "1*");
}

#[test]
fn a_disk_that_leaves_its_vm_loses_its_copy() {
    let mut detached = Cluster::prepared();
    detached.apply(commands::stop(VM)).unwrap();
    detached.observe(ObservedState::Stopped).unwrap();
    let (mut deleted, guest, expected) = (detached.clone(), VM, None);
    let mut template = detached.vm().template.clone();
    template.volumes.retain(|disk| disk.volume != volume(2));
    let update = GuestCommand::Update {
        guest,
        template,
        expected,
    };
    detached.apply(Command::Guest(update)).unwrap();
    deleted
        .apply(Command::Guest(GuestCommand::Delete { guest, expected }))
        .unwrap();
    for mut cluster in [detached, deleted] {
        assert_eq!(cluster.settled_layout(2), "1*");
    }
}

#[test]
fn a_preparation_needs_level_5_and_a_node_that_is_in_service() {
    let old = Cluster::running_at(3, FeatureLevel::OPERATIONS);
    assert!(feature_level::requirement(old.state(), &start(3)).is_some());
    let mut cluster = Cluster::running(3);
    assert_refused(cluster.apply(start(1)), "other nodes");
    cluster.drain(1, false).unwrap();
    assert_refused(cluster.apply(start(3)), "being drained");
    let record = cluster
        .state()
        .open_record(ObjectRef::Node(node(1)), OperationType::DrainPreparation);
    assert!(record.is_none());
}
