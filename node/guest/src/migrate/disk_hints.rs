//! Implements the migration engine's port for disks and their hints.

use std::ops::Range;
use std::sync::Arc;

use godwit_migration::ports::{DiskReader, GuestDisks};
use godwit_proto::migrate::DiskRun;
use godwit_vmm::guest::{DiskContent, Guest};
use godwit_vmm::memory::disk_hints::DiskHints;

/// The disks of one VM, so a hint can never name another's data.
pub(super) struct DisksPort {
    hints: Arc<DiskHints>,
    disks: Vec<(String, DiskContent)>,
}

impl DisksPort {
    /// The disks that `guest` has now.
    pub(super) fn of(guest: &Guest) -> Arc<dyn GuestDisks> {
        let spec = guest.spec();
        let contents = spec
            .disks
            .iter()
            .filter_map(|disk| Some((disk.id.clone(), guest.disk_content(&disk.id)?)));
        Arc::new(Self {
            hints: guest.ram().disk_hints().clone(),
            disks: contents.collect(),
        })
    }

    /// No disks, and so no hints.
    pub(super) fn none(guest: &Guest) -> Arc<dyn GuestDisks> {
        Arc::new(Self {
            hints: guest.ram().disk_hints().clone(),
            disks: Vec::new(),
        })
    }

    fn content(&self, disk: &str) -> Option<&DiskContent> {
        self.disks
            .iter()
            .find(|(id, _)| id == disk)
            .map(|(_, content)| content)
    }
}

impl GuestDisks for DisksPort {
    fn has_hints(&self) -> bool {
        !self.hints.is_unused() && !self.disks.is_empty()
    }

    fn hints(&self, pages: Range<u64>) -> Vec<(String, Vec<(u64, u64)>)> {
        let mut by_disk = self.hints.by_disk(pages);
        // A disk may have been removed.
        by_disk.retain(|(disk, _)| self.content(disk).is_some());
        by_disk
    }

    fn add_hints(&self, disk: &str, runs: &[DiskRun]) {
        if let Some(recorder) = self.content(disk).and_then(|_| self.hints.recorder(disk)) {
            for run in runs {
                recorder.record(run.first.into(), run.count.into(), run.sector);
            }
        }
    }

    fn reader(&self, disk: &str) -> Option<DiskReader> {
        let content = self
            .content(disk)
            .filter(|content| content.is_readable_before_handover())?
            .clone();
        Some(Box::new(move |offset, bytes| {
            content.read_at(offset, bytes)
        }))
    }
}
