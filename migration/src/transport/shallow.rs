//! Congestion control that keeps the queue before the link short.
//!
//! Cubic alone fills the buffer of the slowest hop until packets are lost there. If that buffer holds
//! 10 ms of data, all other messages on the link wait 10 ms: the last messages of a switch, and the page for
//! which a vCPU waits. [`Shallow`] is Cubic with a bound: the data in flight is at most what the path
//! carries in its shortest round trip plus [`QueueBound`], at the best rate of the last second. The link
//! stays busy, because there is always something queued, but little. As long as no queue forms, the bound
//! has no effect.
//!
//! If other traffic fills the queue, a short queue would only mean a small share of the link. When the
//! round trip stays long although little of our data is in flight, the queue is not ours: the controller
//! is plain Cubic for a while, then checks again. A path that became longer looks the same; this costs
//! the bound, not throughput.
//!
//! On a long path, a [`Floor`] keeps random loss from closing the window.
//!
//! [`Limit`] is pure: time and acknowledgements are passed in. Pacing is left to quinn.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

use super::floor::{Floor, LATE_ROUNDS, LONG_PATH};
use super::large::{self, LargePackets, Suitability};

/// The queue that bulk may build while only messages wait behind it: sender and receiver may be off
/// the processor for this long without the link becoming idle.
const PATIENT: Duration = Duration::from_millis(4);
/// The same while a vCPU may wait for a page.
const URGENT: Duration = Duration::from_millis(1);

/// On a long path, a queue of this part of its round trip does no harm either.
const PART_OF_ROUND_TRIP: u32 = 8;

/// The least time over which a rate is measured. It is also at least one round trip.
const MEASURED: Duration = Duration::from_millis(10);
/// How long the best rate is remembered: between one and two times this.
const MEMORY: Duration = Duration::from_millis(500);
/// How long the round trip is watched before a long queue counts as built by other traffic: at
/// least this time, and at least this many round trips of an empty path, because a queue of our own
/// needs some to become shorter.
const LOOK: Duration = Duration::from_millis(100);
const LOOK_ROUND_TRIPS: u32 = 8;
/// The fewest acknowledgements for a check to be conclusive.
const LOOK_SAMPLES: u32 = 10;
/// How long the controller is plain Cubic after that, at first. The time doubles each time, at most this
/// many times.
const FIRST_CONTEST: Duration = Duration::from_secs(1);
const MOST_DOUBLINGS: u32 = 5;
/// The number of bytes that must be acknowledged for one more byte in flight, while the queue is
/// shorter than the bound.
const GROWTH: u64 = 4;
/// On a path that holds fewer bytes, a queue grows too fast to wait for several round trips.
const SMALL_WINDOW: f64 = 64e3;
/// The least data in flight, in datagrams: QUIC's initial window.
const LEAST_DATAGRAMS: u64 = 10;

/// How long a queue the connections of a link may build; the owner of the link can change it at any
/// time.
#[derive(Debug)]
pub(super) struct QueueBound(AtomicU64);

impl Default for QueueBound {
    fn default() -> Self {
        Self(AtomicU64::new(PATIENT.as_nanos() as u64))
    }
}

impl QueueBound {
    /// Shortens the queue from now on: a vCPU may wait for data behind bulk.
    pub(super) fn make_urgent(&self) {
        self.0.store(URGENT.as_nanos() as u64, Ordering::Relaxed);
    }

    fn time(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }
}

/// Bytes acknowledged since a time.
#[derive(Clone, Copy, Debug)]
struct Measuring {
    since: Instant,
    bytes: u64,
}

/// The shortest round trip since a time.
#[derive(Clone, Copy, Debug)]
struct Look {
    since: Instant,
    shortest: Duration,
    samples: u32,
}

/// Computes how much data may be in flight for the queue to stay within a bound. Pure.
#[derive(Clone, Debug, Default)]
struct Limit {
    shortest: Option<Duration>,
    measuring: Option<Measuring>,
    /// The best rates of the current and the previous period of [`MEMORY`], bytes per second.
    best: [f64; 2],
    best_since: Option<Instant>,
    /// The most bytes in flight; `None` as long as the queue was never too long.
    cap: Option<u64>,
    /// Since when every acknowledgement has shown a queue that is too long.
    late_since: Option<Instant>,
    look: Option<Look>,
    contested_until: Option<Instant>,
    contests: u32,
}

impl Limit {
    /// Takes an acknowledgement of `bytes` after `round_trip`; `busy` says whether there was always
    /// something to send. Returns whether the queue is short enough to allow more data in flight.
    fn arrived(
        &mut self,
        now: Instant,
        (bytes, busy): (u64, bool),
        round_trip: Duration,
        bound: Duration,
    ) -> bool {
        let shortest = self.shortest.map_or(round_trip, |s| s.min(round_trip));
        self.shortest = Some(shortest);
        self.measure(now, bytes, round_trip);
        if self.is_contested(now) {
            return true;
        }
        let bound = bound.max(shortest / PART_OF_ROUND_TRIP);
        let within = shortest + bound;
        if busy {
            self.look(now, round_trip, within + bound * 2);
            if self.contested_until.is_some() {
                return true;
            }
        }
        self.late_since = (round_trip > within).then(|| self.late_since.unwrap_or(now));
        if let Some(since) = self.late_since {
            // A busy host delays some acknowledgements, a queue all of them. A long path takes long to recover from a mistake.
            let rate = self.best[0].max(self.best[1]);
            let tolerance = match self.cap {
                _ if shortest < LONG_PATH => Duration::ZERO,
                _ if rate * shortest.as_secs_f64() > SMALL_WINDOW => shortest * LATE_ROUNDS,
                None => bound,
                Some(_) => Duration::ZERO,
            };
            if busy && now >= since + tolerance && rate > 0.0 {
                self.cap = Some((rate * within.as_secs_f64()) as u64);
            }
        } else if round_trip < shortest + bound / 2 {
            self.cap = self.cap.map(|cap| cap + bytes / GROWTH);
        }
        round_trip <= within + bound
    }

    fn measure(&mut self, now: Instant, bytes: u64, round_trip: Duration) {
        let Some(measuring) = &mut self.measuring else {
            // The first acknowledgement is for bytes that were sent before the measurement.
            let (since, bytes) = (now, 0);
            self.measuring = Some(Measuring { since, bytes });
            return;
        };
        measuring.bytes += bytes;
        let elapsed = now.saturating_duration_since(measuring.since);
        if elapsed < MEASURED.max(round_trip) {
            return;
        }
        let rate = measuring.bytes as f64 / elapsed.as_secs_f64();
        let (since, bytes) = (now, 0);
        self.measuring = Some(Measuring { since, bytes });
        let since = *self.best_since.get_or_insert(now);
        if now.saturating_duration_since(since) >= MEMORY {
            self.best = [0.0, self.best[0]];
            self.best_since = Some(now);
        }
        self.best[0] = self.best[0].max(rate);
    }

    /// Whether other traffic fills the queue, as far as is known.
    fn is_contested(&mut self, now: Instant) -> bool {
        let is_over = self.contested_until.is_none_or(|until| now >= until);
        if is_over {
            self.contested_until = None;
        }
        !is_over
    }

    /// Checks whether the queue becomes short when little of our data is in flight.
    fn look(&mut self, now: Instant, round_trip: Duration, ours: Duration) {
        let look = self.look.get_or_insert(Look {
            since: now,
            shortest: round_trip,
            samples: 0,
        });
        look.shortest = look.shortest.min(round_trip);
        look.samples += 1;
        let enough = LOOK.max(self.shortest.unwrap_or_default() * LOOK_ROUND_TRIPS);
        if now.saturating_duration_since(look.since) < enough {
            return;
        }
        let is_long = look.shortest > ours;
        let says_something = look.samples >= LOOK_SAMPLES;
        self.look = None;
        if !says_something {
            return;
        }
        if is_long && self.cap.is_some() {
            let contest = FIRST_CONTEST * 2u32.saturating_pow(self.contests);
            self.contests = (self.contests + 1).min(MOST_DOUBLINGS);
            self.contested_until = Some(now + contest);
            self.cap = None;
        } else if !is_long {
            self.contests = 0;
        }
    }
}

/// The congestion controller of one connection.
#[derive(Clone)]
struct Shallow {
    cubic: Cubic,
    floor: Floor,
    limit: Limit,
    bound: Arc<QueueBound>,
    mtu: u64,
    /// `Some` while the connection makes large packets.
    large: Option<(Arc<LargePackets>, Suitability)>,
    /// When it gave them up. Their loss says nothing about congestion.
    large_until: Option<Instant>,
}

impl Shallow {
    fn judge_path(&mut self, record: impl FnOnce(&mut Suitability)) {
        if let Some((large, path)) = &mut self.large {
            record(path);
            if let Some(reason) = path.objection() {
                large.disable(reason);
            }
        }
    }

    fn limit(&self) -> u64 {
        let cap = self.limit.cap.unwrap_or(u64::MAX);
        cap.max(LEAST_DATAGRAMS * self.mtu)
    }
}

impl Controller for Shallow {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        let round_trip = now.saturating_duration_since(sent);
        self.judge_path(|path| path.acknowledged(bytes, round_trip.saturating_sub(rtt.min())));
        self.floor.acknowledged(now, sent, bytes, rtt.min());
        let what = (bytes, !app_limited);
        let may_grow = self.limit.arrived(now, what, round_trip, self.bound.time());
        // A window of twice the limit is enough to start from when the limit rises.
        if may_grow && self.cubic.window() / 2 <= self.limit() {
            self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        }
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
        self.cubic
            .on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        if self.large_until.is_some_and(|until| sent <= until) {
            return;
        }
        self.judge_path(|path| path.lost(lost_bytes));
        // A large packet or two are usually lost with a single fragment. If that is frequent, the connection gives them up.
        let dropped = match self.large {
            Some(_) if lost_bytes <= 2 * u64::from(large::PACKET_BYTES) => lost_bytes.min(self.mtu),
            _ => lost_bytes,
        };
        match is_persistent_congestion {
            true => self.floor = Floor::default(),
            false => self.floor.lost(now, sent, dropped, self.mtu),
        }
        self.cubic
            .on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        if let Some((large, _)) = self.large.take() {
            large.disable("large packets do not arrive");
            self.large_until = Some(Instant::now());
            self.cubic = Cubic::new(Arc::default(), Instant::now(), new_mtu);
            self.floor = Floor::default();
        }
        self.mtu = new_mtu.into();
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        let window = self
            .cubic
            .window()
            .max(self.floor.bytes())
            .min(self.limit());
        self.large
            .as_ref()
            .map_or(window, |(_, path)| path.window(window))
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.cubic.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// Creates the controllers for the connections of a link.
#[derive(Clone, Debug)]
pub(super) struct ShallowConfig {
    pub(super) bound: Arc<QueueBound>,
    pub(super) large: Option<Arc<LargePackets>>,
}

fn cubic_for_large(now: Instant, datagram_bytes: u16) -> Cubic {
    let mut config = CubicConfig::default();
    config.initial_window(large::MIN_WINDOW);
    Cubic::new(Arc::new(config), now, datagram_bytes)
}

impl ControllerFactory for ShallowConfig {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        // Cubic counts in datagrams, not in large packets, so that it takes no more of a shared link than TCP does.
        let (cubic, mtu) = match &self.large {
            Some(large) => (
                cubic_for_large(now, large.datagram_bytes),
                large.datagram_bytes,
            ),
            None => (Cubic::new(Arc::default(), now, current_mtu), current_mtu),
        };
        Box::new(Shallow {
            cubic,
            floor: Floor::default(),
            large: self
                .large
                .clone()
                .map(|large| (large, Suitability::default())),
            large_until: None,
            limit: Limit::default(),
            bound: self.bound.clone(),
            mtu: mtu.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const DATAGRAM: u64 = 1500;

    /// The capacity of the link's buffer.
    const BUFFER: Duration = Duration::from_millis(50);

    /// A sender that doubles its data in flight for as long as it may, and reduces it by a third
    /// when the buffer is full.
    struct Path {
        limit: Limit,
        window: u64,
        now: Instant,
        rate: f64,
        empty: Duration,
        /// The queue that other traffic has built.
        others: Duration,
        /// For each datagram in flight, when it was sent and when it left the queue.
        under_way: VecDeque<(Instant, Instant)>,
        idle_at: Instant,
    }

    impl Path {
        fn new(rate: f64, empty: Duration) -> Self {
            let now = Instant::now();
            Self {
                limit: Limit::default(),
                window: 10 * DATAGRAM,
                now,
                rate,
                empty,
                others: Duration::ZERO,
                under_way: VecDeque::new(),
                idle_at: now,
            }
        }

        /// Lets `time` pass; returns the rate of arrival in bytes per second, and the longest
        /// queue.
        fn run(&mut self, time: Duration, bound: Duration) -> (f64, Duration) {
            let (until, mut arrived) = (self.now + time, 0);
            let mut longest = Duration::ZERO;
            while self.now < until {
                while self.under_way.len() as u64 * DATAGRAM < self.window {
                    let left = self.idle_at.max(self.now)
                        + Duration::from_secs_f64(DATAGRAM as f64 / self.rate);
                    if left - self.now > BUFFER {
                        self.window = self.under_way.len() as u64 * DATAGRAM * 2 / 3;
                        break;
                    }
                    longest = longest.max(left - self.now);
                    self.under_way.push_back((self.now, left));
                    self.idle_at = left;
                }
                let (sent, left) = self.under_way.pop_front().unwrap();
                self.now = left + self.empty + self.others;
                arrived += DATAGRAM;
                let what = (DATAGRAM, true);
                let round_trip = self.now - sent;
                if self.limit.arrived(self.now, what, round_trip, bound) {
                    self.window += DATAGRAM;
                }
                let cap = self.limit.cap.unwrap_or(u64::MAX);
                self.window = self.window.min(cap.max(10 * DATAGRAM));
            }
            (arrived as f64 / time.as_secs_f64(), longest)
        }
    }

    #[test]
    fn the_queue_gets_short_and_the_link_stays_busy_on_any_path() {
        for rate in [12.5e6, 125e6, 1.25e9] {
            for empty_us in [200, 5_000, 50_000] {
                let empty = Duration::from_micros(empty_us);
                let mut path = Path::new(rate, empty);
                path.run(Duration::from_secs(1), PATIENT);
                for bound in [PATIENT, URGENT] {
                    path.run(empty * 4 + Duration::from_millis(50), bound);
                    let (reached, longest) = path.run(Duration::from_secs(2), bound);
                    // On the slowest link, the least data in flight already makes a longer queue.
                    let least = Duration::from_secs_f64((10 * DATAGRAM) as f64 / rate);
                    let on = format!("{rate} B/s, {empty:?}, {bound:?}: {reached}, {longest:?}");
                    assert!(longest <= bound.max(empty / 8) * 3 + least, "{on}");
                    assert!(reached >= rate * 0.95, "{on}");
                }
            }
        }
    }

    #[test]
    fn a_long_path_is_filled_nearly_as_fast_as_without_a_bound() {
        let reached = |bound| {
            let mut path = Path::new(125e6, Duration::from_millis(50));
            path.run(Duration::from_secs(2), bound).0
        };
        let (bounded, unbounded) = (reached(PATIENT), reached(Duration::from_secs(1)));
        assert!(bounded >= unbounded * 0.8, "{bounded} of {unbounded}");
    }

    #[test]
    fn a_queue_of_others_is_no_reason_to_starve() {
        let mut path = Path::new(125e6, Duration::from_micros(200));
        path.run(Duration::from_secs(1), URGENT);
        assert!(path.limit.cap.is_some());
        path.others = Duration::from_millis(10);
        path.run(Duration::from_millis(300), URGENT);
        assert!(path.limit.contested_until.is_some() && path.limit.cap.is_none());
        // The other traffic has ended: after a second the controller checks again, and soon the
        // queue is short.
        path.others = Duration::ZERO;
        path.run(Duration::from_millis(1200), URGENT);
        let (reached, longest) = path.run(Duration::from_secs(1), URGENT);
        assert!(path.limit.contested_until.is_none());
        assert!(longest <= URGENT * 3, "{longest:?}");
        assert!(reached >= 125e6 * 0.95, "{reached}");
    }

    #[test]
    fn the_loss_of_abandoned_large_packets_does_not_end_slow_start() {
        let (sent, large) = (Instant::now(), Some(Arc::new(LargePackets::new(1472))));
        let config = Arc::new(ShallowConfig {
            bound: Arc::default(),
            large,
        });
        let mut controller = config.build(sent, large::PACKET_BYTES);
        // quinn reports the black hole first, and then the loss that revealed it.
        controller.on_mtu_update(1200);
        controller.on_congestion_event(Instant::now(), sent, false, 1 << 20);
        assert_eq!(controller.metrics().ssthresh, Some(u64::MAX));
    }

    #[test]
    fn who_says_little_is_not_limited_by_what_he_says() {
        let mut limit = Limit::default();
        let mut now = Instant::now();
        for _ in 0..1000 {
            now += Duration::from_millis(3);
            // A delayed acknowledgement.
            limit.arrived(now, (100, false), Duration::from_millis(25), URGENT);
        }
        limit.arrived(now, (100, false), Duration::from_micros(200), URGENT);
        assert_eq!((limit.cap, limit.contested_until), (None, None));
    }
}
