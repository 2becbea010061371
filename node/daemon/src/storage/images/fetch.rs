//! Gets an image that this node lacks from another one.

use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_digests::{Damage, Table};
use godwit_proto::cluster::{Image, Pool};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{ImageId, NodeId};
use godwit_proto::peer::{Peer, PeerRequest};
use godwit_storage::ImageReader;

use super::Images;
use crate::rpc::peer::peer_of;
use crate::storage::transfer;
use crate::threads::run_blocking;
use godwit_peers::peers::Duplex;

/// How long a node may take to begin to send.
const ANSWER_TIME: Duration = Duration::from_secs(10);

impl Images {
    /// Opens an image. If this node lacks it, it comes from another one: its home, or any other that has it. Whoever needs
    /// the same image meanwhile waits for that copy.
    ///
    /// # Errors
    /// No node sends the image.
    pub(super) async fn open_image(&self, image: &Image) -> Result<ImageReader, CodedError> {
        let fetch = self.fetch_of(image.id);
        let _alone = fetch.lock().await;
        if let Some(file) = self.storage.open_image(image.id)? {
            return Ok(file);
        }
        self.fetch_from_any(image).await
    }

    /// Replaces this node's file of an image with an intact one from another node. The damaged file stays until then.
    pub(crate) async fn replace_damaged(
        &self,
        image: &Image,
        damage: &Damage,
    ) -> Result<(), CodedError> {
        let fetch = self.fetch_of(image.id);
        let _alone = fetch.lock().await;
        self.fetch_from_any(image).await.map(drop).map_err(|cause| {
            let (name, node) = (&image.meta.name, self.node_name(self.me));
            let text = format!("image {name} is damaged on node {node} within {damage}, and no other node has delivered an intact copy");
            let mut error = CodedError::new(ErrorCode::Disk, text);
            error.causes = if cause.causes.is_empty() { vec![cause.message] } else { cause.causes };
            error.with_fix(format!("check that node's disk, then delete image {name} and import it again"))
        })
    }

    /// Opens an image after a check of what a volume in `pool` would get, with its digests (DIG-07).
    pub(super) async fn open_verified(
        &self,
        image: &Image,
        pool: &Pool,
    ) -> Result<(ImageReader, Table), CodedError> {
        let file = self.open_image(image).await?;
        if !self.replica.with_state(State::has_level_5) {
            return Ok((file, Table::default()));
        }
        let verify = async || {
            let (storage, image, pool) = (self.storage.clone(), image.clone(), pool.clone());
            let verified = run_blocking(move || storage.verify_image(&image, &pool)).await?;
            verified.map_err(|error| CodedError::from_error(ErrorCode::Disk, &error))
        };
        let damage = match verify().await? {
            Ok(table) => return Ok((self.open_image(image).await?, table)),
            Err(damage) => damage,
        };
        tracing::warn!(
            image = image.meta.name,
            "an image is damaged within {damage}; fetching it again"
        );
        self.replace_damaged(image, &damage).await?;
        let table = verify().await?.map_err(|damage| {
            let text = format!(
                "a new copy of image {} is damaged within {damage}",
                image.meta.name
            );
            CodedError::new(ErrorCode::Disk, text).with_fix("check this node's disk and memory")
        })?;
        Ok((self.open_image(image).await?, table))
    }

    /// The caller has the image's lock.
    async fn fetch_from_any(&self, image: &Image) -> Result<ImageReader, CodedError> {
        let mut causes = Vec::new();
        for peer in self
            .replica
            .with_state(|state| sources(state, image, self.me))
        {
            match self.fetch(&peer, image).await? {
                Ok(()) => {
                    tracing::info!(image = image.meta.name, from = %peer.id, "copied a disk image from another node");
                    let found = self.storage.open_image(image.id)?;
                    return found.ok_or_else(|| absent(image.id));
                }
                Err(error) => causes.push(format!("node {}: {error}", self.node_name(peer.id))),
            }
        }
        let text = format!("no reachable node has image {}", image.meta.name);
        let mut error = CodedError::new(ErrorCode::NodeNotReady, text);
        error.causes = causes;
        Err(error.with_fix(format!(
            "start node {}, or delete the image and import it again",
            self.node_name(image.home)
        )))
    }

    /// Fetches an image, unless this node has it.
    pub(crate) async fn ensure_image(&self, id: ImageId) -> Result<(), CodedError> {
        self.open_image(&self.image(id)?).await.map(drop)
    }

    /// The outer error is that of this node's disk, with which no other peer helps.
    async fn fetch(
        &self,
        from: &Peer,
        image: &Image,
    ) -> Result<Result<(), CodedError>, CodedError> {
        let request = PeerRequest::ReadImage { image: image.id };
        let stream = match self.peers.stream(from, &request, ANSWER_TIME).await {
            Ok(stream) => stream,
            Err(error) => return Ok(Err(error)),
        };
        let new = self.create_image(image.id, image.size_bytes)?;
        match transfer::receive(stream, new, image.size_bytes, image.digest).await {
            Err(error) if error.code() == ErrorCode::Disk => Err(error),
            received => Ok(received),
        }
    }

    /// Sends an image to another node, if it is here.
    pub(crate) fn send_image(&self, image: ImageId) -> Result<Box<dyn Duplex>, CodedError> {
        let file = self
            .storage
            .open_image(image)?
            .ok_or_else(|| absent(image))?;
        Ok(transfer::stream(file))
    }
}

/// The nodes to ask for an image: its home first, then the others that hold a lease.
fn sources(state: &State, image: &Image, me: NodeId) -> Vec<Peer> {
    let others = state.hosts().map(|node| node.id);
    let others = others.filter(|id| *id != image.home && state.holds_lease(*id));
    let all = std::iter::once(image.home).chain(others);
    all.filter(|id| *id != me)
        .filter_map(|id| peer_of(state, id).ok())
        .collect()
}

fn absent(image: ImageId) -> CodedError {
    let text = format!("image {image} not found on this node");
    CodedError::new(ErrorCode::NotFound, text)
}
