//! Samples the load of this node and its VMs, for rebalancing and for charts. The last hour is kept in memory, and [`crate::history`] stores the rest.

mod series;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use godwit_proto::api::{History, HostLoad, LoadSample, PoolRoom};
use godwit_proto::id::{GuestId, NodeId, PoolId, Timestamp};
use godwit_proto::peer::{Measurement, SeriesId};
use godwit_raft::Replica;

use self::series::{Sample, Series};
use crate::host::clock::{boot_time, now_millis};
use crate::host::poll::next_poll;
use crate::host::{counters, resources};
use crate::storage::pools::Pools;
use crate::threads::locked;
use crate::vms::processes::Guests;
use crate::vms::processes::usage::Usage;

/// The last hour of this node's load, and that of the VMs that it ran in that time.
#[derive(Default)]
pub(crate) struct LoadHistory(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    node: Series,
    guests: BTreeMap<GuestId, Series>,
    /// The first two values of a sample are the used bytes and the size.
    pools: BTreeMap<PoolId, Series>,
    last: Option<Reading>,
}

/// The counters at one time.
struct Reading {
    at: Duration,
    busy: Duration,
    memory_stall: Duration,
    available_bytes: u64,
    used_bytes: u64,
    guests: BTreeMap<GuestId, GuestReading>,
}

struct GuestReading {
    pid: i32,
    run: Duration,
    wait: Duration,
    usage: Usage,
}

impl LoadHistory {
    /// Never returns.
    pub(crate) async fn run(
        self: Arc<Self>,
        guests: Arc<Guests>,
        pools: Arc<Pools>,
        replica: Replica,
    ) {
        loop {
            next_poll(Duration::from_secs(1)).await;
            let due = interval(replica.with_state(|state| state.settings().rebalance.window_s))
                - Duration::from_millis(500);
            if self
                .lock()
                .last
                .as_ref()
                .is_some_and(|last| boot_time() < last.at + due)
            {
                continue;
            }
            let guests = guests.clone();
            if let Ok(Some(reading)) =
                tokio::task::spawn_blocking(move || Reading::take(&guests)).await
            {
                self.lock().add(reading, &pools.capacities());
            }
        }
    }

    /// The history of the node, or of a VM.
    pub(crate) fn of(&self, guest: Option<GuestId>) -> History {
        let inner = self.lock();
        let series = guest.map_or(Some(&inner.node), |guest| inner.guests.get(&guest));
        History {
            samples: series.map(Series::points).unwrap_or_default(),
            ..History::default()
        }
    }

    /// What has samples on node `me`.
    pub(crate) fn series(&self, me: NodeId) -> Vec<SeriesId> {
        let inner = self.lock();
        let guests = inner.guests.keys().map(|id| SeriesId::Guest(*id));
        let pools = inner.pools.keys().map(|id| SeriesId::Pool(*id, me));
        guests.chain(pools).chain([SeriesId::Node(me)]).collect()
    }

    /// The samples of some series that have ended `after` a time, each with its end. Times are of `CLOCK_BOOTTIME`.
    pub(crate) fn measurements(
        &self,
        series: &[SeriesId],
        after: Duration,
        now: Duration,
    ) -> Vec<(Duration, Measurement)> {
        let inner = self.lock();
        let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let each = series.iter().flat_map(|&series| {
            let samples = match series {
                SeriesId::Guest(id) => inner.guests.get(&id),
                SeriesId::Node(_) => Some(&inner.node),
                SeriesId::Pool(id, _) => inner.pools.get(&id),
            };
            samples
                .into_iter()
                .flat_map(move |all| all.after(after))
                .map(move |sample| {
                    let measurement = Measurement {
                        series,
                        age_ms: millis(now.saturating_sub(sample.ended)),
                        length_ms: millis(sample.ended - sample.began),
                        values: sample.shown.values(),
                    };
                    (sample.ended, measurement)
                })
        });
        each.collect()
    }

    /// When each pool that has grown will be full.
    pub(crate) fn pools_full_at(&self) -> BTreeMap<PoolId, Timestamp> {
        let inner = self.lock();
        let each = inner.pools.iter().filter_map(|(id, series)| {
            let left = u64::try_from(series.time_until_full()?.as_millis()).ok()?;
            Some((
                *id,
                Timestamp::from_millis(now_millis().as_millis().checked_add(left)?),
            ))
        });
        each.collect()
    }

    /// The load during the last `window_s`; `None` without recent samples.
    pub(crate) fn load(&self, window_s: u32) -> Option<HostLoad> {
        let inner = self.lock();
        let (last, length) = (inner.last.as_ref()?, Duration::from_secs(window_s.into()));
        let node = inner
            .node
            .window(boot_time().saturating_sub(3 * interval(window_s)), length)?;
        let guests = last.guests.iter().filter_map(|(id, reading)| {
            let window = inner.guests.get(id)?.window(last.at, length)?;
            Some((
                id.to_string(),
                window.guest_load(reading.usage.dirty_bytes_per_second.unwrap_or(0)),
            ))
        });
        Some(HostLoad {
            other: node.range(|sample| sample.run).0,
            memory_stall: node.range(|sample| sample.memory_stall).0,
            available_bytes: last.available_bytes,
            guests: guests.collect(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        locked(&self.0)
    }
}

/// The time between two samples.
fn interval(window_s: u32) -> Duration {
    Duration::from_secs((window_s / 6).clamp(1, 10).into())
}

impl Reading {
    fn take(guests: &Guests) -> Option<Self> {
        // Their sockets queue only a few messages.
        drop(guests.addresses_in_use());
        let guests = guests.running().into_iter().filter_map(|process| {
            let (run, wait) = counters::vcpu_times(process.pid)?;
            Some((
                process.guest,
                GuestReading {
                    pid: process.pid,
                    run,
                    wait,
                    usage: process.usage,
                },
            ))
        });
        let available_bytes = resources::usage()?.available_bytes;
        let capacity = resources::capacity().ok()?;
        Some(Self {
            guests: guests.collect(),
            at: boot_time(),
            busy: counters::busy_time()?,
            memory_stall: counters::memory_stall().unwrap_or_default(),
            available_bytes,
            used_bytes: capacity.memory_bytes.saturating_sub(available_bytes),
        })
    }
}

impl Inner {
    fn add(&mut self, now: Reading, pools: &[PoolRoom]) {
        if let Some(before) = self.last.take() {
            self.add_interval(&before, &now);
            for pool in pools.iter().filter(|pool| pool.total_bytes > 0) {
                let Ok(id) = pool.pool.parse() else { continue };
                let (used, total) = (
                    pool.total_bytes.saturating_sub(pool.free_bytes),
                    pool.total_bytes,
                );
                self.pools.entry(id).or_default().push(Sample {
                    began: before.at,
                    ended: now.at,
                    shown: LoadSample::from_values(
                        now_millis().into(),
                        [used, total, 0, 0, 0, 0, 0],
                    ),
                    run: 0,
                    memory_stall: 0,
                });
            }
        }
        self.pools.retain(|_, series| series.trim(now.at));
        self.node.trim(now.at);
        self.guests.retain(|_, series| series.trim(now.at));
        self.last = Some(now);
    }

    fn add_interval(&mut self, before: &Reading, now: &Reading) {
        let seconds = now.at.saturating_sub(before.at).as_secs_f64().max(1e-3);
        let permille = |now: Duration, then: Duration| {
            (now.saturating_sub(then).as_secs_f64() * 1000.0 / seconds).round() as u64
        };
        let at = now_millis().into();
        let sample = |shown, run, memory_stall| Sample {
            began: before.at,
            ended: now.at,
            shown,
            run,
            memory_stall,
        };
        let mut node = LoadSample {
            cpu_permille: permille(now.busy, before.busy),
            memory_bytes: now.used_bytes,
            ..LoadSample::idle(at)
        };
        let mut other = node.cpu_permille;
        for (id, vm) in &now.guests {
            // The counters start again in a new process.
            let Some(then) = before.guests.get(id).filter(|then| then.pid == vm.pid) else {
                continue;
            };
            let traffic = vm
                .usage
                .total_traffic
                .since(then.usage.total_traffic, seconds);
            let shown = LoadSample {
                at,
                cpu_permille: permille(vm.usage.processor_time, then.usage.processor_time),
                cpu_wait_permille: permille(vm.wait, then.wait),
                memory_bytes: vm.usage.resident_bytes,
                read_bytes_per_second: traffic.read,
                written_bytes_per_second: traffic.written,
                received_bytes_per_second: traffic.received,
                sent_bytes_per_second: traffic.sent,
            };
            let run = permille(vm.run, then.run);
            other = other.saturating_sub(run);
            for (sum, value) in [
                (&mut node.cpu_wait_permille, shown.cpu_wait_permille),
                (&mut node.read_bytes_per_second, traffic.read),
                (&mut node.written_bytes_per_second, traffic.written),
                (&mut node.received_bytes_per_second, traffic.received),
                (&mut node.sent_bytes_per_second, traffic.sent),
            ] {
                *sum = sum.saturating_add(value);
            }
            self.guests
                .entry(*id)
                .or_default()
                .push(sample(shown, run, 0));
        }
        self.node.push(sample(
            node,
            other,
            permille(now.memory_stall, before.memory_stall),
        ));
    }
}
