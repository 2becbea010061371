//! The threads of a migration, and when they leave the processors to guests (nice(2)).

use std::collections::HashMap;
use std::num::NonZero;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use godwit_migration::ports;
use godwit_proto::codes::{CodedError, ErrorCode};
use rustix::process::{Pid, getpriority_process, setpriority_process};
use rustix::thread::gettid;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

use crate::locked;

/// By how much a thread that leaves the processors to guests is nicer than others. Where both want the same processor, it
/// gets a tenth of it.
const NICER: i32 = 10;
const NICEST: i32 = 19;

/// How long a runtime may go without a processor before the threads stop leaving it to guests. That is noticed within twice
/// this time, long before the peer takes the link for dead.
const STARVED: Duration = Duration::from_millis(200);

/// The threads of one migration.
#[derive(Debug)]
pub(super) struct Threads(Arc<Pool>);

#[derive(Debug)]
struct Pool {
    usual: i32,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Each thread with its runtime: that of the migration, or of a connection for bulk.
    running: HashMap<Pid, Handle>,
    guests_first: bool,
    /// Whether the threads once got no processor, because too many others want one.
    starved: bool,
}

impl Threads {
    /// Starts the threads for one migration. They end with the runtime. There are at least two, because the driver may keep
    /// one while it pauses or restores the guest, and the link must not die meanwhile.
    pub(super) fn start() -> Result<(Runtime, Arc<Self>), CodedError> {
        let pool = Arc::new(Pool {
            usual: getpriority_process(None).unwrap_or(0),
            state: Mutex::default(),
        });
        let (begun, over) = (pool.clone(), pool.clone());
        let runtime = Builder::new_multi_thread()
            .worker_threads(processors().max(2))
            .thread_name("migration")
            .on_thread_start(move || begun.enter())
            .on_thread_stop(move || over.leave())
            .enable_all()
            .build()
            .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        Ok((runtime, Arc::new(Self(pool))))
    }
}

impl Pool {
    fn enter(&self) {
        let mut state = locked(&self.state);
        state.running.insert(gettid(), Handle::current());
        // A new thread has the priority of the one that started it.
        self.apply(&state, [&gettid()]);
    }

    fn leave(&self) {
        // Its number may soon be another thread's.
        locked(&self.state).running.remove(&gettid());
    }

    /// Gives the threads their usual priority back when one of their runtimes gets no processor. Each is asked: the kernel
    /// soon runs a thread that mostly sleeps, and lets a busy one wait for seconds.
    fn watch(&self) {
        let mut probes: Vec<JoinHandle<()>> = Vec::new();
        loop {
            let mut state = locked(&self.state);
            if !state.guests_first {
                return;
            }
            if !probes.iter().all(JoinHandle::is_finished) {
                tracing::debug!(
                    "the migration gets no processor, and no longer lets guests go first"
                );
                (state.guests_first, state.starved) = (false, true);
                return self.apply(&state, state.running.keys());
            }
            let runtimes = state.running.values();
            probes = runtimes.map(|runtime| runtime.spawn(async {})).collect();
            drop(state);
            thread::sleep(STARVED);
        }
    }

    fn apply<'a>(&self, state: &State, threads: impl IntoIterator<Item = &'a Pid>) {
        let nice = match state.guests_first {
            true => nicer(self.usual),
            false => self.usual,
        };
        for &thread in threads {
            if let Err(error) = setpriority_process(Some(thread), nice) {
                tracing::debug!(%error, nice, "cannot set the priority of a thread");
            }
        }
    }
}

impl ports::Threads for Threads {
    fn enter(&self) {
        self.0.enter();
    }

    fn leave(&self) {
        self.0.leave();
    }

    fn let_guests_go_first(&self, first: bool) {
        let pool = &self.0;
        let mut state = locked(&pool.state);
        if state.guests_first == first || first && (state.starved || !may_return(pool.usual)) {
            return;
        }
        if first {
            // This thread still has its usual priority, and the new one gets the same.
            let watched = pool.clone();
            let watch = thread::Builder::new().name("migration-watch".into());
            if watch.spawn(move || watched.watch()).is_err() {
                return;
            }
        }
        state.guests_first = first;
        pool.apply(&state, state.running.keys());
    }
}

/// The number of processors that this process may use.
pub(super) fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

fn nicer(usual: i32) -> i32 {
    (usual + NICER).min(NICEST)
}

/// Whether a thread that was made nicer may get its usual priority back. That takes a right or a limit that ordinary users
/// seldom have, and the threads that end the migration, or run the guest, must not stay behind others.
fn may_return(usual: i32) -> bool {
    let tried = std::thread::Builder::new().spawn(move || {
        setpriority_process(None, nicer(usual))?;
        setpriority_process(None, usual)
    });
    tried.is_ok_and(|thread| thread.join().is_ok_and(|returned| returned.is_ok()))
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::time::Instant;

    use godwit_migration::ports::Threads as _;
    use tokio::task::spawn_blocking;

    use super::*;

    fn priority_now() -> i32 {
        getpriority_process(None).unwrap()
    }

    /// The priority of a thread that is there already, and of one that starts now.
    fn priorities(runtime: &Runtime) -> [i32; 2] {
        let (hold, held) = std::sync::mpsc::channel::<()>();
        runtime.block_on(async {
            let there = tokio::spawn(async { priority_now() }).await.unwrap();
            // With this thread held up, the next blocking work needs a new one.
            let blocked = spawn_blocking(move || held.recv());
            let new = spawn_blocking(priority_now).await.unwrap();
            drop(hold);
            assert!(blocked.await.unwrap().is_err());
            [there, new]
        })
    }

    #[test]
    fn threads_stay_behind_guests_only_where_they_can_return() {
        let usual = priority_now();
        let (runtime, threads) = Threads::start().unwrap();
        assert_eq!(priorities(&runtime), [usual; 2]);
        threads.let_guests_go_first(true);
        let behind = match may_return(usual) {
            true => nicer(usual),
            false => usual,
        };
        assert_eq!(priorities(&runtime), [behind; 2]);
        threads.let_guests_go_first(false);
        assert_eq!(priorities(&runtime), [usual; 2]);
        assert_eq!(priority_now(), usual);
        drop(runtime);
        assert!(locked(&threads.0.state).running.is_empty());
    }

    /// Keeps `kept` threads of `runtime`, as if others had the processors, until the migration has noticed.
    fn starve(threads: &Threads, runtime: &Runtime, kept: usize) {
        let usual = priority_now();
        let over = Arc::new(Barrier::new(kept + 1));
        let (tell, told) = std::sync::mpsc::channel();
        for _ in 0..kept {
            let (over, tell) = (over.clone(), tell.clone());
            runtime.spawn(async move {
                tell.send(()).unwrap();
                over.wait();
            });
            told.recv().unwrap();
        }
        threads.let_guests_go_first(true);
        let deadline = Instant::now() + Duration::from_secs(30);
        while locked(&threads.0.state).guests_first && Instant::now() < deadline {
            thread::sleep(STARVED / 10);
        }
        over.wait();
        // Threads that may not return never begin.
        assert_eq!(locked(&threads.0.state).starved, may_return(usual));
        threads.let_guests_go_first(true);
        assert_eq!(priorities(runtime), [usual; 2]);
    }

    #[test]
    fn threads_that_get_no_processor_leave_it_to_guests_no_longer() {
        let (runtime, threads) = Threads::start().unwrap();
        starve(&threads, &runtime, processors().max(2));
    }

    #[test]
    fn one_connection_without_a_processor_is_enough() {
        let (_idle, threads) = Threads::start().unwrap();
        let (begun, over) = (threads.clone(), threads.clone());
        let mut builder = Builder::new_multi_thread();
        builder.on_thread_start(move || begun.enter());
        builder.on_thread_stop(move || over.leave());
        starve(&threads, &builder.worker_threads(1).build().unwrap(), 1);
    }
}
