//! Snapshots, rollbacks, schedules and recoveries in the state.

use godwit_proto::cluster::{
    BackupCommand, BackupSchedule, BootTest, Command, FailoverPolicy, GuestCommand, GuestTemplate,
    ImageContent, Job, JobPhase, Labels, NewGuest, ObservedState, PlannedVolume, ReplicaChange,
    SchedulePlan, TargetAccess, Task, VmSnapshot, VolumeAttachment,
};
use godwit_proto::id::{GuestId, ImageId, JobId, ScheduleId, SnapshotId, TargetId, Timestamp};

use super::replicated::{Cluster, VM, node, volume};
use super::restored;
use crate::state::{JobPlace, Refusal};

impl Cluster {
    /// The VM runs on node 1, without failover, on a volume with one replica.
    fn unreplicated() -> Self {
        let mut this = Self::new(3);
        this.failover = FailoverPolicy::Never;
        this.create_volume(1, &[1]);
        this.create_vm(&[1]);
        this.start(1).unwrap();
        this
    }

    pub(super) fn create_target(&mut self) -> TargetId {
        let id = TargetId::from_bytes([1; 16]);
        let access = Box::new(TargetAccess {
            location: "/backups".into(),
            endpoint: None,
            region: None,
            repository: "1".into(),
            secret_digest: [0; 32],
        });
        self.apply(Command::Backup(BackupCommand::PutTarget {
            id,
            name: "offsite".into(),
            access,
            expected: None,
        }))
        .unwrap();
        id
    }

    pub(super) fn job(&self, id: JobId) -> &Job {
        self.state().object(id).unwrap()
    }

    pub(super) fn begin(&mut self, task: Task) -> Result<JobId, Refusal> {
        let id = JobId::from_bytes(self.new_id());
        self.apply(Command::Backup(BackupCommand::CreateJob(
            id,
            Box::new(task),
        )))?;
        let JobPlace::On(node) = self.state().place_of(self.job(id)) else {
            panic!("the job has no node")
        };
        self.apply(Command::Backup(BackupCommand::BeginJob(id, node)))
            .map(|()| id)
    }

    pub(super) fn finish(&mut self, job: JobId) -> Result<(), Refusal> {
        let sizes = vec![1 << 30; self.job(job).volumes.len()];
        if self.state().needs_replicas(self.job(job)) {
            self.replicate(job)?;
            self.settle();
        }
        self.apply(Command::Backup(BackupCommand::FinishJob {
            job,
            attempt: 1,
            sizes,
            result: Box::default(),
        }))
    }

    pub(crate) fn begin_snapshot(&mut self) -> JobId {
        self.begin(Task::Snapshot {
            guest: VM,
            name: "before".into(),
            memory: false,
        })
        .unwrap()
    }

    pub(super) fn snapshot(&mut self) -> SnapshotId {
        let job = self.begin_snapshot();
        self.finish(job).unwrap();
        self.state().snapshots_of(VM).next().unwrap().id
    }

    fn wanted(&self, volume: godwit_proto::id::VolumeId) -> u8 {
        self.state()
            .volume(volume)
            .unwrap()
            .replication
            .as_ref()
            .unwrap()
            .wanted
    }

    fn copy_in(&self, snapshot: SnapshotId) -> godwit_proto::id::VolumeId {
        self.state()
            .object::<VmSnapshot>(snapshot)
            .unwrap()
            .volumes()
            .next()
            .unwrap()
    }
}

#[test]
fn a_snapshot_that_a_restart_has_overtaken_is_rejected_and_leaves_no_volume() {
    let mut cluster = Cluster::unreplicated();
    let job = cluster.begin_snapshot();
    let partial = cluster.job(job).volumes[0];
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster.start(1).unwrap();
    assert!(matches!(
        cluster.finish(job),
        Err(Refusal::Unavailable { .. })
    ));
    cluster
        .apply(Command::Backup(BackupCommand::CancelJob(job)))
        .unwrap();
    assert!(cluster.state().volume(partial).unwrap().erasing);
    assert_eq!(cluster.state().snapshots_of(VM).count(), 0);
}

#[test]
fn a_rollback_discards_the_old_volume_only_when_the_vm_is_off_and_keeps_its_replica_count() {
    let mut cluster = Cluster::unreplicated();
    let snapshot = cluster.snapshot();
    cluster.change(1, ReplicaChange::SetWanted(3)).unwrap();
    assert_eq!(cluster.wanted(cluster.copy_in(snapshot)), 3);
    let job = cluster
        .begin(Task::Rollback {
            guest: VM,
            snapshot,
            start: true,
        })
        .unwrap();
    assert!(
        cluster
            .apply(Command::Backup(BackupCommand::DeleteSnapshot(snapshot)))
            .is_err()
    );
    assert!(cluster.finish(job).is_err());
    assert!(!cluster.state().volume(volume(1)).unwrap().erasing);
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster.finish(job).unwrap();
    let new = cluster
        .state()
        .volumes()
        .find(|found| found.meta.name == "v1")
        .unwrap();
    assert_eq!((new.attached, cluster.wanted(new.id)), (Some(VM), 3));
    assert!(
        cluster
            .state()
            .retained_copies()
            .any(|copy| copy.file == volume(1))
    );
    assert!(
        restored(cluster.state())
            .objects::<VmSnapshot>()
            .eq(cluster.state().objects::<VmSnapshot>())
    );
}

#[test]
fn a_vm_whose_node_is_down_is_not_rolled_back() {
    let mut cluster = Cluster::running(3);
    let snapshot = cluster.snapshot();
    cluster.lapse(1).unwrap();
    let refusal = cluster
        .begin(Task::Rollback {
            guest: VM,
            snapshot,
            start: true,
        })
        .unwrap_err();
    assert!(
        refusal.to_coded_error().message.contains("the node of VM"),
        "{refusal:?}"
    );
}

#[test]
fn a_drain_does_not_wait_for_a_snapshot_that_is_beside_a_replica_of_its_vm() {
    let mut cluster = Cluster::new(3);
    cluster.failover = FailoverPolicy::Never;
    cluster.create_volume(1, &[1, 2]);
    cluster.create_volume(2, &[1]);
    cluster.create_vm(&[1, 2]);
    cluster.start(1).unwrap();
    cluster.sync();
    let snapshot = cluster.snapshot();
    cluster.migrate(2).unwrap();
    cluster.sync();
    cluster.open_window().unwrap();
    cluster.complete().unwrap();
    cluster.sync();
    let state = cluster.state();
    let mut copies = state.object::<VmSnapshot>(snapshot).unwrap().volumes();
    assert!(copies.all(|copy| !state.is_left_behind(state.volume(copy).unwrap(), node(1))));
}

#[test]
fn a_schedule_runs_once_for_each_time_and_reports_a_vm_that_it_skips() {
    let mut cluster = Cluster::unreplicated();
    let (target, schedule) = (cluster.create_target(), ScheduleId::from_bytes([1; 16]));
    let plan = Box::new(SchedulePlan {
        target,
        guests: Labels::none(),
        minutes: vec![120],
        weekdays: 0x7f,
        time_zone: "UTC".into(),
        keep: [0; 6],
    });
    cluster
        .apply(Command::Backup(BackupCommand::PutSchedule {
            id: schedule,
            name: "nightly".into(),
            plan,
        }))
        .unwrap();
    let created = cluster
        .state()
        .object::<BackupSchedule>(schedule)
        .unwrap()
        .last_due
        .as_millis();
    let mut trigger = |after: u64| {
        cluster
            .apply(Command::Backup(BackupCommand::Trigger {
                schedule,
                due: Timestamp::from_millis(created + after),
                missed: None,
            }))
            .is_ok()
    };
    assert_eq!(
        [1000, 1000, 2000, 1000].map(&mut trigger),
        [true, false, true, false]
    );
    assert!(
        cluster
            .state()
            .objects::<Job>()
            .map(|job| &job.phase)
            .eq([&JobPhase::Queued])
    );
    assert!(
        cluster
            .vm()
            .backups
            .as_ref()
            .unwrap()
            .last_error
            .as_ref()
            .unwrap()
            .contains("has not finished")
    );
    assert!(
        cluster
            .apply(Command::Backup(BackupCommand::DeleteTarget(target)))
            .is_err()
    );
}

#[test]
fn a_later_recovery_of_the_same_state_skips_what_the_first_one_has_used() {
    let cluster = Cluster::running(3);
    let [first, second] = [1_800_000_000_000, 1_800_000_060_000].map(|now| {
        let mut state = cluster.state().clone();
        state
            .recover(
                &[node(1), node(3)].into(),
                false,
                Timestamp::from_millis(now),
            )
            .unwrap();
        assert_eq!(crate::invariants::check(&state), []);
        [
            state.revision().get(),
            state.guest(VM).unwrap().ownership.highest.get(),
            state
                .volume(volume(1))
                .unwrap()
                .mirrored()
                .unwrap()
                .last_term,
        ]
    });
    assert!(
        first
            .iter()
            .zip(second)
            .all(|(first, second)| first + 50 < second),
        "{first:?} {second:?}"
    );
}

#[test]
fn no_backup_builds_on_one_from_before_a_full_read() {
    let mut cluster = Cluster::unreplicated();
    let target = cluster.create_target();
    let [first, second, third] = [false, false, true].map(|full| {
        let job = cluster
            .begin(Task::Backup {
                guest: VM,
                target,
                schedule: None,
                full,
            })
            .unwrap();
        cluster.finish(job).unwrap();
        cluster
            .vm()
            .backups
            .as_ref()
            .unwrap()
            .tracking
            .as_ref()
            .unwrap()
            .chain
    });
    assert!(first == second && second != third);
}

#[test]
fn a_template_exists_only_if_its_vm_was_undisturbed_and_its_file_is_kept_meanwhile() {
    let mut cluster = Cluster::unreplicated();
    let task = Task::Template {
        guest: VM,
        disk: "disk1".into(),
        image: "golden".into(),
    };
    for is_restarted in [true, false] {
        let job = cluster.begin(task.clone()).unwrap();
        let id = ImageId::from_bytes(*job.as_bytes());
        assert!(matches!(
            cluster.begin(task.clone()),
            Err(Refusal::InUse { .. })
        ));
        assert!(cluster.state().needs_image_file(id) && cluster.finish(job).is_err());
        if is_restarted {
            cluster.observe(ObservedState::Stopped).unwrap();
            cluster.start(1).unwrap();
        }
        let image = Box::new(ImageContent {
            size_bytes: 512,
            digest: [1; 32],
            startup: None,
            provisioning: Default::default(),
        });
        let finish = BackupCommand::FinishTemplate {
            job,
            attempt: 1,
            result: Box::default(),
            image,
        };
        assert_eq!(
            cluster.apply(Command::Backup(finish)).is_err(),
            is_restarted
        );
        assert_eq!(
            cluster
                .apply(Command::Backup(BackupCommand::CancelJob(job)))
                .is_ok(),
            is_restarted
        );
        assert_eq!(cluster.state().needs_image_file(id), !is_restarted);
    }
    assert_eq!(cluster.state().image_named("golden").unwrap().home, node(1));
    assert!(matches!(
        cluster.begin(task),
        Err(Refusal::NameTaken { .. })
    ));
}

#[test]
fn the_vm_of_a_boot_test_is_deleted_once_it_is_off_with_only_the_volumes_of_its_job() {
    const TEST_VM: GuestId = GuestId::from_bytes([0x77; 16]);
    let mut cluster = Cluster::unreplicated();
    let template = GuestTemplate {
        networks: Vec::new(),
        slots: Default::default(),
        ..cluster.vm().template.clone()
    };
    let new = NewGuest {
        id: TEST_VM,
        name: "verify-1".into(),
        labels: Labels::none(),
        template,
        failover: FailoverPolicy::Never,
        options: Default::default(),
        tuning: Default::default(),
        details: Default::default(),
    };
    let pool = cluster.state().volume(volume(1)).unwrap().pool;
    let disks = vec![PlannedVolume {
        pool,
        size_bytes: 1 << 30,
        data_bytes: 0,
        replicas: 1,
    }];
    let test = BootTest {
        target: cluster.create_target(),
        backup: "1".into(),
        vm: "web".into(),
        new,
        disks,
        node: node(2),
        expect: "login:".into(),
        timeout_seconds: 60,
    };
    let job = cluster.begin(Task::BootTest(Box::new(test))).unwrap();
    let written = cluster.job(job).volumes[0];
    assert!(cluster.finish(job).is_err(), "nothing has booted");
    let create = Command::Backup(BackupCommand::CreateTestVm {
        job,
        attempt: 1,
        sizes: vec![1 << 30],
    });
    let mut recovered = cluster.state().clone();
    recovered
        .recover(&[node(3)].into(), false, Timestamp::from_millis(1))
        .unwrap();
    assert!(recovered.volume(written).unwrap().erasing);
    let prune = Task::Prune {
        target: cluster.job(job).task.target().unwrap(),
        is_forced: false,
    };
    let prune = Job {
        id: JobId::from_bytes([0x78; 16]),
        task: prune,
        ..cluster.job(job).clone()
    };
    assert_eq!(cluster.state().place_of(&prune), JobPlace::Later);
    cluster.apply(create.clone()).unwrap();
    cluster.apply(create).unwrap();
    assert!(
        matches!(cluster.state().place_of(&prune), JobPlace::On(_)),
        "booting does not use the target"
    );
    cluster
        .apply(Command::Guest(GuestCommand::Start {
            guest: TEST_VM,
            node: node(2),
            expected: None,
            use_reserve: false,
        }))
        .unwrap();
    let snapshot = Task::Snapshot {
        guest: TEST_VM,
        name: "keep".into(),
        memory: false,
    };
    assert!(matches!(
        cluster.begin(snapshot),
        Err(Refusal::InUse { .. })
    ));

    let delete = Command::Backup(BackupCommand::DeleteTestVm(job));
    cluster
        .apply(Command::Backup(BackupCommand::CancelJob(job)))
        .unwrap();
    assert!(
        cluster.apply(delete.clone()).is_err() && !cluster.state().volume(written).unwrap().erasing
    );
    assert_eq!(cluster.state().leftover_test_vms().count(), 1);

    cluster
        .workload
        .report(TEST_VM, ObservedState::Stopped)
        .unwrap();
    cluster.create_volume(2, &[2]);
    let mut template = cluster.state().guest(TEST_VM).unwrap().template.clone();
    template.volumes.push(VolumeAttachment {
        id: "own".into(),
        volume: volume(2),
        read_only: false,
    });
    cluster
        .apply(Command::Guest(GuestCommand::Update {
            guest: TEST_VM,
            template,
            expected: None,
        }))
        .unwrap();
    cluster.apply(delete).unwrap();
    let is_erasing =
        [written, volume(1), volume(2)].map(|id| cluster.state().volume(id).unwrap().erasing);
    assert_eq!(
        (is_erasing, cluster.state().guest(TEST_VM)),
        ([true, false, false], None)
    );
}

#[test]
fn new_credentials_do_not_recreate_a_deleted_target() {
    let mut cluster = Cluster::new(1);
    let id = cluster.create_target();
    let target: godwit_proto::cluster::BackupTarget = cluster.state().object(id).cloned().unwrap();
    let put = Command::Backup(BackupCommand::PutTarget {
        id,
        name: target.meta.name,
        access: Box::new(target.access),
        expected: Some(target.meta.revision),
    });
    cluster.clone().apply(put.clone()).unwrap();
    cluster
        .apply(Command::Backup(BackupCommand::DeleteTarget(id)))
        .unwrap();
    assert!(matches!(cluster.apply(put), Err(Refusal::NotFound { .. })));
}
