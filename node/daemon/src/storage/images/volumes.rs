//! Has a node create the file of a volume before the volume is created, so that no VM finds it blank, and extend
//! it before the volume grows.

use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, VolumeId};
use godwit_proto::peer::{DataRequest, NewVolume, PeerRequest, PeerResponse, VolumeSource};
use godwit_storage::InitialContent;

use super::Images;
use super::UNDECIDED;
use crate::rpc::peer::{peer_of, wrong_answer};
use crate::storage::growth::prepare_growth;
use crate::threads::{locked, run_blocking};

/// How long another node may take to make a file. It may have to fetch an image first, and notices by itself when that
/// stops.
const MAKE_TIME: Duration = Duration::from_hours(6);
/// How long another node may take to remove a file.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// How long another node may take to extend a file. That syncs what a running VM has written.
const GROW_TIME: Duration = Duration::from_secs(600);

impl Images {
    /// Names the node of a failed request. A node that has just gone down counts as ready until its lease expires.
    async fn ask(
        &self,
        node: NodeId,
        request: &PeerRequest,
        within: Duration,
    ) -> Result<PeerResponse, CodedError> {
        let peer = self.replica.with_state(|state| peer_of(state, node))?;
        match self.peers.call(&peer, request, within).await {
            Ok(PeerResponse::Error(error)) => Err(error),
            Ok(response) => Ok(response),
            Err(error) => {
                let name = self.node_name(node);
                let text = format!("node {name} does not respond, and may have just gone down");
                Err(error.coded().causing(text).with_fix(format!(
                    "check that node {name} is running and reachable over UDP, or try again once `godwit node list` shows that it is down"
                )))
            }
        }
    }

    /// Has `node` make the file of a volume. Returns the size of the file.
    pub(super) async fn make_volume(
        self: &Arc<Self>,
        node: NodeId,
        volume: NewVolume,
    ) -> Result<u64, CodedError> {
        if node == self.me {
            return self.make_volume_here(volume).await;
        }
        let request = PeerRequest::MakeVolume(Box::new(volume));
        match self.ask(node, &request, MAKE_TIME).await? {
            PeerResponse::Text(Some(size)) => size.parse().map_err(|_| wrong_answer()),
            _ => Err(wrong_answer()),
        }
    }

    /// Tells `node` whether the volume was created for which it made a file.
    pub(super) async fn settle_volume(
        self: &Arc<Self>,
        node: NodeId,
        volume: VolumeId,
        created: bool,
    ) -> Result<(), CodedError> {
        if node == self.me {
            return self.settle_volume_here(volume, created).await;
        }
        let request = PeerRequest::SettleVolume { volume, created };
        self.ask(node, &request, SETTLE_TIME).await.map(drop)
    }

    /// Has `node` prepare its files for the growth of a volume.
    pub(super) async fn prepare_growth(
        self: &Arc<Self>,
        node: NodeId,
        volume: VolumeId,
        size_bytes: u64,
    ) -> Result<(), CodedError> {
        if node == self.me {
            return prepare_growth(&self.log, &self.storage, volume, size_bytes).await;
        }
        let request = PeerRequest::Data(Box::new(DataRequest::PrepareGrowth(volume, size_bytes)));
        match self.ask(node, &request, GROW_TIME).await? {
            PeerResponse::Text(Some(_)) => Ok(()),
            _ => Err(wrong_answer()),
        }
    }

    /// Makes the file of a volume on this node, for this node's API or another's.
    pub(crate) async fn make_volume_here(
        self: &Arc<Self>,
        volume: NewVolume,
    ) -> Result<u64, CodedError> {
        // What is asked for may be newer than this node's state.
        self.log.linearize().await?;
        let pool = self
            .replica
            .with_state(|state| state.pool(volume.pool).cloned());
        let pool = pool.ok_or_else(|| {
            let text = format!("pool {} not found", volume.pool);
            CodedError::new(ErrorCode::NotFound, text)
        })?;
        let content = match volume.source {
            VolumeSource::Image(id) => {
                let (image, digests) = self.open_verified(&self.image(id)?, &pool).await?;
                InitialContent::Image {
                    id,
                    image,
                    size_bytes: volume.size_bytes,
                    digests,
                }
            }
            VolumeSource::Seed(seed) => InitialContent::Seed(seed),
        };
        let (images, id) = (self.clone(), volume.id);
        let created = run_blocking(move || {
            let reclaim = |needed_bytes| images.reclaim_for_volume(&pool, needed_bytes);
            images
                .storage
                .create_volume(&pool, id, content, &reclaim, || {
                    // From now on the file is deleted unless the volume is created. One that existed before is not.
                    let until = Instant::now() + UNDECIDED;
                    locked(&images.made).insert(id, (pool.clone(), until));
                })
        });
        created.await?
    }
}
