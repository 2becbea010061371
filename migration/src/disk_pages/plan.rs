//! Divides a guest's hints into requests.

use std::ops::Range;
use std::sync::Arc;

use godwit_proto::migrate::DiskPages;

use super::{HINT_PAGES, REQUEST_PAGES, runs_of};
use crate::PageSet;
use crate::ports::GuestDisks;

/// The hints of 1 GiB of memory are handled together, which takes 4 MiB.
const WINDOW_PAGES: u64 = 1 << 18;

/// The hints of one request.
pub(super) struct Group {
    pub(super) disk: String,
    /// (page, sector), with rising sectors.
    pub(super) hints: Vec<(u64, u64)>,
}

/// All hints in groups. They begin at the top of memory, because the link begins at the bottom. Within a window they follow the
/// disk, which is fastest when it is read in order.
pub(super) fn groups(disks: Arc<dyn GuestDisks>, pages: u64) -> impl Iterator<Item = Group> + Send {
    let by_disk = windows(pages).flat_map(move |window| disks.hints(window));
    by_disk.flat_map(|(disk, mut hints)| {
        hints.sort_unstable_by_key(|&(_, sector)| sector);
        (0..hints.len())
            .step_by(REQUEST_PAGES)
            .map(move |from| Group {
                disk: disk.clone(),
                hints: hints[from..hints.len().min(from + REQUEST_PAGES)].to_vec(),
            })
    })
}

/// The pages that have a hint.
pub(super) fn hinted(disks: &dyn GuestDisks, pages: u64) -> PageSet {
    let mut set = PageSet::empty(pages);
    for window in windows(pages) {
        let by_disk = disks.hints(window.clone());
        if by_disk.is_empty() {
            continue;
        }
        let mut words = vec![0; WINDOW_PAGES as usize / 64];
        for &(page, _) in by_disk.iter().flat_map(|(_, hints)| hints) {
            words[((page - window.start) / 64) as usize] |= 1 << (page % 64);
        }
        set.insert_words(window.start, &words);
    }
    set
}

/// Requests without digests for all hints but those of the `checked` pages (MIG-114).
pub(crate) fn remaining_hints(
    disks: &dyn GuestDisks,
    checked: &PageSet,
) -> impl Iterator<Item = DiskPages> {
    let by_disk = windows(checked.capacity()).flat_map(|window| disks.hints(window));
    by_disk.flat_map(|(disk, mut hints)| {
        hints.retain(|&(page, _)| !checked.contains(page));
        let request = |hints: &[(u64, u64)]| DiskPages {
            id: u32::MAX,
            disk: disk.clone(),
            runs: runs_of(hints.iter().copied()),
            digests: Vec::new(),
        };
        Vec::from_iter(hints.chunks(HINT_PAGES).map(request))
    })
}

fn windows(pages: u64) -> impl Iterator<Item = Range<u64>> {
    let starts = (0..pages.div_ceil(WINDOW_PAGES))
        .rev()
        .map(|index| index * WINDOW_PAGES);
    starts.map(move |start| start..pages.min(start + WINDOW_PAGES))
}
