//! What the targets for `godwit_boot_files::browse` share. Its work is unbounded by design, so the bounds are here.

use std::cell::Cell;
use std::io;
use std::ops::Range;

use godwit_boot_files::ReadAt;
use godwit_boot_files::browse::{Request, affected, read};

const MAX_EVENTS: u32 = 100;
const MAX_READ_BYTES: u64 = 2 << 20;
/// Added for each read, so that many short ones use up the budget too.
const READ_COST_BYTES: u64 = 512;

/// A disk whose reads fail once they have used up a budget.
pub struct Bounded<'a> {
    disk: &'a dyn ReadAt,
    budget_bytes: Cell<u64>,
    lost: Range<u64>,
    has_read_lost: Cell<bool>,
}

impl<'a> Bounded<'a> {
    pub fn new(disk: &'a dyn ReadAt, lost: Range<u64>) -> Self {
        Self {
            disk,
            budget_bytes: Cell::new(MAX_READ_BYTES),
            lost,
            has_read_lost: Cell::new(false),
        }
    }
}

impl ReadAt for Bounded<'_> {
    fn size(&self) -> u64 {
        self.disk.size()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let length = buffer.len() as u64;
        assert!(offset + length <= self.size(), "a read exceeds the disk");
        if offset.max(self.lost.start) < (offset + length).min(self.lost.end) {
            self.has_read_lost.set(true);
        }
        let budget = self
            .budget_bytes
            .get()
            .checked_sub(length + READ_COST_BYTES);
        self.budget_bytes
            .set(budget.ok_or(io::ErrorKind::QuotaExceeded)?);
        self.disk.read_exact_at(buffer, offset)
    }
}

/// Extracts each path, with a disk or logical volume if one is given, and lists what the loss of `lost` on each disk affects.
pub fn exercise(disks: &[&dyn ReadAt], lost: &Range<u64>, paths: &[(Option<&str>, &str)]) {
    let mut needs_lost = false;
    for &(disk, path) in paths {
        let request = Request {
            path,
            disk,
            partition: None,
            content: true,
        };
        needs_lost |= reads_lost(disks, lost, |disks| {
            let mut events = 0;
            let _ = read(disks, &request, &mut |_| count(&mut events));
        });
    }
    let mut events = 0;
    let has_read_lost = reads_lost(disks, lost, |disks| {
        let lost = vec![vec![lost.clone()]; disks.len()];
        let _ = affected(disks, &lost, &mut |_| count(&mut events));
    });
    assert!(!has_read_lost, "`affected` has read a lost range");
    assert!(
        events > 0 || !needs_lost,
        "a loss that affects an extraction is not reported"
    );
}

/// Whether `work` reads from the lost range.
fn reads_lost(
    disks: &[&dyn ReadAt],
    lost: &Range<u64>,
    work: impl FnOnce(&[(&str, &dyn ReadAt)]),
) -> bool {
    let disks = Vec::from_iter(disks.iter().map(|disk| Bounded::new(*disk, lost.clone())));
    let named = ["disk0", "disk1"]
        .into_iter()
        .zip(disks.iter().map(|disk| disk as &dyn ReadAt));
    work(&Vec::from_iter(named));
    disks.iter().any(|disk| disk.has_read_lost.get())
}

fn count(events: &mut u32) -> io::Result<()> {
    *events += 1;
    match *events {
        ..=MAX_EVENTS => Ok(()),
        _ => Err(io::ErrorKind::QuotaExceeded.into()),
    }
}
