//! The measurements for a forecast: samples of memory go to the target, while the dirty log shows what the
//! guest writes. The guest is never paused, throttled or relinquished.
//!
//! ```text
//! starting the log -> samples, all memory armed before the first -> watching -> dirty pages again -> over
//!                     meanwhile, some times a second: the log is read
//! ```
//!
//! For the target this is a migration that is aborted after some rounds (MIG-80). Samples are spread over
//! memory and grow as the link allows; pages that were never touched are left out. The dirty log is armed
//! once, so that it shows how many different pages were written up to any time. At the end, dirty pages
//! that were sent before are sent again. This shows the cost of later rounds: as deltas, pages may take a
//! small part of their first cost.
//!
//! Local disks are sampled first and separately, because a migration copies them before its rounds.

use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::FromTarget;

use super::api::{Command, Event, RoundKind, RoundSent, SurveyScope};
use super::core::Core;
use super::state_machine::Phase;
use crate::PageSet;
use crate::forecast::{DirtyCurve, Forecast, Measured, OnDisk, Sample};
use crate::report::Phase as Shown;

/// Pages that are taken from one place: the most that a compressed block holds.
const PIECE_PAGES: u64 = 64;
/// Pages of the first sample, and the least of any other: 1 MiB.
const LEAST_PAGES: u64 = 256;
/// The largest factor by which a sample may exceed the one before.
const GROWTH: u64 = 4;
/// The number of samples to send while the guest is watched, unless all memory is sent earlier.
const SAMPLES: u32 = 12;
/// Time until the dirty log is first collected. Each further look comes after half as much time
/// again.
const FIRST_LOOK: Duration = Duration::from_millis(10);
/// How much longer a forecast may take than three times its requested time.
const GRACE: Duration = Duration::from_secs(10);

/// A forecast under way.
#[derive(Debug)]
pub(super) struct Survey {
    /// How long the guest is watched.
    watch: Duration,
    began: Duration,
    sending: Sending,
    ram_pages: u64,
    on_disk: OnDisk,
    /// What is being sampled.
    places: Places,
    /// The places of RAM, while the disks are being sampled.
    ram_places: Option<Places>,
    disks: Option<Measured>,
    sampled: PageSet,
    samples: Vec<Sample>,
    again: Option<Sample>,
    /// Pages written since all memory was armed.
    dirty: PageSet,
    curve: DirtyCurve,
    /// When the dirty log is collected next; `None` while it is being collected.
    look: Option<Duration>,
    /// When the last look at the dirty log was ordered.
    looked: Duration,
}

#[derive(Debug)]
enum Sending {
    /// The dirty log is not started yet.
    NotYet,
    Sample(Sent),
    /// Dirty pages that are sent for the second time.
    Again(Sent),
    /// All samples are sent, or the time for them is over.
    Done,
}

/// A round under way.
#[derive(Debug)]
struct Sent {
    pages: u64,
    began: Duration,
    /// What was sent and when; `None` until all of the round was sent.
    sent: Option<(RoundSent, Duration)>,
}

impl Sent {
    fn begin(pages: PageSet, kind: RoundKind, core: &mut Core) -> Self {
        let count = pages.count();
        core.begin_round(pages, kind, None);
        Self {
            pages: count,
            began: core.now,
            sent: None,
        }
    }
}

impl Survey {
    /// Starts the dirty log of a guest that the target has accepted.
    pub(super) fn begin(scope: SurveyScope, core: &mut Core) -> Phase {
        let SurveyScope {
            watch,
            ram_pages,
            on_disk,
        } = scope;
        core.dirty_log = true;
        core.out.push(Command::StartDirtyLog);
        core.shown(Shown::Forecasting, core.now);
        let pages = core.offer.pages;
        Phase::Surveying(Box::new(Self {
            watch,
            began: core.now,
            sending: Sending::NotYet,
            places: Places::of(&PageSet::empty(pages)),
            ram_pages,
            on_disk,
            ram_places: None,
            disks: None,
            sampled: PageSet::empty(pages),
            samples: Vec::new(),
            again: None,
            dirty: PageSet::empty(pages),
            curve: DirtyCurve::default(),
            look: None,
            looked: core.now,
        }))
    }

    pub(super) fn deadline(&self) -> Duration {
        let look = self.look.unwrap_or(Duration::MAX);
        look.min(self.latest_end())
    }

    fn end(&self) -> Duration {
        self.began + self.watch
    }

    /// When the forecast ends at the latest, however slow the link is.
    fn latest_end(&self) -> Duration {
        self.began + self.watch * 3 + GRACE
    }

    pub(super) fn handle(mut self: Box<Self>, event: Event, core: &mut Core) -> Phase {
        match event {
            Event::DirtyLogStarted(mut populated) if matches!(self.sending, Sending::NotYet) => {
                let mut ram = populated.clone();
                ram.remove_run(self.ram_pages, u64::MAX);
                populated.remove_run(0, self.ram_pages);
                self.ram_places = Some(Places::of(&ram));
                self.places = Places::of(&populated);
                self.began = core.now;
                self.look = Some(core.now + FIRST_LOOK);
                self.sample(core);
            }
            Event::RoundSent(sent) if sent.round == core.progress.round => {
                if let Sending::Sample(round) | Sending::Again(round) = &mut self.sending {
                    core.sending = false;
                    core.round_sent(&sent);
                    round.sent = Some((sent, core.now));
                }
            }
            Event::Control(FromTarget::RoundAck { round }) if round == core.progress.round => {
                if let Err(found) = self.acknowledged(core) {
                    return core.protocol(found);
                }
            }
            Event::Control(_) => {
                return core.protocol("an unexpected message during a forecast");
            }
            Event::Dirty(dirty) => self.saw(&dirty, core.now),
            Event::Tick if core.now >= self.latest_end() => return self.over(core),
            Event::Tick => self.look_again(core),
            _ => {}
        }
        self.go_on(core)
    }

    /// Once the guest has been watched and the samples are sent: sends dirty pages again, then
    /// ends.
    fn go_on(mut self: Box<Self>, core: &mut Core) -> Phase {
        // The last look at the dirty log comes after the end of the watch.
        let watched = self.look.is_some() && self.looked >= self.end();
        if !matches!(self.sending, Sending::Done) || !watched {
            return Phase::Surveying(self);
        }
        if self.again.is_none() && self.send_again(core) {
            return Phase::Surveying(self);
        }
        self.over(core)
    }

    fn look_again(&mut self, core: &mut Core) {
        if self.look.is_some_and(|due| core.now >= due) {
            self.look = None;
            self.looked = core.now;
            core.out.push(Command::CollectDirty);
        }
    }

    fn saw(&mut self, dirty: &PageSet, now: Duration) {
        self.dirty.union(dirty);
        self.dirty.remove_run(self.ram_pages, u64::MAX);
        let since = self.looked - self.began;
        self.curve.note(since, self.dirty.count());
        let next = self.began + since + (since / 2).max(FIRST_LOOK);
        let last = match self.looked < self.end() {
            true => self.end(),
            // This was the last look.
            false => self.latest_end(),
        };
        self.look = Some(next.min(last).max(now));
    }

    /// Sends the next sample, while time and memory are left.
    fn sample(&mut self, core: &mut Core) {
        let is_time = self.places.left == 0 || core.now >= self.began + self.watch / 2;
        if let Some(ram) = self.ram_places.take_if(|_| is_time) {
            let samples = std::mem::take(&mut self.samples);
            self.disks = Measured::from_samples(&samples, None, self.places.pages, core.round_trip);
            self.places = ram;
        }
        let all = core.offer.pages;
        let mut pages = PageSet::empty(all);
        let mut room = self.sample_pages();
        while room > 0 && (core.now < self.end() || self.samples.is_empty()) {
            let Some(count) = self.places.add_next(&mut pages) else {
                break;
            };
            room = room.saturating_sub(count);
        }
        if pages.is_empty() {
            self.sending = Sending::Done;
            return;
        }
        self.sampled.union(&pages);
        let kind = match core.progress.round {
            0 => RoundKind::FirstSample,
            _ => RoundKind::Sample,
        };
        self.sending = Sending::Sample(Sent::begin(pages, kind, core));
    }

    /// The number of pages in the next sample: as many as the link carries in its share of the time
    /// if none is zero.
    fn sample_pages(&self) -> u64 {
        let Some(last) = self.samples.last() else {
            return LEAST_PAGES;
        };
        let seconds = (self.watch / SAMPLES).as_secs_f64();
        let carried = match last.content_pages {
            0 => u64::MAX,
            content => (content as f64 / last.duration.as_secs_f64().max(1e-6) * seconds) as u64,
        };
        carried.min(last.pages * GROWTH).max(LEAST_PAGES)
    }

    /// Evaluates a round that the target has acknowledged.
    ///
    /// # Errors
    /// A description of the message, if no round was sent that could be acknowledged.
    fn acknowledged(&mut self, core: &mut Core) -> Result<(), &'static str> {
        const EARLY: &str = "an acknowledgment for a round that has not been sent";
        let again = matches!(self.sending, Sending::Again(_));
        let (Sending::Sample(round) | Sending::Again(round)) = &mut self.sending else {
            return Err(EARLY);
        };
        let (sent, at) = round.sent.take().ok_or(EARLY)?;
        let way = core.now - at;
        core.round_trip = core.round_trip.min(way);
        let sample = Sample {
            pages: round.pages,
            content_pages: sent.content_pages,
            wire_bytes: sent.bytes.total(),
            duration: core.now - round.began,
        };
        if again {
            self.again = Some(sample);
            self.sending = Sending::Done;
        } else {
            self.samples.push(sample);
            self.sample(core);
        }
        Ok(())
    }

    /// Sends again some dirty pages that were sent before; `false` if there are none.
    fn send_again(&mut self, core: &mut Core) -> bool {
        let mut room = self.sample_pages();
        let mut known = self.dirty.clone();
        known.intersect(&self.sampled);
        let mut pages = PageSet::empty(core.offer.pages);
        for (first, count) in known.runs() {
            let count = count.min(room);
            pages.insert_run(first, count);
            room -= count;
            if room == 0 {
                break;
            }
        }
        if pages.is_empty() {
            return false;
        }
        self.sending = Sending::Again(Sent::begin(pages, RoundKind::Sample, core));
        true
    }

    /// Stores the forecast and ends; the guest stays at the source.
    fn over(self, core: &mut Core) -> Phase {
        let switch_cost = core.switch_cost();
        let round_trip = core.round_trip;
        let pages = self.places.pages;
        let measured = Measured::from_samples(&self.samples, self.again, pages, round_trip);
        let Some(measured) = measured.filter(|_| self.ram_places.is_none()) else {
            return core.timed_out("timed out before any memory sample reached the target");
        };
        let measured = Measured {
            // The guest can write to holes as well.
            pages: self.ram_pages,
            on_disk: self.on_disk,
            dirty: self.curve,
            switch_cost,
            ..measured
        };
        let mut forecast = Forecast::of(&measured, &core.forecast_options());
        if let Some(disks) = &self.disks {
            forecast.add_disks(disks);
        }
        core.forecast = Some(forecast);
        core.stay(CodedError::new(
            ErrorCode::OnlyForecast,
            "forecast only; the VM was not migrated",
        ))
    }
}

/// Pieces of the pages that may hold data, in an order in which any number of them is spread evenly: it steps by about
/// the golden section. Holes are left out, because samples of a large sparse disk would hardly ever hit its data.
#[derive(Debug)]
struct Places {
    /// The runs of these pages, as (pages in earlier runs, first page).
    runs: Vec<(u64, u64)>,
    pages: u64,
    pieces: u64,
    step: u64,
    at: u64,
    left: u64,
}

impl Places {
    fn of(populated: &PageSet) -> Self {
        let (mut runs, mut pages) = (Vec::new(), 0);
        for (first, count) in populated.runs() {
            runs.push((pages, first));
            pages += count;
        }
        let pieces = pages.div_ceil(PIECE_PAGES);
        let mut step = ((pieces as f64 * 0.618) as u64).max(1);
        // The steps visit each piece once if the step has no common divisor with the number of
        // pieces.
        while divisor(step, pieces) != 1 {
            step += 1;
        }
        Self {
            runs,
            pages,
            pieces,
            step,
            at: 0,
            left: pieces,
        }
    }

    /// Adds the next piece to `set`, and returns its number of pages.
    fn add_next(&mut self, set: &mut PageSet) -> Option<u64> {
        self.left = self.left.checked_sub(1)?;
        let begin = self.at * PIECE_PAGES;
        let end = self.pages.min(begin + PIECE_PAGES);
        self.at = (self.at + self.step) % self.pieces;
        let mut next = begin;
        while next < end {
            let behind = self.runs.partition_point(|(before, _)| *before <= next);
            let (before, first) = self.runs[behind - 1];
            let until = self.runs.get(behind).map_or(end, |run| end.min(run.0));
            set.insert_run(first + next - before, until - next);
            next = until;
        }
        Some(end - begin)
    }
}

fn divisor(a: u64, b: u64) -> u64 {
    match b {
        0 => a,
        _ => divisor(b, a % b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_memory_once_whatever_its_size() {
        for pages in [1, 63, 64, 65, 1000, 4096, 64 * 997, 262_144] {
            assert_covered_once(&PageSet::full(pages));
        }
    }

    #[test]
    fn pieces_cover_the_data_of_a_sparse_disk_and_no_hole() {
        let mut populated = PageSet::empty(1 << 32);
        for extent in 0..200 {
            populated.insert_run(extent << 24, 1 + extent);
        }
        assert_covered_once(&populated);
    }

    fn assert_covered_once(populated: &PageSet) {
        let mut covered = PageSet::empty(populated.capacity());
        let mut places = Places::of(populated);
        let total: u64 = std::iter::from_fn(|| places.add_next(&mut covered)).sum();
        assert_eq!((total, &covered), (populated.count(), populated));
    }

    #[test]
    fn any_number_of_pieces_is_spread_over_memory() {
        let mut all = Places::of(&PageSet::full(64 * 1000));
        let mut taken = PageSet::empty(64 * 1000);
        for _ in 0..20 {
            all.add_next(&mut taken);
        }
        let places: Vec<_> = taken.runs().collect();
        for quarter in 0..4 {
            let within = places
                .iter()
                .filter(|(first, _)| first / (64 * 250) == quarter);
            assert!(within.count() >= 3, "{places:?}");
        }
    }
}
