//! Samples of the records about damaged backup targets.

use godwit_proto::cluster::{
    BackupCommand, BackupTarget, TargetAccess, TargetDamage, TargetFindings, Task,
};
use godwit_proto::id::{JobId, TargetId};

use super::*;

pub(super) fn records() -> Vec<Sample> {
    let (job, target, meta) = (
        JobId::from_bytes([0xb1; 16]),
        TargetId::from_bytes([0xb2; 16]),
        meta("offsite"),
    );
    let findings = Box::new(TargetFindings {
        backups: vec!["1a2b3c4d".into()],
        files: vec!["config".into()],
        absent: vec!["keys/5e6f7a8b".into()],
    });
    let damaged = BackupTarget {
        id: target,
        access: TargetAccess {
            location: "/backups".into(),
            endpoint: None,
            region: None,
            repository: "1".into(),
            secret_digest: [1; 32],
        },
        damage: Some(TargetDamage {
            since: meta.created,
            revision: meta.revision,
            backups: findings.backups.clone(),
            files: findings.files.clone(),
            absent: findings.absent.clone(),
        }),
        meta,
    };
    vec![
        record("backup-target-damaged", damaged),
        record(
            "backup-command-repair",
            BackupCommand::CreateJob(job, Box::new(Task::Repair { target })),
        ),
        record(
            "backup-command-report-findings",
            BackupCommand::ReportFindings {
                job,
                attempt: 1,
                findings,
            },
        ),
    ]
}
