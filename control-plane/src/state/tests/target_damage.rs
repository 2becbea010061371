//! Damage that jobs find in a backup target.

use godwit_proto::cluster::{BackupCommand, BackupTarget, Command, TargetFindings, Task};
use godwit_proto::id::{JobId, TargetId};

use super::replicated::Cluster;

/// Returns the target's damaged files afterwards.
fn report(cluster: &mut Cluster, job: JobId, files: &[&str]) -> Option<Vec<String>> {
    let findings = Box::new(TargetFindings {
        backups: Vec::new(),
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
