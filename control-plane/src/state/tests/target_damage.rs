//! Damage that jobs find in a backup target.

use godwit_proto::cluster::{
    BackupCommand, BackupTarget, Command, JobResult, LastBackup, LastBackupChange, LostBackup,
    TargetFindings, Task,
};
use godwit_proto::id::{JobId, TargetId, Timestamp};

use super::replicated::{Cluster, VM};

/// Returns the target's damaged files afterwards.
fn report(cluster: &mut Cluster, job: JobId, files: &[&str]) -> Option<Vec<String>> {
    let findings = Box::new(TargetFindings {
        backups: Vec::new(),
        absent: Vec::new(),
        files: files.iter().map(ToString::to_string).collect(),
    });
    cluster
        .apply(Command::Backup(BackupCommand::ReportFindings {
            job,
            attempt: 1,
            findings,
        }))
        .unwrap();
    cluster.finish(job).unwrap();
    Some(
        cluster
            .state()
            .objects::<BackupTarget>()
            .next()?
            .damage
            .clone()?
            .files,
    )
}

fn verify(target: TargetId, vm: Option<&str>) -> Task {
    Task::Verify {
        target,
        vm: vm.map(Into::into),
        backup: None,
    }
}

#[test]
fn damage_stays_until_a_later_job_has_read_everything() {
    let mut cluster = Cluster::new(3);
    let target = cluster.create_target();
    for (task, clears) in [
        (verify(target, Some("web")), false),
        (Task::Prune { target }, false),
        (verify(target, None), true),
        (Task::Repair { target }, true),
    ] {
        let earlier = cluster.begin(verify(target, None)).unwrap();
        let finder = cluster.begin(verify(target, Some("db"))).unwrap();
        assert_eq!(
            report(&mut cluster, finder, &["config"]).unwrap(),
            ["config"]
        );
        assert!(report(&mut cluster, earlier, &[]).is_some());
        let later = cluster.begin(task).unwrap();
        assert_eq!(report(&mut cluster, later, &[]).is_none(), clears);
    }
}

#[test]
fn an_absent_file_stays_until_a_job_has_looked_for_all() {
    let mut cluster = Cluster::new(3);
    let target = cluster.create_target();
    for (task, files, stays) in [
        (verify(target, Some("web")), vec![], true),
        (Task::Prune { target }, vec![], false),
        (Task::Prune { target }, vec!["index/"], true),
        (verify(target, None), vec!["index/"], false),
        (Task::Repair { target }, vec![], false),
    ] {
        let job = cluster.begin(Task::Prune { target }).unwrap();
        let findings = Box::new(TargetFindings {
            absent: vec!["snapshots/1a2b3c4d".into()],
            ..TargetFindings::default()
        });
        cluster
            .apply(Command::Backup(BackupCommand::ReportFindings {
                job,
                attempt: 1,
                findings,
            }))
            .unwrap();
        cluster.finish(job).unwrap();
        let later = cluster.begin(task).unwrap();
        report(&mut cluster, later, &files);
        let damage = cluster
            .state()
            .object::<BackupTarget>(target)
            .unwrap()
            .damage
            .clone();
        assert_eq!(
            damage.is_some_and(|damage| !damage.absent.is_empty()),
            stays
        );
    }
}

fn time_of(id: &str) -> Timestamp {
    Timestamp::from_millis(id.as_bytes()[0].into())
}

fn back_up(cluster: &mut Cluster, target: TargetId, id: &str) {
    let task = Task::Backup {
        guest: VM,
        target,
        schedule: None,
        full: false,
    };
    let finish = BackupCommand::FinishJob {
        job: cluster.begin(task).unwrap(),
        attempt: 1,
        sizes: Vec::new(),
        result: Box::new(JobResult {
            backup: Some(id.into()),
            taken_ms: Some(time_of(id).as_millis()),
            ..JobResult::default()
        }),
    };
    cluster.apply(Command::Backup(finish)).unwrap();
}

fn report_lost(cluster: &mut Cluster, target: TargetId, id: &str, is_in_catalog: bool) {
    let job = cluster.begin(verify(target, None)).unwrap();
    let backups = vec![LostBackup {
        id: id.into(),
        label: id.into(),
        expected: (!is_in_catalog).then(|| (VM.to_string(), time_of(id))),
    }];
    let command = BackupCommand::ReportLost {
        job,
        attempt: 1,
        backups,
    };
    cluster.apply(Command::Backup(command)).unwrap();
    cluster.finish(job).unwrap();
}

/// The lost backups, and whether the VM's backup status has an error.
fn losses(cluster: &Cluster) -> (Option<String>, bool) {
    let target = cluster.state().objects::<BackupTarget>().next().unwrap();
    let backups = cluster.vm().backups.as_ref().unwrap();
    (target.describe_lost(), backups.last_error.is_some())
}

#[test]
fn a_lost_backup_is_reported_until_a_repair_and_its_vm_until_a_new_backup() {
    let mut cluster = Cluster::running(3);
    let target = cluster.create_target();
    back_up(&mut cluster, target, "b");
    report_lost(&mut cluster, target, "a", true);
    assert_eq!(losses(&cluster), (Some("backup a".into()), false));
    report_lost(&mut cluster, target, "b", false);
    report_lost(&mut cluster, target, "b", true);
    for task in [Task::Prune { target }, verify(target, None)] {
        let job = cluster.begin(task).unwrap();
        report(&mut cluster, job, &[]);
        assert_eq!(losses(&cluster), (Some("2 backups: a, b".into()), true));
    }
    let job = cluster.begin(Task::Repair { target }).unwrap();
    report(&mut cluster, job, &[]);
    assert_eq!(losses(&cluster), (None, true));
    back_up(&mut cluster, target, "c");
    assert_eq!(losses(&cluster), (None, false));
}

#[test]
fn only_the_newest_backup_that_no_user_is_deleting_can_be_lost() {
    // Each request has listed all three. A dash withdraws the deletion of the newest.
    for (order, expected) in [
        ("a", "c"),
        ("c", "b"),
        ("c b", "a"),
        ("b c", "a"),
        ("c -", "c"),
        ("b a c", ""),
    ] {
        let mut cluster = Cluster::running(3);
        let target = cluster.create_target();
        back_up(&mut cluster, target, "c");
        let all = ["c", "b", "a"].map(|id| LastBackup {
            id: id.into(),
            time: time_of(id),
            is_missing: false,
        });
        for id in order.split(' ') {
            let change = LastBackupChange {
                guest: VM,
                target,
                deleted: (id != "-").then(|| time_of(id)),
                remaining: all.to_vec(),
            };
            let command = BackupCommand::ChangeLastBackup(change.into());
            cluster.apply(Command::Backup(command)).unwrap();
        }
        for backup in all {
            report_lost(&mut cluster, target, &backup.id, false);
        }
        let expected = (!expected.is_empty()).then(|| format!("backup {expected}"));
        assert_eq!(losses(&cluster).0, expected, "{order}");
    }
}

#[test]
fn a_lost_backup_is_still_expected_and_may_return() {
    let mut cluster = Cluster::running(3);
    let target = cluster.create_target();
    back_up(&mut cluster, target, "b");
    for _ in 0..2 {
        report_lost(&mut cluster, target, "b", false);
        assert_eq!(losses(&cluster), (Some("backup b".into()), true));
        let job = cluster.begin(Task::Repair { target }).unwrap();
        let found = BackupCommand::ReportFound {
            job,
            attempt: 1,
            backup: "b".into(),
        };
        cluster.apply(Command::Backup(found)).unwrap();
        assert_eq!(losses(&cluster), (None, false));
        cluster.finish(job).unwrap();
    }
}
