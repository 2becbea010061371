//! The local disks in a forecast. Their pages follow those of memory, so that the engine samples both, and measures how fast
//! the disks would be copied (MIG-23). A migration itself sends no disk: they migrate as replicas (REP-08).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use godwit_migration::ports::{self, PAGE_BYTES, PortError};
use godwit_proto::PageSet;
use godwit_proto::guest::DiskSpec;
use godwit_vmm::guest::{DiskContent, Guest};

use super::disk_extents::{Extents, SEARCH_TIMEOUT, find_data};
use super::ports::{LogPort, MemoryPort};

/// The unsynced bytes with which a sample may be acknowledged. If each waited for a sync, the source would take the storage's
/// latency for the link's.
const MAX_BACKLOG_BYTES: u64 = 4 << 20;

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

/// A VM's local disks.
pub(super) struct Disks {
    /// How many pages of memory the guest has.
    ram_pages: u64,
    disks: Vec<Disk>,
    /// At the target: what has arrived since the last sync.
    unsynced_bytes: AtomicU64,
}

struct Disk {
    /// Its first page, behind those of memory.
    first: u64,
    content: DiskContent,
    /// Whether it counts as empty.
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
    /// `None` if `guest` has no local disk. The `omitted` ones keep their page numbers, which the target expects, but are not
    /// sampled.
    pub(super) fn of(guest: &Guest, omitted: &[String]) -> Option<Arc<Self>> {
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
            Arc::new(Self {
                ram_pages,
                disks,
                unsynced_bytes: AtomicU64::new(0),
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

/// A VM's memory, followed by its local disks.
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

    fn write(&self, first: u64, from: &[u8]) -> Result<(), PortError> {
        let count = (from.len() / PAGE_BYTES) as u64;
        self.disks.each(first, count, |place, before, count| {
            let part = &from[bytes(before, count)];
            match place {
                Place::Ram(first) => self.memory.write(first, part)?,
                Place::Nowhere => {}
                Place::Disk(content, first) => {
                    content.write(first, part)?;
                    self.disks
                        .unsynced_bytes
                        .fetch_add(part.len() as u64, Ordering::Relaxed);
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
                Place::Disk(content, first) => content.write_zeros(first, count)?,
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
        let mut pages = find_data(disks, disks.ram_pages..disks.pages(), SEARCH_TIMEOUT);
        pages.insert_run(0, disks.ram_pages);
        pages
    }

    fn flush_backlog(&self) -> Result<(), PortError> {
        let Disks {
            disks,
            unsynced_bytes,
            ..
        } = &*self.disks;
        if unsynced_bytes.load(Ordering::Relaxed) > MAX_BACKLOG_BYTES {
            unsynced_bytes.store(0, Ordering::Relaxed);
            disks.iter().try_for_each(|disk| disk.content.sync())?;
        }
        Ok(())
    }
}

/// The dirty log of memory, with the page numbers of [`MemoryAndDisks`]. Writes to disks are only counted.
pub(super) struct LogWithDisks {
    /// The log of memory.
    pub(super) memory: LogPort,
    /// The disks.
    pub(super) disks: Arc<Disks>,
}

impl ports::DirtyLog for LogWithDisks {
    fn start(&self) -> Result<(), PortError> {
        self.memory.start()
    }

    fn collect(&self, pages: &mut PageSet) -> Result<(), PortError> {
        let mut ram = PageSet::empty(self.disks.ram_pages);
        // A log reports a page only once, so what it reported before a failure must be kept.
        let collected = self.memory.collect(&mut ram);
        for (first, count) in ram.runs() {
            pages.insert_run(first, count);
        }
        collected
    }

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
        self.memory.stop()
    }
}
