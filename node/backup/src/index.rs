//! The index, which says in which pack each blob is.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Mutex, OnceLock};

use serde::{Deserialize, Serialize};

use crate::error::if_intact;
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
    /// Damaged packs, which count as unlisted whatever other files say (BAK-14). restic ignores this.
    #[serde(
        default,
        rename = "godwit_quarantined",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub(crate) quarantined: Vec<Pack>,
}

/// The blobs whose packs exist.
#[derive(Default)]
pub(crate) struct Index {
    pub(crate) packs: Vec<Id>,
    /// How many of them the index files list. The rest are from [`Index::with_unlisted`].
    pub(crate) listed: usize,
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
    /// The trees in those.
    pub(crate) missing_trees: HashSet<Id>,
    pub(crate) quarantined: HashSet<Id>,
    /// The blobs of the packs that are truncated or quarantined, whose headers may be lost.
    pub(crate) suspect: HashMap<Id, Vec<Blob>>,
    /// The size of every pack file.
    pub(crate) sizes: HashMap<Id, u64>,
}

/// Blobs that could not be read.
#[derive(Default)]
pub(crate) struct Unreadable {
    pub(crate) blobs: HashSet<Id>,
    /// The packs with a bad blob, even if another pack has a good copy.
    pub(crate) packs: HashSet<Id>,
}

/// Whether a blob may be a file of sums, which the next backup reads. No chunk of a disk has such a size.
const fn is_sums_size(bytes: u64) -> bool {
    bytes % 8 == 1
}

impl Index {
    /// Loads the index. Without `locates_data`, it only records which chunks exist, in 16 bytes each.
    pub(crate) fn load(repository: &Repository, locates_data: bool) -> Result<Self, Error> {
        let (mut attempt, mut excluded) = (1, HashSet::new());
        loop {
            match Self::load_once(repository, locates_data, &excluded, attempt >= ATTEMPTS) {
                Err(Error::Missing(_)) if attempt < ATTEMPTS => attempt += 1,
                // Each round excludes more packs.
                Ok(index) if index.packs.iter().any(|id| index.quarantined.contains(id)) => {
                    excluded.extend(index.quarantined);
                }
                loaded => return loaded,
            }
        }
    }

    fn load_once(
        repository: &Repository,
        locates_data: bool,
        excluded: &HashSet<Id>,
        is_last: bool,
    ) -> Result<Self, Error> {
        // In this order, every pack of a listed index was written before the packs are listed.
        let files = repository.store.list(Folder::Index)?;
        let sizes: HashMap<Id, u64> = repository.store.list(Folder::Data)?.into_iter().collect();
        let all = Mutex::new((Self::default(), excluded.clone()));
        for_each(files, |(id, _)| {
            let file = match repository.load::<IndexFile>(Folder::Index, id) {
                Err(error @ Error::Missing(_)) if !is_last => return Err(error),
                file => if_intact(file)?,
            };
            let (index, seen) = &mut *locked(&all);
            let Some(file) = file else {
                index.damaged_files.push(id);
                return Ok(());
            };
            index.files.push(id);
            for pack in file.quarantined {
                index.quarantined.insert(pack.id);
                index.suspect.insert(pack.id, pack.blobs);
            }
            for pack in file.packs {
                let end = pack.blobs.iter().map(Blob::end).max().unwrap_or(0);
                if sizes.get(&pack.id).is_none_or(|size| *size <= end) {
                    index.missing.insert(pack.id);
                    let trees = pack.blobs.iter().filter(|blob| blob.kind == Kind::Tree);
                    index.missing_trees.extend(trees.map(|blob| blob.id));
                    if sizes.contains_key(&pack.id) {
                        index.suspect.insert(pack.id, pack.blobs);
                    }
                } else if seen.insert(pack.id) {
                    index.add(pack, locates_data);
                }
            }
            Ok(())
        })?;
        let mut index = std::mem::take(&mut locked(&all).0);
        (index.listed, index.sizes) = (index.packs.len(), sizes);
        index.sort();
        Ok(index)
    }

    /// Adds an index file that lists this blob, unless its place is known. It parses no other file, and checks no pack.
    pub(crate) fn locate(
        &mut self,
        repository: &Repository,
        kind: Kind,
        id: Id,
    ) -> Result<(), Error> {
        if !self.find(kind, id).is_empty() {
            return Ok(());
        }
        let (mut files, name) = (repository.store.list(Folder::Index)?, id.to_string());
        // A backup's last file has its tree and its small files, and is not full.
        files.sort_unstable_by_key(|(_, size)| *size);
        let found = OnceLock::new();
        for_each(files, |(file, _)| {
            if found.get().is_none()
                && let Ok(text) = String::from_utf8(repository.load_text(Folder::Index, file)?)
                && text.contains(&name)
                && let Ok(parsed) = serde_json::from_str::<IndexFile>(&text)
            {
                found.get_or_init(|| parsed.packs);
            }
            Ok(())
        })?;
        found
            .into_inner()
            .into_iter()
            .flatten()
            .for_each(|pack| self.add(pack, true));
        self.sort();
        Ok(())
    }

    /// Also locates the blobs of the packs that no index file lists. Those copies come last.
    pub(crate) fn with_unlisted(mut self, repository: &Repository) -> Result<Self, Error> {
        let (listed, found) = (
            HashSet::<&Id>::from_iter(&self.packs),
            Mutex::new(Vec::new()),
        );
        for_each(
            self.sizes.iter().filter(|(id, _)| !listed.contains(id)),
            |(id, size)| {
                let blobs = match self.suspect.get(id) {
                    Some(blobs) => Some(blobs.clone()),
                    None => repository.read_header(*id, *size)?,
                };
                locked(&found).extend(blobs.map(|blobs| Pack { id: *id, blobs }));
                Ok(())
            },
        )?;
        locked(&found)
            .drain(..)
            .for_each(|pack| self.add(pack, true));
        self.sort();
        Ok(self)
    }

    /// Undoes [`Index::with_unlisted`], and returns the blobs that it has added.
    pub(crate) fn remove_unlisted(&mut self) -> Vec<Blob> {
        self.packs.truncate(self.listed);
        let unlisted = self
            .blobs
            .extract_if(.., |(_, pack)| *pack as usize >= self.listed);
        unlisted.map(|(blob, _)| blob).collect()
    }

    fn sort(&mut self) {
        self.blobs
            .sort_unstable_by_key(|(blob, pack)| (blob.kind, blob.id, *pack));
        self.data.sort_unstable();
    }

    pub(crate) fn trees(&self) -> impl Iterator<Item = Id> {
        self.blobs
            .iter()
            .rev()
            .map_while(|(blob, _)| (blob.kind == Kind::Tree).then_some(blob.id))
    }

    /// The paths of the damaged index files.
    pub(crate) fn damage(&self) -> Vec<String> {
        self.damaged_files
            .iter()
            .map(|id| Folder::Index.path(*id))
            .collect()
    }

    fn add(&mut self, pack: Pack, locates_data: bool) {
        for blob in pack.blobs {
            match blob.kind {
                Kind::Data if !locates_data => {
                    self.data.push(blob.id.prefix());
                    if is_sums_size(blob.plain_bytes()) {
                        self.blobs.push((blob, self.packs.len() as u32));
                    }
                }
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
        let part = repository.read_blobs(
            self.packs[pack as usize],
            run,
            Some(start..end.max(start + 1)),
        )?;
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
                if !file.packs.is_empty() || !file.quarantined.is_empty() {
                    repository.save(Folder::Index, &file)?;
                }
                repository.store.remove(&Folder::Index.path(*id))?;
            }
        }
        Ok(())
    }
}
