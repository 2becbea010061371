//! The backups of the fake cluster.

use godwit_backup::{Id, S3Credentials};
use godwit_proto::api;
use godwit_proto::cluster::TargetAccess;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, JobId, NodeId, TargetId, VolumeId};

use super::super::api::{Backups, BoxFuture, Stream};
use super::Fake;

fn missing() -> CodedError {
    CodedError::new(ErrorCode::NotFound, "no such backup")
}

/// Every target has the same backups, and no node responds.
impl Backups for Fake {
    fn register_target(
        &self,
        request: api::CreateBackupTarget,
    ) -> BoxFuture<'_, Result<TargetAccess, CodedError>> {
        let access = TargetAccess {
            repository: request.location.clone(),
            location: request.location,
            endpoint: request.endpoint,
            region: request.region,
            secret_digest: [0; 32],
        };
        Box::pin(async { Ok(access) })
    }

    fn register_credentials(
        &self,
        _: TargetId,
        _: S3Credentials,
    ) -> BoxFuture<'_, Result<[u8; 32], CodedError>> {
        Box::pin(async { Ok([1; 32]) })
    }

    fn list_backups(&self, _: TargetId) -> BoxFuture<'_, Result<api::BackupList, CodedError>> {
        let mut list = api::BackupList::default();
        for (id, (time, definition, source)) in self.backups.lock().unwrap().iter() {
            list.items.push(api::Backup {
                id: id.clone(),
                vm: definition.guest.name.clone(),
                time: (*time).into(),
                consistency: None,
                size_bytes: 0,
                data_bytes: 0,
                schedule: None,
                source: source.clone(),
            });
        }
        Box::pin(async { Ok(list) })
    }

    fn describe_backup(
        &self,
        _: TargetId,
        id: Id,
    ) -> BoxFuture<'_, Result<api::VmDefinition, CodedError>> {
        let found = self.backups.lock().unwrap().get(&id.to_string()).cloned();
        Box::pin(async { Ok(found.ok_or_else(missing)?.1) })
    }

    fn read_backup_files(
        &self,
        _: TargetId,
        _: Id,
        _: api::FileSearch,
        _: bool,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>> {
        Box::pin(async { Err(CodedError::new(ErrorCode::Disk, "the backup has no data")) })
    }

    fn repair_keys(&self, _: TargetId, _: String) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(async { Ok(()) })
    }

    fn delete_backup(&self, _: TargetId, id: Id) -> BoxFuture<'_, Result<(), CodedError>> {
        if *self.are_targets_read_only.lock().unwrap() {
            return Box::pin(async { Err(CodedError::new(ErrorCode::Disk, "permission denied")) });
        }
        let found = self.backups.lock().unwrap().remove(&id.to_string());
        Box::pin(async { found.map(drop).ok_or_else(missing) })
    }

    fn job_progress(&self, _: NodeId, _: JobId) -> BoxFuture<'_, Option<api::JobProgress>> {
        Box::pin(async { None })
    }

    fn guest_agent(
        &self,
        _: NodeId,
        _: GuestId,
    ) -> BoxFuture<'_, Result<api::GuestAgent, CodedError>> {
        Box::pin(async { Ok(api::GuestAgent::default()) })
    }

    fn export_volume(
        &self,
        _: NodeId,
        _: VolumeId,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>> {
        Box::pin(async { Err(CodedError::new(ErrorCode::Disk, "the volume has no file")) })
    }
}
