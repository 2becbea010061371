//! Restores over an existing VM (BAK-44).

use godwit_proto::cluster::{
    BackupCommand, Command, FeatureLevel, GuestCommand, GuestControl, InPlaceRestore,
    ObservedState, PlannedVolume, ReplicaChange, RunIntent, Task,
};
use godwit_proto::id::JobId;

use super::changing::disk;
use super::replicated::{Cluster, VM, node, pool, volume};
use super::{assert_refused, commands, restored, tasks};

impl Cluster {
    /// A restore of a backup that has the VM's configuration, after `change`.
    fn in_place(&mut self, change: impl FnOnce(&mut InPlaceRestore)) -> Task {
        let planned = PlannedVolume {
            pool: pool(1),
            size_bytes: 1 << 30,
            data_bytes: 0,
            replicas: 1,
        };
        let mut restore = InPlaceRestore {
            target: self.create_target(),
            backup: "1a2b".into(),
            template: self.vm().template.clone(),
            disks: Vec::new(),
            details: Default::default(),
        };
        change(&mut restore);
        restore.disks = vec![planned; restore.template.volumes.len()];
        Task::RestoreInPlace {
            guest: VM,
            restore: Box::new(restore),
        }
    }

    /// Runs a restore until its disks have their replicas.
    fn write_in_place(&mut self, change: impl FnOnce(&mut InPlaceRestore)) -> JobId {
        let task = self.in_place(change);
        let job = self.begin(task).unwrap();
        self.replicate(job).unwrap();
        self.settle();
        job
    }

    fn switch_disks(&mut self, job: JobId) {
        self.stop_by_job(job);
        if self.vm().ownership.hosts().next().is_some() {
            self.observe(ObservedState::Stopped).unwrap();
        }
        self.finish(job).unwrap();
    }

    fn protect(&mut self, is_protected: bool) {
        let command = GuestCommand::Control {
            guest: VM,
            control: Box::new(GuestControl::Protect(is_protected)),
            expected: None,
        };
        self.apply(Command::Guest(command)).unwrap();
    }
}

#[test]
fn a_restore_in_place_switches_the_disks_only_when_they_are_replicated_and_the_vm_is_off() {
    let mut cluster = Cluster::running(3);
    let target = cluster.create_target();
    let backup = cluster.begin(tasks::backup(target, false)).unwrap();
    let task = cluster.in_place(|_| {});
    assert_refused(cluster.queue(task.clone()), "unfinished backup");
    cluster.cancel(backup).unwrap();
    assert!(cluster.backups().tracking.is_some());

    let before = cluster.vm().clone();
    let job = cluster.begin(task).unwrap();
    assert_eq!(cluster.job(job).node, Some(node(1)));
    assert_refused(
        cluster.queue(tasks::snapshot(VM, "now", false)),
        "unfinished restore",
    );
    assert_refused(cluster.migrate(2), "unfinished restore");
    assert_refused(
        cluster.state().check_rollback(cluster.job(job)),
        "fewer replicas",
    );
    cluster.replicate(job).unwrap();
    cluster.settle();
    assert_refused(
        cluster.apply(commands::finish_job(job, vec![1 << 30])),
        "is assigned to node",
    );
    assert_eq!(cluster.vm().ownership, before.ownership);

    cluster.switch_disks(job);
    let (state, vm) = (cluster.state(), cluster.vm());
    assert!(vm.intent == RunIntent::Running && vm.ownership.highest > before.ownership.highest);
    assert_eq!(
        (&vm.template.networks, vm.failover),
        (&before.template.networks, before.failover)
    );
    assert_eq!(cluster.backups().tracking, None);
    let new = cluster.volume(vm.template.volumes[0].volume);
    assert_eq!((&*new.meta.name, new.inherited_id), ("v1", Some(volume(1))));
    assert_eq!(new.current_nodes().count(), 2);
    assert!(state.retained_copies().any(|copy| copy.file == volume(1)));
    assert_eq!(restored(state).guest(VM), Some(vm));
}

#[test]
fn a_restore_in_place_keeps_the_run_state_that_a_user_has_chosen_last() {
    for (steps, runs) in [
        (&["stop"][..], false),
        (&["stop", "exit", "start"], true),
        (&["job", "stop"], false),
        (&["exit"], false),
    ] {
        let mut cluster = Cluster::running(3);
        let job = cluster.write_in_place(|_| {});
        for step in steps {
            match *step {
                "stop" => cluster.stop().unwrap(),
                "start" => cluster.start(1).unwrap(),
                "job" => cluster.stop_by_job(job),
                _ => cluster.observe(ObservedState::Stopped).unwrap(),
            }
        }
        cluster.switch_disks(job);
        assert_eq!(cluster.vm().intent == RunIntent::Running, runs, "{steps:?}");
    }
}

#[test]
fn a_restore_in_place_that_fails_leaves_the_vm_running_on_its_old_disks() {
    for steps in [
        ["exit", "fail"],
        ["fail", "exit"],
        ["die", "fail"],
        ["fail", "die"],
    ] {
        let mut cluster = Cluster::running(3);
        let job = cluster.write_in_place(|_| {});
        let (before, partial) = (cluster.vm().clone(), cluster.job(job).volumes[0]);
        cluster.stop_by_job(job);
        for step in steps {
            match step {
                "exit" => cluster.observe(ObservedState::Stopped).unwrap(),
                "die" => cluster.lapse(1).unwrap(),
                _ => cluster.cancel(job).unwrap(),
            }
        }
        assert!(cluster.volume(partial).erasing);
        cluster.settle();
        assert!(
            cluster.vm().ownership.highest > before.ownership.highest,
            "{steps:?}"
        );
        assert_eq!(cluster.vm().template.volumes, before.template.volumes);
    }
}

#[test]
fn a_disk_that_the_backup_lacks_is_detached_and_another_is_added() {
    let mut cluster = Cluster::running(3);
    let job = cluster.write_in_place(|restore| {
        restore.template.volumes = vec![disk(2)];
        restore.details.volume_names = vec![Some("data".into())];
    });
    cluster.switch_disks(job);
    let added = cluster.volume(cluster.vm().template.volumes[0].volume);
    assert_eq!(
        (&*added.meta.name, added.current_nodes().count()),
        ("data", 2)
    );
    let old = cluster.volume(volume(1));
    assert!(old.attached.is_none() && !old.erasing);
}

#[test]
fn a_restore_in_place_heals_a_damaged_disk() {
    let mut cluster = Cluster::running(3);
    cluster.change(1, ReplicaChange::Scrub).unwrap();
    cluster.end_scrub(1, Some(512));
    assert!(cluster.volume(volume(1)).damage().is_some());
    let job = cluster.write_in_place(|_| {});
    cluster.switch_disks(job);
    assert_eq!(
        cluster
            .volume(cluster.vm().template.volumes[0].volume)
            .damage(),
        None
    );
}

#[test]
fn a_restore_in_place_is_rejected_before_it_stops_the_vm() {
    type Change = fn(&mut InPlaceRestore);
    let cases: [(Change, &str); 3] = [
        (
            |restore| restore.template.memory_bytes = 1 << 40,
            "could start the VM",
        ),
        (
            |restore| restore.template.hardware.max_vcpus = u32::MAX,
            "maximum vCPUs",
        ),
        (
            |restore| restore.details.volume_names = vec![Some("red/data".into())],
            "project",
        ),
    ];
    let mut cluster = Cluster::running(3);
    for (change, reason) in cases {
        let task = cluster.in_place(change);
        assert_refused(cluster.queue(task), reason);
    }

    let task = cluster.in_place(|_| {});
    cluster.protect(true);
    assert_refused(cluster.queue(task), "protected");
    cluster.protect(false);
    let job = cluster.write_in_place(|_| {});
    cluster.protect(true);
    assert_refused(
        cluster.state().check_rollback(cluster.job(job)),
        "protected",
    );

    let mut old = Cluster::at_level(3, FeatureLevel::OPERATIONS);
    old.create_volume(1, &[1, 2]);
    old.create_vm(&[1]);
    let create = BackupCommand::CreateJob(job, Box::new(old.in_place(|_| {})));
    let needed = crate::feature_level::requirement(old.state(), &Command::Backup(create));
    assert_eq!(needed.map(|found| found.level), Some(FeatureLevel::HEALTH));
}
