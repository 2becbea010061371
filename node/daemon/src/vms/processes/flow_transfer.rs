//! Copies the UDP flows of a NIC to the tap that waits for its VM, for a migration or as a standby (FWL-15).
//!
//! Nothing waits for a copy. A flow that it misses returns with the VM's next packet.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use data_encoding::BASE64;
use godwit_network::tap_filter::Flows;
use godwit_peers::peers::Peers;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, NodeId};
use godwit_proto::peer::{DataRequest, FlowQuery, PeerRequest};
use godwit_raft::Replica;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::rpc::peer::{ask_for_document, peer_of};
use crate::threads::run_blocking;

/// The pause between two copies grows from the first to the second, because a standby waits for days.
const PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the flows of a VM that has left stay available for its last copy.
const LINGER: Duration = Duration::from_secs(20);

/// A NIC of one process of a VM.
pub(super) type NicKey = (GuestId, Epoch, [u8; 6]);
/// The node and the process that run a VM.
pub(super) type Runner = (NodeId, Epoch);

/// What a copy needs of the daemon.
#[derive(Clone)]
pub(super) struct Cluster {
    pub(super) replica: Replica,
    pub(super) peers: Peers,
    pub(super) runtime: Handle,
}

/// The flows of this node's taps.
#[derive(Default)]
pub(super) struct FlowTables {
    pub(super) cluster: Option<Cluster>,
    tables: HashMap<NicKey, Table>,
}

struct Table {
    tap: String,
    flows: Arc<Flows>,
    /// While the tap waits for its VM: where that runs. The task that copies makes a last copy when this is dropped.
    source: Option<watch::Sender<Runner>>,
    removed_at: Option<Instant>,
}

impl FlowTables {
    /// Notes a tap that tracks flows. `source` runs its VM, if the tap waits for that.
    pub(super) fn update(
        &mut self,
        key: NicKey,
        tap: &str,
        source: Option<Runner>,
        has_changed: bool,
    ) {
        if has_changed || !self.tables.contains_key(&key) {
            let flows = match Flows::of_tap(tap) {
                Ok(flows) => Arc::new(flows),
                Err(error) if has_changed => {
                    return tracing::warn!(%error, tap, "cannot read the UDP flows of a VM, so their replies wait for its next packets after a migration");
                }
                Err(_) => return,
            };
            // A new task copies everything, which a new direction needs.
            let table = Table {
                tap: tap.into(),
                flows,
                source: None,
                removed_at: None,
            };
            self.tables.insert(key, table);
        }
        let (Some(table), Some(cluster)) = (self.tables.get_mut(&key), &self.cluster) else {
            return;
        };
        table.removed_at = None;
        match (source, &table.source) {
            (None, _) => table.source = None,
            (Some(source), Some(known)) => {
                _ = known.send_if_modified(|old| std::mem::replace(old, source) != source);
            }
            (Some(source), None) => {
                let (sender, source) = watch::channel(source);
                table.source = Some(sender);
                cluster
                    .runtime
                    .spawn(cluster.clone().copy(key, table.flows.clone(), source));
            }
        }
    }

    /// Forgets the flows of other taps after a while, because the process of a new one may not be known yet.
    pub(super) fn retain(&mut self, is_present: impl Fn(&str) -> bool) {
        for table in self.tables.values_mut() {
            if !is_present(&table.tap) {
                table.removed_at.get_or_insert_with(Instant::now);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Frees the kernel's memory for the taps that have been gone long enough.
    pub(super) fn expire(&mut self) {
        self.tables
            .retain(|_, table| table.removed_at.is_none_or(|at| at.elapsed() < LINGER));
    }

    pub(super) fn find(&self, query: &FlowQuery) -> Option<Arc<Flows>> {
        let table = self.tables.get(&(query.guest, query.epoch, query.mac))?;
        Some(table.flows.clone())
    }
}

/// The response to another node. It blocks.
pub(super) fn export(flows: Option<Arc<Flows>>, query: &FlowQuery) -> Result<String, CodedError> {
    let flows =
        flows.ok_or_else(|| CodedError::new(ErrorCode::NotFound, "the NIC has no flows here"))?;
    let records = flows.export(Duration::from_millis(query.active_within_ms.into()));
    let records = records.map_err(|error| CodedError::from_error(ErrorCode::Tap, &error))?;
    Ok(BASE64.encode(&records))
}

impl Cluster {
    async fn copy(self, key: NicKey, flows: Arc<Flows>, mut source: watch::Receiver<Runner>) {
        let (began, mut is_last) = (Instant::now(), false);
        let mut copied: Option<(Runner, Instant)> = None;
        loop {
            let (from, now) = (*source.borrow_and_update(), Instant::now());
            // The margin covers the request's way there.
            let since = copied.filter(|(runner, _)| *runner == from);
            let within = since.map_or(Flows::TIMEOUT, |(_, at)| now - at + REQUEST_TIMEOUT);
            match self
                .copy_once(key, &flows, from, within.min(Flows::TIMEOUT))
                .await
            {
                Ok(()) => copied = Some((from, now)),
                Err(error) => tracing::debug!(%error, "cannot copy the UDP flows of a VM"),
            }
            if is_last {
                return;
            }
            let pause = (began.elapsed() / 20).clamp(PAUSES[0], PAUSES[1]);
            is_last = matches!(timeout(pause, source.changed()).await, Ok(Err(_)));
        }
    }

    async fn copy_once(
        &self,
        (guest, _, mac): NicKey,
        flows: &Arc<Flows>,
        (node, epoch): Runner,
        within: Duration,
    ) -> Result<(), CodedError> {
        let peer = self.replica.with_state(|state| peer_of(state, node))?;
        let query = FlowQuery {
            guest,
            epoch,
            mac,
            active_within_ms: within.as_millis() as u32,
        };
        let request = PeerRequest::Data(Box::new(DataRequest::Flows(Box::new(query))));
        let text: String = ask_for_document(&self.peers, &peer, &request, REQUEST_TIMEOUT).await?;
        let flows = flows.clone();
        let import = move || flows.import(&BASE64.decode(text.as_bytes()).unwrap_or_default());
        (run_blocking(import).await?)
            .map_err(|error| CodedError::from_error(ErrorCode::Tap, &error))
    }
}
