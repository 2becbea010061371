//! Restarts guests that should run and have no owner: they failed, or their node was removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_proto::cluster::{Command, Event, EventKind, ObjectRef, Owner, RunIntent};
use godwit_proto::id::{GuestId, Timestamp};

use super::in_flight::Subject;
use super::{Controller, Tick};
use crate::plan;
use crate::state::{State, Watch};

/// The wait before a restart. The first failure causes no wait, the second one this long, and each
/// further one doubles it.
pub(super) const FIRST: Duration = Duration::from_secs(1);
/// The longest wait.
pub(super) const LONGEST: Duration = Duration::from_secs(300);
/// Failures older than this, in milliseconds, do not count: the guest has run well since then.
const REMEMBERED_MS: u64 = 600_000;
/// A failure this long after a start, in milliseconds, counts as the first. The VM is not in a crash loop then; more
/// likely its host went down.
const STABLE_MS: u64 = 10_000;
/// The maximum number of changes to read at once.
const CHANGES: usize = 4096;

impl Controller {
    /// Updates the set of guests that should run and have no owner.
    pub(super) fn read_changes(&mut self, state: &State) {
        let wanted = |id: GuestId| {
            state.guest(id).is_some_and(|guest| {
                guest.intent == RunIntent::Running && guest.ownership.owner == Owner::Nobody
            })
        };
        while let Some(read) = self.read.filter(|read| *read < state.revision()) {
            match state.changes_since(read, CHANGES) {
                Watch::Changes { changes, next } if next > read => {
                    for change in changes {
                        let ObjectRef::Guest(id) = change.object else {
                            continue;
                        };
                        match wanted(id) {
                            true => self.unowned.insert(id),
                            false => self.unowned.remove(&id),
                        };
                    }
                    self.read = Some(next);
                }
                Watch::Changes { .. } | Watch::Resync { .. } => self.read = None,
            }
        }
        if self.read.is_none() {
            let guests = state.guests().map(|guest| guest.id);
            self.unowned = guests.filter(|id| wanted(*id)).collect();
            self.read = Some(state.revision());
        }
    }

    pub(super) fn restart(&mut self, tick: &mut Tick<'_>) {
        let (now, state) = (tick.now, tick.state);
        self.boots.update(now, state, &self.unowned);
        if self.unowned.is_empty() {
            self.restarts.forget_others();
            return;
        }
        let failures = failures(state.events(), state.now());
        let mut gate = self
            .boots
            .gate(now, state, |node| self.heard.contains_key(&node));
        for step in plan::restart(state).steps {
            let failures = failures.get(&step.guest).copied().unwrap_or(0);
            let again = failures.saturating_sub(1);
            if self.restarts.is_due(step.guest, again, now)
                && state.offline_migration_of(step.guest).is_none()
                && self.boots.admit(&mut gate, now, state, step)
            {
                let start = Command::Guest(step.to_start());
                self.propose(tick, Subject::Guest(step.guest), start);
            }
        }
        self.restarts.forget_others();
    }
}

/// The number of recent failures in quick succession of each guest, by the state's clock.
fn failures<'a>(
    events: impl DoubleEndedIterator<Item = &'a Event>,
    now: Timestamp,
) -> BTreeMap<GuestId, u32> {
    let since = now.as_millis().saturating_sub(REMEMBERED_MS);
    let mut failures = BTreeMap::new();
    // The time of the failure that has ended a run, and the guests whose earlier events do not count.
    let (mut failed_at, mut stable) = (BTreeMap::new(), BTreeSet::new());
    // Event times come from several clocks, so an older event can have a later time. It counts in that case.
    let recent = events.rev();
    for event in recent.take_while(|event| event.at.as_millis() >= since) {
        let at = event.at.as_millis();
        match (event.kind, event.object) {
            (EventKind::Failed, ObjectRef::Guest(guest)) if !stable.contains(&guest) => {
                // A VM crashes once per start. Its other failures are those of jobs, such as backups.
                failed_at.entry(guest).or_insert_with(|| {
                    *failures.entry(guest).or_insert(0) += 1;
                    at
                });
            }
            // A failover does not end a run: the VM was well, and with a standby it has not even booted again.
            (EventKind::Started, ObjectRef::Guest(guest)) => {
                let failed = failed_at.remove(&guest);
                stable.extend(failed.filter(|end| *end >= at + STABLE_MS).map(|_| guest));
            }
            _ => {}
        }
    }
    failures
}

#[cfg(test)]
mod tests {
    use godwit_proto::id::Revision;

    use super::*;

    /// The failures that count after these events, each with its second.
    fn count(events: impl IntoIterator<Item = (u64, EventKind)>) -> u32 {
        let guest = GuestId::from_bytes([1; 16]);
        let event = |(second, kind): (u64, _)| Event {
            revision: Revision::default(),
            at: Timestamp::from_millis(second * 1000),
            object: ObjectRef::Guest(guest),
            kind,
            actor: String::new(),
            message: String::new(),
        };
        let events: Vec<_> = events.into_iter().map(event).collect();
        failures(events.iter(), events.last().unwrap().at)[&guest]
    }

    #[test]
    fn failed_backups_do_not_delay_a_restart() {
        let mut events = vec![(0, EventKind::Failed), (1, EventKind::Started)];
        events.extend((2..20).map(|second| (second, EventKind::Failed)));
        assert_eq!(count(events), 1);
    }

    #[test]
    fn a_takeover_does_not_make_a_long_run_a_crash_loop() {
        let runs = |seconds: u64| {
            count((1..=8).flat_map(|run| {
                let end = run * seconds;
                [
                    (end - seconds, EventKind::Started),
                    (end - 1, EventKind::FailedOver),
                    (end, EventKind::Failed),
                ]
            }))
        };
        assert_eq!((runs(30), runs(3)), (1, 8));
    }
}
