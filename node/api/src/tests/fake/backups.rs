//! The backups of the fake cluster.

use godwit_backup::Id;
use godwit_proto::api;
use godwit_proto::cluster::TargetAccess;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, JobId, NodeId, TargetId, VolumeId};

use super::super::api::{Backups, BoxFuture, Stream};
use super::Fake;

/// Every target is an empty repository, and no node responds.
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

    fn list_backups(&self, _: TargetId) -> BoxFuture<'_, Result<api::BackupList, CodedError>> {
        Box::pin(async { Ok(api::BackupList::default()) })
    }

    fn describe_backup(
        &self,
        _: TargetId,
        _: Id,
    ) -> BoxFuture<'_, Result<api::VmDefinition, CodedError>> {
        Box::pin(async { Err(CodedError::new(ErrorCode::NotFound, "no such backup")) })
    }

    fn delete_backup(&self, _: TargetId, _: Id) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(async { Err(CodedError::new(ErrorCode::NotFound, "no such backup")) })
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
