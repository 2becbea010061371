//! Decides whether the outage of a VM was alerted in time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use godwit_proto::api::{Problem, ProblemKind, Severity};

use crate::canary::key;

pub(super) const ALERT_TIME: Duration = Duration::from_secs(45);

/// A critical problem, and the key of the VM that it names.
pub(super) type Outage = (ProblemKind, String);

/// A warning, such as that a VM is unprotected, does not tell an operator that it is down.
pub(super) fn outages(problems: &[Problem]) -> BTreeSet<Outage> {
    let critical = (problems.iter()).filter(|problem| problem.severity == Severity::Critical);
    let named = critical.flat_map(|problem| {
        let vms = (problem.affected.iter()).filter(|one| one.object.kind == "guest");
        vms.filter_map(|one| Some((problem.kind, key(one.object.id.as_ref()?))))
    });
    named.collect()
}

/// The state of the check for one VM that should run.
#[derive(Debug)]
pub(super) struct Watch {
    /// The last sign of life, or when the cluster became able to send an alert.
    since: Instant,
    was_listed: bool,
    is_judged: bool,
}

impl Watch {
    pub(super) const fn new(since: Instant) -> Self {
        Self {
            since,
            was_listed: false,
            is_judged: false,
        }
    }

    /// Starts over if the VM was well at `time`.
    pub(super) fn advance(&mut self, time: Option<Instant>) {
        if let Some(time) = time.filter(|time| *time > self.since) {
            *self = Self::new(time);
        }
    }

    pub(super) fn silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.since)
    }

    /// Returns a verdict once for each outage of [`ALERT_TIME`]. A problem may come and go during it, as restarts fail.
    pub(super) fn judge(
        &mut self,
        now: Instant,
        is_listed: bool,
        is_received: bool,
    ) -> Option<Result<(), &'static str>> {
        self.was_listed |= is_listed;
        (self.silence(now) >= ALERT_TIME && !self.is_judged).then_some(())?;
        self.is_judged = true;
        Some(match (self.was_listed, is_received) {
            (false, _) => Err("no critical problem names it"),
            (true, false) => Err("the receiver has no problem that names it"),
            (true, true) => Ok(()),
        })
    }
}
