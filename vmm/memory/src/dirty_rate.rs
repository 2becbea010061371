//! Estimates how fast a guest writes its memory, from a sample of its pages.
//!
//! The dirty log would be exact, but costs the guest a page fault for each page that it writes. A sample costs it no
//! fault and no pause: some pages are hashed twice. A write that does not change the content goes unnoticed. A guest
//! that writes little changes only an occasional page of the sample, so the values are averaged.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use std::os::unix::fs::FileExt;

use rustix::time::{ClockId, clock_gettime};
use xxhash_rust::xxh3::xxh3_64;

use super::GuestRam;
use super::layout::PAGE_SIZE;
use crate::locked;

/// Pages in a sample: 8 MiB are read, twice.
const PAGES: u64 = 2048;
/// Shortest time between the two readings of a sample; a rate over less is not meaningful.
const LEAST: Duration = Duration::from_secs(1);
/// The time between the end of a sample and the start of the next.
const PAUSE: Duration = Duration::from_secs(10);
/// The same for a process that stays idle. Sampling would be a large part of its CPU time.
const IDLE_PAUSE: Duration = Duration::from_secs(120);
/// A process is idle if it has used less CPU time than this during a [`PAUSE`].
const IDLE_CPU_TIME: Duration = Duration::from_millis(50);
/// The highest rate of an idle guest, in pages per second.
const IDLE_RATE: f64 = 256.0;

/// The rate at which memory is written. It is updated only when it is queried; nothing runs in between.
#[derive(Debug, Default)]
pub struct DirtyRate(Mutex<Stage>);

#[derive(Debug, Default)]
struct Stage {
    /// Pages per second, averaged.
    rate: Option<f64>,
    /// The number of samples taken so far. It selects other pages for each sample.
    taken: u64,
    sample: Option<Sample>,
    ended: Option<Instant>,
    /// When the current pause began, and the process's CPU time then.
    paused: Option<(Instant, Duration)>,
}

#[derive(Debug)]
struct Sample {
    began: Instant,
    /// Numbers of pages, and digests of their content.
    pages: Vec<(u64, u64)>,
}

impl DirtyRate {
    /// The number of 4 KiB pages that are written per second, each counted once; `None` until the first sample is
    /// complete. Call this more often than once in ten seconds; otherwise a value covers a longer time.
    pub fn pages_per_second(&self, ram: &GuestRam) -> Option<u64> {
        let cpu_time = clock_gettime(ClockId::ProcessCPUTime).try_into();
        self.at(Instant::now(), cpu_time.unwrap_or_default(), ram)
    }

    fn at(&self, now: Instant, cpu_time: Duration, ram: &GuestRam) -> Option<u64> {
        let mut stage = locked(&self.0);
        let due = |(since, _)| now.saturating_duration_since(since) >= PAUSE;
        match stage.sample.take() {
            Some(sample) if now.saturating_duration_since(sample.began) >= LEAST => {
                let seconds = now.saturating_duration_since(sample.began).as_secs_f64();
                let share = sample.written(ram);
                let rate = share * (ram.bytes() / PAGE_SIZE) as f64 / seconds;
                stage.rate = Some(
                    stage
                        .rate
                        .map_or(rate, |before| f64::midpoint(before, rate)),
                );
                (stage.ended, stage.paused) = (Some(now), Some((now, cpu_time)));
            }
            Some(sample) => stage.sample = Some(sample),
            None if stage.paused.is_none_or(due) => {
                if stage.may_skip(now, cpu_time) {
                    stage.paused = Some((now, cpu_time));
                } else {
                    stage.taken += 1;
                    stage.sample = Some(Sample::take(ram, stage.taken, now));
                }
            }
            None => {}
        }
        stage.rate.map(|rate| rate.round() as u64)
    }
}

impl Stage {
    /// Whether the rate is low, and the process has done too little to have changed that.
    fn may_skip(&self, now: Instant, cpu_time: Duration) -> bool {
        self.rate.is_some_and(|rate| rate < IDLE_RATE)
            && self
                .paused
                .is_some_and(|(_, before)| cpu_time < before + IDLE_CPU_TIME)
            && self.ended.is_some_and(|ended| now < ended + IDLE_PAUSE)
    }
}

impl Sample {
    /// Takes sample number `number`: memory is divided into equal sections, and each contributes a page that changes
    /// with the number.
    fn take(ram: &GuestRam, number: u64, began: Instant) -> Self {
        let all = ram.bytes() / PAGE_SIZE;
        let count = all.min(PAGES);
        let pages = (0..count).map(|index| {
            let (first, next) = (index * all / count, (index + 1) * all / count);
            let spread = xxh3_64(&(number << 32 | index).to_le_bytes());
            let page = first + spread % (next - first);
            (page, digest(ram, page))
        });
        Self {
            began,
            pages: pages.collect(),
        }
    }

    /// The share of the sample's pages that have changed.
    fn written(&self, ram: &GuestRam) -> f64 {
        let pages = self.pages.iter();
        let written = pages.filter(|(page, before)| digest(ram, *page) != *before);
        written.count() as f64 / self.pages.len() as f64
    }
}

/// The digest of a page's content. The page is read through the memory file: that allocates no page, and does not wait
/// for a page that has not arrived yet.
fn digest(ram: &GuestRam, page: u64) -> u64 {
    let mut bytes = [0; PAGE_SIZE as usize];
    match ram.file().read_exact_at(&mut bytes, page * PAGE_SIZE) {
        Ok(()) => xxh3_64(&bytes),
        // The same digest each time, so that an unreadable page does not count as written.
        Err(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::super::HugePages;
    use super::*;

    const MIB: u64 = 1 << 20;

    fn touch(ram: &GuestRam, pages: impl Iterator<Item = u64>, with: u8) {
        for page in pages {
            ram.write(page * PAGE_SIZE + 77, &[with]).unwrap();
        }
    }

    #[test]
    fn an_idle_guest_is_sampled_again_once_it_uses_the_cpu() {
        let ram = GuestRam::allocate(64 * MIB, HugePages::None).unwrap();
        let (rate, start) = (DirtyRate::default(), Instant::now());
        for (seconds, cpu_ms, samples) in [
            (0, 0, 1),
            (1, 0, 1),
            (11, 20, 1),
            (21, 40, 1),
            (31, 140, 2),
            (32, 140, 2),
            (152, 140, 3),
        ] {
            rate.at(
                start + Duration::from_secs(seconds),
                Duration::from_millis(cpu_ms),
                &ram,
            );
            assert_eq!(rate.0.lock().unwrap().taken, samples, "after {seconds} s");
        }
    }

    #[test]
    fn the_rate_is_that_of_pages_written_in_the_time_between() {
        let ram = GuestRam::allocate(64 * MIB, HugePages::None).unwrap();
        let all = 64 * MIB / PAGE_SIZE;
        let (rate, start) = (DirtyRate::default(), Instant::now());
        let after =
            |seconds: u64| rate.at(start + Duration::from_secs(seconds), Duration::ZERO, &ram);
        assert_eq!(after(0), None);
        assert_eq!(
            rate.at(start + LEAST / 2, Duration::ZERO, &ram),
            None,
            "too short to tell anything from"
        );
        // The last quarter of memory is written within two seconds.
        touch(&ram, all / 4 * 3..all, 1);
        assert_eq!(after(2), Some(all / 8));
        // The next sample begins only after the pause, and nothing is written during it.
        touch(&ram, 0..all, 2);
        assert_eq!(after(3), Some(all / 8));
        assert_eq!(after(12), Some(all / 8));
        assert_eq!(after(13), Some(all / 16));
    }

    #[test]
    fn scattered_writes_are_told_by_what_a_sample_has_of_them() {
        let ram = GuestRam::allocate(256 * MIB, HugePages::None).unwrap();
        let all = 256 * MIB / PAGE_SIZE;
        let (rate, start) = (DirtyRate::default(), Instant::now());
        rate.at(start, Duration::ZERO, &ram);
        touch(&ram, (0..all).step_by(5), 1);
        let told = rate.at(start + LEAST, Duration::ZERO, &ram).unwrap();
        let truth = all / 5;
        assert!(
            (truth * 8 / 10..truth * 12 / 10).contains(&told),
            "{told} told, {truth} true"
        );
    }

    #[test]
    fn looking_puts_no_pages_behind_memory() {
        let ram = GuestRam::allocate(64 * MIB, HugePages::None).unwrap();
        let (rate, start) = (DirtyRate::default(), Instant::now());
        rate.at(start, Duration::ZERO, &ram);
        assert_eq!(rate.at(start + LEAST, Duration::ZERO, &ram), Some(0));
        assert_eq!(ram.resident_bytes(), 0);
    }
}
