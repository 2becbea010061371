//! Creates and opens a repository, and reads and writes its JSON files.

use std::fmt;
use std::io::{ErrorKind, Read};
use std::ops::Range;
use std::sync::Arc;

use godwit_backup_crypto::random;
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::if_intact;
use crate::keys;
use crate::store::{Folder, Store};
use crate::{Error, Id, Location, MasterKey};

const VERSION: u32 = 2;
/// The first byte of a JSON file that is compressed.
const COMPRESSED: u8 = 2;
const MAX_JSON_BYTES: u64 = 1 << 30;
/// How many files of a folder may show that a key belongs to a repository without a config.
const MAX_SAMPLES: usize = 20;
pub(crate) const CONFIG: &str = "config";

#[derive(Serialize, Deserialize)]
struct Config {
    version: u32,
    id: Id,
    chunker_polynomial: String,
}

/// An open repository. Clones share its connections.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) key: MasterKey,
    id: Id,
    /// Without an intact config file, the repository can only be read and repaired.
    pub(crate) has_config: bool,
    pub(crate) writes_catalog: bool,
}

pub(crate) fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("these documents have only names for keys")
}

pub(crate) fn compressed(document: &impl Serialize) -> Vec<u8> {
    let mut plain = vec![COMPRESSED];
    zstd::stream::copy_encode(&json(document)[..], &mut plain, 1)
        .expect("a vector takes any bytes");
    plain
}

impl Repository {
    /// Opens the repository at `location` with its password, or creates one there. Returns whether it is new.
    ///
    /// # Errors
    /// The password is wrong, or the target fails.
    pub fn open_or_create(location: &Location, password: &str) -> Result<(Self, bool), Error> {
        match Self::unlock(location, password) {
            Err(Error::NoRepository(_)) => Ok((
                Self::open(location, create(&*location.open()?, location, password)?)?,
                true,
            )),
            opened => Ok((opened?, false)),
        }
    }

    /// Opens the repository at `location` with its password.
    ///
    /// # Errors
    /// It is not there, the password is wrong, or the target fails.
    pub fn unlock(location: &Location, password: &str) -> Result<Self, Error> {
        Self::unlock_store(&location.open()?.into(), &location.url, password)
    }

    pub(crate) fn unlock_store(
        store: &Arc<dyn Store>,
        url: &str,
        password: &str,
    ) -> Result<Self, Error> {
        let is_absent = match read(&**store, CONFIG, None) {
            Err(Error::Missing(_)) => true,
            found => if_intact(found).map(|_| false)?,
        };
        let files = match keys::load(&**store) {
            Err(_) if is_absent => return Err(Error::NoRepository(url.into())),
            files => files?,
        };
        for key in files.unlock(password) {
            match Self::open_store(store.clone(), url, key) {
                // An interrupted creation has left this key.
                Err(Error::OtherRepository(_) | Error::NoRepository(_)) => {}
                opened => return opened,
            }
        }
        Err(match (is_absent, files.damage().is_empty()) {
            (true, _) => Error::NoRepository(url.into()),
            (false, true) => Error::WrongPassword(url.into()),
            (false, false) => Error::KeyLost(url.into()),
        })
    }

    /// Opens the repository at `location`, which must be the one that `key` belongs to.
    ///
    /// # Errors
    /// It is not there, or the target fails.
    pub fn open(location: &Location, key: MasterKey) -> Result<Self, Error> {
        Self::open_store(location.open()?.into(), &location.url, key)
    }

    pub(crate) fn open_store(
        store: Arc<dyn Store>,
        url: &str,
        key: MasterKey,
    ) -> Result<Self, Error> {
        let this = Self {
            store,
            // Stands in for the ID of a lost config, and is the same wherever it is derived.
            id: Id::of(&json(&("repository ID", &key))),
            key,
            has_config: false,
            writes_catalog: true,
        };
        let parse =
            |sealed: Vec<u8>| serde_json::from_slice::<Config>(&this.key.open(&sealed)?).ok();
        let error = match this.read(CONFIG, None).map(parse) {
            Ok(Some(Config {
                version: VERSION,
                id,
                ..
            })) => {
                return Ok(Self {
                    id,
                    has_config: true,
                    ..this
                });
            }
            Ok(Some(config)) => return Err(Error::Version(config.version)),
            Ok(None) => Error::OtherRepository(url.into()),
            Err(Error::Missing(_)) => Error::NoRepository(url.into()),
            Err(Error::Unreadable(error)) => *error,
            Err(error) => return Err(error),
        };
        // No backup depends on the config, and any other file proves the key as well.
        let is_own = [Folder::Snapshots, Folder::Index]
            .into_iter()
            .any(|folder| {
                let mut files = this
                    .store
                    .list(folder)
                    .into_iter()
                    .flatten()
                    .take(MAX_SAMPLES);
                files.any(|(id, _)| this.load::<serde::de::IgnoredAny>(folder, id).is_ok())
            });
        if is_own { Ok(this) } else { Err(error) }
    }

    /// Sets whether backups are added to the catalog. Versions without one would delete backups and leave them in it.
    #[must_use]
    pub fn with_catalog(self, writes_catalog: bool) -> Self {
        Self {
            writes_catalog,
            ..self
        }
    }

    pub(crate) fn require_config(&self) -> Result<(), Error> {
        match self.has_config {
            true => Ok(()),
            false => Err(Error::NeedsRepair(vec![CONFIG.into()])),
        }
    }

    pub(crate) fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Vec<u8>, Error> {
        read(&*self.store, path, range)
    }

    /// The ID in its config file.
    #[must_use]
    pub const fn id(&self) -> Id {
        self.id
    }

    /// Its key, for [`Repository::open`].
    #[must_use]
    pub const fn key(&self) -> &MasterKey {
        &self.key
    }

    pub(crate) fn save(&self, folder: Folder, document: &impl Serialize) -> Result<Id, Error> {
        let sealed = self.key.seal(&compressed(document));
        let id = Id::of(&sealed);
        self.store.put(&folder.path(id), &sealed).map(|()| id)
    }

    pub(crate) fn load<T: DeserializeOwned>(&self, folder: Folder, id: Id) -> Result<T, Error> {
        let parsed = serde_json::from_slice(&self.load_text(folder, id)?);
        parsed.map_err(|_| Error::Damaged(folder.path(id)))
    }

    pub(crate) fn load_text(&self, folder: Folder, id: Id) -> Result<Vec<u8>, Error> {
        let path = folder.path(id);
        let sealed = self.read(&path, None)?;
        let decode = || {
            let plain = self.key.open(&sealed).filter(|_| Id::of(&sealed) == id)?;
            let [COMPRESSED, frame @ ..] = &plain[..] else {
                return Some(plain);
            };
            let mut text = Vec::new();
            zstd::Decoder::new(frame)
                .ok()?
                .take(MAX_JSON_BYTES)
                .read_to_end(&mut text)
                .ok()?;
            Some(text)
        };
        decode().ok_or(Error::Damaged(path))
    }
}

impl fmt::Debug for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Repository").field(&self.id).finish()
    }
}

/// Reads a file, and tells a fault of that file from one of the whole target or of this process.
pub(crate) fn read(
    store: &dyn Store,
    path: &str,
    range: Option<Range<u64>>,
) -> Result<Vec<u8>, Error> {
    let error = match store.get(path, range.clone()) {
        Ok(bytes) => return Ok(bytes),
        Err(error) => error,
    };
    let may_be_the_file = match &error {
        Error::Io { source, .. } => !matches!(
            Errno::from_io_error(source),
            Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::TIMEDOUT)
        ),
        Error::S3 { status, .. } => matches!(status, Some(400 | 403 | 500)),
        _ => false,
    };
    let responds = || {
        (path != CONFIG && store.get(CONFIG, None).is_ok())
            || store.list(Folder::Keys).is_ok_and(|keys| {
                keys.iter()
                    .any(|(id, _)| store.get(&Folder::Keys.path(*id), None).is_ok())
            })
    };
    if !may_be_the_file || !responds() {
        return Err(error);
    }
    // The target may have only just returned.
    store.get(path, range).map_err(|error| match &error {
        Error::Io { source, .. } if source.kind() == ErrorKind::NotFound => {
            Error::Missing(path.into())
        }
        Error::Io { .. }
        | Error::S3 {
            status: Some(_), ..
        } => Error::Unreadable(error.into()),
        _ => error,
    })
}

fn create(store: &dyn Store, location: &Location, password: &str) -> Result<MasterKey, Error> {
    store.create()?;
    for folder in [Folder::Snapshots, Folder::Index, Folder::Data] {
        if !store.list(folder)?.is_empty() {
            return Err(Error::Incomplete(location.url.clone()));
        }
    }
    let key = MasterKey::generate();
    keys::add(store, &key, password)?;
    store.put(CONFIG, &config(&key, Id(random())))?;
    Ok(key)
}

/// The content of a config file.
pub(crate) fn config(key: &MasterKey, id: Id) -> Vec<u8> {
    key.seal(&json(&Config {
        version: VERSION,
        id,
        // Chunks have a fixed size here, but restic requires an irreducible polynomial of degree 53.
        chunker_polynomial: "3da3358b4dc173".into(),
    }))
}
