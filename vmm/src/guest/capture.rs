//! Takes all disks of a running VM, and optionally its memory, at one moment (BAK-01).
//!
//! The memory file has the guest's memory, then the length of the records (8 bytes, little-endian), then the records of a
//! [snapshot](super::snapshot). Memory is copied in rounds while the guest runs, as in a migration.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_proto::PageSet;
use godwit_proto::record::RecordWriter;

use super::{DiskHistory, Guest, GuestError, Phase, PointInTime, save, wrong_state};
use crate::memory::image;
use crate::memory::layout::PAGE_SIZE;

/// So few pages are copied within a millisecond.
const FINAL_PAGES: u64 = 512;
/// The share of their time that vCPUs sleep in each round. After the last one the guest is paused however much is left.
const THROTTLE_PERCENT: [u8; 12] = [0, 0, 0, 0, 50, 75, 90, 95, 99, 99, 99, 99];
/// The most pages that are kept in memory during the pause, so that it does not wait for the file.
const BUFFERED_PAGES: u64 = 16 << 10;
const PAGES_PER_WRITE: u64 = 256;
/// The limit for the records, which is what a volume with memory has in addition.
const MAX_RECORDS_BYTES: u64 = (32 << 20) - 8;

/// The disks of a VM at one moment.
#[derive(Debug)]
pub struct Capture {
    /// The disks, in the order of the VM's specification.
    pub disks: Vec<PointInTime>,
    /// How long the vCPUs were stopped.
    pub pause: Duration,
}

fn file_error(source: io::Error) -> GuestError {
    GuestError::SnapshotFile {
        name: "memory",
        source,
    }
}

impl Guest {
    /// The history of each disk, in the order of the specification.
    #[must_use]
    pub fn disk_histories(&self) -> Vec<(String, Arc<DiskHistory>)> {
        let spec = self.spec();
        spec.disks
            .iter()
            .filter_map(|disk| Some((disk.id.clone(), self.disk_content(&disk.id)?.history())))
            .collect()
    }

    /// Keeps the disks readable as they are now. `scratch` has an empty file for each, and `memory` must be empty too. No
    /// migration may be in progress.
    ///
    /// # Errors
    /// The VM has not been started, too many captures are being read, or a file cannot be written.
    pub fn capture(
        &self,
        scratch: Vec<File>,
        memory: Option<&File>,
    ) -> Result<Capture, GuestError> {
        let histories = self.disk_histories();
        if scratch.len() != histories.len()
            || !histories.iter().all(|(_, history)| history.has_room())
        {
            return Err(GuestError::WrongState {
                request: "capture",
                is: "has too many snapshots, backups or exports in progress",
            });
        }
        for (file, (_, history)) in scratch.iter().zip(&histories) {
            file.set_len(history.size_bytes())
                .map_err(|source| GuestError::SnapshotFile {
                    name: "scratch",
                    source,
                })?;
        }
        let take = || {
            histories
                .iter()
                .zip(scratch)
                .map(|((_, history), file)| history.capture(file))
                .collect()
        };
        let Some(file) = memory else {
            let (disks, pause) = self.while_paused(|| Ok(take()))?;
            return Ok(Capture { disks, pause });
        };

        self.has_all_memory("snapshot")?;
        self.complete_memory()?;
        file.set_len(self.ram().bytes()).map_err(file_error)?;
        self.dirty_log().start()?;
        let copied = self.copy_rounds(file).and_then(|mut left| {
            self.while_paused(|| {
                self.dirty_log().collect(&mut left)?;
                let (mut buffered, fits) = (Vec::new(), left.count() <= BUFFERED_PAGES);
                self.copy_pages(&left, |offset, bytes| match fits {
                    true => {
                        buffered.push((offset, bytes.to_vec()));
                        Ok(())
                    }
                    false => file.write_all_at(bytes, offset),
                })?;
                Ok((save::records(self)?, take(), buffered))
            })
        });
        let released = self
            .throttle_all(0)
            .and(self.dirty_log().stop().map_err(Into::into));
        let ((records, disks, buffered), pause) = copied?;
        released?;
        buffered
            .iter()
            .try_for_each(|(offset, bytes)| file.write_all_at(bytes, *offset))
            .map_err(file_error)?;
        self.append_records(file, records)?;
        Ok(Capture { disks, pause })
    }

    fn while_paused<T>(
        &self,
        act: impl FnOnce() -> Result<T, GuestError>,
    ) -> Result<(T, Duration), GuestError> {
        let hold = self.drain_disks()?;
        let _turn = self.turn();
        match self.current() {
            Phase::Running => {}
            Phase::Paused => return Ok((act()?, Duration::ZERO)),
            other => return Err(wrong_state("capture", other)),
        }
        let begin = Instant::now();
        self.pause_in_turn()?;
        drop(hold);
        let result = act();
        self.resume_in_turn()?;
        Ok((result?, begin.elapsed()))
    }

    /// Copies memory until little is left, and returns the pages that are.
    fn copy_rounds(&self, file: &File) -> Result<PageSet, GuestError> {
        let (log, ram) = (self.dirty_log(), self.ram());
        let mut pages = PageSet::full(ram.bytes() / PAGE_SIZE);
        log.collect(&mut pages)?;
        log.arm(&pages)?;
        image::write(ram, file)?;
        for percent in THROTTLE_PERCENT {
            pages.clear();
            log.collect(&mut pages)?;
            log.arm(&pages)?;
            if pages.count() <= FINAL_PAGES {
                return Ok(pages);
            }
            if percent > 0 {
                self.throttle_all(percent)?;
            }
            self.copy_pages(&pages, |offset, bytes| file.write_all_at(bytes, offset))?;
        }
        pages.clear();
        Ok(pages)
    }

    fn copy_pages(
        &self,
        pages: &PageSet,
        mut write: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> Result<(), GuestError> {
        let mut buffer = vec![0; (PAGES_PER_WRITE * PAGE_SIZE) as usize];
        for (first, count) in pages.runs() {
            for page in (first..first + count).step_by(PAGES_PER_WRITE as usize) {
                let bytes = &mut buffer
                    [..((first + count - page).min(PAGES_PER_WRITE) * PAGE_SIZE) as usize];
                image::read_guest(self.ram(), page * PAGE_SIZE, bytes)?;
                write(page * PAGE_SIZE, bytes).map_err(file_error)?;
            }
        }
        Ok(())
    }

    fn throttle_all(&self, percent: u8) -> Result<(), GuestError> {
        (0..self.machine.vcpus().len()).try_for_each(|vcpu| self.throttle(vcpu, percent))
    }

    fn append_records(&self, file: &File, mut records: RecordWriter) -> Result<(), GuestError> {
        let end = self.ram().bytes();
        records.push(&image::describe(file, end)?)?;
        let records = records.finish()?;
        let trailer = [&(records.len() as u64).to_le_bytes()[..], &records].concat();
        file.write_all_at(&trailer, end).map_err(file_error)
    }
}

/// The records in a memory file of a guest with `memory_bytes`.
pub(super) fn read_records(file: &File, memory_bytes: u64) -> Result<Vec<u8>, GuestError> {
    let failed = |source| GuestError::SnapshotRead {
        path: "the memory volume".into(),
        source,
    };
    let mut length = [0; 8];
    file.read_exact_at(&mut length, memory_bytes)
        .map_err(failed)?;
    let mut records = vec![0; u64::from_le_bytes(length).min(MAX_RECORDS_BYTES) as usize];
    file.read_exact_at(&mut records, memory_bytes + 8)
        .map_err(failed)?;
    Ok(records)
}
