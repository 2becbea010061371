//! The convergence policy: after each round it decides whether to copy on, throttle the guest, switch,
//! or give up. It uses only what the rounds measured.
//!
//! The predicted blackout of a switch is its fixed cost plus the time to send the dirty pages at the
//! measured link rate. Once the prediction is within the limit, rounds go on only while the next one
//! shortens the blackout noticeably and costs little: it halves the dirty pages, or leaves out a good
//! part of them while the migration as a whole takes hardly longer. So the switch comes at the minimum,
//! not on a timer. Above the limit rounds go on while the dirty pages shrink. After
//! [`PATIENCE`] rounds without progress, hybrid changes to post-copy and pre-copy takes the next
//! throttle step. Hybrid changes at once when the guest wrote as much during a round as the round
//! sent. If that was the first round, a short one tries first what pages cost when they are sent again.
//!
//! # Refused
//! A configured link rate: only measured rates count. A switch whose predicted blackout is above the
//! limit, unless the user chose [`TimeoutAction::Pause`].

use std::time::Duration;

use godwit_proto::migrate::{Mode, TimeoutAction};

use crate::options::Options;
use crate::ports::PAGE_BYTES;

/// Rounds without progress after which the policy changes to post-copy or throttles the guest.
pub const PATIENCE: u32 = 2;
/// A round makes progress if the dirty pages it leaves are below this part of the fewest that any
/// earlier round left.
const PROGRESS: f64 = 0.9;
/// If this part of what a round sent is dirty again, or more, the next round would fare no better. Hybrid
/// then gains nothing from another round: its pages would be sent again after the switch.
const HOPELESS: f64 = 0.95;
/// A round that only tries what pages cost the second time takes one part in this many of the time so far,
/// and at least [`LEAST_TRIAL`].
const TRIAL: u32 = 16;
const LEAST_TRIAL: Duration = Duration::from_millis(50);
/// Within the limit, a round that leaves more than this part of the dirty pages is not worth its time.
const SHORTENS: f64 = 0.75;
/// Rounds within the limit that do not halve the dirty pages may lengthen the migration by one part in this
/// many.
const LENGTHENS: f64 = 8.0;
/// The most further rounds after the first whose predicted blackout is within the limit.
const MAX_POLISH: u32 = 4;
/// Rounds after which a migration counts as timed out, however short they were.
pub const MAX_ROUNDS: u32 = 1000;
/// A round with fewer bytes than this measures the round trip, not the link rate.
const MEASURABLE_BYTES: u64 = 256 << 10;
/// The least that a page is assumed to cost on the wire, in bytes: the last pages are not free
/// because earlier ones compressed well.
const MIN_PAGE_BYTES: f64 = 64.0;

/// The measurements of a round.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RoundFacts {
    /// The round, from 1.
    pub round: u32,
    /// Pages sent, of any kind.
    pub pages: u64,
    /// Of those, pages that were neither zero nor unchanged.
    pub content_pages: u64,
    /// Bytes on the wire.
    pub wire_bytes: u64,
    /// From the first page to the acknowledgement of the last.
    pub duration: Duration,
    /// Dirty pages at the end of the round.
    pub dirty_pages: u64,
    /// Of those, pages written during the round; the others were left out of it.
    pub written_pages: u64,
    /// Blackout of a switch without its last pages.
    pub switch_cost: Duration,
    /// Time since the migration began.
    pub elapsed: Duration,
}

/// What the source does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Another round, with this throttle in percent.
    Continue(u8),
    /// Pause the guest and send the last pages.
    Switch,
    /// Pause the guest, let the target run it, and send the pages afterwards.
    PostCopy,
    /// The timeout has expired; the guest stays at the source.
    GiveUp,
}

/// The reason for a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reason {
    /// The dirty pages become fewer.
    Converging,
    /// The blackout is within the limit, and another round makes it clearly shorter.
    WorthAnotherRound,
    /// The blackout is within the limit, and another round would not make it clearly shorter.
    AtMinimum,
    /// The guest writes as fast as the link takes pages, but not yet for [`PATIENCE`] rounds.
    Stalled,
    /// The guest has written that fast for [`PATIENCE`] rounds: vCPUs are throttled.
    Throttled,
    /// The guest writes that fast even at the highest throttle.
    ThrottledToTheLimit,
    /// The guest writes that fast and the mode is hybrid: memory follows in post-copy.
    CannotConverge,
    /// The timeout has expired.
    TimeUp,
}

/// A decision with its reason and the values it was made from.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Choice {
    /// The decision.
    pub decision: Decision,
    /// The reason.
    pub reason: Reason,
    /// What follows from the measurements.
    pub outlook: Outlook,
}

/// What follows from the measurements of the rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Outlook {
    /// Predicted blackout of a switch now.
    pub predicted_downtime: Duration,
    /// Measured link rate, bytes a second.
    pub link_rate: f64,
    /// Pages a second that the guest writes.
    pub dirty_rate: f64,
    /// Time until the guest runs at the target if nothing changes; `None` if it never will.
    pub estimate: Option<Duration>,
}

/// The policy's state: what earlier rounds measured.
#[derive(Clone, Debug)]
pub struct Policy {
    mode: Mode,
    limit: Duration,
    timeout: Duration,
    action: TimeoutAction,
    throttle: crate::options::Throttle,
    throttled: u8,
    link_rate: Option<f64>,
    page_bytes: f64,
    least: u64,
    stalls: u32,
    polished: u32,
    /// By how many seconds the rounds within the limit lengthen the migration.
    longer: f64,
    trial: Option<Duration>,
}

impl Policy {
    /// The state before the first round.
    pub fn new(options: &Options) -> Self {
        Self {
            mode: options.mode,
            limit: options.downtime_limit,
            timeout: options.timeout,
            action: options.timeout_action,
            throttle: options.throttle,
            throttled: 0,
            link_rate: None,
            page_bytes: PAGE_BYTES as f64,
            least: u64::MAX,
            stalls: 0,
            polished: 0,
            longer: 0.0,
            trial: None,
        }
    }

    /// The time after which the next round is to be cut short, if it is only a trial.
    pub fn trial(&self) -> Option<Duration> {
        self.trial
    }

    /// Takes the measurements of a finished round and decides what comes next.
    pub fn choose(&mut self, facts: &RoundFacts) -> Choice {
        self.learn(facts);
        let transfer = facts.dirty_pages as f64 * self.page_bytes / self.rate();
        let outlook = self.expect(facts, transfer);
        let downtime = outlook.predicted_downtime;
        let rewritten = self.rewritten(outlook.dirty_rate);
        let (decision, reason) = self.decide(facts, downtime, transfer, rewritten);
        Choice {
            decision,
            reason,
            outlook,
        }
    }

    /// What follows from a round that is still being sent. `facts` are as if it ended now: pages that are left of it count
    /// as dirty.
    pub fn outlook(&self, facts: &RoundFacts) -> Outlook {
        let mut policy = self.clone();
        policy.learn(facts);
        // What is left costs as much as what was sent, zero pages included. What was written has content.
        let left = facts.dirty_pages.saturating_sub(facts.written_pages) as f64;
        let left = left * facts.wire_bytes as f64 / facts.pages.max(1) as f64;
        let written = facts.written_pages as f64 * policy.page_bytes;
        policy.expect(facts, (left + written) / policy.rate())
    }

    /// `transfer` is how many seconds the dirty pages take.
    fn expect(&self, facts: &RoundFacts, transfer: f64) -> Outlook {
        let seconds = facts.duration.as_secs_f64().max(1e-6);
        let dirty_rate = facts.written_pages as f64 / seconds;
        let downtime = facts.switch_cost + seconds_bounded(transfer);
        Outlook {
            predicted_downtime: downtime,
            link_rate: self.rate(),
            dirty_rate,
            estimate: self.estimate(facts, transfer, self.rewritten(dirty_rate), downtime),
        }
    }

    fn rate(&self) -> f64 {
        self.link_rate.unwrap_or(1.0)
    }

    /// The part of the pages sent next that will be dirty again when they have been sent.
    fn rewritten(&self, dirty_rate: f64) -> f64 {
        dirty_rate * self.page_bytes / self.rate()
    }

    fn learn(&mut self, facts: &RoundFacts) {
        let seconds = facts.duration.as_secs_f64().max(1e-6);
        // A round of a few pages measures the round trip, not the link.
        if facts.wire_bytes >= MEASURABLE_BYTES || self.link_rate.is_none() {
            let measured = (facts.wire_bytes as f64 / seconds).max(1.0);
            self.link_rate = Some(
                self.link_rate
                    .map_or(measured, |old| (old + measured) / 2.0),
            );
        }
        if facts.content_pages > 0 {
            let measured = facts.wire_bytes as f64 / facts.content_pages as f64;
            self.page_bytes = measured.clamp(MIN_PAGE_BYTES, PAGE_BYTES as f64 * 1.1);
        }
    }

    fn decide(
        &mut self,
        facts: &RoundFacts,
        downtime: Duration,
        transfer: f64,
        rewritten: f64,
    ) -> (Decision, Reason) {
        let progress = (facts.dirty_pages as f64) < PROGRESS * self.least as f64;
        self.least = self.least.min(facts.dirty_pages);
        let was_trial = self.trial.take().is_some();
        if downtime <= self.limit {
            let worth = transfer > facts.switch_cost.as_secs_f64() / 4.0;
            // The dirty pages have to be sent anyway; those that are written meanwhile come on top.
            let longer = self.longer + transfer * rewritten;
            let cheap = rewritten < 0.5
                || rewritten < SHORTENS && longer * LENGTHENS < facts.elapsed.as_secs_f64();
            if cheap && worth && self.polished < MAX_POLISH {
                self.polished += 1;
                self.longer = longer;
                return (
                    Decision::Continue(self.throttled),
                    Reason::WorthAnotherRound,
                );
            }
            return (Decision::Switch, Reason::AtMinimum);
        }
        if facts.elapsed >= self.timeout || facts.round >= MAX_ROUNDS {
            return (self.time_up(), Reason::TimeUp);
        }
        if self.mode == Mode::Hybrid && rewritten >= HOPELESS {
            if facts.round > 1 {
                return (Decision::PostCopy, Reason::CannotConverge);
            }
            // The first round only measures pages that are sent for the first time; sent again, they may
            // cost next to nothing.
            self.trial = Some((facts.elapsed / TRIAL).max(LEAST_TRIAL));
            return (Decision::Continue(self.throttled), Reason::Stalled);
        }
        if was_trial {
            return (Decision::Continue(self.throttled), Reason::Converging);
        }
        // The first round copies all memory: its dirty pages are no measure of convergence, only
        // its rates are.
        if progress && rewritten < 1.0 {
            self.stalls = 0;
            return (Decision::Continue(self.throttled), Reason::Converging);
        }
        self.stalls += 1;
        if self.stalls < PATIENCE {
            return (Decision::Continue(self.throttled), Reason::Stalled);
        }
        if self.mode == Mode::Hybrid {
            return (Decision::PostCopy, Reason::CannotConverge);
        }
        self.stalls = 0;
        let next = match self.throttled {
            0 => self.throttle.start,
            now => now.saturating_add(self.throttle.step),
        };
        let next = next.min(self.throttle.max);
        if next == self.throttled {
            return (Decision::Continue(next), Reason::ThrottledToTheLimit);
        }
        // A throttled guest leaves fewer dirty pages: measure progress from here.
        self.least = facts.dirty_pages;
        self.throttled = next;
        (Decision::Continue(next), Reason::Throttled)
    }

    /// Gives up post-copy, because the target cannot do it. Returns `false` if the user's options
    /// require it.
    pub fn does_without_post_copy(&mut self) -> bool {
        if self.mode == Mode::Hybrid {
            self.mode = Mode::PreCopy;
        }
        self.mode != Mode::PostCopy && self.action != TimeoutAction::PostCopy
    }

    /// The user's choice for when the timeout expires.
    pub fn time_up(&self) -> Decision {
        match self.action {
            TimeoutAction::Cancel => Decision::GiveUp,
            TimeoutAction::PostCopy => Decision::PostCopy,
            TimeoutAction::Pause => Decision::Switch,
        }
    }

    /// The total time of the rounds to come, each `rewritten` times as long as the one before,
    /// until the last pages fit the limit.
    fn estimate(
        &self,
        facts: &RoundFacts,
        transfer: f64,
        rewritten: f64,
        downtime: Duration,
    ) -> Option<Duration> {
        if downtime <= self.limit {
            return Some(downtime);
        }
        if rewritten >= 1.0 {
            // Hybrid lets the memory follow the guest if the next round fares no better.
            let next = seconds_bounded(transfer) + facts.switch_cost;
            return (self.mode == Mode::Hybrid).then_some(next);
        }
        let budget = self.limit.saturating_sub(facts.switch_cost).as_secs_f64();
        let (mut total, mut round) = (0.0, transfer);
        for _ in 0..MAX_ROUNDS {
            if round <= budget {
                return Some(seconds_bounded(total + round) + facts.switch_cost);
            }
            total += round;
            round *= rewritten;
        }
        None
    }
}

/// A `Duration` of at most a day, so that no rate overflows it.
fn seconds_bounded(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds.clamp(0.0, 86_400.0))
}

/// The remaining time as shown to the user: it never grows.
///
/// When the estimate grows, the shown time stands still until the estimate has come down to it, and
/// [`Eta::is_late`] is true meanwhile.
#[derive(Clone, Debug, Default)]
pub struct Eta {
    /// The time that was shown last.
    shown: Option<Duration>,
    late: bool,
}

impl Eta {
    /// Takes a new estimate and returns the time to show.
    pub fn update(&mut self, estimate: Option<Duration>) -> Option<Duration> {
        self.late = self
            .shown
            .is_some_and(|shown| estimate.is_none_or(|new| new > shown));
        if let Some(new) = estimate {
            self.shown = Some(self.shown.map_or(new, |shown| shown.min(new)));
        }
        self.shown
    }

    /// Whether the last estimate was longer than the shown time.
    pub fn is_late(&self) -> bool {
        self.late
    }
}

#[cfg(test)]
mod tests;
