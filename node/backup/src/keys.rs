//! Key files. A cluster works without them, but nothing else can open its backups (BAK-32).

use std::collections::HashSet;

use godwit_backup_crypto::KeyFile;

use crate::error::if_intact;
use crate::repository::{json, read};
use crate::store::{Folder, Store};
use crate::{Error, Id, MasterKey, Repository};

/// The key files that jobs have seen. If this file is lost, the list begins again.
pub(crate) const SEEN: &str = "catalog/keys";
/// restic tries as many.
const MAX_KEYS: usize = 20;
/// 64 MiB of scrypt.
const LOG_COST: u8 = if cfg!(test) { 4 } else { 16 };

/// The key files of a repository.
#[derive(Default)]
pub(crate) struct KeyFiles {
    intact: Vec<KeyFile>,
    /// Those that do not match their names. restic rejects them, but they may still have the key.
    altered: Vec<KeyFile>,
    damaged: Vec<(Id, Error)>,
}

pub(crate) fn load(store: &dyn Store) -> Result<KeyFiles, Error> {
    let mut files = KeyFiles::default();
    for (id, _) in store.list(Folder::Keys)?.into_iter().take(MAX_KEYS) {
        let path = Folder::Keys.path(id);
        match read(store, &path, None) {
            Ok(bytes) => match serde_json::from_slice::<KeyFile>(&bytes) {
                Ok(file) if Id::of(&bytes) == id => files.intact.push(file),
                file => {
                    files.altered.extend(file);
                    files.damaged.push((id, Error::Damaged(path)));
                }
            },
            // Its password was changed meanwhile.
            Err(Error::Missing(_)) => {}
            Err(error) if error.is_damage() => files.damaged.push((id, error)),
            Err(error) => return Err(error),
        }
    }
    Ok(files)
}

pub(crate) fn add(store: &dyn Store, key: &MasterKey, password: &str) -> Result<(), Error> {
    let file = json(&KeyFile::new(key, password, LOG_COST));
    store.put(&Folder::Keys.path(Id::of(&file)), &file)
}

impl KeyFiles {
    pub(crate) fn unlock(&self, password: &str) -> impl Iterator<Item = MasterKey> {
        self.intact
            .iter()
            .chain(&self.altered)
            .filter_map(move |file| file.unlock(password))
    }

    /// The damaged files, or the folder if it is empty.
    pub(crate) fn damage(&self) -> Vec<String> {
        match self.intact.is_empty() && self.damaged.is_empty() {
            true => vec!["keys/".into()],
            false => self
                .damaged
                .iter()
                .map(|(id, _)| Folder::Keys.path(*id))
                .collect(),
        }
    }
}

impl Repository {
    /// Records the key files, and returns the earlier ones that are gone. The remaining ones may all have other passwords.
    ///
    /// # Errors
    /// The target fails.
    pub fn track_keys(&self) -> Result<Vec<Id>, Error> {
        let seen: HashSet<Id> = if_intact(self.read(SEEN, None))?
            .and_then(|sealed| serde_json::from_slice(&self.key.open(&sealed)?).ok())
            .unwrap_or_default();
        let present = self.ids(Folder::Keys)?;
        if self.writes_catalog && !present.is_subset(&seen) {
            // A verification needs no write access, and the next job tries again.
            let _ = self.record_keys(&(&seen | &present));
        }
        let mut absent = Vec::from_iter(seen.difference(&present).copied());
        absent.sort_unstable();
        Ok(absent)
    }

    fn record_keys(&self, ids: &HashSet<Id>) -> Result<(), Error> {
        self.store.put(SEEN, &self.key.seal(&json(ids)))
    }

    /// Replaces lost key files with one for `password`. If none is lost, this only checks the password.
    ///
    /// # Errors
    /// The key files are intact and have another password, or the target at `url` fails.
    pub fn repair_keys(&self, url: &str, password: &str) -> Result<(), Error> {
        let opens = |files: &KeyFiles| {
            files
                .intact
                .iter()
                .any(|file| file.unlock(password).as_ref() == Some(&self.key))
        };
        let files = load(&*self.store)?;
        if !opens(&files) {
            if files.damage().is_empty() && self.track_keys()?.is_empty() {
                return Err(Error::WrongPassword(url.into()));
            }
            self.store.create()?;
            add(&*self.store, &self.key, password)?;
            if !opens(&load(&*self.store)?) {
                return Err(Error::KeyLost(url.into()));
            }
        }
        // restic gives up at the first damaged one.
        files
            .damaged
            .into_iter()
            .try_for_each(|(id, error)| match error.is_denied() {
                true => Err(error),
                false => self.store.remove(&Folder::Keys.path(id)),
            })?;
        match self.track_keys()?.is_empty() {
            true => Ok(()),
            false => self.record_keys(&self.ids(Folder::Keys)?),
        }
    }
}
