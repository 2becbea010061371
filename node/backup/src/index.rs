//! The index, which says in which pack each blob is.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Mutex;

use serde::{Deserialize, Serialize};

use crate::pack::{Blob, Kind, Pack};
use crate::parallel::{for_each, locked};
use crate::store::Folder;
use crate::{Error, Id, Repository};

/// Blobs that are further apart in a pack are read separately.
const MAX_GAP_BYTES: u64 = 1 << 20;
/// How often to list the index again because another process has replaced one of its files.
const ATTEMPTS: usize = 5;

#[derive(Serialize, Deserialize)]
pub(crate) struct IndexFile {
    pub(crate) packs: Vec<Pack>,
}

/// The blobs whose packs exist.
#[derive(Default)]
pub(crate) struct Index {
    pub(crate) packs: Vec<Id>,
    /// Each with its place in `packs`, by kind and ID. A blob may be in several packs.
    pub(crate) blobs: Vec<(Blob, u32)>,
    /// The prefixes of the data blobs that are left out of `blobs`, sorted.
    pub(crate) data: Vec<u128>,
    /// The index files that were read.
    pub(crate) files: Vec<Id>,
    /// Those that are damaged.
    pub(crate) damaged_files: Vec<Id>,
    /// The packs that are listed, but missing or truncated.
    pub(crate) missing: HashSet<Id>,
}

/// Blobs that could not be read.
#[derive(Default)]
pub(crate) struct Unreadable {
    pub(crate) blobs: HashSet<Id>,
    /// The packs with a bad blob, even if another pack has a good copy.
    pub(crate) packs: HashSet<Id>,
}

impl Index {
    /// Loads the index. Without `locates_data`, it only records which data blobs exist, in 16 bytes each.
    pub(crate) fn load(repository: &Repository, locates_data: bool) -> Result<Self, Error> {
        let mut attempt = 1;
        loop {
            match Self::load_once(repository, locates_data) {
                Err(Error::Missing(_)) if attempt < ATTEMPTS => attempt += 1,
                loaded => return loaded,
            }
        }
    }

    fn load_once(repository: &Repository, locates_data: bool) -> Result<Self, Error> {
        // In this order, every pack of a listed index was written before the packs are listed.
        let files = repository.store.list(Folder::Index)?;
        let sizes: HashMap<Id, u64> = repository.store.list(Folder::Data)?.into_iter().collect();
        let all = Mutex::new((Self::default(), HashSet::new()));
        for_each(files, |(id, _)| {
            let file = match repository.load::<IndexFile>(Folder::Index, id) {
                Err(Error::Damaged(_)) => None,
                file => Some(file?),
            };
            let (index, seen) = &mut *locked(&all);
            let Some(file) = file else {
                index.damaged_files.push(id);
                return Ok(());
            };
            index.files.push(id);
            for pack in file.packs {
                let end = pack.blobs.iter().map(Blob::end).max().unwrap_or(0);
                if sizes.get(&pack.id).is_none_or(|size| *size <= end) {
                    index.missing.insert(pack.id);
                } else if seen.insert(pack.id) {
                    index.add(pack, locates_data);
                }
            }
            Ok(())
        })?;
        let mut index = std::mem::take(&mut locked(&all).0);
        index
            .blobs
            .sort_unstable_by_key(|(blob, _)| (blob.kind, blob.id));
        index.data.sort_unstable();
        Ok(index)
    }

    fn add(&mut self, pack: Pack, locates_data: bool) {
        for blob in pack.blobs {
            match blob.kind {
                Kind::Data if !locates_data => self.data.push(blob.id.prefix()),
                _ => self.blobs.push((blob, self.packs.len() as u32)),
            }
        }
        self.packs.push(pack.id);
    }

    /// The copies of a blob.
    pub(crate) fn find(&self, kind: Kind, id: Id) -> &[(Blob, u32)] {
        let rest = &self.blobs[self
            .blobs
            .partition_point(|(blob, _)| (blob.kind, blob.id) < (kind, id))..];
        &rest[..rest
            .iter()
            .take_while(|(blob, _)| (blob.kind, blob.id) == (kind, id))
            .count()]
    }

    /// Reads one blob.
    pub(crate) fn read(
        &self,
        repository: &Repository,
        kind: Kind,
        id: Id,
    ) -> Result<Vec<u8>, Error> {
        let mut error = Error::Missing(format!("blob {}", id.short()));
        for (blob, pack) in self.find(kind, id) {
            let mut found = None;
            self.read_run(repository, *pack, &[*blob], |_, plain| {
                found = plain;
                Ok(())
            })?;
            match found {
                Some(plain) => return Ok(plain),
                None => error = Error::Damaged(Folder::Data.path(self.packs[*pack as usize])),
            }
        }
        Err(error)
    }

    /// Reads the blobs with these distinct IDs on several threads, in the order of their packs.
    pub(crate) fn read_all(
        &self,
        repository: &Repository,
        kind: Kind,
        mut wanted: Vec<Id>,
        found: impl Fn(Id, &[u8]) -> Result<(), Error> + Sync,
    ) -> Result<Unreadable, Error> {
        let mut unreadable = Unreadable::default();
        for copy in 0.. {
            let mut packs = BTreeMap::<u32, Vec<Blob>>::new();
            for id in wanted {
                match self.find(kind, id).get(copy) {
                    Some((blob, pack)) => packs.entry(*pack).or_default().push(*blob),
                    None => unreadable.blobs.extend([id]),
                }
            }
            if packs.is_empty() {
                break;
            }
            let failed = Mutex::new(Vec::new());
            for_each(packs, |(pack, mut blobs)| {
                blobs.sort_unstable_by_key(|blob| blob.offset);
                let mut runs = blobs
                    .chunk_by(|left, right| u64::from(right.offset) <= left.end() + MAX_GAP_BYTES);
                runs.try_for_each(|run| {
                    self.read_run(repository, pack, run, |id, plain| match plain {
                        Some(plain) => found(id, &plain),
                        None => {
                            locked(&failed).push((id, self.packs[pack as usize]));
                            Ok(())
                        }
                    })
                })
            })?;
            let packs: Vec<Id>;
            (wanted, packs) = std::mem::take(&mut *locked(&failed)).into_iter().unzip();
            unreadable.packs.extend(packs);
        }
        Ok(unreadable)
    }

    /// Reads blobs that are close together in one pack. `each` gets `None` for a damaged one.
    fn read_run(
        &self,
        repository: &Repository,
        pack: u32,
        run: &[Blob],
        mut each: impl FnMut(Id, Option<Vec<u8>>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (start, end) = (
            u64::from(run[0].offset),
            run.iter().map(Blob::end).max().unwrap_or(0),
        );
        let path = Folder::Data.path(self.packs[pack as usize]);
        let part = match repository.store.get(&path, Some(start..end.max(start + 1))) {
            Err(Error::Missing(_)) => Vec::new(),
            part => part?,
        };
        run.iter().try_for_each(|blob| {
            each(
                blob.id,
                blob.slice(&part, start)
                    .and_then(|sealed| repository.decode(blob, sealed)),
            )
        })
    }

    /// The blobs of each pack, by offset.
    pub(crate) fn by_pack(&self) -> Vec<Pack> {
        let mut packs: Vec<_> = self
            .packs
            .iter()
            .map(|id| Pack {
                id: *id,
                blobs: Vec::new(),
            })
            .collect();
        for (blob, pack) in &self.blobs {
            packs[*pack as usize].blobs.push(*blob);
        }
        packs
            .iter_mut()
            .for_each(|pack| pack.blobs.sort_unstable_by_key(|blob| blob.offset));
        packs
    }

    /// Removes the packs for which `is_dropped` returns true from the index files. Each file's replacement is written first.
    pub(crate) fn drop_packs(
        &self,
        repository: &Repository,
        is_dropped: impl Fn(&Pack) -> bool,
    ) -> Result<(), Error> {
        for id in &self.files {
            let mut file: IndexFile = match repository.load(Folder::Index, *id) {
                // Another process is doing the same.
                Err(Error::Missing(_)) => continue,
                file => file?,
            };
            let before = file.packs.len();
            file.packs.retain(|pack| !is_dropped(pack));
            if file.packs.len() < before {
                if !file.packs.is_empty() {
                    repository.save(Folder::Index, &file)?;
                }
                repository.store.remove(&Folder::Index.path(*id))?;
            }
        }
        Ok(())
    }
}
