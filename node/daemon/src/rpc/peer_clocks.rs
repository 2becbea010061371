//! Reports nodes whose clocks are far off. Only displayed times and the certificates of clients depend on that.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use godwit_proto::id::{NodeId, Timestamp};

use crate::host::clock::now_millis;
use crate::threads::locked;

/// The clock difference above which a node is reported. It is more than a proposal can take to arrive.
const CLOCKS_APART: Duration = Duration::from_secs(30);
/// How often the same node is reported.
const TELL_AGAIN: Duration = Duration::from_secs(600);
/// The most nodes that are reported in that time.
const MAX_TOLD: usize = 64;

/// The nodes that were reported, and when.
#[derive(Default)]
pub(crate) struct PeerClocks(Mutex<BTreeMap<NodeId, Instant>>);

impl PeerClocks {
    /// Logs, at a limited rate, that the clock of `node` is far off, if `said` shows that.
    pub(crate) fn check(&self, node: NodeId, said: Timestamp) {
        let Some((apart, word)) = apart(said, now_millis()) else {
            return;
        };
        let mut told = locked(&self.0);
        told.retain(|_, at| at.elapsed() < TELL_AGAIN);
        if told.len() < MAX_TOLD && !told.contains_key(&node) {
            told.insert(node, Instant::now());
            let seconds = apart.as_secs();
            tracing::warn!(%node, "another node's clock is {seconds} s {word} this node's clock");
        }
    }
}

/// The difference between `said` and `now`, and its direction, if it is large.
fn apart(said: Timestamp, now: Timestamp) -> Option<(Duration, &'static str)> {
    let (said, now) = (said.as_millis(), now.as_millis());
    let apart = Duration::from_millis(said.abs_diff(now));
    let word = if said > now { "ahead of" } else { "behind" };
    (apart >= CLOCKS_APART).then_some((apart, word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_that_are_far_apart_are_told_of_either_way() {
        let at = |seconds: u64| Timestamp::from_millis(seconds * 1000);
        assert_eq!(apart(at(1000), at(1000)), None);
        assert_eq!(apart(at(1029), at(1000)), None);
        let ahead = apart(at(5000), at(1000)).unwrap();
        assert_eq!(ahead, (Duration::from_secs(4000), "ahead of"));
        assert_eq!(apart(at(0), at(1000)).unwrap().1, "behind");
    }
}
