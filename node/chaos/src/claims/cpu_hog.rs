//! The step `hog-cpu`: hosts that are overloaded but healthy must cause neither a migration nor an alert.

use std::num::NonZero;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::api::Migration;

use crate::faults::FaultyLab;
use crate::lock;
use crate::workload::{Failure, Target, require};

const THREADS_PER_CPU: usize = 2;

pub(crate) fn hog_cpu(target: &mut FaultyLab, time: Duration) -> Result<String, Failure> {
    let migrations = |target: &FaultyLab| -> Result<Vec<String>, Failure> {
        let all = target.api().list::<Migration>().wait()?.items;
        Ok(all.into_iter().map(|one| one.name).collect())
    };
    let (began, earlier) = (Instant::now(), migrations(target)?);
    let threads = THREADS_PER_CPU * thread::available_parallelism().map_or(1, NonZero::get);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    std::hint::black_box(());
                }
            });
        }
        let result = target.sleep(time);
        is_over.store(true, Ordering::Relaxed);
        result
    })?;
    let mut found = migrations(target)?;
    found.retain(|name| !earlier.contains(name));
    require(found.is_empty(), || {
        format!("VMs have migrated: {}", found.join(", "))
    })?;
    let alert = lock(&target.claims.state).last_alert.clone();
    if let Some((_, title)) = alert.filter(|(at, _)| *at >= began) {
        return Err(Failure::Step(format!("an alert was sent: {title}")));
    }
    Ok(format!("{threads} busy threads, no migration, no alert"))
}
