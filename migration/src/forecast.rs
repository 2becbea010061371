//! A forecast of a migration: how long it would take and how it would end, from some seconds of measurement
//! and without moving the guest.
//!
//! [`Source::survey`](crate::source::Source::survey) measures. [Samples](Sample) of memory give the cost of a
//! page that is sent for the first time and of a page that is sent again. The [curve](DirtyCurve) of the
//! guest's writes gives the dirty pages that a round of any length leaves. The rounds of a pre-copy are then
//! simulated, and the same [`Policy`] that steers a real migration decides after each of them. So a forecast
//! is wrong as far as the guest or the link change, as the samples differ from the rest of memory, and as a
//! throttled guest does not write in proportion to its time.

mod disks;
mod table;

use std::time::Duration;

use godwit_proto::migrate::Mode;
use serde::{Serialize, Serializer};

pub use self::disks::{COPY_PARTS, disk_copy_time, image_copy_time};
use crate::options::Options;
use crate::policy::{Decision, MAX_ROUNDS, Policy, Reason, RoundFacts};
use crate::ports::PAGE_BYTES;

/// How many different pages a guest writes within some time: each page counts once.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DirtyCurve {
    /// (time, different pages written within that time), both rising.
    samples: Vec<(Duration, u64)>,
}

impl DirtyCurve {
    /// Adds a measurement: `pages` different pages were written within `time`. A measurement that does
    /// not rise is dropped.
    pub fn note(&mut self, time: Duration, pages: u64) {
        let (last, least) = self.samples.last().copied().unwrap_or_default();
        if time > last && pages >= least {
            self.samples.push((time, pages));
        }
    }

    /// The number of different pages written within `time`: interpolated between measurements,
    /// extrapolated beyond the last at the rate between the last two, and at most `all`.
    #[must_use]
    pub fn within(&self, time: Duration, all: u64) -> u64 {
        let mut before = (Duration::ZERO, 0);
        let mut rate = 0.0;
        for &sample in &self.samples {
            let seconds = (sample.0 - before.0).as_secs_f64();
            rate = (sample.1 - before.1) as f64 / seconds.max(1e-9);
            if time <= sample.0 {
                break;
            }
            before = sample;
        }
        let beyond = time.saturating_sub(before.0).as_secs_f64();
        let pages = before.1 as f64 + rate * beyond;
        (pages as u64).min(all)
    }

    /// Different pages a second over the whole measurement.
    #[must_use]
    pub fn rate(&self) -> f64 {
        let (time, pages) = self.samples.last().copied().unwrap_or_default();
        pages as f64 / time.as_secs_f64().max(1e-9)
    }
}

/// The cost of sending a part of memory.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// Pages in this part.
    pub pages: u64,
    /// Of those, pages that were not zero.
    pub content_pages: u64,
    /// Bytes on the wire.
    pub wire_bytes: u64,
    /// From the first page until all were acknowledged.
    pub duration: Duration,
}

/// The cost of sending pages that are not zero.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PageCost {
    /// Pages a second, limited by the encoder of the source or by the link.
    pub rate: f64,
    /// Bytes on the wire for each page.
    pub wire_bytes: f64,
}

/// The pages of RAM that equal a block of the guest's disks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct OnDisk {
    /// Their number.
    pub pages: u64,
    /// How many of them a disk delivers per second.
    pub rate: f64,
}

/// The measurements that a forecast is made from.
#[derive(Clone, Debug, PartialEq)]
pub struct Measured {
    /// Pages of the guest.
    pub pages: u64,
    /// Of those, pages that are not zero.
    pub content_pages: u64,
    /// Of those, pages that the target can read from its disks.
    pub on_disk: OnDisk,
    /// Time that it takes to find the zero pages.
    pub zero_time: Duration,
    /// Cost of a page that is sent for the first time.
    pub first: PageCost,
    /// Cost of a page that is sent again.
    pub again: PageCost,
    /// The guest's writes.
    pub dirty: DirtyCurve,
    /// The shortest time from the end of a round to its acknowledgement.
    pub round_trip: Duration,
    /// Blackout of a switch without its last pages.
    pub switch_cost: Duration,
}

/// The size of the place and the digest of a page on a disk, if it has no neighbor.
const REFERENCE_BYTES: u64 = 24;

/// A sample with fewer pages than this shows the bytes on the wire for each page, but not the rate.
const TELLING_PAGES: u64 = 256;

impl Measured {
    /// Derives the costs from `samples` of a guest with `pages` pages, and from `again`, a sample of
    /// pages that were sent a second time. The durations of the samples include the `round_trip` of the
    /// acknowledgement. The caller fills in `dirty` and `switch_cost`. Returns `None` if there is no
    /// sample.
    #[must_use]
    pub fn from_samples(
        samples: &[Sample],
        again: Option<Sample>,
        pages: u64,
        round_trip: Duration,
    ) -> Option<Self> {
        let sampled: u64 = samples.iter().map(|sample| sample.pages).sum();
        let content: u64 = samples.iter().map(|sample| sample.content_pages).sum();
        if sampled == 0 {
            return None;
        }
        // The first sample is left out of the times: the link is still warming up.
        let warm = &samples[usize::from(samples.len() > 3)..];
        let time = Times::of(warm, round_trip);
        let wire: u64 = samples.iter().map(|sample| sample.wire_bytes).sum();
        let first = PageCost {
            rate: 1.0 / time.content.max(1e-9),
            wire_bytes: match content {
                // No sample had content: assume that pages do not compress.
                0 => PAGE_BYTES as f64,
                content => wire as f64 / content as f64,
            },
        };
        let content_pages = (content as f64 / sampled as f64 * pages as f64) as u64;
        let zeros = pages.saturating_sub(content_pages);
        let again = again
            .filter(|again| again.content_pages > 0)
            .map_or(first, |again| {
                let count = again.content_pages as f64;
                let time = again.duration.saturating_sub(round_trip).as_secs_f64();
                PageCost {
                    rate: match again.content_pages {
                        TELLING_PAGES.. => count / time.max(1e-9),
                        _ => first.rate,
                    },
                    wire_bytes: again.wire_bytes as f64 / count,
                }
            });
        Some(Self {
            pages,
            content_pages,
            on_disk: OnDisk::default(),
            zero_time: seconds(time.zero * zeros as f64),
            first,
            again,
            dirty: DirtyCurve::default(),
            round_trip,
            switch_cost: Duration::ZERO,
        })
    }
}

/// Seconds for a page with content, and for a zero page.
struct Times {
    content: f64,
    zero: f64,
}

impl Times {
    /// A least-squares fit over `samples`.
    fn of(samples: &[Sample], round_trip: Duration) -> Self {
        let (mut cc, mut cz, mut zz, mut ct, mut zt) = (0.0, 0.0, 0.0, 0.0, 0.0);
        let (mut contents, mut zeros, mut times) = (0.0, 0.0, 0.0);
        for sample in samples {
            let content = sample.content_pages as f64;
            let zero = sample.pages.saturating_sub(sample.content_pages) as f64;
            let time = sample.duration.saturating_sub(round_trip);
            let time = time.as_secs_f64();
            cc += content * content;
            cz += content * zero;
            zz += zero * zero;
            ct += content * time;
            zt += zero * time;
            contents += content;
            zeros += zero;
            times += time;
        }
        let determinant = cc * zz - cz * cz;
        // If all samples have the same mix of pages, the fit cannot tell the two costs apart.
        if determinant > 0.01 * cc * zz {
            let content = (ct * zz - zt * cz) / determinant;
            let zero = (zt * cc - ct * cz) / determinant;
            if content > 0.0 && zero >= 0.0 {
                return Self { content, zero };
            }
        }
        // A zero page costs little beside one with content: the whole time is put down to the pages
        // with content.
        if contents > 0.0 {
            return Self {
                content: times / contents,
                zero: 0.0,
            };
        }
        let each = times / f64::max(zeros, 1.0);
        Self {
            content: each,
            zero: each,
        }
    }
}

/// How a migration would end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ending {
    /// The guest switches when all its memory is at the target.
    Switch,
    /// The guest switches, and its memory follows in post-copy.
    PostCopy,
    /// The timeout expires, and the guest stays at the source.
    TimeUp,
}

/// How a migration would go.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Forecast {
    /// The mode that was asked for: `pre-copy`, `post-copy`, `hybrid`, `local`.
    pub mode: &'static str,
    /// How the migration would end.
    pub ending: Ending,
    /// Whether pre-copy converges without post-copy and without a slowed guest.
    pub converges: bool,
    /// Time until all memory is at the target, or until the timeout.
    #[serde(rename = "total_ms", serialize_with = "as_ms")]
    pub total: Duration,
    /// The blackout.
    #[serde(rename = "blackout_ms", serialize_with = "as_ms")]
    pub blackout: Duration,
    /// The number of rounds, with the last one, that of the switch.
    pub rounds: u32,
    /// Bytes on the wire in all.
    pub wire_bytes: u64,
    /// The highest throttle, percent.
    pub throttle_percent: u8,
    /// Measured: bytes a second on the wire.
    pub link_rate: f64,
    /// Measured: different pages a second that the guest writes.
    pub dirty_rate: f64,
    /// Measured: pages that are not zero.
    pub content_pages: u64,
    /// Measured: bytes on the wire for a page that is not zero.
    pub page_wire_bytes: f64,
    /// Measured: bytes on the wire for such a page when it is sent again.
    pub again_wire_bytes: f64,
    /// The memory that the target would read from its disks, if those are as fast as the source's.
    pub from_disk_bytes: u64,
    /// The allocated bytes of the local disks that the target lacks.
    pub disk_bytes: u64,
    /// Their part of `wire_bytes`.
    pub disk_wire_bytes: u64,
    /// The part of `total` in which those are copied.
    #[serde(rename = "disk_copy_ms", serialize_with = "as_ms")]
    pub disk_copy: Duration,
}

fn as_ms<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(time.as_secs_f64() * 1e3)
}

impl Forecast {
    /// Simulates a migration with `options`.
    #[must_use]
    pub fn of(measured: &Measured, options: &Options) -> Self {
        let play = Play {
            measured,
            options,
            policy: Policy::new(options),
            elapsed: Duration::ZERO,
            wire_bytes: 0,
            throttle: 0,
            throttle_max: 0,
            troubled: false,
            from_disk_pages: 0,
            rounds: 0,
        };
        match options.mode {
            Mode::PreCopy | Mode::Hybrid => play.rounds(),
            Mode::PostCopy => play.follow(),
            Mode::Local => play.end(Ending::Switch, 0),
        }
    }
}

struct Play<'a> {
    measured: &'a Measured,
    options: &'a Options,
    policy: Policy,
    elapsed: Duration,
    wire_bytes: u64,
    throttle: u8,
    throttle_max: u8,
    troubled: bool,
    from_disk_pages: u64,
    rounds: u32,
}

impl Play<'_> {
    fn rounds(mut self) -> Forecast {
        let measured = self.measured;
        // The link and the disk work at once, until either the pages on the disk or all pages are done.
        let disk_share =
            measured.on_disk.rate / (measured.on_disk.rate + measured.first.rate).max(1.0);
        self.from_disk_pages = measured
            .on_disk
            .pages
            .min((measured.content_pages as f64 * disk_share) as u64);
        self.wire_bytes = self.from_disk_pages * REFERENCE_BYTES;
        let mut pages = measured.content_pages - self.from_disk_pages;
        let mut cost = measured.first;
        let mut besides = measured.zero_time;
        loop {
            let mut left = 0;
            let mut sending = time_of(pages, cost);
            if let Some(trial) = self.policy.trial().filter(|trial| *trial < sending) {
                left = pages - (pages as f64 * trial.as_secs_f64() / sending.as_secs_f64()) as u64;
                (pages, sending) = (pages - left, trial);
            }
            let duration = besides + sending + measured.round_trip;
            let running = duration.mul_f64(f64::from(100 - self.throttle.min(100)) / 100.0);
            let written = measured.dirty.within(running, measured.pages);
            // The guest goes on writing to the pages that are left.
            let dirty = written.max(left);
            self.rounds += 1;
            self.elapsed += duration;
            self.sent(pages, cost);
            let choice = self.policy.choose(&RoundFacts {
                round: self.rounds,
                pages,
                content_pages: pages,
                wire_bytes: wire_bytes(pages, cost),
                duration,
                dirty_pages: dirty,
                written_pages: written,
                switch_cost: measured.switch_cost,
                elapsed: self.elapsed,
            });
            self.troubled |= choice.reason == Reason::Throttled;
            match choice.decision {
                Decision::Continue(throttle) if self.rounds < MAX_ROUNDS => {
                    self.throttle = throttle;
                    self.throttle_max = self.throttle_max.max(throttle);
                    (pages, cost) = (dirty, measured.again);
                    besides = Duration::ZERO;
                }
                Decision::Continue(_) | Decision::GiveUp => return self.end(Ending::TimeUp, 0),
                Decision::Switch => {
                    self.rounds += 1;
                    return self.end(Ending::Switch, dirty);
                }
                Decision::PostCopy => {
                    self.elapsed += time_of(dirty, measured.first);
                    self.sent(dirty, measured.first);
                    return self.end(Ending::PostCopy, 0);
                }
            }
        }
    }

    /// Post-copy from the start: all memory follows the guest.
    fn follow(mut self) -> Forecast {
        let pages = self.measured.content_pages;
        self.elapsed += self.measured.zero_time + time_of(pages, self.measured.first);
        self.sent(pages, self.measured.first);
        self.end(Ending::PostCopy, 0)
    }

    fn end(mut self, ending: Ending, last_pages: u64) -> Forecast {
        let last = time_of(last_pages, self.measured.again);
        self.sent(last_pages, self.measured.again);
        let blackout = match ending {
            Ending::TimeUp => Duration::ZERO,
            Ending::Switch | Ending::PostCopy => self.measured.switch_cost + last,
        };
        Forecast {
            mode: match self.options.mode {
                Mode::PreCopy => "pre-copy",
                Mode::PostCopy => "post-copy",
                Mode::Hybrid => "hybrid",
                Mode::Local => "local",
            },
            ending,
            converges: ending == Ending::Switch && !self.troubled,
            total: self.elapsed + blackout,
            blackout,
            rounds: self.rounds,
            wire_bytes: self.wire_bytes,
            throttle_percent: self.throttle_max,
            link_rate: self.measured.first.rate * self.measured.first.wire_bytes,
            dirty_rate: self.measured.dirty.rate(),
            content_pages: self.measured.content_pages,
            page_wire_bytes: self.measured.first.wire_bytes,
            again_wire_bytes: self.measured.again.wire_bytes,
            from_disk_bytes: self.from_disk_pages * PAGE_BYTES as u64,
            disk_bytes: 0,
            disk_wire_bytes: 0,
            disk_copy: Duration::ZERO,
        }
    }

    fn sent(&mut self, pages: u64, cost: PageCost) {
        self.wire_bytes = self.wire_bytes.saturating_add(wire_bytes(pages, cost));
    }
}

fn time_of(pages: u64, cost: PageCost) -> Duration {
    seconds(pages as f64 / cost.rate.max(1.0))
}

fn wire_bytes(pages: u64, cost: PageCost) -> u64 {
    (pages as f64 * cost.wire_bytes.min(2.0 * PAGE_BYTES as f64)) as u64
}

/// A `Duration` of at most 30 years, so that no rate overflows it.
fn seconds(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds.clamp(0.0, 1e9))
}

#[cfg(test)]
mod tests;
