//! Disks whose content moves with their guest.
//!
//! A guest of a cluster may have disks that only its node has. Their pages follow those of its memory, so that one engine
//! moves both, in the same rounds (MIG-23). Disks in shared pools stay where they are.

use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use godwit_migration::ports::{self, PAGE_BYTES, PortError};
use godwit_proto::PageSet;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::DiskSpec;
use godwit_vmm::guest::{DiskContent, Guest};

use super::ports::{LogPort, MemoryPort};

/// Each disk begins at a multiple of so many pages. Those between the parts do not exist, and read as zeros.
const ALIGNMENT: u64 = 512;

/// How often what has arrived is written to stable storage, so that little is left to write while the guest stands
/// still.
const SYNC_EVERY: Duration = Duration::from_millis(300);

/// Whether only its node has this disk of a cluster's guest. Those that other nodes reach as well are used past the page
/// cache.
pub(crate) const fn moves(disk: &DiskSpec) -> bool {
    !disk.direct
}

/// The disks that move with a guest.
pub struct Disks {
    /// How many pages of memory the guest has.
    ram_pages: u64,
    disks: Vec<Disk>,
    /// Why data that has arrived could not be written to stable storage. The kernel tells that once.
    failed: Mutex<Option<io::Error>>,
}

struct Disk {
    /// Its first page, behind those of memory.
    first: u64,
    content: DiskContent,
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
        let ram_pages = guest.ram().bytes() / PAGE_BYTES as u64;
        let mut end = ram_pages;
        let moving = guest.spec().disks.iter().filter(|disk| moves(disk));
        let contents = moving.filter_map(|disk| guest.disk_content(&disk.id));
        let disks: Vec<_> = contents
            .map(|content| {
                let first = end.next_multiple_of(ALIGNMENT);
                end = first + content.pages();
                Disk { first, content }
            })
            .collect();
        (!disks.is_empty()).then(|| {
            Arc::new(Self {
                ram_pages,
                disks,
                failed: Mutex::default(),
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
            return Err(format!("pages {first}+{count} lie outside memory and disks").into());
        }
        let mut at = first;
        while at < end {
            let next = self.disks.iter().find(|disk| at < disk.end());
            let (place, until) = match next {
                _ if at < self.ram_pages => (Place::Ram(at), self.ram_pages),
                Some(disk) if at < disk.first => (Place::Nowhere, disk.first),
                Some(disk) => (Place::Disk(&disk.content, at - disk.first), disk.end()),
                None => return Err(format!("page {at} lies outside memory and disks").into()),
            };
            let until = until.min(end);
            act(place, at - first, until - at)?;
            at = until;
        }
        Ok(())
    }

    /// Writes what arrives to stable storage from time to time, until these disks are dropped.
    pub fn keep_synced(self: &Arc<Self>) -> io::Result<()> {
        let known = Arc::downgrade(self);
        let keep = move || {
            while let Some(disks) = Weak::upgrade(&known) {
                if let Err(error) = disks.sync_all() {
                    disks.failure().get_or_insert(error);
                    return;
                }
                drop(disks);
                thread::sleep(SYNC_EVERY);
            }
        };
        thread::Builder::new()
            .name("disk-sync".into())
            .spawn(keep)?;
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.disks.iter().try_for_each(|disk| disk.content.sync())
    }

    fn failure(&self) -> std::sync::MutexGuard<'_, Option<io::Error>> {
        self.failed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives each file the [handover mark](godwit_control_plane::volumes::FileFacts::has_handover_mark), by which the
    /// node finds out after a crash that the VM may have written to these copies.
    pub fn mark_handover(&self) -> Result<(), CodedError> {
        let mut disks = self.disks.iter();
        let marked = disks.try_for_each(|disk| disk.content.append_mark());
        marked.map_err(|error| {
            let text = format!("cannot write to the copy of a disk at the target: {error}");
            CodedError::new(ErrorCode::Disk, text)
                .with_fix("check the free space of the target's pool")
        })
    }

    /// Returns when everything that has arrived is on stable storage: the guest was told so of a part.
    pub fn settle(&self) -> Result<(), PortError> {
        let synced = self.sync_all();
        let failed = self.failure().take();
        failed.map_or(synced, Err).map_err(|error| {
            let text = format!("the content of a disk cannot be stored here: {error}");
            CodedError::new(ErrorCode::Disk, text).into()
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
fn bytes(before: u64, count: u64) -> std::ops::Range<usize> {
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
                Place::Disk(content, first) => content.write(first, part).map_err(|error| {
                    format!(
                        "the content of a disk that comes with the guest cannot be stored: {error}"
                    )
                })?,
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
        self.memory.collect(&mut ram)?;
        pages.insert_words(0, ram.words());
        for disk in &self.disks.disks {
            pages.insert_words(disk.first, &disk.content.written());
        }
        Ok(())
    }

    fn arm(&self, pages: &PageSet) -> Result<(), PortError> {
        let mut ram = PageSet::empty(self.disks.ram_pages);
        let words = ram.words().len();
        ram.insert_words(0, &pages.words()[..words]);
        self.memory.arm(&ram)?;
        for disk in &self.disks.disks {
            let mut from = disk.first;
            while let Some((first, count)) = pages.next_run(from).filter(|run| run.0 < disk.end()) {
                from = first + count;
                disk.content
                    .arm(first - disk.first, from.min(disk.end()) - first);
            }
        }
        Ok(())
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
