//! Decides how much memory a node takes back through the balloons of its VMs.
//!
//! It begins when less than a quarter of the node's memory is available, which is before the rebalancer, at a fifth, migrates
//! VMs away. It gives memory back when more than a third is available.

const LOW: u64 = 4;
const PLENTY: u64 = 3;

/// The balloon of a VM, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Balloon {
    /// The VM's memory above its minimum; 0 if it has none.
    pub(super) most: u64,
    pub(super) requested: u64,
    /// What the guest claims to have given up.
    pub(super) actual: u64,
}

/// The next size of each balloon.
pub(super) fn next_sizes(balloons: &[Balloon], total_bytes: u64, available_bytes: u64) -> Vec<u64> {
    let missing = (total_bytes / LOW).saturating_sub(available_bytes);
    let spare = available_bytes.saturating_sub(total_bytes / PLENTY);
    // A guest that is behind gets no new request, so that one without a driver does not take the share of the others.
    let room = |one: &Balloon| {
        if one.actual >= one.requested {
            one.most.saturating_sub(one.requested)
        } else {
            0
        }
    };
    let (all_room, all_requested): (u64, u64) = (
        balloons.iter().map(room).sum(),
        balloons.iter().map(|one| one.requested).sum(),
    );
    let share = |amount: u64, part: u64, whole: u64| {
        (u128::from(amount.min(whole)) * u128::from(part) / u128::from(whole.max(1))) as u64
    };
    let next = |one: &Balloon| {
        one.requested + share(missing, room(one), all_room)
            - share(spare, one.requested, all_requested)
    };
    balloons
        .iter()
        .map(|one| next(one).min(one.most) >> 20 << 20)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In MiB, on a node with 1200.
    fn next(balloons: &[[u64; 3]], available: u64) -> Vec<u64> {
        let balloon = |&[most, requested, actual]: &[u64; 3]| Balloon {
            most: most << 20,
            requested: requested << 20,
            actual: actual << 20,
        };
        let balloons = Vec::from_iter(balloons.iter().map(balloon));
        let sizes = next_sizes(&balloons, 1200 << 20, available << 20);
        sizes.iter().map(|bytes| bytes >> 20).collect()
    }

    #[test]
    fn a_shortage_is_shared_down_to_each_minimum_and_given_back() {
        assert_eq!(
            next(&[[300, 0, 0], [100, 0, 0], [0, 0, 0]], 200),
            [75, 25, 0]
        );
        assert_eq!(next(&[[100, 75, 75], [50, 25, 25]], 0), [100, 50]);
        assert_eq!(next(&[[300, 75, 75], [100, 25, 25]], 350), [75, 25]);
        assert_eq!(next(&[[300, 75, 75], [100, 25, 25]], 440), [45, 15]);
        assert_eq!(next(&[[300, 75, 75], [100, 25, 25]], 1000), [0, 0]);
    }

    #[test]
    fn a_raised_minimum_applies_at_once_and_a_silent_guest_is_left_out() {
        assert_eq!(next(&[[10, 75, 75], [0, 25, 25]], 350), [10, 0]);
        assert_eq!(
            next(&[[300, 75, 0], [200, 25, u64::MAX >> 20]], 200),
            [75, 125]
        );
    }
}
