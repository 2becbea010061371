//! Damage that jobs find in a backup target.

use godwit_proto::cluster::{BackupCommand, BackupTarget, TargetFindings};
use godwit_proto::id::JobId;

use super::replicated::Cluster;
use super::tasks;

fn finish_with(cluster: &mut Cluster, job: JobId, findings: TargetFindings) {
    let report = BackupCommand::ReportFindings {
        job,
        attempt: 1,
        findings: Box::new(findings),
    };
    cluster.backup(report).unwrap();
    cluster.finish(job).unwrap();
}

/// Returns the target's damaged files afterwards.
fn report(cluster: &mut Cluster, job: JobId, files: &[&str]) -> Option<Vec<String>> {
    let files = files.iter().map(ToString::to_string).collect();
    let findings = TargetFindings {
        files,
        ..TargetFindings::default()
    };
    finish_with(cluster, job, findings);
    let target = cluster.state().objects::<BackupTarget>().next()?;
    Some(target.damage.clone()?.files)
}

#[test]
fn damage_stays_until_a_later_job_has_read_everything() {
    let mut cluster = Cluster::new(3);
    let target = cluster.create_target();
    for (task, clears) in [
        (tasks::verify(target, Some("web")), false),
        (tasks::prune(target), false),
        (tasks::verify(target, None), true),
        (tasks::repair(target, false), true),
    ] {
        let earlier = cluster.begin(tasks::verify(target, None)).unwrap();
        let finder = cluster.begin(tasks::verify(target, Some("db"))).unwrap();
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
        (tasks::verify(target, Some("web")), vec![], true),
        (tasks::prune(target), vec![], false),
        (tasks::prune(target), vec!["index/"], true),
        (tasks::verify(target, None), vec!["index/"], false),
        (tasks::repair(target, false), vec![], false),
    ] {
        let job = cluster.begin(tasks::prune(target)).unwrap();
        let findings = TargetFindings {
            absent: vec!["snapshots/1a2b3c4d".into()],
            ..TargetFindings::default()
        };
        finish_with(&mut cluster, job, findings);
        let later = cluster.begin(task).unwrap();
        report(&mut cluster, later, &files);
        let damage = cluster.backup_target(target).damage.clone();
        assert_eq!(
            damage.is_some_and(|damage| !damage.absent.is_empty()),
            stays
        );
    }
}
