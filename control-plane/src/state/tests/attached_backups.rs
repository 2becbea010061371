//! Volumes that present a disk of a backup (BAK-43).

use godwit_proto::cluster::{
    BackupCommand, BackupDisk, Command, GuestCommand, NewBackupVolume, ResourceCommand,
    VolumeAttachment,
};

use super::changing::{assert_rejected, disk};
use super::replicated::{Cluster, VM, pool, volume};
use super::tasks;
use crate::scheduler::Purpose;

#[test]
fn a_volume_of_a_backup_is_never_written_or_copied() {
    let mut cluster = Cluster::new(3);
    let target = cluster.create_target();
    cluster.create_volume(1, &[1, 2]);
    cluster.create_vm(&[1]);
    let new = NewBackupVolume {
        id: volume(2),
        name: "old".into(),
        pool: pool(1),
        size_bytes: 1 << 30,
        disk: BackupDisk {
            target,
            backup: "1a2b".into(),
            file: "disk0.raw".into(),
        },
    };
    cluster
        .apply(Command::Resource(ResourceCommand::CreateBackupVolume(
            Box::new(new),
        )))
        .unwrap();
    let mut attach = |read_only| {
        let mut template = cluster.vm().template.clone();
        template.volumes.push(VolumeAttachment {
            read_only,
            ..disk(2)
        });
        cluster.apply(Command::Guest(GuestCommand::Update {
            guest: VM,
            template,
            expected: None,
        }))
    };
    assert_rejected(attach(false), "read-only");
    attach(true).unwrap();
    cluster.start(1).unwrap();
    assert_rejected(
        cluster.queue(tasks::snapshot(VM, "s", false)).map(drop),
        "disk of a backup",
    );
    let job = cluster.begin(tasks::backup(target, false)).unwrap();
    let source = cluster.job(job).source.as_ref().unwrap();
    assert_eq!(
        cluster
            .state()
            .without_backup_disks(&source.template)
            .volumes
            .len(),
        1
    );
    cluster.cancel(job).unwrap();
    // The emptiest node would be the first choice.
    super::seeds::add_worker(&mut cluster);
    cluster.cordon(2);
    cluster.cordon(3);
    assert_eq!(cluster.targets(Purpose::Move), [0_u8; 0]);
    cluster.uncordon(2).unwrap();
    cluster.migrate(2).unwrap();
    assert!(cluster.volume(volume(2)).replication.is_none());
    cluster
        .backup(BackupCommand::DeleteTarget(target))
        .unwrap_err();
}
