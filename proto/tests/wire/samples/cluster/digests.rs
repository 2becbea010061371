//! Samples of the records about digests, damage found by copies, and attached backups.

use godwit_proto::cluster::{
    BackupDisk, CopyDamage, Desired, NewBackupVolume, PoolChange, PoolOptions, ReplicaChange,
    ReplicaCommand, Replication, ResourceCommand, WriterReport,
};
use godwit_proto::id::TargetId;

use super::*;

fn replica_commands() -> impl Iterator<Item = Sample> {
    let (replica, offset, lost_bytes) = (2, 16 << 20, 32 << 20);
    let damage = Some(CopyDamage {
        offset,
        bytes: lost_bytes,
    });
    let report = |report| ReplicaChange::Report(4, report);
    let admit = WriterReport::Admit {
        replica,
        version: 3,
        bytes: 5,
        damage,
    };
    let changes = [
        ("replica-command-add-metadata", ReplicaChange::AddMetadata),
        (
            "replica-command-mismatch",
            ReplicaChange::Mismatch {
                replica,
                offset,
                lost_bytes,
            },
        ),
        (
            "replica-command-yield",
            ReplicaChange::Yield(replica, 1 << 30),
        ),
        (
            "replica-command-shared",
            ReplicaChange::Shared(replica, Some("reason".into())),
        ),
        ("replica-command-admit-with-damage", report(admit)),
        (
            "replica-command-writer-mismatch",
            report(WriterReport::Mismatch { offset, lost_bytes }),
        ),
    ];
    let volume = added::volume().id;
    changes
        .into_iter()
        .map(move |(name, change)| record(name, ReplicaCommand { volume, change }))
}

pub(super) fn records() -> Vec<Sample> {
    let disk = BackupDisk {
        target: TargetId::from_bytes([0xb1; 16]),
        backup: "1a2b".into(),
        file: "root.raw".into(),
    };
    let attached = Volume {
        backup: Some(Box::new(disk.clone())),
        ..added::volume()
    };
    let new = NewBackupVolume {
        id: attached.id,
        name: "web-backup0".into(),
        pool: POOL,
        size_bytes: 1 << 30,
        disk,
    };
    let replication = Replication {
        copy_bytes: 1 << 30,
        ..Replication::new(NODE, POOL, 2, NOW)
    };
    let mismatched = Volume {
        replication: Some(Box::new(Replication {
            has_mismatch: true,
            ..Replication::new(NODE, POOL, 2, NOW)
        })),
        ..added::volume()
    };
    let yielded = Volume {
        replication: Some(Box::new(replication)),
        ..added::volume()
    };
    let settings = Desired {
        digest_delay: Some(300),
        ..Settings::default().unchanged()
    };
    let options = PoolOptions {
        verify_reads: true,
        ..PoolOptions::default()
    };
    let set = PoolChange::Set {
        size_bytes: None,
        direct_io: None,
        verify_reads: Some(true),
    };
    let mut samples = vec![
        record("volume-of-backup", attached),
        record(
            "resource-command-create-backup-volume",
            ResourceCommand::CreateBackupVolume(Box::new(new)),
        ),
        record("volume-with-yielded-copy", yielded),
        record("volume-with-mismatch", mismatched),
        record(
            "settings-with-digest-delay",
            Settings::default().with(&settings),
        ),
        record(
            "pool-verifying-reads",
            Pool {
                options,
                ..pool(PoolKind::Local)
            },
        ),
        record(
            "resource-command-set-verify-reads",
            ResourceCommand::ChangePool(POOL, Box::new(set)),
        ),
    ];
    samples.extend(replica_commands());
    samples
}
