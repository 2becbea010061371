//! Implements the API's operations on backups, jobs and the content of VMs.

use std::time::Duration;

use godwit_api::{Backups, BoxFuture, Stream};
use godwit_backup::{Id, S3Credentials};
use godwit_proto::api::{
    BackupList, CreateBackupTarget, DataUsage, FileSearch, GuestAgent, JobProgress, PoolUsage,
    VmDefinition,
};
use godwit_proto::cluster::TargetAccess;
use godwit_proto::codes::CodedError;
use godwit_proto::id::{GuestId, JobId, NodeId, PoolId, TargetId, VolumeId};
use godwit_proto::peer::{DataRequest, PeerRequest};

use super::protocol::Order;
use crate::rpc::api_backend::ApiBackend;
use crate::rpc::peer::peer_of;

/// A job is shown without its progress after this time.
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(500);
/// An export may have to attach an RBD image first.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(60);

impl Backups for ApiBackend {
    fn register_target(
        &self,
        request: CreateBackupTarget,
    ) -> BoxFuture<'_, Result<TargetAccess, CodedError>> {
        Box::pin(self.0.jobs.register(request))
    }

    fn register_credentials(
        &self,
        target: TargetId,
        credentials: S3Credentials,
    ) -> BoxFuture<'_, Result<[u8; 32], CodedError>> {
        Box::pin(self.0.jobs.register_credentials(target, credentials))
    }

    fn list_backups(&self, target: TargetId) -> BoxFuture<'_, Result<BackupList, CodedError>> {
        Box::pin(async move {
            let jobs = &self.0.jobs;
            let mut list: BackupList = jobs.query_target(target, Order::List).await?;
            jobs.mark_foreign(&mut list.items);
            Ok(list)
        })
    }

    fn describe_backup(
        &self,
        target: TargetId,
        backup: Id,
    ) -> BoxFuture<'_, Result<VmDefinition, CodedError>> {
        let order = move |access| Order::Describe(access, backup);
        Box::pin(self.0.jobs.query_target(target, order))
    }

    fn read_backup_files(
        &self,
        target: TargetId,
        backup: Id,
        search: FileSearch,
        is_member: bool,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>> {
        Box::pin(async move {
            let jobs = &self.0.jobs;
            let order = Order::Files(jobs.access(target).await?, backup, search);
            Ok(Box::new(jobs.export_files(&order, is_member).await?) as Box<dyn Stream>)
        })
    }

    fn repair_keys(
        &self,
        target: TargetId,
        password: String,
    ) -> BoxFuture<'_, Result<(), CodedError>> {
        let order = move |access| Order::RepairKeys(access, password);
        Box::pin(self.0.jobs.query_target(target, order))
    }

    fn delete_backup(&self, target: TargetId, backup: Id) -> BoxFuture<'_, Result<(), CodedError>> {
        let order = move |access| Order::Forget(access, backup);
        Box::pin(self.0.jobs.query_target(target, order))
    }

    fn job_progress(&self, node: NodeId, job: JobId) -> BoxFuture<'_, Option<JobProgress>> {
        let jobs = &self.0.jobs;
        Box::pin(async move {
            if node == jobs.me {
                return jobs.active().get(&job).cloned();
            }
            let asked = jobs.ask(node, DataRequest::Progress(job));
            tokio::time::timeout(PROGRESS_TIMEOUT, asked)
                .await
                .ok()?
                .ok()?
        })
    }

    fn guest_agent(
        &self,
        node: NodeId,
        guest: GuestId,
    ) -> BoxFuture<'_, Result<GuestAgent, CodedError>> {
        let jobs = &self.0.jobs;
        Box::pin(async move {
            match node == jobs.me {
                true => jobs.guest_agent(guest).await,
                false => jobs.ask(node, DataRequest::GuestAgent(guest)).await,
            }
        })
    }

    fn pool_usage(&self, node: NodeId, pool: PoolId) -> BoxFuture<'_, Option<PoolUsage>> {
        let jobs = &self.0.jobs;
        Box::pin(jobs.measure(
            node,
            jobs.own_pool_usage(pool),
            DataRequest::PoolUsage(pool),
        ))
    }

    fn data_usage(&self, node: NodeId, volumes: Vec<VolumeId>) -> BoxFuture<'_, Option<DataUsage>> {
        let jobs = &self.0.jobs;
        Box::pin(async move {
            let request = DataRequest::DataUsage(volumes.clone());
            jobs.measure(node, jobs.own_data_usage(&volumes), request)
                .await
        })
    }

    fn export_volume(
        &self,
        node: NodeId,
        volume: VolumeId,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>> {
        let jobs = &self.0.jobs;
        Box::pin(async move {
            let stream = match node == jobs.me {
                true => jobs.export(volume).await?,
                false => {
                    let peer = jobs.log.with_state(|state| peer_of(state, node))?;
                    let request = PeerRequest::Data(Box::new(DataRequest::Export(volume)));
                    jobs.peers.stream(&peer, &request, EXPORT_TIMEOUT).await?
                }
            };
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }
}
