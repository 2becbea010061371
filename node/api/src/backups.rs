//! The interface of the daemon to the API for backups, jobs and the content of VMs.

use godwit_backup::{Id, S3Credentials};
use godwit_proto::api::{
    BackupList, CreateBackupTarget, EXPORT_FAILED, FileSearch, GuestAgent, JobProgress,
    VmDefinition,
};
use godwit_proto::api::{DataUsage, PoolUsage};
use godwit_proto::cluster::TargetAccess;
use godwit_proto::codes::CodedError;
use godwit_proto::id::PoolId;
use godwit_proto::id::{GuestId, JobId, NodeId, TargetId, VolumeId};
use tokio::io::AsyncReadExt;

use super::cluster::{BoxFuture, Stream};

/// What the daemon does with repositories and VMs for the API. The methods that use a repository may take minutes.
pub trait Backups: Send + Sync + 'static {
    /// Opens or creates a repository, and stores its key and credentials on this node. Returns what the log may contain.
    fn register_target(
        &self,
        request: CreateBackupTarget,
    ) -> BoxFuture<'_, Result<TargetAccess, CodedError>>;

    /// Checks that new credentials open a target's repository, and stores them on this node. Returns the secret's digest.
    fn register_credentials(
        &self,
        target: TargetId,
        credentials: S3Credentials,
    ) -> BoxFuture<'_, Result<[u8; 32], CodedError>>;

    /// The backups in a repository.
    fn list_backups(&self, target: TargetId) -> BoxFuture<'_, Result<BackupList, CodedError>>;

    /// The VM in a backup.
    fn describe_backup(
        &self,
        target: TargetId,
        backup: Id,
    ) -> BoxFuture<'_, Result<VmDefinition, CodedError>>;

    /// Files from the disks in a backup. Errors in the stream do not describe the repository to a member of a project.
    fn read_backup_files(
        &self,
        target: TargetId,
        backup: Id,
        search: FileSearch,
        is_member: bool,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>>;

    /// Replaces the lost key files of a repository with one for `password`, or else checks the password.
    fn repair_keys(
        &self,
        target: TargetId,
        password: String,
    ) -> BoxFuture<'_, Result<(), CodedError>>;

    /// Deletes a backup.
    fn delete_backup(&self, target: TargetId, backup: Id) -> BoxFuture<'_, Result<(), CodedError>>;

    /// The progress of a job; `None` if its node does not respond immediately.
    fn job_progress(&self, node: NodeId, job: JobId) -> BoxFuture<'_, Option<JobProgress>>;

    /// Queries the guest agent of a VM on `node`.
    fn guest_agent(
        &self,
        node: NodeId,
        guest: GuestId,
    ) -> BoxFuture<'_, Result<GuestAgent, CodedError>>;

    /// Has `node` measure a local pool. `None` if it cannot.
    fn pool_usage(&self, _node: NodeId, _pool: PoolId) -> BoxFuture<'_, Option<PoolUsage>> {
        Box::pin(async { None })
    }

    /// Has `node` measure its copies of these volumes together. `None` if it cannot.
    fn data_usage(
        &self,
        _node: NodeId,
        _volumes: Vec<VolumeId>,
    ) -> BoxFuture<'_, Option<DataUsage>> {
        Box::pin(async { None })
    }

    /// The content of a volume, which `node` can read.
    fn export_volume(
        &self,
        node: NodeId,
        volume: VolumeId,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>>;

    /// The first `length` bytes of that content; `None` if they cannot be read.
    fn volume_head(
        &self,
        node: NodeId,
        volume: VolumeId,
        length: usize,
    ) -> BoxFuture<'_, Option<Vec<u8>>> {
        let export = self.export_volume(node, volume);
        Box::pin(async move {
            let (mut stream, mut head) = (export.await.ok()?, vec![0; length]);
            loop {
                let offset = stream.read_u64_le().await.ok()?;
                let size = stream
                    .read_u32_le()
                    .await
                    .ok()
                    .filter(|size| *size != EXPORT_FAILED)?;
                let rest = head.get_mut(offset as usize..).unwrap_or_default();
                let wanted = rest.len().min(size as usize);
                stream.read_exact(&mut rest[..wanted]).await.ok()?;
                if size == 0 || wanted == rest.len() {
                    return Some(head);
                }
            }
        })
    }
}
