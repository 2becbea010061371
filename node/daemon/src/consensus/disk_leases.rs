//! Reads the disk leases of the VMs on silent nodes, so that the controller does not fail over a VM that is still running.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use godwit_control_plane::controller::LeaseReading;
use godwit_control_plane::state::State;
use godwit_guest::guest_process::disk_lease;
use godwit_peers::peers::Peers;
use godwit_proto::cluster::{Pool, PoolKind};
use godwit_proto::id::{Epoch, GuestId, NodeId};
use godwit_proto::peer::{Peer, PeerRequest, PeerResponse};
use godwit_raft::Replica;
use godwit_storage::Storage;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::leader::Leadership;
use crate::host::poll::next_poll;
use crate::rpc::peer::{ask_for_document, peer_of};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Also the most threads that a hung file server can block.
const CONCURRENT_READS: usize = 16;

pub(crate) struct DiskLeases {
    me: NodeId,
    replica: Replica,
    peers: Peers,
    storage: Arc<Storage>,
    threads: Arc<Semaphore>,
}

impl DiskLeases {
    pub(crate) fn new(
        me: NodeId,
        replica: Replica,
        peers: Peers,
        storage: Arc<Storage>,
    ) -> Arc<Self> {
        let threads = Arc::new(Semaphore::new(CONCURRENT_READS));
        Arc::new(Self {
            me,
            replica,
            peers,
            storage,
            threads,
        })
    }

    /// Supplies the controller whenever this node leads. Never returns.
    pub(crate) async fn run(self: Arc<Self>, leadership: Arc<Leadership>) {
        let (this, leadership) = (&self, &leadership);
        for round in (0..=usize::MAX).cycle() {
            next_poll(POLL_INTERVAL).await;
            let read = |guest| async move {
                if let Some(reading) = this.read(guest, round).await {
                    leadership.disk_lease_read(guest, reading);
                }
            };
            stream::iter(leadership.disk_leases_to_read())
                .for_each_concurrent(CONCURRENT_READS, read)
                .await;
        }
    }

    /// The response to [`PeerRequest::ReadDiskLease`].
    pub(crate) async fn respond(&self, guest: GuestId) -> PeerResponse {
        let reading = self.read_here(guest).await;
        PeerResponse::Text(reading.map(|(epoch, counter)| format!("[{},{counter}]", epoch.get())))
    }

    async fn read(&self, guest: GuestId, round: usize) -> Option<LeaseReading> {
        let reader = self
            .replica
            .with_state(|state| self.reader(state, guest, round))?;
        if reader.id == self.me {
            return self.read_here(guest).await;
        }
        let request = PeerRequest::ReadDiskLease { guest };
        let reading = ask_for_document(&self.peers, &reader, &request, READ_TIMEOUT);
        let (epoch, counter) = reading.await.ok()?;
        Some((Epoch::new(epoch), counter))
    }

    /// This node if it has the pool, and otherwise each of the others in turn.
    fn reader(&self, state: &State, guest: GuestId, round: usize) -> Option<Peer> {
        let (pool, ownership) = (lease_pool(state, guest)?.id, state.guest(guest)?.ownership);
        // A worker could prevent a failover by inventing renewals.
        let nodes = state
            .nodes()
            .filter(|node| node.pools.contains(&pool) && !node.id.is_worker());
        let mut nodes: Vec<NodeId> = nodes.map(|node| node.id).collect();
        if nodes.contains(&self.me) {
            return peer_of(state, self.me).ok();
        }
        nodes
            .retain(|node| state.holds_lease(*node) && ownership.hosts().all(|host| host != *node));
        peer_of(state, nodes[round.checked_rem(nodes.len())?]).ok()
    }

    async fn read_here(&self, guest: GuestId) -> Option<LeaseReading> {
        let pool = self
            .replica
            .with_state(|state| Some(lease_pool(state, guest)?.path.clone()))?;
        let storage = self.storage.clone();
        let reading = async {
            let permit = self.threads.clone().acquire_owned().await.ok()?;
            let read = move || {
                // The thread holds the permit, because it outlives the timeout.
                let _permit = permit;
                disk_lease::read(&storage.lease_path(&pool, guest).ok()?).ok()?
            };
            spawn_blocking(read).await.ok()?
        };
        let lease = timeout(READ_TIMEOUT, reading).await.ok()??;
        (!lease.released).then_some((lease.owner.epoch, lease.counter))
    }
}

/// The first shared pool with a disk of the VM (OWN-16).
fn lease_pool(state: &State, guest: GuestId) -> Option<&Pool> {
    let disks = state.guest(guest)?.template.volumes.iter();
    let mut pools = disks.filter_map(|disk| state.pool(state.volume(disk.volume)?.pool));
    pools.find(|pool| pool.kind == PoolKind::Shared)
}
