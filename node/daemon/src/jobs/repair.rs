//! Gets a worker the intact version of a region from another replica, and tells the log what it has found (DIG-05).

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use godwit_digests::{REGION_BYTES, Reading, Scanner, Table, digest_of};
use godwit_peers::peers::Duplex;
use godwit_proto::cluster::{Command, ReplicaChange, ReplicaCommand};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, VolumeId};
use godwit_proto::peer::{DataRequest, PeerRequest};
use godwit_storage::{JobAccess, VolumeFile};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::task::block_in_place;
use tokio::time::timeout;

use super::orders::vanished;
use super::{Jobs, other_error};
use crate::rpc::peer::peer_of;
use crate::threads::run_blocking;

/// How long a node may take for a region.
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

impl Jobs {
    /// The content of a region that matches `digest`, in Base64. Any replica may have it, because the digest proves it.
    pub(super) async fn fetch_intact(
        &self,
        id: VolumeId,
        region: u64,
        digest: u64,
    ) -> Option<String> {
        let nodes: Vec<NodeId> = self.log.with_state(|state| {
            let replicas = state
                .volume(id)
                .and_then(|volume| volume.mirrored())
                .into_iter();
            let nodes = replicas
                .flat_map(|found| &found.replicas)
                .map(|one| one.node);
            nodes
                .filter(|node| *node != self.me && state.holds_lease(*node))
                .collect()
        });
        for node in nodes {
            match timeout(FETCH_TIMEOUT, self.fetch_region(node, id, region)).await {
                Ok(Ok(data)) if digest_of(region, &data) == digest => {
                    return Some(block_in_place(|| data_encoding::BASE64.encode(&data)));
                }
                Ok(Ok(_)) => {
                    tracing::warn!(volume = %id, %node, region, "another replica fails the digest too");
                }
                failed => {
                    tracing::warn!(volume = %id, %node, error = ?failed.map(Result::err), "cannot read from another replica");
                }
            }
        }
        None
    }

    async fn fetch_region(
        &self,
        node: NodeId,
        volume: VolumeId,
        region: u64,
    ) -> Result<Vec<u8>, CodedError> {
        let peer = self.log.with_state(|state| peer_of(state, node))?;
        let request = PeerRequest::Data(Box::new(DataRequest::Region(volume, region)));
        let (stream, mut data) = (
            self.peers.stream(&peer, &request, FETCH_TIMEOUT).await?,
            Vec::new(),
        );
        stream
            .take(REGION_BYTES)
            .read_to_end(&mut data)
            .await
            .map_err(other_error)?;
        Ok(data)
    }

    /// Serves a node that has the volume in sync, and so has the same data.
    pub(super) async fn send_region(
        self: &Arc<Self>,
        from: NodeId,
        id: VolumeId,
        region: u64,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        let found = self.log.with_state(|state| {
            let volume = state
                .volume(id)
                .filter(|one| one.current_nodes().any(|node| node == from))?;
            // A new replica may still have the blocks of its seed (REP-25).
            let own = volume
                .mirrored()?
                .on(self.me)
                .filter(|own| own.sync != godwit_proto::cluster::SyncState::New)?;
            (region < volume.size_bytes.div_ceil(REGION_BYTES)).then_some(())?;
            Some((state.pool(own.pool)?.clone(), volume.clone()))
        });
        let ((pool, volume), permit) = (found.ok_or_else(vanished)?, self.permit()?);
        let storage = self.storage.clone();
        let read = move || {
            let (file, _) = storage.volume_file(&pool, &volume, JobAccess::Read, Path::new(""))?;
            let range = Table::range(region, volume.size_bytes);
            let mut data = vec![0; (range.end - range.start) as usize];
            let read = file
                .open(false)
                .and_then(|file| file.read_exact_at(&mut data, range.start));
            read.map(|()| data).map_err(other_error)
        };
        let (data, (mut own, other)) = (run_blocking(read).await??, duplex(1 << 20));
        tokio::spawn(async move {
            // The other node may have given up.
            let _ = timeout(FETCH_TIMEOUT, own.write_all(&data)).await;
            drop(permit);
        });
        Ok(Box::new(other))
    }

    /// Reports that this node's replica fails a digest. If that fails, the next copy or scrub finds it again.
    pub(super) async fn report_mismatch(&self, volume: VolumeId, offset: u64, lost_bytes: u64) {
        let own = |state: &godwit_control_plane::state::State| {
            Some(state.volume(volume)?.replication.as_ref()?.on(self.me)?.id)
        };
        let Some(replica) = self.log.with_state(own) else {
            return;
        };
        let change = ReplicaChange::Mismatch {
            replica,
            offset,
            lost_bytes,
        };
        let proposed = self
            .log
            .propose_as_node(Command::Replica(ReplicaCommand { volume, change }));
        match proposed.await {
            // The next attempt must see the mark.
            Ok(applied) => {
                let learned = self
                    .log
                    .learn(FETCH_TIMEOUT, |state| state.revision() >= applied.revision);
                learned.await;
            }
            Err(error) => tracing::warn!(%error, %volume, offset, "cannot report damage"),
        }
    }

    /// Checks the memory of a snapshot before a rollback discards anything. The VM could not resume from damaged memory.
    pub(super) async fn verify_memory(&self, file: VolumeFile) -> Result<(), CodedError> {
        let Some(source) = file.digests else {
            return Ok(());
        };
        let scan = move || {
            let data = file.open(false)?;
            Scanner::new(Reading::Cached).find_damage(&data, &file.read_digests(&data))
        };
        let Some(damage) = run_blocking(scan).await?.map_err(other_error)? else {
            return Ok(());
        };
        let lost_bytes = if source.is_single { damage.bytes } else { 0 };
        self.report_mismatch(source.volume, damage.first.start, lost_bytes)
            .await;
        let fix = "roll back only the disks with --no-start, and then start the VM";
        let fix = match source.is_single || source.is_damaged {
            true => fix.into(),
            false => format!("try again when the scrub that has begun has repaired it, or {fix}"),
        };
        let text = format!("the memory in the snapshot is damaged within {damage}");
        Err(CodedError::new(ErrorCode::Disk, text).with_fix(fix))
    }

    /// The name of a volume, for a message.
    pub(super) fn volume_name(&self, id: VolumeId) -> String {
        let name = self
            .log
            .with_state(|state| Some(state.volume(id)?.meta.name.clone()));
        name.unwrap_or_else(|| id.to_string())
    }
}
