//! The last hour of one load, and its summaries.

use std::collections::VecDeque;
use std::time::Duration;

use godwit_proto::api::{GuestLoad, LoadSample};

const KEPT: Duration = Duration::from_hours(1);
/// A pool that is full, or would be before anyone reads the estimate, gets none.
const MIN_ESTIMATE: Duration = Duration::from_secs(20);
/// A pool that would last longer than this gets no estimate.
const MAX_ESTIMATE: Duration = Duration::from_hours(365 * 24);
/// The most samples in a response.
const MAX_POINTS: usize = 360;

/// Averages over one interval. Times are of `CLOCK_BOOTTIME`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) began: Duration,
    pub(super) ended: Duration,
    pub(super) shown: LoadSample,
    /// For a VM, the time that its vCPUs ran. For a node, its other CPU time. In thousandths of one CPU.
    pub(super) run: u64,
    /// The share of the time in which tasks waited for memory, in thousandths. Only for a node.
    pub(super) memory_stall: u64,
}

#[derive(Debug, Default)]
pub(super) struct Series(VecDeque<Sample>);

impl Series {
    pub(super) fn push(&mut self, sample: Sample) {
        self.0.push_back(sample);
    }

    /// Forgets old samples, and returns whether any are left.
    pub(super) fn trim(&mut self, now: Duration) -> bool {
        while self
            .0
            .pop_front_if(|sample| sample.ended + KEPT < now)
            .is_some()
        {}
        !self.0.is_empty()
    }

    /// The samples that have ended after a time.
    pub(super) fn after(&self, time: Duration) -> impl Iterator<Item = &Sample> {
        self.0
            .range(self.0.partition_point(|sample| sample.ended <= time)..)
    }

    /// For a pool: the time that is left at its rate of growth, by least squares. `None` unless it has grown for three samples.
    pub(super) fn time_until_full(&self) -> Option<Duration> {
        let last = self.0.back().filter(|_| self.0.len() >= 3)?;
        let [used, total, ..] = last.shown.values();
        let points = self.0.iter().map(|one| {
            let age = (last.ended - one.ended).as_secs_f64();
            (-age, one.shown.values()[0] as f64 - used as f64)
        });
        let mean = points.clone().map(|(time, _)| time).sum::<f64>() / self.0.len() as f64;
        let (covariance, variance) =
            points.fold((0.0, 0.0), |(covariance, variance), (time, bytes)| {
                (
                    covariance + (time - mean) * bytes,
                    variance + (time - mean).powi(2),
                )
            });
        let seconds = (total - used) as f64 * variance / covariance;
        Duration::try_from_secs_f64(seconds)
            .ok()
            .filter(|left| covariance > 0.0 && (MIN_ESTIMATE..MAX_ESTIMATE).contains(left))
    }

    /// The samples, merged so that there are at most [`MAX_POINTS`].
    pub(super) fn points(&self) -> Vec<LoadSample> {
        let all: Vec<LoadSample> = self.0.iter().map(|sample| sample.shown).collect();
        let merged = all
            .chunks(all.len().div_ceil(MAX_POINTS).max(1))
            .map(|chunk| {
                let mean = |value: fn(&LoadSample) -> u64| {
                    chunk.iter().map(value).fold(0, u64::saturating_add) / chunk.len() as u64
                };
                LoadSample {
                    at: chunk[chunk.len() - 1].at,
                    cpu_permille: mean(|one| one.cpu_permille),
                    cpu_wait_permille: mean(|one| one.cpu_wait_permille),
                    memory_bytes: mean(|one| one.memory_bytes),
                    read_bytes_per_second: mean(|one| one.read_bytes_per_second),
                    written_bytes_per_second: mean(|one| one.written_bytes_per_second),
                    received_bytes_per_second: mean(|one| one.received_bytes_per_second),
                    sent_bytes_per_second: mean(|one| one.sent_bytes_per_second),
                }
            });
        merged.collect()
    }

    /// The latest samples without a gap that end within `length` of the last one. `None` if that one ended before `since`.
    pub(super) fn window(&self, since: Duration, length: Duration) -> Option<Window> {
        let last = self.0.back().filter(|last| last.ended >= since)?;
        let (mut samples, mut began) = (Vec::new(), last.ended);
        for sample in self.0.iter().rev() {
            // Intervals are never exact, so a sample that would add only a sliver is left out.
            if sample.ended != began || last.ended - began >= length * 9 / 10 {
                break;
            }
            samples.push(*sample);
            began = sample.began;
        }
        Some(Window {
            samples,
            is_complete: last.ended - began >= length * 9 / 10,
        })
    }
}

/// The samples of the rebalancing window, newest first. There is at least one.
pub(super) struct Window {
    samples: Vec<Sample>,
    is_complete: bool,
}

impl Window {
    /// The lowest and the highest average of a value in the thirds of the window.
    pub(super) fn range(&self, value: fn(&Sample) -> u64) -> (u32, u32) {
        let count = self.samples.len();
        let thirds = (0..3).map(|third| &self.samples[third * count / 3..(third + 1) * count / 3]);
        let means = thirds
            .filter(|third| !third.is_empty())
            .map(|third| mean(third, value));
        means.fold((u32::MAX, 0), |(low, high), mean| {
            (low.min(mean), high.max(mean))
        })
    }

    pub(super) fn guest_load(&self, dirty_bytes_per_second: u64) -> GuestLoad {
        let (sustained, peak) =
            self.range(|sample| sample.run.saturating_add(sample.shown.cpu_wait_permille));
        GuestLoad {
            sustained,
            peak,
            wait: mean(&self.samples, |sample| sample.shown.cpu_wait_permille),
            resident_bytes: self.samples[0].shown.memory_bytes,
            dirty_bytes_per_second,
            is_complete: self.is_complete,
        }
    }
}

fn mean(samples: &[Sample], value: fn(&Sample) -> u64) -> u32 {
    let sum = samples.iter().map(value).fold(0, u64::saturating_add);
    u32::try_from(sum / samples.len() as u64).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use godwit_proto::id::Timestamp;

    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn series(seconds: impl Iterator<Item = u64>, run: impl Fn(u64) -> u64) -> Series {
        let sample = |at| Sample {
            began: s(at - 1),
            ended: s(at),
            shown: LoadSample {
                cpu_permille: run(at),
                cpu_wait_permille: 100,
                ..LoadSample::idle(Timestamp::from_millis(at * 1000).into())
            },
            run: run(at),
            memory_stall: 0,
        };
        Series(seconds.map(sample).collect())
    }

    #[test]
    fn a_spike_raises_the_peak_but_not_the_sustained_load() {
        let spiky = series(1..=100, |at| if at > 95 { 900 } else { 100 });
        let load = spiky.window(s(99), s(30)).unwrap().guest_load(0);
        assert_eq!(
            (load.sustained, load.wait, load.is_complete),
            (200, 100, true)
        );
        assert!(load.peak > 600, "{load:?}");
    }

    #[test]
    fn stale_samples_and_those_before_a_gap_do_not_count() {
        let returned = series((1..=50).chain(96..=100), |at| at);
        let load = returned.window(s(99), s(30)).unwrap().guest_load(0);
        assert!(!load.is_complete && load.sustained >= 196, "{load:?}");
        assert!(returned.window(s(101), s(30)).is_none());
    }

    #[test]
    fn only_a_pool_that_grows_has_a_time_at_which_it_is_full() {
        // The first value is what is used, and the second, 100, is the size.
        let left = |used: fn(u64) -> u64| series(1..=30, used).time_until_full();
        assert_eq!(
            left(|at| 2 * at).map(|left| left.as_secs_f64().round()),
            Some(20.0)
        );
        assert_eq!([left(|_| 95), left(|at| 99 - at)], [None; 2]);
    }

    #[test]
    fn an_hour_is_kept_and_thinned_out() {
        let mut long = series(1..=5000, |_| 250);
        assert!(long.trim(s(5000)));
        let points = long.points();
        assert!(
            (300..=MAX_POINTS).contains(&points.len())
                && points.iter().all(|point| point.cpu_permille == 250)
        );
        assert!(!long.trim(s(9000)));
    }
}
