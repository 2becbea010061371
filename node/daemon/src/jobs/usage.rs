//! Measures this node's pools and volumes for the API of any node (POOL-10).

use std::time::Duration;

use godwit_proto::api::{DataUsage, PoolUsage};
use godwit_proto::cluster::VmSnapshot;
use godwit_proto::codes::CodedError;
use godwit_proto::id::{NodeId, PoolId, VolumeId};
use godwit_proto::peer::DataRequest;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::orders::vanished;
use super::{Jobs, other_error};
use crate::threads::run_blocking;

/// Longer than a node measures before it estimates the rest.
const TIMEOUT: Duration = Duration::from_secs(6);

impl Jobs {
    /// The result of `own` if `node` is this one, or else that of the request to it.
    pub(super) async fn measure<T: DeserializeOwned>(
        &self,
        node: NodeId,
        own: impl Future<Output = Result<T, CodedError>>,
        request: DataRequest,
    ) -> Option<T> {
        // An older node does not know the request, and a silent one would only delay the response.
        let can_ask = self
            .log
            .with_state(|state| state.has_level_5() && !state.is_silent(node));
        let measured = match node == self.me {
            true => timeout(TIMEOUT, own).await,
            false if can_ask => timeout(TIMEOUT, self.ask(node, request)).await,
            false => return None,
        };
        measured.ok()?.ok()
    }

    pub(super) async fn own_pool_usage(&self, id: PoolId) -> Result<PoolUsage, CodedError> {
        let found = self.log.with_state(|state| {
            let snapshots = state.objects::<VmSnapshot>().flat_map(VmSnapshot::volumes);
            Some((
                state.pool(id).filter(|pool| pool.rbd.is_none())?.clone(),
                snapshots.collect(),
            ))
        });
        let ((pool, snapshots), storage) = (found.ok_or_else(vanished)?, self.storage.clone());
        // A pool that hangs keeps the permit, which bounds the threads.
        let permit = self.measurement_permit().await?;
        let measure = move || (storage.pool_usage(&pool, &snapshots), permit).0;
        run_blocking(measure).await?.map_err(other_error)
    }

    pub(super) async fn own_data_usage(&self, ids: &[VolumeId]) -> Result<DataUsage, CodedError> {
        let volumes: Vec<_> = self.log.with_state(|state| {
            let volumes = ids.iter().filter_map(|id| state.volume(*id));
            let own = volumes.filter_map(|volume| {
                let pool = volume.replication.as_ref()?.on(self.me)?.pool;
                Some((state.pool(pool)?.clone(), volume.clone()))
            });
            own.collect()
        });
        let (storage, permit) = (self.storage.clone(), self.measurement_permit().await?);
        let measure = move || (storage.data_usage(&volumes), permit).0;
        run_blocking(measure).await?.map_err(other_error)
    }

    async fn measurement_permit(
        &self,
    ) -> Result<tokio::sync::SemaphorePermit<'static>, CodedError> {
        static PERMITS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(8);
        PERMITS.acquire().await.map_err(other_error)
    }
}
