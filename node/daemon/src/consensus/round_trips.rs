//! Measures the round trips between the members of the Raft group, and adapts Raft's timing to the longest.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use godwit_peers::peers::Peers;
use godwit_proto::id::NodeId;
use godwit_raft::{FAST_ROUND_TRIP, Replica, adapt_to_round_trip};

use crate::rpc::peer::peer;
use crate::threads::locked;

const INTERVAL: Duration = Duration::from_secs(1);
/// The shortest of this many samples counts, so that a host's brief stall is not taken for a slow link.
const SAMPLES: usize = 3;

/// The latest round trips to the other members.
#[derive(Default)]
pub(crate) struct RoundTrips(Mutex<BTreeMap<NodeId, VecDeque<Duration>>>);

impl RoundTrips {
    /// The members whose round trip slows Raft down.
    pub(crate) fn slow_links(&self) -> Vec<(NodeId, Duration)> {
        let all = locked(&self.0);
        let shortest = all
            .iter()
            .filter_map(|(node, samples)| Some((*node, *samples.iter().min()?)));
        shortest
            .filter(|(_, round_trip)| *round_trip > FAST_ROUND_TRIP)
            .collect()
    }

    /// Adds a sample for each member that was reached, and forgets the others.
    fn record(&self, samples: BTreeMap<NodeId, Duration>) {
        let mut all = locked(&self.0);
        all.retain(|node, _| samples.contains_key(node));
        for (node, sample) in samples {
            let latest = all.entry(node).or_default();
            latest.push_front(sample);
            latest.truncate(SAMPLES);
        }
    }

    /// Runs as long as the daemon. It also keeps the members connected, so that an election needs no handshakes.
    pub(crate) async fn run(self: Arc<Self>, me: NodeId, replica: Replica, peers: Peers) {
        let mut logged = 1;
        loop {
            let mut members = replica.role().borrow().members.clone();
            let is_member = members.iter().any(|member| member.id == me);
            members.retain(|member| is_member && member.id != me);
            let measured = members
                .iter()
                .map(|member| async { Some((member.id, peers.round_trip(&peer(member)).await?)) });
            self.record(join_all(measured).await.into_iter().flatten().collect());
            let slow_links = self.slow_links().into_iter();
            let longest = slow_links.map(|(_, round_trip)| round_trip).max();
            let factor = adapt_to_round_trip(longest.unwrap_or_default());
            // A round trip near a step would log a line every few seconds.
            if (factor == 1) != (logged == 1) {
                let round_trip_ms = longest.map(|longest| longest.as_millis());
                tracing::info!(
                    factor,
                    round_trip_ms,
                    "adapted the Raft timeouts to the links between nodes"
                );
                logged = factor;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_that_stays_slow_counts() {
        let (node, round_trips) = (NodeId::from_bytes([1; 16]), RoundTrips::default());
        let after = |ms| {
            round_trips.record([(node, Duration::from_millis(ms))].into());
            let slow_links = round_trips.slow_links();
            slow_links.first().map(|(_, time)| time.as_millis())
        };
        let seen = [1, 400, 120, 110, 130, 2].map(after);
        assert_eq!(seen, [None, None, None, Some(110), Some(110), None]);
        round_trips.record(BTreeMap::new());
        assert_eq!(after(90), Some(90), "a new connection counts at once");
    }
}
