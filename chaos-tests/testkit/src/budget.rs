//! Shares the machine's CPU time among the tests of one binary.
//!
//! Tests that mostly wait should overlap. But on an overloaded machine, clusters lose their leaders and migrations do
//! not converge. So a test claims its expected load before it starts anything, and waits until that much is free.
//!
//! A claim is an estimate for an undisturbed machine. On a slower one, the daemons of all tests take the CPUs, because they have
//! priority over VMs, and a VM's process stalls for seconds. So a test also waits while the run queue is long.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Enough to keep a CPU busy, with Clippy's idle-priority threads among them.
const MAX_RUNNABLE_PER_CPU: f64 = 4.0;

static IS_OVERLOADED: AtomicBool = AtomicBool::new(false);

/// The average CPU use of a test, in percent of one core.
#[derive(Clone, Copy, Debug)]
pub struct Load(usize);

impl Load {
    /// One VM that mostly sleeps, and a migration now and then.
    pub const IDLE_VM: Self = Self(20);
    /// One VM whose vCPU spins. Less than a core, because the test also passes if the VM gets less.
    pub const VM: Self = Self(50);
    /// A VM with several busy vCPUs, or a cluster with several busy VMs.
    pub const BUSY: Self = Self(80);
    /// About a dozen VMs or daemons that mostly wait.
    pub const CROWD: Self = Self(130);
    /// All of a machine with two cores.
    pub const TWO_CORES: Self = Self(200);

    /// A cluster with a few mostly idle VMs, and the commands that poll it.
    #[must_use]
    pub const fn cluster(nodes: usize) -> Self {
        Self(6 + 4 * nodes)
    }
}

/// Waits until the machine has capacity for `load`, and holds it until the calling test ends. A test that claims more
/// than once holds its largest claim. Threads that a test has spawned are covered by the test's claim.
pub fn claim(load: Load) {
    static MACHINE: LazyLock<Budget> = LazyLock::new(|| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        thread::spawn(watch_run_queue);
        Budget::new(100 * cores, || IS_OVERLOADED.load(Ordering::Relaxed))
    });
    thread_local! {
        static HELD: RefCell<Option<Share<'static>>> = const { RefCell::new(None) };
    }
    // Only the test runner's threads have names. Another thread could wait forever for its own test's share.
    if thread::current().name().is_none() {
        return;
    }
    let percent = load.0.min(MACHINE.capacity);
    HELD.with_borrow_mut(|held| {
        if held.as_ref().is_none_or(|share| share.percent < percent) {
            // Released first, or two tests that both need more would wait for each other.
            *held = None;
            let start = Instant::now();
            *held = Some(MACHINE.take(percent));
            record_wait(start.elapsed());
        }
    });
}

/// Averages over about three seconds, because the load average reacts only after most tests have ended.
fn watch_run_queue() {
    let mut average = 0.0;
    while let Some(runnable) = runnable_per_cpu() {
        average += (runnable - average) / 30.0;
        IS_OVERLOADED.store(average > MAX_RUNNABLE_PER_CPU, Ordering::Relaxed);
        thread::sleep(SAMPLE_INTERVAL);
    }
    IS_OVERLOADED.store(false, Ordering::Relaxed);
}

/// Of the whole machine, also in a container.
fn runnable_per_cpu() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let (_, rest) = stat.split_once("\nprocs_running ")?;
    let runnable: f64 = rest.lines().next()?.parse().ok()?;
    Some(runnable / stat.matches("\ncpu").count().max(1) as f64)
}

/// Lets `.ci/run` subtract the wait from the time that the test runner reports.
fn record_wait(wait: Duration) {
    if let Some(path) = std::env::var_os("GODWIT_TEST_WAITS")
        && let Ok(mut file) = File::options().append(true).open(path)
    {
        let line = format!("{:.3} {}\n", wait.as_secs_f64(), crate::test_name());
        let _ = file.write_all(line.as_bytes());
    }
}

/// A weighted semaphore. It serves claims in order, so that small ones cannot starve a large one.
struct Budget {
    capacity: usize,
    is_overloaded: fn() -> bool,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    used: usize,
    next_ticket: u64,
    serving: u64,
}

/// Returns to the budget when dropped.
struct Share<'a> {
    budget: &'a Budget,
    percent: usize,
}

impl Budget {
    fn new(capacity: usize, is_overloaded: fn() -> bool) -> Self {
        Self {
            capacity,
            is_overloaded,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    fn take(&self, percent: usize) -> Share<'_> {
        let mut state = self.state();
        let ticket = state.next_ticket;
        state.next_ticket += 1;
        while state.serving != ticket || !self.fits(state.used, percent) {
            let woken = self.changed.wait_timeout(state, SAMPLE_INTERVAL);
            state = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
        state.used += percent;
        state.serving += 1;
        self.changed.notify_all();
        Share {
            budget: self,
            percent,
        }
    }

    /// A few tests always run, because the overload may not be theirs.
    fn fits(&self, used: usize, percent: usize) -> bool {
        used + percent <= self.capacity && (used < self.capacity / 4 || !(self.is_overloaded)())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.budget.state().used -= self.percent;
        self.budget.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_that_would_fit_does_not_overtake_one_that_waits() {
        let (budget, order) = (&Budget::new(100, || false), &Mutex::new(Vec::new()));
        thread::scope(|scope| {
            let held = [budget.take(30), budget.take(30)];
            for (percent, tickets) in [(100, 3), (10, 4)] {
                scope.spawn(move || {
                    let _share = budget.take(percent);
                    order.lock().unwrap().push(percent);
                });
                while budget.state().next_ticket < tickets {
                    thread::yield_now();
                }
            }
            let used = budget.state().used;
            assert_eq!(used, 60);
            drop(held);
        });
        assert_eq!(*order.lock().unwrap(), [100, 10]);
    }

    #[test]
    fn an_overloaded_machine_admits_only_a_few_tests() {
        let [idle, overloaded] = [|| false, || true].map(|load| Budget::new(200, load));
        assert!(idle.fits(180, 18) && !idle.fits(190, 18));
        assert!(overloaded.fits(0, 200) && overloaded.fits(36, 18) && !overloaded.fits(54, 18));
        assert!(runnable_per_cpu().unwrap() > 0.0);
    }

    #[test]
    fn a_share_can_grow_and_is_released_when_its_test_fails() {
        for name in ["first", "second"] {
            let test = thread::Builder::new().name(name.into()).spawn(|| {
                claim(Load::VM);
                claim(Load(usize::MAX));
                thread::spawn(|| claim(Load::VM)).join().unwrap();
                panic!("it ran");
            });
            let failure = test.unwrap().join().unwrap_err();
            assert_eq!(failure.downcast_ref::<&str>(), Some(&"it ran"));
        }
    }
}
