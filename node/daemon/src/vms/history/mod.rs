//! Samples the load of this node and its VMs, for rebalancing and for charts. It is kept only in memory.

mod series;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use godwit_proto::api::{History, HostLoad, LoadSample};
use godwit_proto::id::GuestId;
use godwit_raft::Replica;

use self::series::{Sample, Series};
use crate::host::clock::{boot_time, now_millis};
use crate::host::poll::next_poll;
use crate::host::{counters, resources};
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
    pub(crate) async fn run(self: Arc<Self>, guests: Arc<Guests>, replica: Replica) {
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
                self.lock().add(reading);
            }
        }
    }

    /// The history of the node, or of a VM.
    pub(crate) fn of(&self, guest: Option<GuestId>) -> History {
        let inner = self.lock();
        let series = guest.map_or(Some(&inner.node), |guest| inner.guests.get(&guest));
        History {
            samples: series.map(Series::points).unwrap_or_default(),
        }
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
    fn add(&mut self, now: Reading) {
        if let Some(before) = self.last.take() {
            self.add_interval(&before, &now);
        }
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
