//! Reads the files of a backup.

use std::collections::HashMap;
use std::io;

use crate::index::Index;
use crate::lock::Lock;
use crate::pack::Kind;
use crate::{Error, Id, Repository, Snapshot, StoredFile};

/// The size limit of [`Reader::read_file`].
const MAX_SMALL_FILE_BYTES: u64 = 1 << 20;

/// A backup that is open for reading.
pub struct Reader {
    repository: Repository,
    _lock: Option<Lock>,
    index: Index,
    snapshot: Snapshot,
    files: Vec<StoredFile>,
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Reader").field(&self.snapshot.id).finish()
    }
}

impl Reader {
    /// Opens a backup.
    ///
    /// # Errors
    /// It is missing or damaged, or the target fails.
    pub fn open(repository: &Repository, backup: Id) -> Result<Self, Error> {
        let lock = repository.lock_for_reading()?;
        let snapshot = repository.snapshot(backup)?;
        let index = Index::load(repository, true)?;
        let files = index.files(repository, snapshot.tree)?;
        Ok(Self {
            repository: repository.clone(),
            _lock: lock,
            index,
            snapshot,
            files,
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
        let mut content = Vec::new();
        for id in &self.file(name)?.chunks {
            content.extend(self.index.read(&self.repository, Kind::Data, *id)?);
            if content.len() as u64 > MAX_SMALL_FILE_BYTES {
                return Err(Error::Damaged(name.into()));
            }
        }
        Ok(content)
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
        let lost = || Error::Lost(self.snapshot.label());
        let (mut offsets, mut end) = (HashMap::<Id, Vec<u64>>::new(), 0);
        for id in &file.chunks {
            let (blob, _) = self.index.find(Kind::Data, *id).first().ok_or_else(lost)?;
            offsets.entry(*id).or_default().push(end);
            end += blob.plain_bytes();
        }
        if end != file.size_bytes {
            return Err(lost());
        }
        let wanted = offsets.keys().copied().collect();
        let unreadable =
            self.index
                .read_all(&self.repository, Kind::Data, wanted, |id, plain| {
                    let has_data = plain.iter().any(|byte| *byte != 0);
                    for offset in &offsets[&id] {
                        if has_data {
                            write(*offset, plain).map_err(Error::Disk)?;
                        }
                        advance(plain.len() as u64);
                    }
                    Ok(())
                })?;
        if unreadable.blobs.is_empty() {
            Ok(())
        } else {
            Err(lost())
        }
    }
}
