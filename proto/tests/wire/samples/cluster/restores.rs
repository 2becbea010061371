//! Samples of the records about restores, the status of backups and the cluster time.

use godwit_proto::cluster::{
    BackupCommand, ClusterCommand, GuestBackups, InPlaceRestore, JobResult, NewGuest,
    PlannedVolume, RestoreDetails, TargetBackups, Task, VmSnapshot, VolumeDamage,
};
use godwit_proto::id::{JobId, PoolId, SnapshotId, TargetId, VolumeId};

use super::*;

pub(super) fn records() -> Vec<Sample> {
    let (target, vm) = (TargetId::from_bytes([0xb1; 16]), guest(Owner::Nobody));
    let restore = Task::Restore {
        target,
        backup: "1a2b".into(),
        new: Box::new(NewGuest {
            failover: vm.failover,
            ..new_guest("web")
        }),
        disks: Vec::new(),
        node: NODE,
        details: Some(Box::new(RestoreDetails {
            skips_damage: false,
            volume_names: Vec::new(),
            is_protected: true,
            damage: vec![Some(VolumeDamage {
                bytes: 4096,
                offset: 8192,
                found: NOW,
            })],
            originals: vec![Some(godwit_proto::cluster::OriginalVolume {
                id: VolumeId::from_bytes([0xb3; 16]),
                name: "root".into(),
            })],
            warnings: vec!["not restored".into()],
        })),
    };
    let backups = GuestBackups {
        targets: vec![TargetBackups {
            target,
            last_success: Some(NOW),
            last_error: Some("the target is full".into()),
            last: None,
            deleted: Vec::new(),
        }],
        ..GuestBackups::default()
    };
    let mut with_last = backups.clone();
    with_last.targets[0].deleted.push(NOW);
    with_last.targets[0].last = Some(godwit_proto::cluster::LastBackup {
        id: "1a2b3c4d".into(),
        time: NOW,
        is_missing: true,
    });
    let in_place = InPlaceRestore {
        target,
        backup: "1a2b".into(),
        template: vm.template.clone(),
        disks: vec![PlannedVolume {
            pool: PoolId::from_bytes([0xb4; 16]),
            size_bytes: 1 << 30,
            data_bytes: 1 << 20,
            replicas: 2,
        }],
        details: RestoreDetails {
            volume_names: vec![Some("web-root".into())],
            ..RestoreDetails::default()
        },
    };
    let job = |task| BackupCommand::CreateJob(JobId::from_bytes([0xb2; 16]), Box::new(task));
    vec![
        record(
            "backup-command-restore-in-place",
            job(Task::RestoreInPlace {
                guest: GUEST,
                restore: Box::new(in_place),
            }),
        ),
        record(
            "backup-command-snapshot-description",
            job(Task::Snapshot {
                guest: GUEST,
                name: "before".into(),
                memory: false,
                description: "before the upgrade".into(),
            }),
        ),
        record(
            "vm-snapshot-with-description",
            VmSnapshot {
                id: SnapshotId::from_bytes([0xb5; 16]),
                meta: meta("web.before"),
                guest: GUEST,
                template: vm.template.clone(),
                memory: None,
                baseline: None,
                result: JobResult::default(),
                cpu_vendor: None,
                boot_cpu: None,
                description: "before the upgrade".into(),
            },
        ),
        record(
            "guest-with-last-backup",
            Guest {
                backups: Some(Box::new(with_last)),
                ..vm.clone()
            },
        ),
        record("backup-command-restore-details", job(restore)),
        record(
            "guest-with-backup-targets",
            Guest {
                backups: Some(Box::new(backups)),
                ..vm
            },
        ),
        record(
            "cluster-command-set-time-back",
            ClusterCommand::SetTimeBack {
                node: NODE,
                clock: NOW,
            },
        ),
    ]
}
