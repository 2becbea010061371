//! Copies the local disks of a VM that a released version has started. All others migrate as replicas (REP-08).
//! Forecasts also sample disks this way, to measure how fast their data crosses the link.
//!
//! A guest of a cluster may have disks that only its node has. Their pages follow those of its memory, so that one engine
//! moves both, in the same rounds (MIG-23). Disks in shared pools stay where they are.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use godwit_migration::ports::{self, PAGE_BYTES, PortError};
use godwit_proto::PageSet;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::DiskSpec;
use godwit_vmm::guest::{DiskContent, Guest};

use super::disk_extents::{Extents, SentExtents};
use super::disk_sync::{DiskSync, storage_error};
use super::ports::{LogPort, MemoryPort};

/// Each disk begins at a multiple of so many pages. Those between the parts do not exist, and read as zeros.
const ALIGNMENT: u64 = 512;

/// Whether only its node has this disk of a cluster's guest. Those that other nodes reach as well are used past the page
/// cache.
pub(crate) const fn moves(disk: &DiskSpec) -> bool {
    !disk.direct
}

/// What the guest has written to those disks so far.
pub(super) fn written_bytes(guest: &Guest) -> u64 {
    let spec = guest.spec();
    let is_local = |id: &str| spec.disks.iter().any(|disk| disk.id == id && moves(disk));
    let devices = guest.stats().devices.into_iter();
    devices
        .filter(|device| is_local(&device.id))
        .flat_map(|device| device.counters)
        .filter(|counter| counter.name == "write_bytes")
        .map(|counter| counter.value)
        .sum()
}

/// The disks that move with a guest.
pub struct Disks {
    /// How many pages of memory the guest has.
    ram_pages: u64,
    disks: Vec<Disk>,
    /// At the source: the pages that may have been sent.
    sent: Mutex<SentExtents>,
    /// At the target: what has arrived and is not durable yet.
    sync: Arc<DiskSync>,
}

struct Disk {
    /// Its first page, behind those of memory.
    first: u64,
    content: DiskContent,
    /// Whether a forecast treats it as empty and idle.
    is_omitted: bool,
}

impl Disk {
    fn end(&self) -> u64 {
        self.first + self.content.pages()
    }
}

/// Where a run of pages lies.
enum Place<'a> {
    /// In memory, from this page on.
    Ram(u64),
    /// Between two parts.
    Nowhere,
    /// On a disk, from this page of the disk on.
    Disk(&'a DiskContent, u64),
}

impl Disks {
    /// The disks of `guest` whose content moves with it. `None` if there is none.
    pub fn of(guest: &Guest) -> Option<Arc<Self>> {
        Self::without(guest, &[])
    }

    /// For a forecast. The `omitted` disks keep their page numbers, which the target expects, but are not sampled.
    pub(super) fn without(guest: &Guest, omitted: &[String]) -> Option<Arc<Self>> {
        let ram_pages = guest.ram().bytes() / PAGE_BYTES as u64;
        let mut end = ram_pages;
        let spec = guest.spec();
        let moving = spec.disks.iter().filter(|disk| moves(disk));
        let contents = moving
            .filter_map(|disk| Some((guest.disk_content(&disk.id)?, omitted.contains(&disk.id))));
        let disks: Vec<_> = contents
            .map(|(content, is_omitted)| {
                let first = end.next_multiple_of(ALIGNMENT);
                end = first + content.pages();
                Disk {
                    first,
                    content,
                    is_omitted,
                }
            })
            .collect();
        (!disks.is_empty()).then(|| {
            let files: Vec<_> = disks.iter().map(|disk| disk.content.clone()).collect();
            Arc::new(Self {
                ram_pages,
                disks,
                sent: Mutex::new(SentExtents::new(end)),
                sync: DiskSync::new(move || files.iter().try_for_each(DiskContent::sync)),
            })
        })
    }

    /// The pages of memory and of all disks, with those that do not exist in between.
    fn pages(&self) -> u64 {
        self.disks.last().map_or(self.ram_pages, Disk::end)
    }

    /// Calls `act` for each part of `count` pages from `first` on, with the place of the part, the number of pages before
    /// it, and its own.
    fn each<'a>(
        &'a self,
        first: u64,
        count: u64,
        mut act: impl FnMut(Place<'a>, u64, u64) -> Result<(), PortError>,
    ) -> Result<(), PortError> {
        let end = first.saturating_add(count);
        if end > self.pages() {
            return Err(format!(
                "pages {first}+{count} are out of range for guest memory and disks"
            )
            .into());
        }
        let mut at = first;
        while at < end {
            let next = self.disks.iter().find(|disk| at < disk.end());
            let (place, until) = match next {
                _ if at < self.ram_pages => (Place::Ram(at), self.ram_pages),
                Some(disk) if at < disk.first => (Place::Nowhere, disk.first),
                Some(disk) => (Place::Disk(&disk.content, at - disk.first), disk.end()),
                None => {
                    return Err(
                        format!("page {at} is out of range for guest memory and disks").into(),
                    );
                }
            };
            let until = until.min(end);
            act(place, at - first, until - at)?;
            at = until;
        }
        Ok(())
    }

    /// Syncs what arrives in the background, until these disks are dropped.
    pub fn keep_synced(&self) -> io::Result<()> {
        self.sync.run_in_background()
    }

    /// Gives each file the [handover mark](godwit_control_plane::volumes::FileFacts::has_handover_mark), by which the
    /// node finds out after a crash that the VM may have written to these copies.
    pub fn mark_handover(&self) -> Result<(), CodedError> {
        let mut disks = self.disks.iter();
        let marked = disks.try_for_each(|disk| disk.content.append_mark());
        marked.map_err(|error| {
            let text = format!("cannot write to the disk copy on the target: {error}");
            CodedError::new(ErrorCode::Disk, text)
                .with_fix("check the free space in the target's pool")
        })
    }

    /// Returns when everything that has arrived is on stable storage: the guest was told so of a part.
    pub fn settle(&self) -> Result<(), PortError> {
        self.sync.sync_all()
    }

    /// Whether a disk visibly has content. The source does not send holes, so a disk that arrives must be blank.
    pub(super) fn have_content(&self) -> bool {
        self.disks.iter().any(|disk| {
            // Some file systems report holes as data.
            let mut page = [0; PAGE_BYTES];
            disk.content.next_data(0).is_some_and(|(first, _)| {
                disk.content.read(first, &mut page).is_ok() && page != [0; PAGE_BYTES]
            })
        })
    }

    fn sent(&self) -> MutexGuard<'_, SentExtents> {
        self.sent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Extents for Disks {
    fn next_data(&self, from: u64) -> Option<Range<u64>> {
        let mut disks = self
            .disks
            .iter()
            .filter(|disk| !disk.is_omitted && from < disk.end());
        disks.find_map(|disk| {
            let (first, count) = disk.content.next_data(from.saturating_sub(disk.first))?;
            Some(disk.first + first..disk.first + first + count)
        })
    }
}

/// The memory of a guest, and the content of the disks that move with it.
pub(super) struct MemoryAndDisks {
    /// The memory.
    pub(super) memory: MemoryPort,
    /// The disks.
    pub(super) disks: Arc<Disks>,
}

/// The bytes of `count` pages behind `before` others.
fn bytes(before: u64, count: u64) -> Range<usize> {
    let at = before as usize * PAGE_BYTES;
    at..at + count as usize * PAGE_BYTES
}

impl ports::GuestMemory for MemoryAndDisks {
    fn pages(&self) -> u64 {
        self.disks.pages()
    }

    fn ram_pages(&self) -> u64 {
        self.disks.ram_pages
    }

    fn read(&self, first: u64, into: &mut [u8]) -> Result<(), PortError> {
        let count = (into.len() / PAGE_BYTES) as u64;
        self.disks.each(first, count, |place, before, count| {
            let part = &mut into[bytes(before, count)];
            match place {
                Place::Ram(first) => self.memory.read(first, part)?,
                Place::Nowhere => part.fill(0),
                Place::Disk(content, first) => content.read(first, part)?,
            }
            Ok(())
        })
    }

    fn view(&self, first: u64, count: u64) -> Option<bytes::Bytes> {
        self.memory.view(first, count)
    }

    fn write(&self, first: u64, from: &[u8]) -> Result<(), PortError> {
        let count = (from.len() / PAGE_BYTES) as u64;
        self.disks.each(first, count, |place, before, count| {
            let part = &from[bytes(before, count)];
            match place {
                Place::Ram(first) => self.memory.write(first, part)?,
                Place::Nowhere => {}
                Place::Disk(content, first) => {
                    let written = content.write(first, part);
                    written.map_err(|error| storage_error("write", &error))?;
                    self.disks.sync.note_written(part.len() as u64)?;
                }
            }
            Ok(())
        })
    }

    fn write_zeros(&self, first: u64, count: u64) -> Result<(), PortError> {
        self.disks.each(first, count, |place, _, count| {
            match place {
                Place::Ram(first) => self.memory.write_zeros(first, count)?,
                Place::Nowhere => {}
                Place::Disk(content, first) => {
                    let zeroed = content.write_zeros(first, count);
                    zeroed.map_err(|error| storage_error("write", &error))?;
                    // Punching a hole only changes metadata, whatever its size.
                    self.disks.sync.note_written(PAGE_BYTES as u64)?;
                }
            }
            Ok(())
        })
    }

    fn is_untouched(&self, first: u64, count: u64) -> bool {
        let mut is_untouched = true;
        let looked = self.disks.each(first, count, |place, _, count| {
            is_untouched &= match place {
                Place::Ram(first) => self.memory.is_untouched(first, count),
                Place::Nowhere => true,
                Place::Disk(content, first) => content.is_hole(first, count),
            };
            Ok(())
        });
        looked.is_ok() && is_untouched
    }

    fn populated(&self) -> PageSet {
        let disks = &*self.disks;
        let mut pages = disks.sent().find_data(disks, disks.ram_pages);
        pages.insert_run(0, disks.ram_pages);
        pages
    }

    fn flush_backlog(&self) -> Result<(), PortError> {
        self.disks.sync.flush_backlog()
    }
}

/// The log of pages that a guest has written, in memory and on the disks that move with it.
pub(super) struct LogWithDisks {
    /// The log of memory.
    pub(super) memory: LogPort,
    /// The disks.
    pub(super) disks: Arc<Disks>,
}

impl ports::DirtyLog for LogWithDisks {
    fn start(&self) -> Result<(), PortError> {
        let disks = self.disks.disks.iter();
        disks.for_each(|disk| disk.content.start_log());
        self.memory.start()
    }

    fn collect(&self, pages: &mut PageSet) -> Result<(), PortError> {
        let mut ram = PageSet::empty(self.disks.ram_pages);
        // A log reports a page only once, so what it reported before a failure must be kept.
        let collected = self.memory.collect(&mut ram);
        for (first, count) in ram.runs() {
            pages.insert_run(first, count);
        }
        let mut written = PageSet::empty(self.disks.pages());
        for disk in self.disks.disks.iter().filter(|disk| !disk.is_omitted) {
            for (first, count) in disk.content.take_written().runs() {
                written.insert_run(disk.first + first, count);
            }
        }
        pages.union(&self.disks.sent().select(&*self.disks, written));
        collected
    }

    /// Only RAM needs this: the log of a disk reports every write after it was collected.
    fn arm(&self, pages: &PageSet) -> Result<(), PortError> {
        let mut ram = PageSet::empty(self.disks.ram_pages);
        for (first, count) in pages.runs().take_while(|run| run.0 < self.disks.ram_pages) {
            ram.insert_run(first, count);
        }
        self.memory.arm(&ram)
    }

    fn written_by_vcpu(&self) -> Option<Vec<u64>> {
        self.memory.written_by_vcpu()
    }

    fn stop(&self) -> Result<(), PortError> {
        let disks = self.disks.disks.iter();
        disks.for_each(|disk| disk.content.stop_log());
        self.memory.stop()
    }
}
