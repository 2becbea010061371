//! Reads the files of a backup (BAK-35). Every chunk is checked against its ID, and a prune writes a chunk's new pack before it
//! deletes the old one. So a reader needs neither a lock nor an intact index: when a read fails, it looks at the packs again.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::sync::Mutex;

use crate::index::Index;
use crate::lock::Lock;
use crate::pack::Kind;
use crate::parallel::locked;
use crate::store::Folder;
use crate::{Error, Id, Repository, Snapshot, StoredFile, chunk_bytes};

/// The size limit of [`Reader::read_file`].
const MAX_SMALL_FILE_BYTES: u64 = 1 << 20;
/// How often one read follows chunks that have moved, which they can in each batch of a prune.
const MAX_RELOADS: usize = 32;

/// A backup that is open for reading.
pub struct Reader {
    repository: Repository,
    lock: Option<Lock>,
    index: Mutex<Index>,
    bad_files: Mutex<BTreeSet<String>>,
    snapshot: Snapshot,
    files: Vec<StoredFile>,
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Reader").field(&self.snapshot.id).finish()
    }
}

impl Reader {
    /// Opens a backup, with a lock that keeps prunes away if it can get one immediately.
    ///
    /// # Errors
    /// It is missing or damaged, or the target fails.
    pub fn open(repository: &Repository, backup: Id) -> Result<Self, Error> {
        Self::open_with(repository, backup, repository.try_lock(false).ok())
    }

    /// As [`Reader::open`], for a reader that must not keep prunes waiting.
    ///
    /// # Errors
    /// It is missing or damaged, or the target fails.
    pub fn open_unlocked(repository: &Repository, backup: Id) -> Result<Self, Error> {
        Self::open_with(repository, backup, None)
    }

    /// The content of a file of one chunk, without loading the whole index. After `None`, an open reader may still find it.
    #[must_use]
    pub fn peek(repository: &Repository, backup: Id, name: &str) -> Option<Vec<u8>> {
        let (tree, mut index) = (repository.snapshot(backup).ok()?.tree, Index::default());
        index.locate(repository, Kind::Tree, tree).ok()?;
        let files = index.files(repository, tree).ok()?;
        let file = files.iter().find(|file| file.name == name)?;
        let [chunk] = file.chunks[..] else {
            return None;
        };
        index.locate(repository, Kind::Data, chunk).ok()?;
        let content = index.read(repository, Kind::Data, chunk).ok();
        content.filter(|content| content.len() as u64 <= MAX_SMALL_FILE_BYTES)
    }

    fn open_with(repository: &Repository, backup: Id, lock: Option<Lock>) -> Result<Self, Error> {
        let snapshot = repository.snapshot(backup)?;
        let index = Index::load(repository, true)?;
        let mut this = Self {
            repository: repository.clone(),
            lock,
            bad_files: Mutex::new(index.damage().into_iter().collect()),
            index: index.into(),
            snapshot,
            files: Vec::new(),
        };
        this.files = this.retry(|index| index.files(repository, this.snapshot.tree))?;
        Ok(this)
    }

    /// The damaged files that it has met. Without a lock there are none, because a prune looks the same.
    #[must_use]
    pub fn bad_files(&self) -> Vec<String> {
        locked(&self.bad_files)
            .iter()
            .filter(|_| self.lock.is_some())
            .cloned()
            .collect()
    }

    /// The error for a part of this backup that is missing or damaged.
    #[must_use]
    pub fn lost(&self) -> Error {
        Error::Lost(vec![self.snapshot.label()])
    }

    /// Repeats `read` while it finds damage and there are packs that it has not tried.
    fn retry<T>(&self, mut read: impl FnMut(&Index) -> Result<T, Error>) -> Result<T, Error> {
        let mut index = locked(&self.index);
        for reloads in 0..MAX_RELOADS {
            match read(&index) {
                Err(error) if error.is_damage() => {}
                result => {
                    let mut files = locked(&self.bad_files);
                    if reloads > 0 && files.is_empty() {
                        files.insert("index/".into());
                    }
                    return result;
                }
            }
            let tried = HashSet::<Id>::from_iter(std::mem::take(&mut *index).packs);
            *index = Index::load(&self.repository, true)?.with_unlisted(&self.repository)?;
            if index.packs.iter().all(|pack| tried.contains(pack)) {
                break;
            }
        }
        // It may have been deleted and pruned meanwhile.
        self.repository.snapshot(self.snapshot.id)?;
        Err(self.lost())
    }

    /// Calls `found` once for each of these distinct chunks.
    pub(crate) fn read_chunks(
        &self,
        mut wanted: Vec<Id>,
        found: &(impl Fn(Id, &[u8]) -> Result<(), Error> + Sync),
    ) -> Result<(), Error> {
        self.read_wanted(&mut wanted, found)
    }

    /// After [`Error::Lost`], `wanted` has the chunks that are lost.
    fn read_wanted(
        &self,
        wanted: &mut Vec<Id>,
        found: &(impl Fn(Id, &[u8]) -> Result<(), Error> + Sync),
    ) -> Result<(), Error> {
        self.retry(|index| {
            let unreadable = index.read_all(&self.repository, Kind::Data, wanted.clone(), found)?;
            if self.lock.is_some() && !unreadable.packs.is_empty() {
                locked(&self.bad_files)
                    .extend(unreadable.packs.iter().map(|id| Folder::Data.path(*id)));
                let listed = index.by_pack().into_iter().take(index.listed);
                // If this fails, the repair that `bad_files` leads to does it.
                let _ = self
                    .repository
                    .quarantine(listed.filter(|pack| unreadable.packs.contains(&pack.id)));
            }
            *wanted = unreadable.blobs.into_iter().collect();
            if wanted.is_empty() {
                Ok(())
            } else {
                Err(self.lost())
            }
        })
    }

    /// The file with this name.
    ///
    /// # Errors
    /// The backup has no such file.
    pub fn file(&self, name: &str) -> Result<&StoredFile, Error> {
        let found = self.files.iter().find(|file| file.name == name);
        found.ok_or_else(|| {
            Error::Missing(format!(
                "file {name} of backup {}",
                self.snapshot.id.short()
            ))
        })
    }

    /// The content of a small file.
    ///
    /// # Errors
    /// It is missing, large or damaged, or the target fails.
    pub fn read_file(&self, name: &str) -> Result<Vec<u8>, Error> {
        let content = Mutex::new(Vec::new());
        for id in &self.file(name)?.chunks {
            self.read_chunks(vec![*id], &|_, plain: &[u8]| {
                locked(&content).extend_from_slice(plain);
                Ok(())
            })?;
            if locked(&content).len() as u64 > MAX_SMALL_FILE_BYTES {
                return Err(Error::Damaged(name.into()));
            }
        }
        Ok(std::mem::take(&mut *locked(&content)))
    }

    /// Where each chunk of a file begins.
    pub(crate) fn offsets(&self, file: &StoredFile) -> Result<Vec<u64>, Error> {
        // Godwit's chunks have one size, so a chunk that is missing does not hide where the later ones are.
        let (step, index) = (chunk_bytes(file.size_bytes), locked(&self.index));
        let starts = (0..file.size_bytes).step_by(step as usize);
        // There are usually few, so this is ten times faster than finding each chunk.
        let others = index.blobs.iter().map(|(blob, _)| blob);
        let others = Vec::from_iter(
            others.filter(|blob| blob.kind == Kind::Data && blob.plain_bytes() != step),
        );
        let has_size = |(id, start): (&Id, u64)| match file.size_bytes - start {
            left if left >= step => others.binary_search_by(|blob| blob.id.cmp(id)).is_err(),
            left => index
                .find(Kind::Data, *id)
                .first()
                .is_none_or(|(blob, _)| blob.plain_bytes() == left),
        };
        if file.size_bytes.div_ceil(step) == file.chunks.len() as u64
            && file.chunks.iter().zip(starts.clone()).all(has_size)
        {
            return Ok(starts.collect());
        }
        drop(index);
        self.retry(|index| {
            let (mut offsets, mut end) = (Vec::new(), 0);
            for id in &file.chunks {
                let (blob, _) = index
                    .find(Kind::Data, *id)
                    .first()
                    .ok_or_else(|| self.lost())?;
                offsets.push(end);
                end += blob.plain_bytes();
            }
            if end == file.size_bytes {
                Ok(offsets)
            } else {
                Err(self.lost())
            }
        })
    }

    /// Calls `write` with the offset and content of each chunk of a file that is not all zeros, on several threads and in
    /// any order. `advance` gets the size of every chunk that is done.
    ///
    /// # Errors
    /// A chunk is missing or damaged, or `write` or the target fails.
    pub fn restore(
        &self,
        file: &StoredFile,
        write: &(dyn Fn(u64, &[u8]) -> io::Result<()> + Sync),
        advance: &(dyn Fn(u64) + Sync),
    ) -> Result<(), Error> {
        match self.restore_intact(file, write, advance)?.is_empty() {
            true => Ok(()),
            false => Err(self.lost()),
        }
    }

    /// As [`Reader::restore`], but continues past damage. Returns the ranges that are lost, in ascending order.
    ///
    /// # Errors
    /// `write` or the target fails.
    pub fn restore_intact(
        &self,
        file: &StoredFile,
        write: &(dyn Fn(u64, &[u8]) -> io::Result<()> + Sync),
        advance: &(dyn Fn(u64) + Sync),
    ) -> Result<Vec<Range<u64>>, Error> {
        let (starts, mut offsets) = (self.offsets(file)?, HashMap::<Id, Vec<u64>>::new());
        for (id, offset) in file.chunks.iter().zip(&starts) {
            offsets.entry(*id).or_default().push(*offset);
        }
        let mut wanted = offsets.keys().copied().collect();
        let read = self.read_wanted(&mut wanted, &|id, plain: &[u8]| {
            let has_data = plain.iter().any(|byte| *byte != 0);
            for offset in &offsets[&id] {
                if has_data {
                    write(*offset, plain).map_err(Error::Disk)?;
                }
                advance(plain.len() as u64);
            }
            Ok(())
        });
        match read {
            Err(Error::Lost(_)) => {}
            read => return read.map(|()| Vec::new()),
        }
        // The ID of a chunk of zeros tells its content.
        let step = chunk_bytes(file.size_bytes);
        let zeros = [step, file.size_bytes % step].map(|bytes| Id::of(&vec![0; bytes as usize]));
        let wanted = HashSet::<Id>::from_iter(wanted.into_iter().filter(|id| !zeros.contains(id)));
        let mut lost = Vec::<Range<u64>>::new();
        for (index, _) in file
            .chunks
            .iter()
            .enumerate()
            .filter(|(_, id)| wanted.contains(id))
        {
            let range = starts[index]..starts.get(index + 1).copied().unwrap_or(file.size_bytes);
            match lost.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => lost.push(range),
            }
        }
        Ok(lost)
    }
}
