//! Key files. A cluster works without them, but nothing else can open its backups (BAK-32).

use godwit_backup_crypto::KeyFile;

use crate::repository::{json, read};
use crate::store::{Folder, Store};
use crate::{Error, Id, MasterKey, Repository};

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
            if files.damage().is_empty() {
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
            })
    }
}
