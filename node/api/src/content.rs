//! The content of a new volume, if it has one from the beginning: an image, or what cloud-init reads.
//!
//! ```text
//! checked against the state -> its node makes the file -> the volume is committed, or the file removed
//! ```

use godwit_proto::api::{CreateVolume, Seed};
use godwit_proto::cluster::{
    Applied, Image, Meta, ObjectRef, Pool, PoolKind, Volume, project_name,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, VolumeId};
use godwit_proto::peer::{NewVolume, VolumeSource};
use godwit_system::size::bytes;

use super::images::has_created;
use super::service::Api;
use super::{find, pool_space};
use crate::access::Scoped;

/// The size of a volume is a multiple of this many bytes.
const SECTOR: u64 = 512;

/// The content of a new volume, and the node that makes its file.
pub(super) struct Content {
    node: NodeId,
    volume: NewVolume,
}

impl Content {
    /// The content that is asked for, if any. Sets what follows from it in the request: the size, and the node of a local
    /// pool, which is this node unless another is named.
    ///
    /// # Errors
    /// The request contradicts itself, or the volume could not be created.
    pub(super) async fn of(
        api: &Api,
        id: VolumeId,
        request: &mut CreateVolume,
    ) -> Result<Option<Self>, CodedError> {
        if request.image.is_none() && request.seed.is_none() {
            return Ok(None);
        }
        api.refresh(false).await?;
        let here = api.cluster.status().node;
        api.look(|state| plan(state, here, id, request)).map(Some)
    }

    /// The image that the volume is a copy of.
    pub(super) const fn image(&self) -> Option<godwit_proto::id::ImageId> {
        match self.volume.source {
            VolumeSource::Image(id) => Some(id),
            VolumeSource::Seed(_) => None,
        }
    }

    /// Makes the file, and returns its size.
    pub(super) async fn make(&self, api: &Api) -> Result<u64, CodedError> {
        let volume = self.volume.clone();
        api.cluster.make_volume(self.node, volume).await
    }

    /// Has the file removed if the volume is not created.
    pub(super) async fn settle(&self, api: &Api, applied: &Result<Applied, CodedError>) {
        let id = self.volume.id;
        if let Some(created) = has_created(applied, ObjectRef::Volume(id)) {
            api.cluster.settle_volume(self.node, id, created).await;
        }
    }
}

fn plan(
    state: &Scoped<'_>,
    here: NodeId,
    id: VolumeId,
    request: &mut CreateVolume,
) -> Result<Content, CodedError> {
    let invalid = |text: String| CodedError::new(ErrorCode::RequestInvalid, text);
    let source = match (&request.image, &request.seed) {
        (Some(name), None) => {
            let image = state.resolve::<Image>(name)?;
            let least = image.size_bytes.next_multiple_of(SECTOR);
            if request.size_bytes == 0 {
                request.size_bytes = least;
            } else if request.size_bytes < least {
                let text = format!(
                    "volume {} ({}) would be smaller than image {} ({})",
                    request.name,
                    bytes(request.size_bytes),
                    image.meta.name,
                    bytes(least)
                );
                return Err(invalid(text).with_fix(format!("use a size of at least {least} bytes")));
            }
            VolumeSource::Image(image.id)
        }
        (None, Some(seed)) if request.size_bytes == 0 => {
            seed.check_level(state.feature_level())?;
            let hostname = seed
                .hostname
                .clone()
                .or_else(|| Some(project_name::local(&request.name).into()));
            VolumeSource::Seed(Seed {
                hostname,
                ..seed.clone()
            })
        }
        (None, _) => {
            let text = "size_bytes must be 0 with seed: the volume is sized to fit its content";
            return Err(invalid(text.into()));
        }
        (Some(_), Some(_)) => {
            let text = "image and seed are mutually exclusive";
            return Err(invalid(text.into()).with_fix("create a separate volume for each"));
        }
    };
    let pool = state.resolve::<Pool>(&request.pool)?;
    let named = request.node.as_deref();
    let named = named.map(|name| find::node(state, name).map(|node| node.id));
    let node = match (named.transpose()?, pool.kind) {
        (None, PoolKind::Local) => Some(here),
        (named, _) => named,
    };
    let volume = Volume {
        replication: None,
        id,
        meta: Meta {
            name: request.name.clone(),
            ..Meta::default()
        },
        pool: pool.id,
        node,
        // Only its maker knows the size of a seed.
        size_bytes: request.size_bytes.max(SECTOR),
        attached: None,
        growth: None,
        erasing: false,
        content: None,
        holder: None,
        inherited_id: None,
        restored_from: None,
        backup: None,
        sharing: Vec::new(),
    };
    let checked = state.check_new_volume(&volume);
    checked.map_err(|refusal| refusal.to_coded_error())?;
    request.node = node.map(|node| node.to_string());
    let maker = node.or_else(|| pool_space::reached_from(state, pool, here));
    let maker = maker.ok_or_else(|| {
        let text = format!("no node can access pool {}", pool.meta.name);
        CodedError::new(ErrorCode::NodeNotReady, text).with_fix(match pool.kind {
            PoolKind::Rbd => "check `ceph status`; the nodes' logs have the cause",
            _ => "mount its file system on a node that is ready",
        })
    })?;
    Ok(Content {
        node: maker,
        volume: NewVolume {
            id,
            pool: pool.id,
            size_bytes: request.size_bytes,
            source,
        },
    })
}
