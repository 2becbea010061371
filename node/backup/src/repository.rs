//! Creates and opens a repository, and reads and writes its JSON files.

use std::fmt;
use std::io::Read;
use std::sync::Arc;

use godwit_backup_crypto::{KeyFile, random};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::store::{Folder, Store};
use crate::{Error, Id, Location, MasterKey};

const VERSION: u32 = 2;
/// The first byte of a JSON file that is compressed.
const COMPRESSED: u8 = 2;
const MAX_JSON_BYTES: u64 = 1 << 30;
/// restic tries as many.
const MAX_KEYS: usize = 20;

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
}

pub(crate) fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("these documents have only names for keys")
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
        let store = location.open()?;
        match store.get("config", None) {
            Err(Error::Missing(_)) => return Err(Error::NoRepository(location.url.clone())),
            found => found?,
        };
        for (id, _) in store.list(Folder::Keys)?.into_iter().take(MAX_KEYS) {
            let file = serde_json::from_slice::<KeyFile>(&store.get(&Folder::Keys.path(id), None)?);
            match file
                .ok()
                .and_then(|file| file.unlock(password))
                .map(|key| Self::open(location, key))
            {
                // An interrupted creation has left this key.
                None | Some(Err(Error::OtherRepository(_))) => {}
                Some(opened) => return opened,
            }
        }
        Err(Error::WrongPassword(location.url.clone()))
    }

    /// Opens the repository at `location`, which must be the one that `key` belongs to.
    ///
    /// # Errors
    /// It is not there, or the target fails.
    pub fn open(location: &Location, key: MasterKey) -> Result<Self, Error> {
        let store = location.open()?;
        let sealed = store.get("config", None).map_err(|error| match error {
            Error::Missing(_) => Error::NoRepository(location.url.clone()),
            error => error,
        })?;
        let config = key
            .open(&sealed)
            .and_then(|plain| serde_json::from_slice::<Config>(&plain).ok());
        let Config { version, id, .. } =
            config.ok_or_else(|| Error::OtherRepository(location.url.clone()))?;
        match version {
            VERSION => Ok(Self {
                store: store.into(),
                key,
                id,
            }),
            _ => Err(Error::Version(version)),
        }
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
        let mut plain = vec![COMPRESSED];
        zstd::stream::copy_encode(&json(document)[..], &mut plain, 1)
            .expect("a vector takes any bytes");
        let sealed = self.key.seal(&plain);
        let id = Id::of(&sealed);
        self.store.put(&folder.path(id), &sealed).map(|()| id)
    }

    pub(crate) fn load<T: DeserializeOwned>(&self, folder: Folder, id: Id) -> Result<T, Error> {
        let path = folder.path(id);
        let sealed = self.store.get(&path, None)?;
        let parse = || {
            let mut plain = self.key.open(&sealed).filter(|_| Id::of(&sealed) == id)?;
            if let [COMPRESSED, frame @ ..] = &plain[..] {
                let mut text = Vec::new();
                zstd::Decoder::new(frame)
                    .ok()?
                    .take(MAX_JSON_BYTES)
                    .read_to_end(&mut text)
                    .ok()?;
                plain = text;
            }
            serde_json::from_slice(&plain).ok()
        };
        parse().ok_or(Error::Damaged(path))
    }
}

impl fmt::Debug for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Repository").field(&self.id).finish()
    }
}

fn create(store: &dyn Store, location: &Location, password: &str) -> Result<MasterKey, Error> {
    store.create()?;
    for folder in [Folder::Snapshots, Folder::Index, Folder::Data] {
        if !store.list(folder)?.is_empty() {
            return Err(Error::Incomplete(location.url.clone()));
        }
    }
    let key = MasterKey::generate();
    let file = json(&KeyFile::new(&key, password));
    store.put(&Folder::Keys.path(Id::of(&file)), &file)?;
    let config = Config {
        version: VERSION,
        id: Id(random()),
        // Chunks have a fixed size here, but restic requires an irreducible polynomial of degree 53.
        chunker_polynomial: "3da3358b4dc173".into(),
    };
    store.put("config", &key.seal(&json(&config)))?;
    Ok(key)
}
