//! Deletes a backup so that no job takes it for lost, and its VM's newest remaining one is expected instead (BAK-39).

use godwit_backup::Id;
use godwit_proto::api::Backup;
use godwit_proto::cluster::{BackupCommand, Command, LastBackup, LastBackupChange};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{GuestId, TargetId};

use crate::access::Scoped;
use crate::idempotency::ChangeRequest;
use crate::service::{Api, Decision};

pub(super) async fn delete(
    api: &Api,
    asked: &ChangeRequest,
    target: TargetId,
    backup: Id,
) -> Result<(), CodedError> {
    let id = backup.to_string();
    let Some(mut change) = announcement(api, target, &id).await? else {
        return api.cluster.delete_backup(target, backup).await;
    };
    commit(api, asked, &change).await?;
    let deleted = api.cluster.delete_backup(target, backup).await;
    // If this fails too, the user knows from the first error that the backup may be gone.
    if deleted.is_err()
        && let Ok(list) = api.cluster.list_backups(target).await
        && let Some(kept) = list.items.iter().find(|one| one.id == id)
    {
        (change.deleted, change.remaining) = (None, vec![last_backup(kept)]);
        let _ = commit(api, asked, &change).await;
    }
    deleted
}

/// `None` unless the cluster expects a backup of the same VM.
async fn announcement(
    api: &Api,
    target: TargetId,
    id: &str,
) -> Result<Option<LastBackupChange>, CodedError> {
    if api.look(|state| state.last_backups(target).next().is_none()) {
        return Ok(None);
    }
    let all = api.cluster.list_backups(target).await?.items;
    let is_of = |backup: &Backup, guest: GuestId| backup.source.vm_id.parse().ok() == Some(guest);
    let listed = all.iter().find(|one| one.id == id);
    let found = api.look(|state| {
        state
            .last_backups(target)
            .find_map(|(guest, last)| match listed {
                Some(backup) => is_of(backup, guest.id).then_some((guest.id, backup.time.0)),
                // Its snapshot file is damaged.
                None => (last.id == id).then_some((guest.id, last.time)),
            })
    });
    Ok(found.map(|(guest, time)| {
        let newest = all.iter().rev().filter(|one| is_of(one, guest));
        LastBackupChange {
            guest,
            target,
            deleted: Some(time),
            remaining: newest
                .take(LastBackupChange::MAX)
                .map(last_backup)
                .collect(),
        }
    }))
}

fn last_backup(backup: &Backup) -> LastBackup {
    LastBackup {
        id: backup.id.clone(),
        time: backup.time.0,
        is_missing: false,
    }
}

async fn commit(
    api: &Api,
    asked: &ChangeRequest,
    change: &LastBackupChange,
) -> Result<(), CodedError> {
    let decide = |_: &Scoped<'_>| {
        let command = BackupCommand::ChangeLastBackup(change.clone().into());
        Ok(Decision::once(Command::Backup(command)))
    };
    api.commit(asked, 0, decide).await.map(drop)
}
