//! Writes a backup. Every backup lists all of its chunks, so none depends on another.

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use jiff::Timestamp;

use crate::index::Index;
use crate::lock::Lock;
use crate::pack::{Encoder, Kind, Packer};
use crate::parallel::{locked, repeat};
use crate::snapshot::Origin;
use crate::{Error, Id, Repository, Snapshot, StoredFile, keys, tree};

/// The chunk size for a disk. Each chunk costs 67 bytes in every backup, so large disks have larger ones.
#[must_use]
pub const fn chunk_bytes(disk_bytes: u64) -> u64 {
    if disk_bytes <= 256 << 30 {
        1 << 20
    } else {
        4 << 20
    }
}

/// What a [`Source`] has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chunk {
    /// The buffer is filled.
    Data,
    /// There are only zeros up to this offset, which is at least the end of the buffer.
    ZerosUntil(u64),
}

/// A disk that does not change. It is read once, from start to end.
pub trait Source: Send {
    /// Reads the bytes at `offset`.
    ///
    /// # Errors
    /// The disk fails.
    fn read(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<Chunk>;
}

/// The latest backup of the same VM.
#[derive(Debug)]
pub struct Parent {
    /// Its snapshot.
    pub snapshot: Snapshot,
    /// Its files.
    pub files: Vec<StoredFile>,
}

/// Which chunks of a disk have to be read.
#[derive(Debug)]
pub struct DiskPlan {
    size_bytes: u64,
    /// The parent's chunks.
    chunks: Vec<Id>,
    is_unchanged: Vec<bool>,
    reads_all: bool,
}

/// A disk whose chunks are stored.
#[derive(Debug)]
pub struct WrittenDisk {
    /// Its chunks.
    pub chunks: Vec<Id>,
    /// The size of the chunks that are not all zeros.
    pub data_bytes: u64,
    /// The bytes that were read from the disk.
    pub read_bytes: u64,
    /// The size of the chunks that were read and had changed, although they were reported as unchanged.
    pub untracked_bytes: u64,
}

impl DiskPlan {
    fn range(&self, chunk: usize) -> Range<u64> {
        let step = chunk_bytes(self.size_bytes);
        chunk as u64 * step..((chunk as u64 + 1) * step).min(self.size_bytes)
    }

    fn is_read(&self, chunk: usize) -> bool {
        self.reads_all || !self.is_unchanged[chunk]
    }

    /// The ranges that will not be read.
    pub fn skipped(&self) -> impl Iterator<Item = Range<u64>> {
        let mut first = 0;
        self.is_unchanged
            .chunk_by(PartialEq::eq)
            .filter_map(move |run| {
                let start = first;
                first = start + run.len();
                (!self.is_read(start)).then(|| self.range(start).start..self.range(first - 1).end)
            })
    }

    /// The bytes that will be read, including holes.
    #[must_use]
    pub fn bytes_to_read(&self) -> u64 {
        self.size_bytes
            - self
                .skipped()
                .map(|range| range.end - range.start)
                .sum::<u64>()
    }
}

/// A backup that is durable and visible.
#[derive(Debug)]
pub struct Committed {
    /// Its snapshot.
    pub snapshot: Snapshot,
    /// What to tell the user if the catalog could not be updated.
    pub warning: Option<String>,
}

const SUMS_VERSION: u8 = 1;

/// A backup in progress. It holds a shared lock.
pub struct Writer {
    repository: Repository,
    lock: Lock,
    index: Index,
    packer: Packer,
    added: Mutex<HashSet<u128>>,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Writer").field(&self.repository).finish()
    }
}

/// The disk and the place in it, which the threads share.
struct Cursor<'a> {
    source: &'a mut dyn Source,
    next: usize,
    zeros_until: u64,
}

impl Writer {
    /// Locks the repository and finds out which chunks it has.
    ///
    /// # Errors
    /// It is being pruned, or the target fails.
    pub fn begin(repository: &Repository) -> Result<Self, Error> {
        let lock = repository.lock(false)?;
        Ok(Self {
            repository: repository.clone(),
            lock,
            index: Index::load(repository, false)?,
            packer: Packer::new(repository),
            added: Mutex::default(),
        })
    }

    /// The key and index files that need a repair.
    ///
    /// # Errors
    /// The target fails.
    pub fn bad_files(&self) -> Result<Vec<String>, Error> {
        Ok([
            keys::load(&*self.repository.store)?.damage(),
            self.index.damage(),
        ]
        .concat())
    }

    /// The latest snapshot for which `is_candidate` returns true, unless its list of chunks is damaged.
    ///
    /// # Errors
    /// The target fails.
    pub fn parent(
        &self,
        is_candidate: impl Fn(&Snapshot) -> bool,
    ) -> Result<Option<Parent>, Error> {
        let Some(snapshot) = self
            .repository
            .snapshots()?
            .0
            .into_iter()
            .rfind(is_candidate)
        else {
            return Ok(None);
        };
        match self.index.files(&self.repository, snapshot.tree) {
            Err(error) if error.is_damage() => Ok(None),
            files => Ok(Some(Parent {
                snapshot,
                files: files?,
            })),
        }
    }

    /// Plans the backup of a disk. A chunk of `parent` is reused if it has not changed and the repository still has it
    /// (BAK-13). With `reads_all`, it is only compared.
    pub fn plan(
        &self,
        size_bytes: u64,
        parent: Option<StoredFile>,
        has_changed: impl Fn(Range<u64>) -> bool,
        reads_all: bool,
    ) -> DiskPlan {
        let count = size_bytes.div_ceil(chunk_bytes(size_bytes)) as usize;
        let parent =
            parent.filter(|file| (file.size_bytes, file.chunks.len()) == (size_bytes, count));
        let mut plan = DiskPlan {
            size_bytes,
            chunks: Vec::new(),
            is_unchanged: vec![false; count],
            reads_all,
        };
        plan.chunks = parent.map_or_else(|| vec![Id::default(); count], |file| file.chunks);
        for chunk in 0..count {
            plan.is_unchanged[chunk] =
                self.was_stored(plan.chunks[chunk]) && !has_changed(plan.range(chunk));
        }
        plan
    }

    /// Stores the new chunks of a disk. `advance` gets the size of each chunk that is done.
    ///
    /// # Errors
    /// The disk or the target fails.
    pub fn write_disk(
        &self,
        mut plan: DiskPlan,
        source: &mut dyn Source,
        advance: &(dyn Fn(u64) + Sync),
    ) -> Result<WrittenDisk, Error> {
        let (step, count) = (chunk_bytes(plan.size_bytes), plan.chunks.len());
        let zeros = vec![0; step as usize];
        let zero_id = Id::of(&zeros);
        let chunks = Mutex::new(std::mem::take(&mut plan.chunks));
        let cursor = Mutex::new(Cursor {
            source,
            next: 0,
            zeros_until: 0,
        });
        let (read_bytes, untracked_bytes) = (AtomicU64::new(0), AtomicU64::new(0));
        repeat(|(buffer, encoder): &mut (Vec<u8>, Encoder)| {
            let mut cursor = locked(&cursor);
            let Some(chunk) = (cursor.next..count).find(|chunk| plan.is_read(*chunk)) else {
                return Ok(false);
            };
            cursor.next = chunk + 1;
            let range = plan.range(chunk);
            let length = range.end - range.start;
            buffer.resize(length as usize, 0);
            let mut is_hole = range.end <= cursor.zeros_until;
            if !is_hole {
                let read = cursor.source.read(range.start, buffer);
                // The error of another thread's read would hide this one.
                match read
                    .inspect_err(|_| cursor.next = count)
                    .map_err(Error::Disk)?
                {
                    Chunk::Data => _ = read_bytes.fetch_add(length, Ordering::Relaxed),
                    Chunk::ZerosUntil(end) => (cursor.zeros_until, is_hole) = (end, true),
                }
            }
            drop(cursor);

            let plain = if is_hole {
                &zeros[..length as usize]
            } else {
                &buffer[..]
            };
            let id = match length == step && (is_hole || *plain == zeros) {
                true => zero_id,
                false => Id::of(plain),
            };
            self.store(id, plain, encoder)?;
            if std::mem::replace(&mut locked(&chunks)[chunk], id) != id && plan.is_unchanged[chunk]
            {
                untracked_bytes.fetch_add(length, Ordering::Relaxed);
            }
            advance(length);
            Ok(true)
        })?;
        let chunks = std::mem::take(&mut *locked(&chunks));
        let with_data = chunks.iter().filter(|id| **id != zero_id).count() as u64;
        Ok(WrittenDisk {
            chunks,
            data_bytes: (with_data * step).min(plan.size_bytes),
            read_bytes: read_bytes.into_inner(),
            untracked_bytes: untracked_bytes.into_inner(),
        })
    }

    /// Stores a small file.
    ///
    /// # Errors
    /// The target fails.
    pub fn write_file(&self, name: &str, content: &[u8]) -> Result<StoredFile, Error> {
        let id = Id::of(content);
        self.store(id, content, &mut Encoder::default())?;
        Ok(StoredFile {
            name: name.into(),
            size_bytes: content.len() as u64,
            chunks: vec![id],
        })
    }

    /// Ends the pack that is being filled, so that its loss does not take the next file with it.
    ///
    /// # Errors
    /// The target fails.
    pub fn end_pack(&self) -> Result<(), Error> {
        self.packer.write_open(Kind::Data)
    }

    /// Stores a number for each chunk of a disk, after a byte with the format's version.
    ///
    /// # Errors
    /// The target fails.
    pub fn write_sums(&self, name: &str, sums: &[u64]) -> Result<StoredFile, Error> {
        let numbers = sums.iter().flat_map(|sum| sum.to_le_bytes());
        self.write_file(
            name,
            &Vec::from_iter([SUMS_VERSION].into_iter().chain(numbers)),
        )
    }

    /// What [`Writer::write_sums`] has stored for the parent. `None` if it is damaged.
    ///
    /// # Errors
    /// The target fails.
    pub fn read_sums(&self, file: &StoredFile) -> Result<Option<Vec<u64>>, Error> {
        let [id] = file.chunks[..] else {
            return Ok(None);
        };
        let content = crate::error::if_intact(self.index.read(&self.repository, Kind::Data, id))?;
        let numbers = content
            .as_deref()
            .and_then(|all| all.strip_prefix(&[SUMS_VERSION]));
        Ok(numbers.map(|bytes| {
            bytes
                .as_chunks()
                .0
                .iter()
                .map(|sum| u64::from_le_bytes(*sum))
                .collect()
        }))
    }

    /// The bytes that were added to the repository so far.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.packer.stored_bytes()
    }

    /// Makes the backup durable, and then visible (BAK-11).
    ///
    /// # Errors
    /// The lock or the new snapshot file was lost, or the target fails.
    pub fn commit(
        &self,
        vm: &str,
        time: Timestamp,
        tags: Vec<String>,
        files: &[StoredFile],
    ) -> Result<Committed, Error> {
        // Data goes first, so a tree without its data is a loss, and not an interrupted backup.
        self.packer.write_open(Kind::Data)?;
        let origin = Origin {
            hostname: vm.into(),
            tags,
        };
        let blob = tree::encode(files, time, Some(&origin));
        let tree = Id::of(&blob);
        let snapshot = self.repository.new_snapshot(tree, time, origin);
        let warning = self.publish(&snapshot, &blob).inspect_err(|error| {
            if !matches!(error, Error::NotCataloged(_)) {
                // If this fails too, the backup may be reported as absent.
                let _ = self.repository.record_deletion(tree);
            }
        })?;
        if !self.index.missing.is_empty() && self.repository.check_deletable().is_ok() {
            // Otherwise restic would keep reporting a pack whose data is all stored again. The next backup tries again.
            let _ = self.index.drop_packs(&self.repository, |pack| {
                let is_replaced =
                    |id: Id| self.was_stored(id) || locked(&self.added).contains(&id.prefix());
                self.index.missing.contains(&pack.id)
                    && pack.blobs.iter().all(|blob| is_replaced(blob.id))
            });
        }
        Ok(Committed { snapshot, warning })
    }

    /// Writes the `tree` and then its `snapshot`. Returns [`Committed::warning`].
    fn publish(&self, snapshot: &Snapshot, tree: &[u8]) -> Result<Option<String>, Error> {
        self.packer
            .add(Kind::Tree, snapshot.tree, tree, &mut Encoder::default())?;
        self.packer.flush()?;
        self.lock.check()?;
        self.repository.save_snapshot(snapshot)?;
        // The snapshot may have taken so long that a prune has missed it.
        if let Err(error) = self.lock.check() {
            return self.repository.withdraw(snapshot.id).and(Err(error));
        }
        self.repository.record_backup(snapshot)
    }

    /// Lets the next attempt reuse the packs of a backup that has failed.
    pub fn abandon(&self) {
        // If the target has failed, the next prune deletes them.
        let _ = self.packer.write_index();
    }

    fn was_stored(&self, id: Id) -> bool {
        self.index.data.binary_search(&id.prefix()).is_ok()
    }

    fn store(&self, id: Id, plain: &[u8], encoder: &mut Encoder) -> Result<(), Error> {
        match self.was_stored(id) || !locked(&self.added).insert(id.prefix()) {
            true => Ok(()),
            false => self.packer.add(Kind::Data, id, plain, encoder),
        }
    }
}
