//! Spreads the search for a new leader over time. All nodes lose their leader at once, and each node that they then ask
//! costs both ends a TLS handshake.

use std::time::Duration;

use godwit_proto::cluster::LeaseProfile;

/// Up to this many nodes can all connect at once.
const FEW_NODES: usize = 64;
/// About the CPU time of a voter for one handshake.
const PER_NODE: Duration = Duration::from_micros(400);
/// The window is at most this fraction of a lease, which leaves time for a second relay if the first is down.
const LEASE_DIVISOR: u32 = 10;

/// The delays that a node adds to its attempts to reach the leader. The default adds none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backoff {
    window: Duration,
}

impl Backoff {
    /// The back-off in a cluster of `nodes`.
    #[must_use]
    pub fn new(nodes: usize, lease: LeaseProfile) -> Self {
        let crowd = u32::try_from(nodes.saturating_sub(FEW_NODES)).unwrap_or(u32::MAX);
        let longest = Duration::from_millis(lease.duration_ms.into()) / LEASE_DIVISOR;
        Self {
            window: (PER_NODE * crowd).min(longest),
        }
    }

    /// The longest delay. Timeouts grow by this too: an abandoned handshake has to be repeated.
    pub(super) fn window(self) -> Duration {
        self.window
    }

    /// A uniform share of the window.
    pub(super) fn jitter(self, random: u16) -> Duration {
        self.window * u32::from(random) / u32::from(u16::MAX)
    }

    /// The delay before the next attempt, after `earlier` such delays. It doubles twice, and half of it is random.
    pub(super) fn retry(self, earlier: u32, random: u16) -> Duration {
        (self.window + self.jitter(random)) / (8 >> earlier.min(2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_back_off_grows_with_the_cluster_up_to_a_tenth_of_a_lease() {
        let window = |nodes, lease| Backoff::new(nodes, lease).window().as_millis();
        assert_eq!(
            [0, 64, 1064, 5000].map(|nodes| window(nodes, LeaseProfile::DEFAULT)),
            [0, 0, 400, 1000]
        );
        assert_eq!(window(usize::MAX, LeaseProfile::FAST), 300);

        let large = Backoff::new(5000, LeaseProfile::DEFAULT);
        let range = |earlier| [0, u16::MAX].map(|random| large.retry(earlier, random).as_millis());
        assert_eq!(
            [0, 1, 2, 99].map(range),
            [[125, 250], [250, 500], [500, 1000], [500, 1000]]
        );
    }
}
