//! Damage that jobs find in a backup target.

use godwit_proto::cluster::{BackupCommand, BackupTarget, Command, TargetFindings, Task};
use godwit_proto::id::{JobId, TargetId};

use super::replicated::Cluster;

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
        (
            Task::Prune {
                target,
                is_forced: false,
            },
            false,
        ),
        (verify(target, None), true),
        (
            Task::Repair {
                target,
                accepts_loss: false,
            },
            true,
        ),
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
        (
            Task::Prune {
                target,
                is_forced: false,
            },
            vec![],
            false,
        ),
        (
            Task::Prune {
                target,
                is_forced: false,
            },
            vec!["index/"],
            true,
        ),
        (verify(target, None), vec!["index/"], false),
        (
            Task::Repair {
                target,
                accepts_loss: false,
            },
            vec![],
            false,
        ),
    ] {
        let job = cluster
            .begin(Task::Prune {
                target,
                is_forced: false,
            })
            .unwrap();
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
