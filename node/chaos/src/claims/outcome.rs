//! The step `expect`: what has become of a VM since the latest fault began.

use std::time::{Duration, Instant, SystemTime};

use godwit_proto::api::{Guest, Migration, MigrationPhase};

use super::Activity;
use super::steps::REPORT_DELAY;
use crate::echo;
use crate::faults::FaultyLab;
use crate::scenario::Outcome;
use crate::workload::{Failure, Target, Workload, require, retry};

/// A VM that is silent for less than this may only be slow.
const MIN_STALL: Duration = Duration::from_secs(5);

/// What has happened to a VM since a fault began.
#[derive(Clone, Debug)]
pub(super) struct Aftermath {
    began: Instant,
    /// Where the VM was then.
    pub(super) origin: String,
    pub(super) has_booted: bool,
    /// It stays set if the VM returns.
    pub(super) has_moved: bool,
}

impl Activity {
    /// Forgets what earlier faults have done.
    pub(super) fn begin_fault(&mut self, now: Instant) {
        self.progress.longest_gap = Duration::ZERO;
        self.replies.longest_gap = Duration::ZERO;
        self.aftermath = self.place.clone().map(|(_, origin)| Aftermath {
            began: now,
            origin,
            has_booted: false,
            has_moved: false,
        });
    }

    /// All outcomes that are true `now`. Only signs of life after `since` count.
    pub(super) fn outcomes(
        &self,
        (since, now): (Instant, Instant),
        is_on_lan: bool,
        has_migration: bool,
    ) -> Vec<Outcome> {
        let (Some(after), Some((epoch, node))) = (&self.aftermath, &self.place) else {
            return Vec::new();
        };
        // The replies must come from the latest process.
        let since = self.arrived.map_or(since, |arrived| arrived.max(since));
        let runs = self.is_reachable_since(since, is_on_lan);
        let is_silent = (self.progress.last).is_none_or(|last| now >= last + MIN_STALL);
        let has_paused = self.paused.get(epoch) > Some(&after.began);
        let stays = !after.has_booted && !after.has_moved;
        let is_elsewhere = runs && *node != after.origin;
        let has_left = is_elsewhere && !after.has_booted;
        let all = [
            (Outcome::KeepsRunning, stays && runs && !has_paused),
            (Outcome::Continues, stays && runs),
            (Outcome::Stalls, stays && is_silent),
            (Outcome::Pauses, stays && is_silent && has_paused),
            (Outcome::Migrates, has_left && has_migration),
            (Outcome::SwitchesOver, has_left && !has_migration),
            (Outcome::BootsElsewhere, is_elsewhere && after.has_booted),
            (
                Outcome::BootsInPlace,
                runs && after.has_booted && !after.has_moved,
            ),
            (Outcome::Alerts, self.is_alerted),
        ];
        let held = all.into_iter().filter(|(_, holds)| *holds);
        held.map(|(outcome, _)| outcome).collect()
    }
}

impl Workload {
    /// Waits until one of the `wanted` outcomes is true of a VM.
    pub(crate) fn expect(
        &self,
        target: &mut FaultyLab,
        vm: &str,
        wanted: &[Outcome],
    ) -> Result<String, Failure> {
        let since = Instant::now() + REPORT_DELAY;
        let vm: Guest = target.api().show(vm).stale(true).wait()?;
        let began = |seen: &mut Activity| Some(seen.aftermath.as_ref()?.began);
        let began = (self.canaries.with_activity(&vm.id, began))
            .ok_or_else(|| Failure::Step("no fault has begun since the VM first ran".into()))?;
        let is_on_lan = echo::lan_address(&vm).is_some();
        retry(target, self.timeout, |target| {
            let has_migration = has_migration(target, &vm, began)?;
            let (found, node) = self.canaries.with_activity(&vm.id, |seen| {
                let found = seen.outcomes((since, Instant::now()), is_on_lan, has_migration);
                (found, seen.place.clone().unwrap_or_default().1)
            });
            let names = Vec::from_iter(found.iter().map(|outcome| outcome.name()));
            let text = match names.is_empty() {
                true => format!("no outcome, last seen on {node}"),
                false => format!("{} on {node}", names.join(", ")),
            };
            let is_met = wanted.iter().any(|outcome| found.contains(outcome));
            require(is_met || self.journal.has_violations(), || {
                format!("found instead: {text}")
            })?;
            Ok(text)
        })
    }
}

/// From outside, a migration looks like a standby's takeover.
fn has_migration(target: &FaultyLab, vm: &Guest, since: Instant) -> Result<bool, Failure> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let since_ms = now.saturating_sub(since.elapsed()).as_millis() as u64;
    let all = target.api().list::<Migration>().stale(true).wait()?.items;
    Ok(all.iter().any(|migration| {
        migration.guest.id == vm.id
            && migration.phase != MigrationPhase::Aborted
            && migration.created.0.as_millis() >= since_ms
    }))
}
