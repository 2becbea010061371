//! Disk images on this node, and the files of volumes that are created from them.
//!
//! ```text
//! POST /v1/images ──> store (digest, size) ──> ImageCommand::Create; this node is the image's home
//!                       ^
//! another node ──ReadImage──> transfer         a second node keeps a copy, and each node that needs one gets it
//!                       |
//! POST /v1/volumes ──MakeVolume──> volumes: clone or seed ──> ResourceCommand::CreateVolume
//! ```
//!
//! The state knows which images there are, and each node which of them it has. Ids are never used again, so the file of a
//! deleted image can be removed at any time. The file of an image or a volume that is not in the state *yet* has to stay
//! until its creation is decided, or can no longer happen.

mod api_backend;
mod download;
mod fetch;
mod maintenance;
mod pull;
mod volumes;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_peers::peers::{Peers, Reply};
use godwit_proto::cluster::{Image, Pool};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{ImageId, NodeId, VolumeId};
use godwit_proto::peer::{PeerRequest, PeerResponse};
use godwit_raft::Replica;
use godwit_storage::{ImageWriter, Storage};
use tokio::runtime::Handle;

use crate::consensus::cluster_log::ClusterLog;
use crate::rpc::peer::wrong_answer;
use crate::storage::retention::{reclaim, reclaim_on};
use crate::threads::locked;

/// How long after its file is complete an image or a volume may still be created. A command is given up in seconds.
const UNDECIDED: Duration = Duration::from_secs(600);
/// The same for what an earlier daemon left, from the start of this one.
const INHERITED: Duration = Duration::from_secs(60);

/// The images of this node, and the imports and transfers in progress.
pub(crate) struct Images {
    me: NodeId,
    replica: Replica,
    log: Arc<ClusterLog>,
    peers: Peers,
    storage: Arc<Storage>,
    /// Locked while an image is fetched, so that it is fetched once.
    fetches: Mutex<BTreeMap<ImageId, Arc<tokio::sync::Mutex<()>>>>,
    /// Images that may still be created, and until when.
    imported: Mutex<BTreeMap<ImageId, Instant>>,
    /// Volumes that may still be created, their pools, and until when.
    made: Mutex<BTreeMap<VolumeId, (Pool, Instant)>>,
}

impl Images {
    pub(crate) fn new(
        me: NodeId,
        replica: Replica,
        log: Arc<ClusterLog>,
        peers: Peers,
        storage: Arc<Storage>,
    ) -> Arc<Self> {
        let found = storage.list_images().unwrap_or_default().into_iter();
        let until = Instant::now() + INHERITED;
        Arc::new(Self {
            me,
            replica,
            log,
            peers,
            imported: Mutex::new(found.map(|id| (id, until)).collect()),
            fetches: Mutex::default(),
            made: Mutex::default(),
            storage,
        })
    }

    /// Starts to write an image, to which retained copies yield their space. It must be written in a blocking task.
    fn create_image(&self, image: ImageId, size_bytes: u64) -> Result<ImageWriter, CodedError> {
        let (log, storage) = (self.log.clone(), self.storage.clone());
        let new = self.storage.create_image(image, size_bytes)?;
        Ok(new.with_reclaim(move |file_system, needed_bytes| {
            Handle::current().block_on(reclaim_on(&log, &storage, file_system, needed_bytes));
        }))
    }

    /// Deletes retained copies until `pool` can take `needed_bytes`, in a blocking task.
    fn reclaim_for_volume(&self, pool: &Pool, needed_bytes: u64) {
        let (log, storage, runtime) = (&self.log, &self.storage, Handle::current());
        let spare = runtime.block_on(reclaim(log, storage, pool.clone(), needed_bytes));
        if spare.is_none()
            && let Some(file_system) = storage.file_system_of(pool)
        {
            runtime.block_on(reclaim_on(log, storage, file_system, needed_bytes));
        }
    }

    /// The lock of an image's fetch.
    fn fetch_of(&self, image: ImageId) -> Arc<tokio::sync::Mutex<()>> {
        let mut fetches = locked(&self.fetches);
        fetches.retain(|_, fetch| Arc::strong_count(fetch) > 1);
        fetches.entry(image).or_default().clone()
    }
}

impl Images {
    /// The ID stands in for the name of a removed node.
    fn node_name(&self, node: NodeId) -> String {
        let name = self
            .replica
            .with_state(|state| state.node(node).map(|found| found.meta.name.clone()));
        name.unwrap_or_else(|| node.to_string())
    }

    /// An image in the state of this node.
    fn image(&self, id: ImageId) -> Result<Image, CodedError> {
        let found = self.replica.with_state(|state| state.image(id).cloned());
        found.ok_or_else(|| CodedError::new(ErrorCode::NotFound, format!("image {id} not found")))
    }
}

impl Images {
    /// Answers a member of the cluster.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        request: PeerRequest,
    ) -> Result<Reply, CodedError> {
        let response = match request {
            PeerRequest::ReadImage { image } => return self.send_image(image).map(Reply::Stream),
            PeerRequest::MakeVolume(volume) => {
                PeerResponse::Text(Some(self.make_volume_here(*volume).await?.to_string()))
            }
            PeerRequest::SettleVolume { volume, created } => {
                self.settle_volume_here(volume, created).await?;
                PeerResponse::Done
            }
            _ => return Err(wrong_answer()),
        };
        Ok(response.into())
    }
}
