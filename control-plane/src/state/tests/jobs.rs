//! Snapshots, rollbacks, schedules and recoveries in the state.

use godwit_proto::cluster::{
    BackupCommand, BackupSchedule, BackupTarget, BootTest, Command, FailoverPolicy, GuestBackups,
    GuestTemplate, ImageContent, Job, JobPhase, Labels, NewGuest, ObservedState, PlannedVolume,
    ReplicaChange, SchedulePlan, TargetAccess, Task, VmSnapshot, VolumeAttachment,
};
use godwit_proto::id::{GuestId, ImageId, JobId, ScheduleId, SnapshotId, TargetId, Timestamp};

use super::replicated::{Cluster, VM, node, volume};
use super::{assert_refused, commands, restored, tasks};
use crate::state::{JobPlace, Refusal};

impl Cluster {
    /// The VM runs on node 1, without failover, on a volume with one replica.
    pub(super) fn unreplicated() -> Self {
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
        self.backup(BackupCommand::PutTarget {
            id,
            name: "offsite".into(),
            access,
            expected: None,
        })
        .unwrap();
        id
    }

    pub(super) fn job(&self, id: JobId) -> &Job {
        self.state().object(id).unwrap()
    }

    pub(super) fn backup_target(&self, id: TargetId) -> &BackupTarget {
        self.state().object(id).unwrap()
    }

    pub(super) fn backups(&self) -> &GuestBackups {
        self.vm().backups.as_ref().unwrap()
    }

    pub(super) fn backup(&mut self, command: BackupCommand) -> Result<(), Refusal> {
        self.apply(Command::Backup(command))
    }

    pub(super) fn queue(&mut self, task: Task) -> Result<JobId, Refusal> {
        let id = JobId::from_bytes(self.new_id());
        self.backup(BackupCommand::CreateJob(id, Box::new(task)))?;
        Ok(id)
    }

    pub(super) fn cancel(&mut self, job: JobId) -> Result<(), Refusal> {
        self.backup(BackupCommand::CancelJob(job))
    }

    pub(super) fn begin(&mut self, task: Task) -> Result<JobId, Refusal> {
        let id = self.queue(task)?;
        let JobPlace::On(node) = self.state().place_of(self.job(id)) else {
            panic!("the job has no node")
        };
        self.backup(BackupCommand::BeginJob(id, node)).map(|()| id)
    }

    pub(super) fn finish(&mut self, job: JobId) -> Result<(), Refusal> {
        let sizes = vec![1 << 30; self.job(job).volumes.len()];
        if self.state().needs_replicas(self.job(job)) {
            self.replicate(job)?;
            self.settle();
        }
        self.apply(commands::finish_job(job, sizes))
    }

    pub(crate) fn begin_snapshot(&mut self) -> JobId {
        self.begin(tasks::snapshot(VM, "before", false)).unwrap()
    }

    pub(super) fn snapshot(&mut self) -> SnapshotId {
        let job = self.begin_snapshot();
        self.finish(job).unwrap();
        self.state().snapshots_of(VM).next().unwrap().id
    }

    fn wanted(&self, volume: godwit_proto::id::VolumeId) -> u8 {
        self.volume(volume).replication.as_ref().unwrap().wanted
    }

    fn copy_in(&self, snapshot: SnapshotId) -> godwit_proto::id::VolumeId {
        let snapshot: &VmSnapshot = self.state().object(snapshot).unwrap();
        snapshot.volumes().next().unwrap()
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
    cluster.cancel(job).unwrap();
    assert!(cluster.volume(partial).erasing);
    assert_eq!(cluster.state().snapshots_of(VM).count(), 0);
}

#[test]
fn a_rollback_discards_the_old_volume_only_when_the_vm_is_off_and_keeps_its_replica_count() {
    let mut cluster = Cluster::unreplicated();
    let snapshot = cluster.snapshot();
    cluster.change(1, ReplicaChange::SetWanted(3)).unwrap();
    assert_eq!(cluster.wanted(cluster.copy_in(snapshot)), 3);
    let job = cluster.begin(tasks::rollback(VM, snapshot, true)).unwrap();
    let delete = BackupCommand::DeleteSnapshot(snapshot);
    cluster.backup(delete).unwrap_err();
    assert!(cluster.finish(job).is_err());
    assert!(!cluster.volume(volume(1)).erasing);
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster.finish(job).unwrap();
    let state = cluster.state();
    let new = state.volumes().find(|one| one.meta.name == "v1").unwrap();
    assert_eq!((new.attached, cluster.wanted(new.id)), (Some(VM), 3));
    assert!(state.retained_copies().any(|copy| copy.file == volume(1)));
    let snapshots = state.objects::<VmSnapshot>();
    assert!(restored(state).objects::<VmSnapshot>().eq(snapshots));
}

#[test]
fn a_vm_whose_node_is_down_is_not_rolled_back() {
    let mut cluster = Cluster::running(3);
    let snapshot = cluster.snapshot();
    cluster.lapse(1).unwrap();
    let begun = cluster.begin(tasks::rollback(VM, snapshot, true));
    assert_refused(begun, "the node of VM");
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
        .backup(BackupCommand::PutSchedule {
            id: schedule,
            name: "nightly".into(),
            plan,
        })
        .unwrap();
    let found: &BackupSchedule = cluster.state().object(schedule).unwrap();
    let created = found.last_due.as_millis();
    let mut trigger = |after: u64| {
        cluster
            .backup(BackupCommand::Trigger {
                schedule,
                due: Timestamp::from_millis(created + after),
                missed: None,
            })
            .is_ok()
    };
    assert_eq!(
        [1000, 1000, 2000, 1000].map(&mut trigger),
        [true, false, true, false]
    );
    let phases = cluster.state().objects::<Job>().map(|job| &job.phase);
    assert!(phases.eq([&JobPhase::Queued]));
    let error = cluster.backups().last_error.as_ref().unwrap();
    assert!(error.contains("has not finished"));
    assert!(cluster.backup(BackupCommand::DeleteTarget(target)).is_err());
}

#[test]
fn a_later_recovery_of_the_same_state_skips_what_the_first_one_has_used() {
    let cluster = Cluster::running(3);
    let [first, second] = [1_800_000_000_000, 1_800_000_060_000].map(|now| {
        let state = cluster.recovered(&[1, 3], now);
        assert_eq!(crate::invariants::check(&state), []);
        let epoch = state.guest(VM).unwrap().ownership.highest;
        let replication = state.volume(volume(1)).unwrap().mirrored().unwrap();
        [state.revision().get(), epoch.get(), replication.last_term]
    });
    for (first, second) in first.into_iter().zip(second) {
        assert!(first + 50 < second, "{first} {second}");
    }
}

#[test]
fn no_backup_builds_on_one_from_before_a_full_read() {
    let mut cluster = Cluster::unreplicated();
    let target = cluster.create_target();
    let [first, second, third] = [false, false, true].map(|full| {
        let job = cluster.begin(tasks::backup(target, full)).unwrap();
        cluster.finish(job).unwrap();
        cluster.backups().tracking.as_ref().unwrap().chain
    });
    assert!(first == second && second != third);
}

#[test]
fn a_template_exists_only_if_its_vm_was_undisturbed_and_its_file_is_kept_meanwhile() {
    let mut cluster = Cluster::unreplicated();
    let task = tasks::template(VM, "disk1", "golden");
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
        assert_eq!(cluster.backup(finish).is_err(), is_restarted);
        assert_eq!(cluster.cancel(job).is_ok(), is_restarted);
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
    let pool = cluster.volume(volume(1)).pool;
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
    let recovered = cluster.recovered(&[3], 1);
    assert!(recovered.volume(written).unwrap().erasing);
    let prune = Job {
        id: JobId::from_bytes([0x78; 16]),
        task: tasks::prune(cluster.job(job).task.target().unwrap()),
        ..cluster.job(job).clone()
    };
    assert_eq!(cluster.state().place_of(&prune), JobPlace::Later);
    cluster.apply(create.clone()).unwrap();
    cluster.apply(create).unwrap();
    assert!(
        matches!(cluster.state().place_of(&prune), JobPlace::On(_)),
        "booting does not use the target"
    );
    cluster.apply(commands::start(TEST_VM, node(2))).unwrap();
    let snapshot = tasks::snapshot(TEST_VM, "keep", false);
    assert!(matches!(
        cluster.begin(snapshot),
        Err(Refusal::InUse { .. })
    ));

    let delete = Command::Backup(BackupCommand::DeleteTestVm(job));
    cluster.cancel(job).unwrap();
    assert!(cluster.apply(delete.clone()).is_err() && !cluster.volume(written).erasing);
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
    cluster.apply(commands::update(TEST_VM, template)).unwrap();
    cluster.apply(delete).unwrap();
    let is_erasing = [written, volume(1), volume(2)].map(|id| cluster.volume(id).erasing);
    assert_eq!(
        (is_erasing, cluster.state().guest(TEST_VM)),
        ([true, false, false], None)
    );
}

#[test]
fn new_credentials_do_not_recreate_a_deleted_target() {
    let mut cluster = Cluster::new(1);
    let id = cluster.create_target();
    let target = cluster.backup_target(id).clone();
    let put = Command::Backup(BackupCommand::PutTarget {
        id,
        name: target.meta.name,
        access: Box::new(target.access),
        expected: Some(target.meta.revision),
    });
    cluster.clone().apply(put.clone()).unwrap();
    cluster.backup(BackupCommand::DeleteTarget(id)).unwrap();
    assert!(matches!(cluster.apply(put), Err(Refusal::NotFound { .. })));
}
