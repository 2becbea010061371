//! Deletes a backup so that no job takes it for lost (BAK-39).

use godwit_backup::Id;
use godwit_proto::cluster::{BackupCommand, BackupRef, Command};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::TargetId;

use crate::access::Scoped;
use crate::idempotency::ChangeRequest;
use crate::service::{Api, Decision};

pub(super) async fn delete(
    api: &Api,
    asked: &ChangeRequest,
    target: TargetId,
    id: Id,
) -> Result<(), CodedError> {
    let Some(backup) = find_own(api, target, id).await? else {
        return api.cluster.delete_backup(target, id).await;
    };
    // The deletion continues if the client disconnects, so its outcome must be committed then too.
    let (api, asked) = (api.clone(), asked.clone());
    let task = tokio::spawn(async move { delete_own(&api, &asked, (target, id), backup).await });
    task.await
        .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?
}

async fn delete_own(
    api: &Api,
    asked: &ChangeRequest,
    (target, id): (TargetId, Id),
    backup: BackupRef,
) -> Result<(), CodedError> {
    announce(api, asked, (target, &backup), false).await?;
    let deleted = api.cluster.delete_backup(target, id).await;
    if deleted.is_ok() {
        // A job that has listed the backup meanwhile expects it again. Without this, the worst case is a false warning.
        let _ = announce(api, asked, (target, &backup), false).await;
    } else if find_own(api, target, id)
        .await
        .is_ok_and(|kept| kept.is_some())
    {
        // Otherwise the next verification or prune does it.
        let _ = announce(api, asked, (target, &backup), true).await;
    }
    deleted
}

/// `None` unless the target has the backup, and the cluster has a record of it or could get one.
async fn find_own(api: &Api, target: TargetId, id: Id) -> Result<Option<BackupRef>, CodedError> {
    if !api.look(|state| state.has_level_4()) {
        return Ok(None);
    }
    let (list, id) = (api.cluster.list_backups(target).await?, id.to_string());
    Ok(api.look(|state| {
        if list.damaged.contains(&id) {
            let mut recorded = state
                .backup_records(target, None)
                .map(|record| &record.backup);
            return recorded.find(|one| one.id == id).cloned();
        }
        let own = state.own_backups(target, &list.items);
        own.into_iter().find(|one| one.id == id)
    }))
}

async fn announce(
    api: &Api,
    asked: &ChangeRequest,
    (target, backup): (TargetId, &BackupRef),
    has_failed: bool,
) -> Result<(), CodedError> {
    let decide = |_: &Scoped<'_>| {
        let command = BackupCommand::AnnounceDeletion {
            target,
            backup: backup.clone().into(),
            has_failed,
        };
        Ok(Decision::once(Command::Backup(command)))
    };
    api.commit(asked, 0, decide).await.map(drop)
}
