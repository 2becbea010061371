//! Compares this node's wall clock with those of a few other nodes (HLT-05).

use std::sync::Arc;

use futures_util::future::join_all;
use godwit_control_plane::health::Faults;
use godwit_proto::cluster::Fault;
use godwit_proto::id::NodeId;
use tokio::task::JoinSet;

use crate::host::clock::now_millis;
use crate::node::Node;
use crate::rpc::vm_requests::VmRequests;

const SAMPLES_PER_PROBE: u32 = 30;
/// Enough to tell which of two different clocks is wrong.
const PEERS: usize = 2;
/// From this difference on, new client certificates are rejected.
const MAX_SKEW_MS: u64 = 30_000;

#[derive(Default)]
pub(super) struct ClockProbe {
    samples: u32,
    running: JoinSet<Option<i64>>,
    /// How far this clock is ahead of the closest other one, in milliseconds.
    offset_ms: i64,
}

impl ClockProbe {
    pub(super) fn sample(&mut self, node: &Node, faults: &mut Faults) {
        if let Some(result) = self.running.try_join_next() {
            self.offset_ms = result.ok().flatten().unwrap_or_default();
        }
        self.samples = (self.samples + 1) % SAMPLES_PER_PROBE;
        // Not at once, because a daemon that has just started has no connections.
        if self.samples == 10 && self.running.is_empty() {
            let peers = node.log.with_state(|state| {
                // The nodes that follow this one, so that each is asked equally often.
                let (before, after): (Vec<_>, Vec<_>) = state
                    .nodes()
                    .map(|other| other.id)
                    .partition(|id| *id < node.id);
                let others = after.into_iter().chain(before);
                others
                    .filter(|id| *id != node.id && !id.is_worker() && state.holds_lease(*id))
                    .take(PEERS)
                    .collect()
            });
            self.running
                .spawn(smallest_offset(node.vm_requests.clone(), peers));
        }
        if self.offset_ms.unsigned_abs() >= MAX_SKEW_MS {
            let direction = if self.offset_ms > 0 {
                "ahead"
            } else {
                "behind"
            };
            faults.insert(
                Fault::Clock,
                format!("{} s {direction}", self.offset_ms.unsigned_abs() / 1000),
            );
        }
    }
}

async fn smallest_offset(requests: Arc<VmRequests>, peers: Vec<NodeId>) -> Option<i64> {
    let offsets = peers.iter().map(|peer| async {
        let before = now_millis().as_millis();
        let theirs = requests.host_usage(*peer).await?.node.clock?.0.as_millis();
        // Their clock was read at some time during the request.
        let closest = theirs.max(before).min(now_millis().as_millis());
        closest.checked_signed_diff(theirs)
    });
    join_all(offsets)
        .await
        .into_iter()
        .flatten()
        .min_by_key(|offset| offset.unsigned_abs())
}
