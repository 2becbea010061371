//! A tiny replica with a page cache, which loses unsynced bytes in a power cut or a failed sync.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use godwit_control_plane::workload::Random;
use godwit_proto::cluster::{SyncState, VolumeReplica};
use godwit_proto::replica_file::{DataGeneration, SECTOR_BYTES};

use crate::rules::{Change, FlushRecord, Medium, Metadata, Regions, SAVED_BLOCKS_FULL};

/// The largest size: twelve regions, the last of which ends within a block.
pub(super) const SIZE: usize = 93;
/// The size before any growth. Its marks take one byte less.
pub(super) const INITIAL_SIZE: u64 = 45;
pub(super) type Content = [u8; SIZE];

#[derive(Clone)]
pub(super) struct Disk {
    pub(super) cached: Content,
    pub(super) durable: Content,
    /// The length of the data file.
    pub(super) length: u64,
    durable_length: u64,
    /// The size in the metadata, which changes only durably.
    pub(super) size: u64,
    pub(super) metadata: Metadata,
    durable_metadata: Metadata,
    /// Whether the next sync covers the flush record.
    is_record_sent: bool,
    /// The part of the metadata that has the digests.
    pub(super) sectors: BTreeMap<u64, [u8; SECTOR_BYTES]>,
    durable_sectors: BTreeMap<u64, [u8; SECTOR_BYTES]>,
    /// The modification time. Only tests change it, because a power cut may lose it.
    pub(super) modified: u64,
    /// The error of about every third operation.
    pub(super) fault: Option<io::ErrorKind>,
    /// How many reads in a row that has failed.
    failed_reads: u32,
    /// Whether they were ever so many that no reader could tell them from a bad sector.
    pub(super) has_seemed_unreadable: bool,
    pub(super) is_hung: bool,
    /// The abandoned calls, which keep the lock.
    stuck: Vec<(Option<Late>, Option<Rc<()>>)>,
    /// Whether the header and the marks cannot be overwritten, as in a full copy-on-write file system.
    pub(super) rejects_metadata: bool,
    /// A byte that cannot be read until it is overwritten.
    pub(super) bad_sector: Option<u64>,
    /// What resyncs have overwritten, and whether that is below its limit.
    pub(super) saved: Vec<Change>,
    pub(super) may_save: bool,
    /// The number of syncs that have lost writes.
    losses: u64,
    lock: Weak<()>,
    random: Random,
}

/// What an abandoned call does when it ends.
#[derive(Clone)]
enum Late {
    Change(Change),
    Marks(usize, Vec<u8>),
}

/// As the real `Watch`, for the writer that has the lock.
#[derive(Default)]
pub(super) struct Watch {
    pub(super) may_abandon: Cell<bool>,
    pub(super) is_abandoned: Cell<bool>,
}

impl Disk {
    pub(super) fn new(size: u64, seed: u64) -> Self {
        let metadata = Metadata {
            term: 0,
            seal: 0,
            generation: Default::default(),
            flushes: FlushRecord::default(),
            marks: Regions::full(size.div_ceil(Open::REGION_BYTES)),
        };
        Self {
            cached: [0; SIZE],
            durable: [0; SIZE],
            length: size,
            durable_length: size,
            size,
            durable_metadata: metadata.clone(),
            is_record_sent: false,
            metadata,
            sectors: BTreeMap::new(),
            durable_sectors: BTreeMap::new(),
            modified: 0,
            fault: None,
            failed_reads: 0,
            has_seemed_unreadable: false,
            is_hung: false,
            stuck: Vec::new(),
            rejects_metadata: false,
            bad_sector: None,
            saved: Vec::new(),
            may_save: true,
            losses: 0,
            lock: Weak::new(),
            random: Random::new(seed),
        }
    }

    /// Every other new replica starts with foreign data and holes, as a seed leaves it (REP-25).
    pub(super) fn for_replica(replica: &VolumeReplica, size: u64, seed: u64) -> Self {
        let (mut disk, mut random) = (Self::new(size, seed), Random::new(seed));
        if replica.sync == SyncState::New && random.one_in(2) {
            for part in disk.cached[..size as usize].chunks_mut(5) {
                part.fill(random.number() as u8 * u8::from(random.one_in(2)));
            }
            disk.durable = disk.cached;
        }
        disk
    }

    /// Writes a part of the cache to the disk, in any order.
    pub(super) fn write_back(&mut self) {
        let written = self.sectors.iter().filter(|_| self.random.one_in(2));
        self.durable_sectors.extend(written);
        if self.random.one_in(2) {
            self.durable_length = self.length;
        }
        let (cached, durable) = (&self.metadata, &mut self.durable_metadata);
        for (from, to) in self
            .cached
            .iter()
            .zip(&mut self.durable[..self.durable_length as usize])
            .chain(cached.marks.0.iter().zip(&mut durable.marks.0))
        {
            if self.random.one_in(2) {
                *to = *from;
            }
        }
        if self.random.one_in(2) {
            (durable.term, durable.seal) = (cached.term, cached.seal);
            (durable.generation, durable.flushes) = (cached.generation, cached.flushes.clone());
        }
    }

    /// Makes the first byte that is not zero unreadable. Returns its offset, if there is one.
    pub(super) fn spoil_first_data(&mut self) -> Option<u64> {
        let data = self.cached.iter().position(|byte| *byte != 0);
        self.bad_sector = data.map(|at| at as u64);
        self.bad_sector
    }

    /// Ends all faults.
    pub(super) fn recover(&mut self) {
        (self.fault, self.is_hung) = (None, false);
        for (late, _lock) in std::mem::take(&mut self.stuck) {
            match late {
                Some(Late::Change(change)) => apply_to(&mut self.cached, &change),
                Some(Late::Marks(offset, marks)) => self.write_marks(offset, &marks),
                None => {}
            }
        }
    }

    fn write_marks(&mut self, offset: usize, marks: &[u8]) {
        let all = &mut self.metadata.marks.0;
        all.resize(all.len().max(offset + marks.len()), 0);
        all[offset..][..marks.len()].copy_from_slice(marks);
    }

    pub(super) fn cut_power(&mut self) {
        self.stuck.clear();
        self.write_back();
        (self.cached, self.metadata) = (self.durable, self.durable_metadata.clone());
        self.length = self.durable_length;
        self.sectors = self.durable_sectors.clone();
    }

    /// Checks that two replicas differ only where one has a mark, whatever a power cut leaves of them (REP-06).
    pub(super) fn check_marks(&self, other: &Self) {
        let size = Open::REGION_BYTES as usize;
        let common = self.size.min(other.size) as usize;
        for region in 0..common.div_ceil(size) {
            let range = region * size..common.min((region + 1) * size);
            let is_marked = [self, other].iter().any(|disk| {
                disk.metadata.marks.contains(region as u64)
                    && disk.durable_metadata.marks.contains(region as u64)
            });
            assert!(
                is_marked
                    || [&self.durable, &other.cached, &other.durable]
                        .iter()
                        .all(|content| content[range.clone()] == self.cached[range.clone()]),
                "region {region} differs without a mark"
            );
        }
    }

    /// Checks that no power cut makes this in-sync replica look as if it had gone back in time (REP-15).
    pub(super) fn check_generation(&self, other: &Self, logged: DataGeneration) {
        let (own, other) = (self.durable_metadata.generation, other.metadata.generation);
        assert!(
            !own.is_older_than(other) && !own.is_below(logged),
            "{own:?} looks older than {other:?} or {logged:?}"
        );
    }

    fn check_metadata_space(&self) -> io::Result<()> {
        match self.rejects_metadata {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(()),
        }
    }

    fn attempt(&mut self, needs_space: bool) -> io::Result<()> {
        let fault = self.fault.filter(|kind| {
            (needs_space || *kind != io::ErrorKind::StorageFull) && self.random.one_in(3)
        });
        fault.map_or(Ok(()), |kind| Err(kind.into()))
    }
}

pub(super) fn apply_to(content: &mut Content, change: &Change) {
    let part = &mut content[change.range().start as usize..change.range().end as usize];
    match change {
        Change::Write(_, data) => part.copy_from_slice(data),
        Change::Zero(_) => part.fill(0),
    }
}

/// A process's open files. As in Linux, each learns of every loss once.
#[derive(Clone)]
pub(super) struct Open {
    pub(super) disk: Rc<RefCell<Disk>>,
    losses_at_open: u64,
    reported: Rc<Cell<u64>>,
    lock: Option<Rc<()>>,
    pub(super) watch: Rc<Watch>,
}

impl Open {
    pub(super) fn new(disk: &Rc<RefCell<Disk>>) -> Self {
        let losses = disk.borrow().losses;
        Self {
            disk: disk.clone(),
            losses_at_open: losses,
            reported: Rc::new(losses.into()),
            lock: None,
            watch: Rc::default(),
        }
    }

    /// The second descriptor that a process gets with its files.
    pub(super) fn reopened(&self) -> Self {
        Self {
            reported: Rc::new(self.losses_at_open.into()),
            ..self.clone()
        }
    }

    pub(super) fn try_lock(&self) -> Option<Self> {
        let mut disk = self.disk.borrow_mut();
        (disk.lock.strong_count() == 0).then(|| {
            let lock = Rc::new(());
            disk.lock = Rc::downgrade(&lock);
            Self {
                lock: Some(lock),
                watch: Rc::default(),
                ..self.clone()
            }
        })
    }

    /// Begins a call, which is abandoned if the disk hangs.
    fn enter(&self, late: impl FnOnce() -> Option<Late>) -> io::Result<()> {
        let mut disk = self.disk.borrow_mut();
        if disk.is_hung && self.watch.may_abandon.get() && !self.watch.is_abandoned.replace(true) {
            disk.stuck.push((late(), self.lock.clone()));
        }
        match self.watch.is_abandoned.get() {
            true => Err(io::ErrorKind::TimedOut.into()),
            false => Ok(()),
        }
    }

    pub(super) fn has_lost_writes(&self) -> bool {
        self.disk.borrow().losses > self.losses_at_open
    }
}

impl Medium for Open {
    const BLOCK_BYTES: u64 = 2;
    const CHUNK_BYTES: u64 = 4;
    const REGION_BYTES: u64 = 8;
    const BURST_MISSES: u64 = 2;
    const BURST_ERASURES: u64 = 3;
    const WARM_TIME: Duration = Duration::from_secs(15);
    const QUEUE_BYTES: u64 = 1024;

    fn size(&self) -> u64 {
        self.disk.borrow().size
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.disk.borrow().length)
    }

    fn allocated_bytes(&self) -> u64 {
        let content = self.disk.borrow().cached;
        content.iter().filter(|byte| **byte != 0).count() as u64
    }

    fn grow(&self, size: u64) -> io::Result<()> {
        self.enter(|| None)?;
        let mut disk = self.disk.borrow_mut();
        let marks = disk.durable_metadata.marks.0.len() as u64;
        assert!(
            size <= disk.durable_length && size <= marks * 8 * Self::REGION_BYTES,
            "a power cut would leave files that look truncated"
        );
        disk.attempt(true)?;
        disk.size = size;
        disk.attempt(false)
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.enter(|| None)?;
        let mut disk = self.disk.borrow_mut();
        if disk.bad_sector.is_some_and(|at| range.contains(&at)) {
            return Err(io::Error::other("bad sector"));
        }
        let result = disk.attempt(false);
        disk.failed_reads = if result.is_ok() {
            0
        } else {
            disk.failed_reads + 1
        };
        disk.has_seemed_unreadable |= disk.failed_reads >= 3;
        result?;
        Ok(disk.cached[range.start as usize..range.end as usize]
            .to_vec()
            .into())
    }

    fn apply(&self, change: &Change) -> io::Result<()> {
        self.enter(|| Some(Late::Change(change.clone())))?;
        let mut disk = self.disk.borrow_mut();
        assert!(change.range().end <= disk.length, "a write past the end");
        let result = disk.attempt(true);
        disk.bad_sector.take_if(|at| change.range().contains(at));
        for (index, offset) in change.range().enumerate() {
            if result.is_ok() || disk.random.one_in(2) {
                disk.cached[offset as usize] = match change {
                    Change::Write(_, data) => data[index],
                    Change::Zero(_) => 0,
                };
            }
        }
        result
    }

    fn save(&self, blocks: Vec<Change>) -> io::Result<()> {
        self.enter(|| None)?;
        let mut disk = self.disk.borrow_mut();
        if !disk.may_save {
            return Err(SAVED_BLOCKS_FULL.into());
        }
        disk.check_metadata_space()?;
        disk.attempt(true)?;
        disk.saved.extend(blocks);
        drop(disk);
        self.sync_metadata()
    }

    fn next_data(&self, offset: u64) -> u64 {
        let length = self.disk.borrow().length;
        (offset..length)
            .find(|at| self.disk.borrow().cached[*at as usize] != 0)
            .unwrap_or(length)
    }

    fn sync(&self) -> io::Result<()> {
        self.enter(|| None)?;
        let mut disk = self.disk.borrow_mut();
        if disk.attempt(false).is_err() {
            disk.write_back();
            disk.cached = disk.durable;
            disk.losses += 1;
        }
        (disk.durable, disk.durable_length) = (disk.cached, disk.length);
        if std::mem::take(&mut disk.is_record_sent) {
            disk.durable_metadata.flushes = disk.metadata.flushes.clone();
        }
        match self.reported.replace(disk.losses) == disk.losses {
            true => Ok(()),
            false => Err(io::Error::other("writes were lost")),
        }
    }

    fn load(&self) -> io::Result<Metadata> {
        Ok(self.disk.borrow().metadata.clone())
    }

    fn store_record(&self, record: &FlushRecord) -> io::Result<()> {
        self.enter(|| None)?;
        self.disk.borrow_mut().metadata.flushes = record.clone();
        Ok(())
    }

    fn write_out_record(&self, _: bool) -> io::Result<()> {
        self.enter(|| None)?;
        self.disk.borrow_mut().is_record_sent = true;
        Ok(())
    }

    fn read_sector(&self, offset: u64) -> io::Result<[u8; SECTOR_BYTES]> {
        self.enter(|| None)?;
        let mut disk = self.disk.borrow_mut();
        disk.attempt(false)?;
        Ok(*disk.sectors.get(&offset).unwrap_or(&[0; SECTOR_BYTES]))
    }

    fn write_sector(&self, offset: u64, sector: &[u8; SECTOR_BYTES]) -> io::Result<()> {
        self.enter(|| None)?;
        let mut disk = self.disk.borrow_mut();
        disk.attempt(offset >= godwit_proto::replica_file::DIGESTS_OFFSET)?;
        disk.sectors.insert(offset, *sector);
        Ok(())
    }

    fn modified(&self) -> io::Result<u64> {
        Ok(self.disk.borrow().modified)
    }

    fn is_stalled(&self) -> bool {
        self.disk.borrow().is_hung
    }

    fn is_abandoned(&self) -> bool {
        self.watch.is_abandoned.get()
    }

    fn resume(&self) -> io::Result<bool> {
        if self.has_lost_writes() {
            return Err(io::Error::other("writes were lost"));
        }
        let has_ended = self.disk.borrow().stuck.is_empty();
        self.watch.is_abandoned.set(!has_ended);
        Ok(has_ended)
    }

    fn clock(&self) -> u64 {
        self.disk.borrow().modified
    }

    fn sync_metadata(&self) -> io::Result<()> {
        self.enter(|| None)?;
        let mut disk = self.disk.borrow_mut();
        disk.attempt(false)?;
        disk.durable_metadata = disk.metadata.clone();
        disk.durable_sectors = disk.sectors.clone();
        Ok(())
    }

    fn store_marks(&self, offset: usize, marks: &[u8]) -> io::Result<()> {
        self.enter(|| Some(Late::Marks(offset, marks.into())))?;
        let mut disk = self.disk.borrow_mut();
        disk.check_metadata_space()?;
        disk.write_marks(offset, marks);
        disk.attempt(false)
    }

    fn store(&self, metadata: &Metadata, is_durable: bool) -> io::Result<()> {
        self.enter(|| None)?;
        let seal = if self.has_lost_writes() {
            0
        } else {
            metadata.seal
        };
        let mut disk = self.disk.borrow_mut();
        assert!(
            metadata.term >= disk.metadata.term,
            "a replaced writer was accepted"
        );
        assert!(
            seal == 0 || disk.cached == disk.durable,
            "a replica was sealed with unsynced writes"
        );
        disk.check_metadata_space()?;
        disk.metadata = Metadata {
            seal,
            marks: disk.metadata.marks.clone(),
            ..metadata.clone()
        };
        disk.attempt(false)?;
        if is_durable {
            disk.durable_metadata = disk.metadata.clone();
            disk.durable_sectors = disk.sectors.clone();
        }
        Ok(())
    }
}
