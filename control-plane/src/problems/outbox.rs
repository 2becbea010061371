//! Decides when one receiver is notified, and of what.
//!
//! The outbox has only timers. What was sent or is owed is in the state, so a new leader starts with an empty outbox and repeats nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_proto::api::ProblemKind as Kind;
use godwit_proto::cluster::{Alert, NotifyCommand, ProblemKey, Receiver};
use godwit_proto::id::NodeId;

use super::text::is_critical;
use super::{Episode, Problem};
use crate::state::State;

/// A message waits this long for related problems.
const GATHER_TIME: Duration = Duration::from_secs(3);
/// A problem is resolved once it is absent for this long, times four for each time that it has come back.
const FIRST_HOLD: Duration = Duration::from_secs(10);
const MAX_HOLD: Duration = Duration::from_secs(3600);
/// A problem that returns after a longer absence is a new one.
const FLAP_MEMORY: Duration = Duration::from_secs(2 * 3600);
/// After a burst of messages, one is sent in each interval.
const BURST: u32 = 20;
const INTERVAL: Duration = Duration::from_secs(300);
/// Critical problems have a second allowance, which warnings and resolutions cannot use up.
const CRITICAL_INTERVAL: Duration = Duration::from_secs(30);
const FIRST_RETRY: Duration = Duration::from_secs(5);
const MAX_RETRY: Duration = Duration::from_secs(120);

/// How long a problem must last, in all of its recent occurrences, to be sent. Routine work causes some of them briefly.
const fn delay(kind: Kind) -> Duration {
    Duration::from_secs(match kind {
        // With the time to notice it, an outage of 45 s is always sent.
        Kind::VmDown | Kind::VmStalled => 20,
        Kind::VolumeUnavailable
        | Kind::VmUnprotected
        | Kind::NoFailoverCapacity
        | Kind::VmOpen
        | Kind::PoolFailed
        | Kind::NetworkDegraded => 30,
        Kind::PoolUnavailable | Kind::NetworkDown | Kind::VmUnreachable => 10,
        Kind::DrainBlocked | Kind::ReceiverFailing | Kind::ClockSkew | Kind::RuleBroken => 60,
        Kind::VolumeDegraded | Kind::StandbyMissing => 300,
        _ => 0,
    })
}

/// How long a node waits before it reports that it has no quorum. That outlasts an election, and differs among nodes so that
/// the later ones can learn that the message was sent.
#[must_use]
pub fn quorum_delay(state: &State, node: NodeId) -> Duration {
    let before = state
        .nodes()
        .filter(|other| !other.id.is_worker() && other.id < node);
    Duration::from_secs(8 + 6 * before.take(20).count() as u64)
}

/// The content of one message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The new problems.
    pub raised: Vec<Problem>,
    /// The problems that have ended.
    pub resolved: Vec<Problem>,
}

impl Batch {
    /// The command that records its delivery.
    #[must_use]
    pub fn delivered(&self, receiver: &Receiver) -> NotifyCommand {
        NotifyCommand::Delivered {
            receiver: receiver.id,
            after: receiver.messages,
            raised: self.raised.iter().map(Problem::to_alert).collect(),
            resolved: self
                .resolved
                .iter()
                .map(|problem| problem.key.clone())
                .collect(),
        }
    }
}

/// The timers of one receiver. Times are those of a monotonic clock.
#[derive(Debug, Default)]
pub struct Outbox {
    tracked: BTreeMap<ProblemKey, Tracked>,
    due_since: Option<Duration>,
    failures: u32,
    retry_at: Duration,
    /// When a whole burst is allowed again.
    refilled_at: Duration,
    critical_refilled_at: Duration,
}

#[derive(Debug)]
struct Tracked {
    problem: Problem,
    stage: Stage,
    episode: Episode,
    absent_since: Option<Duration>,
    resolutions: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Watched,
    /// It is sent even if it ends before the receiver is reachable.
    Owed,
    Sent,
}

impl Tracked {
    fn new(problem: Problem) -> Self {
        Self {
            problem,
            stage: Stage::Watched,
            episode: Episode::default(),
            absent_since: None,
            resolutions: 0,
        }
    }

    fn absence(&self, now: Duration) -> Duration {
        now.saturating_sub(self.absent_since.unwrap_or(now))
    }

    fn hold(&self) -> Duration {
        FIRST_HOLD
            .saturating_mul(4_u32.saturating_pow(self.resolutions))
            .max(self.episode.quiet_time())
            .min(MAX_HOLD)
    }
}

impl Outbox {
    /// Takes the current problems and what the receiver was sent, and returns the message that is due. It is returned again
    /// until `sent` reflects it.
    pub fn poll(&mut self, now: Duration, problems: &[Problem], sent: &[Alert]) -> Option<Batch> {
        self.observe(now, problems, sent);
        let batch = self.pending(now);
        if batch == Batch::default() {
            self.due_since = None;
            return None;
        }
        let gathered_at = *self.due_since.get_or_insert(now) + GATHER_TIME;
        // Members of projects can cause other problems at will.
        let is_urgent = batch
            .raised
            .iter()
            .any(|one| one.key.kind == Kind::NodeLost);
        let has_critical = batch.raised.iter().any(|one| is_critical(one.key.kind));
        let is_allowed = is_urgent
            || self.refilled_at < now + INTERVAL * BURST
            || has_critical && self.critical_refilled_at < now + CRITICAL_INTERVAL * BURST;
        (is_allowed && now >= gathered_at.max(self.retry_at)).then_some(batch)
    }

    /// Takes over the problems that an earlier leader could not deliver.
    pub fn adopt(&mut self, owed: &[Alert]) {
        for alert in owed {
            self.track(alert).stage = Stage::Owed;
        }
    }

    /// The command that records the undelivered problems, if the state has others.
    #[must_use]
    pub fn record_owed(&self, now: Duration, receiver: &Receiver) -> Option<NotifyCommand> {
        let owed = Vec::from_iter(self.pending(now).raised.iter().map(Problem::to_alert));
        (self.failures > 0 && owed != receiver.owed).then_some(NotifyCommand::Owe(
            receiver.id,
            receiver.messages,
            owed,
        ))
    }

    /// The receiver has accepted a message.
    pub fn delivered(&mut self, now: Duration) {
        (self.failures, self.due_since) = (0, None);
        let (refilled_at, interval) = match self.refilled_at < now + INTERVAL * BURST {
            true => (&mut self.refilled_at, INTERVAL),
            false => (&mut self.critical_refilled_at, CRITICAL_INTERVAL),
        };
        *refilled_at = (*refilled_at).clamp(now, now + interval * BURST) + interval;
    }

    /// A delivery has failed.
    pub fn failed(&mut self, now: Duration) {
        self.retry_at = now
            + FIRST_RETRY
                .saturating_mul(2_u32.saturating_pow(self.failures))
                .min(MAX_RETRY);
        self.failures = self.failures.saturating_add(1);
    }

    fn track(&mut self, Alert { key, name }: &Alert) -> &mut Tracked {
        self.tracked.entry(key.clone()).or_insert_with(|| {
            let problem = Problem {
                key: key.clone(),
                name: name.clone(),
                detail: String::new(),
            };
            Tracked::new(problem)
        })
    }

    fn observe(&mut self, now: Duration, problems: &[Problem], sent: &[Alert]) {
        for problem in problems {
            let entry = self.tracked.entry(problem.key.clone());
            let tracked = entry.or_insert_with(|| Tracked::new(problem.clone()));
            tracked.absent_since = None;
            tracked.problem.clone_from(problem);
        }
        for alert in sent {
            self.track(alert);
        }
        let present: BTreeSet<_> = problems.iter().map(|problem| &problem.key).collect();
        let sent: BTreeSet<_> = sent.iter().map(|alert| &alert.key).collect();
        let mut ended_unsent = 0;
        self.tracked.retain(|key, tracked| {
            let is_present = present.contains(key);
            tracked.episode.observe(now, is_present);
            if !is_present {
                tracked.absent_since.get_or_insert(now);
            }
            tracked.stage = match tracked.stage {
                _ if sent.contains(key) => Stage::Sent,
                Stage::Sent => {
                    tracked.episode.resolve();
                    tracked.resolutions = tracked.resolutions.saturating_add(1);
                    Stage::Watched
                }
                Stage::Watched if tracked.episode.is_due(delay(key.kind)) => Stage::Owed,
                stage => stage,
            };
            match tracked.stage {
                Stage::Watched if tracked.resolutions == 0 => !tracked.episode.is_over(),
                Stage::Watched => tracked.absence(now) < FLAP_MEMORY,
                Stage::Owed if !is_present => {
                    ended_unsent += 1;
                    ended_unsent <= Receiver::MAX_ALERTS
                }
                Stage::Owed | Stage::Sent => true,
            }
        });
    }

    fn pending(&self, now: Duration) -> Batch {
        let (mut batch, mut open) = (Batch::default(), BTreeMap::<Kind, usize>::new());
        let at = |stage| self.tracked.values().filter(move |one| one.stage == stage);
        for tracked in at(Stage::Sent) {
            *open.entry(tracked.problem.key.kind).or_default() += 1;
            if tracked.absence(now) >= tracked.hold() && batch.resolved.len() < Receiver::MAX_ALERTS
            {
                batch.resolved.push(tracked.problem.clone().because(""));
            }
        }
        for tracked in at(Stage::Owed) {
            let open = open.entry(tracked.problem.key.kind).or_default();
            if batch.raised.len().max(*open) < Receiver::MAX_ALERTS {
                *open += 1;
                batch.raised.push(tracked.problem.clone());
            }
        }
        batch
    }
}
