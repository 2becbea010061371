//! Decides which end of a broken checkpoint stream should have the VM (SBY-14, SBY-15).
//!
//! Silence does not say whose link has failed, so both ends ask an *arbiter*: a voter that is neither of them. The result only
//! delays proposals. The log still accepts just one of them, so a wrong finding or a wrong clock cannot make a takeover unsafe.

use std::time::Duration;

use godwit_proto::peer::StandbyFinding;

/// How long a query may take, and how long its finding counts.
pub const FINDING_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time for which a standby that was cut off waits for the primary's node to return too.
pub const MAX_RECONNECT_WAIT: Duration = Duration::from_secs(5);

const QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// The interval while no arbiter responds.
const SLOW_QUERY_INTERVAL: Duration = Duration::from_millis(500);
/// An end that gets no comparison for this long was cut off itself.
const CUT_OFF_AFTER: Duration = Duration::from_millis(800);
/// How long a drop takes once the primary has noticed the broken stream.
const DROP_TIME: Duration = Duration::from_millis(200);
/// The same with an election, or with a leader that loses packets.
const SLOW_DROP_TIME: Duration = Duration::from_secs(3);

/// What one end has learned since its stream broke. Every `now` is by its own monotonic clock.
#[derive(Clone, Debug)]
pub struct Arbitration {
    /// The standby's timeout.
    timeout: Duration,
    next_query: Option<Duration>,
    /// The latest comparison of the links.
    links: Option<StandbyFinding>,
    /// When that arrived, or else when the stream broke.
    compared_at: Duration,
    /// Since when comparisons have arrived without a long gap.
    connected_since: Duration,
    /// Since when none of those has favored the primary.
    equal_since: Duration,
    reconnect_wait_end: Duration,
    primary_gone_at: Option<Duration>,
    primary_continues: bool,
}

impl Arbitration {
    /// Begins when this end finds the stream broken.
    #[must_use]
    pub fn new(timeout: Duration, now: Duration) -> Self {
        Self {
            timeout,
            next_query: None,
            links: None,
            compared_at: now,
            connected_since: now,
            equal_since: now,
            reconnect_wait_end: now,
            primary_gone_at: None,
            primary_continues: false,
        }
    }

    /// When the next queries are due, unless they are due already.
    #[must_use]
    pub fn next_query(&self) -> Option<Duration> {
        self.next_query
    }

    /// Lets time pass. Must precede [`Self::begin_query`].
    pub fn tick(&mut self, now: Duration) {
        self.next_query.take_if(|due| now >= *due);
    }

    /// Whether to send queries now.
    pub fn begin_query(&mut self, now: Duration) -> bool {
        let interval = match is_fresh(self.compared_at, now) {
            true => QUERY_INTERVAL,
            false => SLOW_QUERY_INTERVAL,
        };
        let is_due = self.next_query.is_none();
        self.next_query.get_or_insert(now + interval);
        is_due
    }

    /// Records the response to a query.
    pub fn record(&mut self, now: Duration, finding: StandbyFinding) {
        match finding {
            StandbyFinding::PrimaryGone => self.primary_gone_at = Some(now),
            StandbyFinding::PrimaryContinues => self.primary_continues = true,
            StandbyFinding::PrimaryBetter
            | StandbyFinding::Equal
            | StandbyFinding::StandbyBetter => self.record_links(now, finding),
        }
    }

    /// Whether the standby should propose to take over.
    #[must_use]
    pub fn favors_takeover(&self, now: Duration) -> bool {
        if self.primary_gone_at.is_some_and(|at| is_fresh(at, now)) {
            return true;
        }
        // A primary that never proposes its drop is frozen, or its daemon is stuck.
        let due = match (self.links(now), self.primary_continues) {
            (Some(StandbyFinding::StandbyBetter), _) => now,
            (Some(StandbyFinding::Equal), false) => self.equal_since + self.timeout + DROP_TIME,
            (Some(StandbyFinding::Equal), true) => self.equal_since + SLOW_DROP_TIME,
            (Some(StandbyFinding::PrimaryBetter), false) => self.connected_since + SLOW_DROP_TIME,
            _ => return false,
        };
        now >= due.max(self.reconnect_wait_end)
    }

    /// Whether the primary should propose to drop its standby.
    #[must_use]
    pub fn favors_drop(&self, now: Duration) -> bool {
        self.links(now)
            .is_some_and(|links| links != StandbyFinding::StandbyBetter)
    }

    fn links(&self, now: Duration) -> Option<StandbyFinding> {
        self.links.filter(|_| is_fresh(self.compared_at, now))
    }

    fn record_links(&mut self, now: Duration, links: StandbyFinding) {
        let gap = now.saturating_sub(self.compared_at);
        let was_cut_off = gap >= CUT_OFF_AFTER;
        // The ports of a switch return one by one. A standby that loses packets must not wait again and again for a dead host.
        if was_cut_off && self.links != Some(StandbyFinding::StandbyBetter) {
            let end = now + (2 * gap).min(MAX_RECONNECT_WAIT);
            self.reconnect_wait_end = self.reconnect_wait_end.max(end);
        }
        if was_cut_off || self.links.is_none() {
            (self.connected_since, self.equal_since) = (now, now);
        }
        if links == StandbyFinding::PrimaryBetter {
            self.equal_since = now;
        }
        (self.links, self.compared_at) = (Some(links), now);
    }
}

fn is_fresh(at: Duration, now: Duration) -> bool {
    now < at + FINDING_TIMEOUT
}

/// An arbiter's comparison of its links to both ends. It sends each a series of pings, one at a time. The transport repeats
/// lost packets, so loss shows as fewer replies by the deadline. Times count from the first ping.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkProbe {
    /// Of the primary's node, and of the standby's.
    replies: [u32; 2],
    /// When the first end had answered [`Self::FEW_PINGS`].
    few_answered_at: Option<Duration>,
    /// When the first end had answered all.
    all_answered_at: Option<Duration>,
}

impl LinkProbe {
    /// The pings to each end.
    pub const PINGS: u32 = 16;
    /// The longest duration of a probe.
    pub const MAX_TIME: Duration = Duration::from_millis(500);
    /// A busy host may need this long, and a dead one delays its takeover by as much.
    const MIN_TIME: Duration = Duration::from_millis(100);
    /// Enough to outpace an end that has not replied at all, so that a dead host is found quickly on a slow link too.
    const FEW_PINGS: u32 = 4;

    /// When the probe is over, as far as is known now.
    #[must_use]
    pub fn deadline(&self) -> Duration {
        let pace = match self.replies {
            [Self::PINGS, Self::PINGS] => return Duration::ZERO,
            [0, _] | [_, 0] => self.few_answered_at,
            _ => self.all_answered_at,
        };
        pace.map_or(Self::MAX_TIME, |at| {
            (2 * at).clamp(Self::MIN_TIME, Self::MAX_TIME)
        })
    }

    /// Counts a reply.
    pub fn reply(&mut self, is_from_primary: bool, elapsed: Duration) {
        let replies = &mut self.replies[usize::from(!is_from_primary)];
        *replies += 1;
        if *replies == Self::FEW_PINGS {
            self.few_answered_at.get_or_insert(elapsed);
        } else if *replies == Self::PINGS {
            self.all_answered_at.get_or_insert(elapsed);
        }
    }

    /// The result at the deadline. `None` if the arbiter has hardly reached either end.
    #[must_use]
    pub fn finding(&self) -> Option<StandbyFinding> {
        let [primary, standby] = self.replies;
        let is_ahead = |one: u32, other: u32| one >= other + 2 && 3 * one > 4 * other;
        match () {
            () if is_ahead(primary, standby) => Some(StandbyFinding::PrimaryBetter),
            () if is_ahead(standby, primary) => Some(StandbyFinding::StandbyBetter),
            () => (primary >= 2).then_some(StandbyFinding::Equal),
        }
    }
}

#[cfg(test)]
mod tests {
    use StandbyFinding::{Equal, PrimaryBetter, PrimaryContinues, PrimaryGone, StandbyBetter};

    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// When a standby takes over that gets `findings` every 100 ms, from `first` on.
    fn takeover_ms(first: u64, findings: &[StandbyFinding]) -> Option<u64> {
        let mut arbitration = Arbitration::new(ms(200), ms(0));
        (first..first + 60_000).step_by(100).find(|now| {
            for finding in findings {
                arbitration.record(ms(*now), *finding);
            }
            arbitration.favors_takeover(ms(*now))
        })
    }

    #[test]
    fn a_standby_waits_for_a_primary_that_is_as_well_connected() {
        assert_eq!(takeover_ms(100, &[]), None);
        assert_eq!(takeover_ms(100, &[StandbyBetter]), Some(100));
        assert_eq!(takeover_ms(100, &[PrimaryGone, PrimaryBetter]), Some(100));
        assert_eq!(takeover_ms(100, &[Equal]), Some(500));
        assert_eq!(takeover_ms(100, &[Equal, PrimaryContinues]), Some(3_100));
        assert_eq!(takeover_ms(100, &[PrimaryBetter]), Some(3_100));
        assert_eq!(takeover_ms(100, &[PrimaryBetter, PrimaryContinues]), None);
    }

    #[test]
    fn a_standby_that_was_cut_off_waits_for_the_primary_to_return_too() {
        assert_eq!(takeover_ms(1_000, &[StandbyBetter]), Some(3_000));
        assert_eq!(takeover_ms(120_000, &[StandbyBetter]), Some(125_000));
        assert_eq!(takeover_ms(120_000, &[PrimaryGone]), Some(120_000));

        let mut lossy = Arbitration::new(ms(200), ms(0));
        let favors = [1_000, 2_000, 3_000].map(|now| {
            lossy.record(ms(now), StandbyBetter);
            lossy.favors_takeover(ms(now))
        });
        assert_eq!(favors, [false, false, true]);
        assert!(!lossy.favors_takeover(ms(4_000)), "the finding is stale");
    }

    #[test]
    fn a_probe_favors_the_end_that_replies_much_sooner() {
        let probe = |primary_ms: u64, standby_ms: u64| {
            let mut probe = LinkProbe::default();
            for now in 1..=500 {
                for (is_primary, period) in [(true, primary_ms), (false, standby_ms)] {
                    if ms(now) <= probe.deadline() && now % period == 0 && now / period <= 16 {
                        probe.reply(is_primary, ms(now));
                    }
                }
            }
            (probe.finding(), probe.deadline().as_millis())
        };
        assert_eq!(probe(1, 5), (Some(Equal), 0));
        assert_eq!(probe(999, 1), (Some(StandbyBetter), 100));
        assert_eq!(probe(999, 10), (Some(StandbyBetter), 100));
        assert_eq!(probe(1, 20), (Some(PrimaryBetter), 100));
        assert_eq!(probe(25, 20), (Some(Equal), 0));
        assert_eq!(probe(999, 150), (Some(StandbyBetter), 500));
        assert_eq!(probe(999, 400), (None, 500));
    }
}
