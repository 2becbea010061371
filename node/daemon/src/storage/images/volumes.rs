//! Makes the file of a volume before the volume is created, so that no guest finds it blank.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_image::{clone_file, grow};
use godwit_proto::api::Seed;
use godwit_proto::cluster::Pool;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, VolumeId};
use godwit_proto::peer::{NewVolume, PeerRequest, PeerResponse, VolumeSource};
use tempfile::Builder;

use super::Images;
use super::{UNDECIDED, locked};
use crate::rpc::peer::{peer_of, wrong_answer};

/// How long another node may take to make a file. It may have to fetch an image first, and notices by itself when that
/// stops.
const MAKE_TIME: Duration = Duration::from_hours(6);
/// How long another node may take to remove a file.
const SETTLE_TIME: Duration = Duration::from_secs(5);

impl Images {
    /// Has `node` make the file of a volume. Returns the size of the file.
    pub(super) async fn make_volume(
        self: &Arc<Self>,
        node: NodeId,
        volume: NewVolume,
    ) -> Result<u64, CodedError> {
        if node == self.me {
            return self.make_volume_here(volume).await;
        }
        let peer = self.replica.with_state(|state| peer_of(state, node))?;
        let request = PeerRequest::MakeVolume(Box::new(volume));
        let answer = self.peers.call(&peer, &request, MAKE_TIME).await;
        match answer.map_err(|error| error.coded())? {
            PeerResponse::Text(Some(size)) => size.parse().map_err(|_| wrong_answer()),
            PeerResponse::Error(error) => Err(error),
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
        let peer = self.replica.with_state(|state| peer_of(state, node))?;
        let request = PeerRequest::SettleVolume { volume, created };
        let answer = self.peers.call(&peer, &request, SETTLE_TIME).await;
        match answer.map_err(|error| error.coded())? {
            PeerResponse::Error(error) => Err(error),
            _ => Ok(()),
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
        let image = match &volume.source {
            VolumeSource::Image(id) => Some(self.open_image(&self.image(*id)?).await?),
            VolumeSource::Seed(_) => None,
        };
        let node = self.clone();
        let made = tokio::task::spawn_blocking(move || node.write_volume(&pool, &volume, image));
        made.await
            .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?
    }

    fn write_volume(
        &self,
        pool: &Pool,
        volume: &NewVolume,
        image: Option<File>,
    ) -> Result<u64, CodedError> {
        let failed = |error: std::io::Error| {
            let text = format!("cannot create a volume in pool {}: {error}", pool.meta.name);
            CodedError::new(ErrorCode::Disk, text)
                .with_fix("check that the pool is writable and has free space")
        };
        let directory = self.pools.open(pool).ok_or_else(|| {
            let text = format!("pool {} is not accessible from this node", pool.meta.name);
            CodedError::new(ErrorCode::Disk, text).with_fix("check that its directory is mounted")
        })?;
        let new = Builder::new().prefix(".new-").tempfile_in(directory.path());
        let new = new.map_err(failed)?;
        let file = new.as_file();
        match (&volume.source, image) {
            (VolumeSource::Image(_), Some(image)) => {
                clone_file(&image, file).map_err(failed)?;
                grow(file, volume.size_bytes).map_err(failed)?;
            }
            (VolumeSource::Seed(seed), _) => {
                let content = seed_for(seed, volume.id).volume()?;
                file.write_all_at(&content, 0).map_err(failed)?;
            }
            (VolumeSource::Image(_), None) => return Err(wrong_answer()),
        }
        file.sync_all().map_err(failed)?;
        let size = file.metadata().map_err(failed)?.len();
        let path = directory.path().join(volume.id.to_string());
        let placed = new.persist_noclobber(path);
        placed.map_err(|error| failed(error.error))?;
        // From now on the file is removed unless the volume is created. One that was there before is not.
        let until = Instant::now() + UNDECIDED;
        locked(&self.made).insert(volume.id, (pool.clone(), until));
        directory.sync().map_err(failed)?;
        Ok(size)
    }
}

/// What cloud-init gets. The volume's id tells it that the guest is a new one.
fn seed_for(seed: &Seed, volume: VolumeId) -> godwit_image::Seed {
    godwit_image::Seed {
        instance_id: volume.to_string(),
        hostname: seed.hostname.clone().unwrap_or_default(),
        ssh_keys: seed.ssh_keys.clone(),
        password: seed.password.clone(),
        user_data: seed.user_data.clone().map(String::into_bytes),
        ..godwit_image::Seed::default()
    }
}
