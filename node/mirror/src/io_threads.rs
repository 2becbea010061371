//! The threads that make the system calls which may never return (REP-33).
//!
//! One thread is always idle, and starts the next before it takes a job. So a job never waits for another, and a device's thread,
//! which the jail does not let start one, can submit jobs. The callers limit their number.

use std::collections::VecDeque;
use std::io;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use crate::locked;

/// After this time without a job, a thread exits unless it is the last idle one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

struct Pool {
    jobs: VecDeque<Box<dyn FnOnce() + Send>>,
    /// The threads that have no job, including those that are starting.
    idle: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool {
    jobs: VecDeque::new(),
    idle: 0,
});
static SUBMITTED: Condvar = Condvar::new();

/// Starts a thread unless one is idle. This must succeed once before [`submit`].
pub(crate) fn start() -> io::Result<()> {
    let mut pool = locked(&POOL);
    if pool.idle == 0 {
        std::thread::Builder::new()
            .name("mirror-io".into())
            .spawn(run)?;
        pool.idle += 1;
    }
    Ok(())
}

pub(crate) fn submit(job: impl FnOnce() + Send + 'static) {
    locked(&POOL).jobs.push_back(Box::new(job));
    SUBMITTED.notify_one();
}

fn run() {
    let mut pool = locked(&POOL);
    loop {
        if let Some(job) = pool.jobs.pop_front() {
            pool.idle -= 1;
            drop(pool);
            if let Err(error) = start() {
                tracing::warn!(%error, "cannot start a thread for disk I/O; requests may wait for each other");
            }
            job();
            pool = locked(&POOL);
            pool.idle += 1;
        } else if pool.idle == 1 {
            pool = SUBMITTED.wait(pool).unwrap_or_else(PoisonError::into_inner);
        } else {
            let waited = SUBMITTED.wait_timeout(pool, IDLE_TIMEOUT);
            let timeout;
            (pool, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
            if timeout.timed_out() && pool.idle > 1 && pool.jobs.is_empty() {
                pool.idle -= 1;
                return;
            }
        }
    }
}
