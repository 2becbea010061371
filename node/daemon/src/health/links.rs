//! Measures the packet loss to the other members of the Raft group, from the traffic that they exchange anyway (HLT-04).

use std::collections::{BTreeMap, VecDeque};

use godwit_control_plane::health::Faults;
use godwit_peers::peers::Peers;
use godwit_proto::cluster::Fault;
use godwit_proto::id::NodeId;

use crate::node::Node;

const WINDOW_SAMPLES: usize = 20;
/// An outage shows as a burst of losses in one or two samples, and a lossy link in many.
const MIN_LOSSY_SAMPLES: usize = 6;
const MIN_LOSS_PERCENT: u64 = 5;

#[derive(Default)]
pub(super) struct LinkProbes(BTreeMap<NodeId, Link>);

#[derive(Default)]
struct Link {
    /// The packets that were sent and lost until the last sample.
    totals: Option<(u64, u64)>,
    /// The same for each of the latest samples.
    window: VecDeque<(u64, u64)>,
}

impl LinkProbes {
    pub(super) fn sample(&mut self, node: &Node, peers: &Peers, faults: &mut Faults) {
        let members: Vec<_> = node
            .replica
            .role()
            .borrow()
            .members
            .iter()
            .map(|member| member.id)
            .collect();
        self.0.retain(|id, _| members.contains(id));
        for peer in members.into_iter().filter(|id| *id != node.id) {
            if let Some(percent) = self
                .0
                .entry(peer)
                .or_default()
                .loss_percent(peers.packet_counts(peer))
            {
                faults.insert(Fault::Link(peer), format!("about {percent}%"));
            }
        }
    }
}

impl Link {
    /// Adds a sample. Returns the loss if it is a fault.
    fn loss_percent(&mut self, totals: Option<(u64, u64)>) -> Option<u64> {
        // A new connection counts from zero.
        let change = totals.zip(self.totals).and_then(|(now, before)| {
            Some((now.0.checked_sub(before.0)?, now.1.checked_sub(before.1)?))
        });
        self.totals = totals.or(self.totals);
        self.window.push_front(change.unwrap_or_default());
        self.window.truncate(WINDOW_SAMPLES);
        let lossy = self.window.iter().filter(|(_, lost)| *lost > 0).count();
        let (sent, lost) = self
            .window
            .iter()
            .fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        let percent = (lost * 100 / sent.max(1)).min(100);
        (lossy >= MIN_LOSSY_SAMPLES && percent >= MIN_LOSS_PERCENT).then_some(percent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_loss_is_a_fault_and_an_outage_or_congestion_is_not() {
        let worst = |totals: fn(u64) -> (u64, u64)| {
            let mut link = Link::default();
            (0..60)
                .filter_map(|second| link.loss_percent(Some(totals(second))))
                .max()
        };
        assert_eq!(worst(|second| (second * 10, second * 3)), Some(30));
        assert_eq!(
            worst(|second| (second * 3, if second < 30 { 0 } else { 25 })),
            None
        );
        assert_eq!(worst(|second| (second * 10_000, second * 100)), None);
        assert_eq!(worst(|second| (second % 7 * 10, 0)), None, "reconnections");
    }
}
