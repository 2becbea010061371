//! Gets a worker the intact version of a region from another replica, and tells the log what it has found (DIG-05).

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_digests::{BLOCK_BYTES, REGION_BYTES, Reading, Scanner, Table, combine, digest_of};
use godwit_peers::peers::Duplex;
use godwit_proto::cluster::{Command, ReplicaChange, ReplicaCommand, SyncState, Volume};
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
/// A rollback waits for the scrub of its memory as long as that takes at this many bytes per second, up to the timeout.
const REPAIR_RATE: u64 = 32 << 20;
const REPAIR_TIMEOUT: Duration = Duration::from_mins(10);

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
        let encode = |data: &[u8]| block_in_place(|| data_encoding::BASE64.encode(data));
        let mut versions = Vec::new();
        for node in nodes {
            match timeout(FETCH_TIMEOUT, self.fetch_region(node, id, region)).await {
                Ok(Ok(data)) if digest_of(region, &data) == digest => {
                    return Some(encode(&data));
                }
                Ok(Ok(data)) => {
                    versions.push(data);
                    tracing::warn!(volume = %id, %node, region, "another replica fails the digest too");
                }
                failed => {
                    tracing::warn!(volume = %id, %node, error = ?failed.map(Result::err), "cannot read from another replica");
                }
            }
        }
        if !versions.is_empty() {
            versions.extend(self.read_region(self.me, id, region).await.ok());
        }
        let start = region * REGION_BYTES;
        block_in_place(|| combine(BLOCK_BYTES, start, digest, &versions)).map(|data| encode(&data))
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

    /// Reads this node's replica for a node that has the volume in sync, and so has the same data.
    async fn read_region(
        &self,
        from: NodeId,
        id: VolumeId,
        region: u64,
    ) -> Result<Vec<u8>, CodedError> {
        let found = self.log.with_state(|state| {
            let volume = state
                .volume(id)
                .filter(|one| one.current_nodes().any(|node| node == from))?;
            // A new replica may still have the blocks of its seed (REP-25).
            let own = volume
                .mirrored()?
                .on(self.me)
                .filter(|own| own.sync != SyncState::New)?;
            (region < volume.size_bytes.div_ceil(REGION_BYTES)).then_some(())?;
            Some((state.pool(own.pool)?.clone(), volume.clone()))
        });
        let (pool, volume) = found.ok_or_else(vanished)?;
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
        run_blocking(read).await?
    }

    pub(super) async fn send_region(
        self: &Arc<Self>,
        from: NodeId,
        id: VolumeId,
        region: u64,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        let permit = self.permit()?;
        let (data, (mut own, other)) = (self.read_region(from, id, region).await?, duplex(1 << 20));
        tokio::spawn(async move {
            // The other node may have given up.
            let _ = timeout(FETCH_TIMEOUT, own.write_all(&data)).await;
            drop(permit);
        });
        Ok(Box::new(other))
    }

    /// Reports that this node's replica fails a digest. If that fails, the next copy or scrub finds it again.
    pub(super) async fn report_mismatch(&self, volume: VolumeId, offset: u64, lost_bytes: u64) {
        let own = |state: &State| Some(state.volume(volume)?.replication.as_ref()?.on(self.me)?.id);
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

    /// Checks the memory of a snapshot, and has another replica repair it. A VM cannot resume from damaged memory.
    pub(crate) async fn verify_memory(&self, file: VolumeFile) -> Result<(), CodedError> {
        let Some(source) = file.digests else {
            return Ok(());
        };
        let scan = async || {
            let file = file.clone();
            let scan = move || {
                let data = file.open(false)?;
                Scanner::new(Reading::Cached).find_damage(&data, &file.read_digests(&data))
            };
            run_blocking(scan).await?.map_err(other_error)
        };
        let Some(damage) = scan().await? else {
            return Ok(());
        };
        let lost_bytes = if source.is_single { damage.bytes } else { 0 };
        self.report_mismatch(source.volume, damage.first.start, lost_bytes)
            .await;
        let (volume, rate) = self.log.with_state(|state| {
            (
                state.volume(source.volume).cloned(),
                state.settings().replication.resync_rate,
            )
        });
        let volume = volume.ok_or_else(vanished)?;
        let others = volume.replication.iter().flat_map(|found| &found.replicas);
        let others = Vec::from_iter(others.map(|one| one.node).filter(|node| *node != self.me));
        let is_absent = |state: &State| others.iter().any(|node| !state.holds_lease(*node));
        let is_scrubbing = |state: &State| {
            let found = state.volume(volume.id).and_then(Volume::mirrored);
            found.is_some_and(|found| found.scrub.is_requested)
        };
        let rate = if rate == 0 {
            REPAIR_RATE
        } else {
            rate.min(REPAIR_RATE)
        };
        let limit = FETCH_TIMEOUT + Duration::from_secs(volume.size_bytes / rate);
        self.log
            .learn(limit.min(REPAIR_TIMEOUT), |state| {
                !is_scrubbing(state) || is_absent(state)
            })
            .await;
        let Some(damage) = scan().await? else {
            return Ok(());
        };
        let fix = self.log.with_state(|state| {
            let fix = "roll back only the disks with --no-start, and then start the VM";
            let found = state.volume(volume.id).and_then(Volume::mirrored);
            let names = others.iter().filter_map(|node| Some(&*state.node(*node)?.meta.name));
            match found.is_some_and(|found| found.has_mismatch) && !others.is_empty() {
                true => format!(
                    "node {} may have it intact; check that node, and try again when `godwit volume scrub {}` has succeeded; or {fix}",
                    Vec::from_iter(names).join(" or "),
                    volume.meta.name
                ),
                false => fix.into(),
            }
        });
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
