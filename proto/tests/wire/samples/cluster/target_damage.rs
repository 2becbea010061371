//! Samples of the records about damaged backup targets.

use godwit_proto::cluster::{
    BackupCommand, BackupRecord, BackupRef, BackupStatus, BackupTarget, LastBackupChange,
    LostBackup, TargetAccess, TargetDamage, TargetFindings, Task,
};
use godwit_proto::id::{GuestId, JobId, TargetId};

use super::*;

pub(super) fn records() -> Vec<Sample> {
    let job = JobId::from_bytes([0xb1; 16]);
    let target = TargetId::from_bytes([0xb2; 16]);
    let meta = meta("offsite");
    let create = |task| BackupCommand::CreateJob(job, Box::new(task));
    let prune = |is_forced| create(Task::Prune { target, is_forced });
    let repair = |accepts_loss| {
        create(Task::Repair {
            target,
            accepts_loss,
        })
    };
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
        lost: Vec::new(),
        meta,
    };
    let lost = vec![LostBackup {
        id: "1a2b3c4d".into(),
        label: "1a2b3c4d (web)".into(),
        expected: Some(("b3".into(), NOW)),
    }];
    let mut all = vec![
        record(
            "backup-target-with-lost-backups",
            BackupTarget {
                lost: lost.clone(),
                ..damaged.clone()
            },
        ),
        record(
            "backup-command-report-lost",
            BackupCommand::ReportLost {
                job,
                attempt: 1,
                backups: lost,
            },
        ),
        record(
            "backup-command-report-found",
            BackupCommand::ReportFound {
                job,
                attempt: 1,
                backup: "1a2b3c4d".into(),
            },
        ),
        record(
            "backup-command-change-last-backup",
            BackupCommand::ChangeLastBackup(Box::new(LastBackupChange {
                guest: GuestId::from_bytes([0xb3; 16]),
                target,
                deleted: Some(NOW),
                remaining: Vec::new(),
            })),
        ),
        record("backup-target-damaged", damaged),
        record("backup-command-forced-prune", prune(true)),
        record("backup-command-accept-loss", repair(true)),
        record("backup-command-repair", repair(false)),
        record(
            "backup-command-report-findings",
            BackupCommand::ReportFindings {
                job,
                attempt: 1,
                findings,
            },
        ),
    ];
    all.extend(backup_records(job, target));
    all
}

fn backup_records(job: JobId, target: TargetId) -> [Sample; 3] {
    let backup = BackupRef {
        guest: GuestId::from_bytes([0xb3; 16]),
        time: NOW,
        id: "1a2b3c4d".into(),
        vm: "web".into(),
    };
    [
        record(
            "backup-command-report-backups",
            BackupCommand::ReportBackups {
                job,
                attempt: 1,
                backups: vec![backup.clone()],
                are_expired: true,
            },
        ),
        record(
            "backup-command-announce-deletion",
            BackupCommand::AnnounceDeletion {
                target,
                backup: backup.clone().into(),
                has_failed: true,
            },
        ),
        record(
            "backup-record",
            BackupRecord {
                target,
                backup,
                status: BackupStatus::Deleted(NOW),
            },
        ),
    ]
}
