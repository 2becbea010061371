//! The rules of both ends of a checkpoint stream (`docs/spec/standby.md`).
//!
//! Output leaves a [`Primary`] only when its [`Follower`] has a later checkpoint, or can never take over. A follower acknowledges
//! nothing once it has asked to take over. Neither rule depends on time: timeouts only decide when an end gives up.
//!
//! Every `now` is the time since any fixed moment, by the monotonic clock of that end.

use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::StandbyPhase;

/// The shortest time from one checkpoint's beginning to the next.
pub const MIN_INTERVAL: Duration = Duration::from_millis(5);
/// The time between checkpoints while nothing waits for one.
pub const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// How long a checkpoint may take, unless the standby's timeout is longer.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// The silence that is tolerated while nothing depends on the other end.
pub const SEEDING_TIMEOUT: Duration = Duration::from_secs(10);

/// How often each end sends a heartbeat and calls `tick`, at least.
#[must_use]
pub fn heartbeat_interval(timeout: Duration) -> Duration {
    timeout / 8
}

/// Why a primary ends its stream to make the standby take over (SBY-16).
#[must_use]
pub fn switchover_reason() -> CodedError {
    CodedError::new(
        ErrorCode::NodeNotReady,
        "the VM was to switch over for a drain or a shutdown of its host",
    )
}

/// Whether a primary in this phase has ended its stream with the [`switchover_reason`].
#[must_use]
pub fn is_switching_over(phase: &StandbyPhase) -> bool {
    matches!(phase, StandbyPhase::Ended(Some(error)) if error.code() == ErrorCode::NodeNotReady)
}

/// The end that runs the VM. It has at most one checkpoint in flight, and is discarded at a release.
#[derive(Clone, Debug)]
pub struct Primary {
    watch: Watch,
    phase: StandbyPhase,
    acknowledged: u64,
    in_flight: Option<InFlight>,
    last_begun: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    mark: u64,
    waited: Duration,
}

impl Primary {
    /// A primary that begins to copy its memory.
    #[must_use]
    pub fn new(timeout: Duration, now: Duration) -> Self {
        Self {
            watch: Watch::new(timeout, now),
            phase: StandbyPhase::Seeding,
            acknowledged: 0,
            in_flight: None,
            last_begun: None,
        }
    }

    /// What to report to the node.
    #[must_use]
    pub fn phase(&self) -> StandbyPhase {
        self.phase.clone()
    }

    /// Whether it has given up. It then says goodbye, and closes the stream.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        matches!(self.phase, StandbyPhase::Ended(_))
    }

    /// Whether it may stop holding output without a release: it has ended before its standby could be armed.
    #[must_use]
    pub fn may_open(&self) -> bool {
        self.has_ended() && self.acknowledged == 0
    }

    /// The number of the checkpoint that is in flight, or else of the next one. The first is 1.
    #[must_use]
    pub fn checkpoint(&self) -> u64 {
        self.acknowledged + 1
    }

    /// The time until the next checkpoint, which is urgent if output waits or a buffer fills. `None` while one is in flight, and
    /// after the end.
    #[must_use]
    pub fn due_in(&self, now: Duration, is_urgent: bool) -> Option<Duration> {
        let interval = if is_urgent {
            MIN_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        let due = self.last_begun.map_or(now, |begun| begun + interval);
        (self.in_flight.is_none() && !self.has_ended()).then(|| due.saturating_sub(now))
    }

    /// The checkpoint that was due is taken, with the output up to `mark`. Returns its number. Output must be held from before
    /// the first one.
    pub fn begin(&mut self, now: Duration, mark: u64) -> u64 {
        self.last_begun = Some(now);
        self.in_flight.get_or_insert(InFlight {
            mark,
            waited: Duration::ZERO,
        });
        self.checkpoint()
    }

    /// Any message has arrived from the standby.
    pub fn heard(&mut self) {
        self.watch.silence = Duration::ZERO;
    }

    /// The standby has acknowledged `checkpoint`. Returns the mark up to which output may leave.
    pub fn acknowledge(&mut self, checkpoint: u64) -> Option<u64> {
        self.heard();
        if self.in_flight.is_none() || checkpoint != self.checkpoint() {
            self.end(Some(failure(format!(
                "the standby acknowledged checkpoint {checkpoint}, which was not in flight"
            ))));
        }
        if self.has_ended() {
            return None;
        }
        self.acknowledged = checkpoint;
        self.phase = StandbyPhase::Protected;
        self.in_flight.take().map(|taken| taken.mark)
    }

    /// Checks the timeouts.
    pub fn tick(&mut self, now: Duration) {
        let elapsed = self.watch.advance(now);
        let waited = self.in_flight.as_mut().map(|taken| {
            taken.waited += elapsed;
            taken.waited
        });
        let limit = PROGRESS_TIMEOUT.max(self.watch.timeout);
        if let Some(error) = self.watch.expired("standby", self.acknowledged) {
            self.end(Some(error));
        } else if waited.is_some_and(|waited| waited >= limit) {
            self.end(Some(failure(format!(
                "a checkpoint took more than {} ms; check the disks and the link between the nodes, and the VM's dirty rate",
                limit.as_millis()
            ))));
        }
    }

    /// Gives up; without an error if that is planned. The first reason is kept.
    pub fn end(&mut self, error: Option<CodedError>) {
        if !self.has_ended() {
            self.phase = StandbyPhase::Ended(error);
        }
    }
}

/// The standby's end.
#[derive(Clone, Debug)]
pub struct Follower {
    watch: Watch,
    phase: StandbyPhase,
    /// The checkpoint that its memory has, or is being changed to.
    accepted: u64,
}

impl Follower {
    /// A standby that listens with `token`.
    #[must_use]
    pub fn new(token: String, timeout: Duration, now: Duration) -> Self {
        Self {
            watch: Watch::new(timeout, now),
            phase: StandbyPhase::Following(token),
            accepted: 0,
        }
    }

    /// What to report to the node.
    #[must_use]
    pub fn phase(&self) -> StandbyPhase {
        self.phase.clone()
    }

    /// Whether it still receives, and sends heartbeats. Once false, it stays so.
    #[must_use]
    pub fn is_following(&self) -> bool {
        matches!(self.phase, StandbyPhase::Following(_))
    }

    /// The checkpoint to resume when the takeover is committed. Without one, the process must fail.
    #[must_use]
    pub fn takeover(&self) -> Option<u64> {
        match self.phase {
            StandbyPhase::WantsTakeover(checkpoint) => Some(checkpoint),
            _ => None,
        }
    }

    /// Any message has arrived from the primary.
    pub fn heard(&mut self) {
        self.watch.silence = Duration::ZERO;
    }

    /// All of `checkpoint` is buffered. If this returns true, the caller applies and acknowledges it, or calls
    /// [`fail`](Self::fail). Otherwise it must do neither.
    #[must_use]
    pub fn accept(&mut self, checkpoint: u64) -> bool {
        self.heard();
        if !self.is_following() {
            return false;
        }
        if checkpoint != self.accepted + 1 {
            self.fail(failure(format!(
                "the primary sent checkpoint {checkpoint} after checkpoint {}",
                self.accepted
            )));
            return false;
        }
        self.accepted = checkpoint;
        true
    }

    /// Checks the timeout.
    pub fn tick(&mut self, now: Duration) {
        self.watch.advance(now);
        if let Some(error) = self.watch.expired("primary", self.accepted) {
            self.lose_primary(error);
        }
    }

    /// The stream has broken without a goodbye.
    pub fn lose_primary(&mut self, error: CodedError) {
        if self.is_following() {
            self.phase = match self.accepted {
                0 => StandbyPhase::Ended(Some(error)),
                checkpoint => StandbyPhase::WantsTakeover(checkpoint),
            };
        }
    }

    /// The primary has ended the stream on purpose. A request to take over remains, because it may be committed already.
    pub fn goodbye(&mut self, error: Option<CodedError>) {
        if self.is_following() {
            self.phase = StandbyPhase::Ended(error);
        }
    }

    /// Its copy of the VM is unusable.
    pub fn fail(&mut self, error: CodedError) {
        if !matches!(self.phase, StandbyPhase::Ended(_)) {
            self.phase = StandbyPhase::Ended(Some(error));
        }
    }
}

/// Measures the other end's silence, in time during which this end was able to listen.
#[derive(Clone, Copy, Debug)]
struct Watch {
    timeout: Duration,
    ticked: Duration,
    silence: Duration,
}

impl Watch {
    fn new(timeout: Duration, now: Duration) -> Self {
        Self {
            timeout,
            ticked: now,
            silence: Duration::ZERO,
        }
    }

    /// Returns the time that counts since the last call. A long gap means that this process was frozen, and has unread messages.
    fn advance(&mut self, now: Duration) -> Duration {
        let elapsed = now
            .saturating_sub(self.ticked)
            .min(2 * heartbeat_interval(self.timeout));
        self.ticked = self.ticked.max(now);
        self.silence += elapsed;
        elapsed
    }

    fn expired(&self, peer: &str, checkpoints: u64) -> Option<CodedError> {
        let limit = match checkpoints {
            0 => self.timeout.max(SEEDING_TIMEOUT),
            _ => self.timeout,
        };
        (self.silence >= limit).then(|| {
            failure(format!(
                "the {peer} was silent for {} ms; check its node's load and network",
                limit.as_millis()
            ))
        })
    }
}

fn failure(message: String) -> CodedError {
    CodedError::new(ErrorCode::LinkLost, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = ms(200);

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn protected() -> (Primary, Follower) {
        let mut primary = Primary::new(TIMEOUT, ms(0));
        let mut follower = Follower::new(String::new(), TIMEOUT, ms(0));
        assert!(follower.accept(primary.begin(ms(0), 7)));
        assert_eq!(primary.acknowledge(1), Some(7));
        (primary, follower)
    }

    #[test]
    fn checkpoints_are_paced_and_acknowledged_in_order() {
        let (mut primary, mut follower) = protected();
        assert_eq!(primary.due_in(ms(1), true), Some(ms(4)));
        assert_eq!(primary.due_in(ms(1), false), Some(ms(99)));
        assert_eq!(primary.begin(ms(5), 8), 2);
        assert_eq!(primary.due_in(ms(500), true), None);
        assert_eq!(
            (primary.acknowledge(3), primary.acknowledge(2)),
            (None, None)
        );
        assert!(primary.has_ended() && !primary.may_open());
        assert!(!follower.accept(3));
        assert!(matches!(follower.phase(), StandbyPhase::Ended(Some(_))));
    }

    #[test]
    fn an_end_that_was_frozen_listens_before_it_gives_up() {
        let (mut primary, mut follower) = protected();
        for now in (60_000..=60_150).step_by(25) {
            assert!(!primary.has_ended() && follower.is_following(), "{now}");
            primary.tick(ms(now));
            follower.tick(ms(now));
        }
        assert!(primary.has_ended());
        follower.goodbye(None);
        assert!(!follower.accept(2));
        assert_eq!(follower.takeover(), Some(1));
    }

    #[test]
    fn heartbeats_do_not_excuse_a_checkpoint_that_never_completes() {
        let (mut primary, mut follower) = protected();
        primary.begin(ms(0), 8);
        for now in (0..=2_000).step_by(25) {
            assert!(!primary.has_ended(), "{now}");
            primary.heard();
            primary.tick(ms(now));
        }
        assert!(primary.has_ended());
        follower.goodbye(None);
        follower.lose_primary(failure("closed".into()));
        assert_eq!(follower.phase(), StandbyPhase::Ended(None));
    }
}
