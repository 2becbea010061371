//! Estimates for a forecast how much of memory the target could read from its disks (MIG-115).
//!
//! The target of a forecast has no copy of the disks, so the source tries some requests on its own.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::migrate::DiskPages;

use super::filler::read_matching;
use super::{REQUEST_PAGES, plan, runs_of};
use crate::forecast::OnDisk;
use crate::page::{DigestSeed, is_zero};
use crate::ports::{GuestDisks, GuestMemory, PAGE_BYTES};

/// About so many groups are tried.
const SAMPLES: u64 = 32;
/// Samples that take longer are not awaited: the disk may hang.
const TIME_LIMIT: Duration = Duration::from_secs(1);

/// Blocks for up to [`TIME_LIMIT`].
pub(crate) fn estimate(
    memory: &dyn GuestMemory,
    disks: &Arc<dyn GuestDisks>,
    seed: DigestSeed,
) -> OnDisk {
    let hinted = plan::hinted(&**disks, memory.ram_pages()).count();
    let step = hinted.div_ceil(SAMPLES * REQUEST_PAGES as u64).max(1);
    let mut content = [0; PAGE_BYTES];
    let mut digest = |&(page, _): &(u64, u64)| match memory.read(page, &mut content) {
        Ok(()) if !is_zero(&content) => seed.digest(&content),
        // No block has this digest.
        _ => 0,
    };
    let groups = plan::groups(disks.clone(), memory.ram_pages()).step_by(step as usize);
    let samples = Vec::from_iter(groups.filter_map(|group| {
        let reader = disks.reader(&group.disk)?;
        let digests = group.hints.iter().map(&mut digest).collect();
        let runs = runs_of(group.hints.into_iter());
        Some((
            DiskPages {
                id: 0,
                disk: group.disk,
                runs,
                digests,
            },
            reader,
        ))
    }));
    let (report, results) = mpsc::channel();
    let read = move || {
        let mut blocks = vec![0; REQUEST_PAGES * PAGE_BYTES];
        for (request, reader) in samples {
            if report
                .send(read_matching(&request, &reader, seed, &mut blocks))
                .is_err()
            {
                return;
            }
        }
    };
    let (began, mut tried, mut found) = (Instant::now(), 0, 0);
    if thread::Builder::new()
        .name("disk-pages".into())
        .spawn(read)
        .is_ok()
    {
        while let Ok(matches) = results.recv_timeout(TIME_LIMIT.saturating_sub(began.elapsed())) {
            tried += matches.len() as u64;
            found += matches.iter().filter(|&&is_found| is_found).count() as u64;
        }
    }
    OnDisk {
        pages: hinted * found / tried.max(1),
        rate: found as f64 / began.elapsed().as_secs_f64().max(1e-6),
    }
}
