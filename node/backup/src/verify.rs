//! Reads backups back, and takes damaged packs out of use so that the next backup stores their data again (BAK-14).

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::index::{Index, Unreadable};
use crate::pack::{Blob, Kind, Pack, Packer};
use crate::store::Folder;
use crate::{Error, Id, Progress, Repository, Snapshot};

/// The result of a verification.
#[derive(Debug, Default)]
pub struct Verified {
    /// The bytes that were read and decrypted.
    pub read_bytes: u64,
    /// Every backup that needs data that is missing or damaged, whether or not it was selected.
    pub affected: Vec<String>,
    /// The files of the repository that are missing or damaged.
    pub bad_files: Vec<String>,
}

impl Repository {
    /// Reads all data of the snapshots for which `is_selected` returns true.
    ///
    /// # Errors
    /// The repository is being pruned, or the target fails.
    pub fn verify(
        &self,
        is_selected: impl Fn(&Snapshot) -> bool,
        progress: Progress<'_>,
    ) -> Result<Verified, Error> {
        let lock = self.lock_for_reading()?;
        // Before the index, which then has the blobs of every snapshot that is listed.
        let (snapshots, damaged) = self.snapshots()?;
        let index = Index::load(self, true)?;
        let mut wanted = [HashSet::new(), HashSet::new()];
        for snapshot in snapshots.iter().filter(|snapshot| is_selected(snapshot)) {
            match index.walk(self, snapshot.tree, |kind, id| {
                wanted[kind as usize].extend([id]);
            }) {
                Err(error) if !error.is_damage() => return Err(error),
                // A damaged tree is found again below.
                _ => {}
            }
        }
        let sizes = wanted[Kind::Data as usize]
            .iter()
            .filter_map(|id| index.find(Kind::Data, *id).first());
        let total = sizes.map(|(blob, _)| blob.plain_bytes()).sum();
        let (done, mut bad) = (AtomicU64::new(0), Unreadable::default());
        for (kind, ids) in [Kind::Data, Kind::Tree].into_iter().zip(wanted) {
            let found = index.read_all(self, kind, ids.into_iter().collect(), |_, plain| {
                if kind == Kind::Data {
                    progress(done.fetch_add(plain.len() as u64, Ordering::Relaxed), total);
                }
                Ok(())
            })?;
            bad.blobs.extend(found.blobs);
            bad.packs.extend(found.packs);
        }
        if lock.is_some() && !bad.packs.is_empty() {
            self.isolate(&index, &mut bad)?;
        }

        let mut verified = Verified {
            read_bytes: done.into_inner(),
            ..Verified::default()
        };
        for snapshot in snapshots.iter().filter(|_| !bad.blobs.is_empty()) {
            let mut is_affected = false;
            let walked = index.walk(self, snapshot.tree, |kind, id| {
                is_affected |= bad.blobs.contains(&id) || index.find(kind, id).is_empty();
            });
            match walked {
                Err(error) if !error.is_damage() => return Err(error),
                _ if is_affected || walked.is_err() => verified.affected.push(snapshot.label()),
                _ => {}
            }
        }
        verified.affected.extend(damaged.iter().map(Id::short));
        let packs = bad
            .packs
            .iter()
            .chain(&index.missing)
            .map(|id| Folder::Data.path(*id));
        verified.bad_files = packs
            .chain(index.damaged_files.iter().map(|id| Folder::Index.path(*id)))
            .collect();
        verified.bad_files.sort();
        Ok(verified)
    }

    /// Copies the good blobs of the damaged packs, and then removes those packs from the index. Their files stay.
    fn isolate(&self, index: &Index, bad: &mut Unreadable) -> Result<(), Error> {
        let packer = Packer::new(self);
        let mut dropped = HashSet::new();
        for pack in index
            .by_pack()
            .iter()
            .filter(|pack| bad.packs.contains(&pack.id))
        {
            let lost = match self.copy_blobs(pack, &packer, |_| true, |_| true) {
                // A backup notices that by itself, and the pack may return.
                Err(Error::Missing(_)) => continue,
                lost => lost?,
            };
            bad.blobs.extend(
                lost.iter()
                    .filter(|blob| index.find(blob.kind, blob.id).len() == 1)
                    .map(|blob| blob.id),
            );
            dropped.insert(pack.id);
        }
        packer.flush()?;
        index.drop_packs(self, |pack| dropped.contains(&pack.id))
    }

    /// Adds the wanted blobs of `pack` to `packer`, and returns those that are damaged. `is_first` is asked about each intact one.
    pub(crate) fn copy_blobs(
        &self,
        pack: &Pack,
        packer: &Packer,
        is_wanted: impl Fn(&Blob) -> bool,
        is_first: impl Fn(&Blob) -> bool,
    ) -> Result<Vec<Blob>, Error> {
        let bytes = self.store.get(&Folder::Data.path(pack.id), None)?;
        let mut lost = Vec::new();
        for blob in pack.blobs.iter().filter(|blob| is_wanted(blob)) {
            match blob
                .slice(&bytes, 0)
                .filter(|sealed| self.decode(blob, sealed).is_some())
            {
                Some(sealed) if is_first(blob) => packer.add_sealed(*blob, sealed)?,
                Some(_) => {}
                None => lost.push(*blob),
            }
        }
        Ok(lost)
    }
}
