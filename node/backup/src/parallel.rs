//! Runs work on several threads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use crate::Error;

/// Each thread may hold a pack and three chunks. With six, the backup of a large disk takes more than 256 MiB.
const THREADS: usize = 4;

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Calls `step` on several threads, each with its own `S`, until it returns false on all of them or fails on one.
pub(crate) fn repeat<S: Default>(
    step: impl Fn(&mut S) -> Result<bool, Error> + Sync,
) -> Result<(), Error> {
    let has_failed = AtomicBool::new(false);
    let run = || {
        let mut state = S::default();
        while !has_failed.load(Ordering::Relaxed) {
            if !step(&mut state).inspect_err(|_| has_failed.store(true, Ordering::Relaxed))? {
                break;
            }
        }
        Ok(())
    };
    thread::scope(|scope| {
        let others: Vec<_> = (1..THREADS)
            .flat_map(|_| thread::Builder::new().spawn_scoped(scope, run))
            .collect();
        let results = others.into_iter().map(|other| {
            other
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        let own = run();
        results.fold(own, Result::and)
    })
}

pub(crate) fn for_each<T>(
    items: impl IntoIterator<Item = T, IntoIter: Send>,
    work: impl Fn(T) -> Result<(), Error> + Sync,
) -> Result<(), Error> {
    let items = Mutex::new(items.into_iter());
    repeat(|(): &mut ()| {
        let item = locked(&items).next();
        item.map_or(Ok(false), |item| work(item).map(|()| true))
    })
}
