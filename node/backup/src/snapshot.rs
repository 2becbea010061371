//! restic's snapshots. Each backup is one.

use std::sync::Mutex;

use jiff::Timestamp;
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::error::if_intact;
use crate::parallel::{for_each, locked};
use crate::repository::{compressed, json};
use crate::store::Folder;
use crate::{Error, Id, Repository};

/// A backup, or a snapshot that restic has written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The name of its file.
    #[serde(skip)]
    pub id: Id,
    /// The moment that it shows.
    pub time: Timestamp,
    /// For a backup, the name of the VM.
    #[serde(default)]
    pub hostname: String,
    /// For a backup, `KEY=VALUE` each.
    #[serde(default)]
    pub tags: Vec<String>,
    pub(crate) tree: Id,
    #[serde(default)]
    pub(crate) paths: Vec<String>,
}

/// What a backup's tree repeats of its snapshot. The tags decide who may read the backup, so a repair must not guess them.
#[derive(Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) hostname: String,
    pub(crate) tags: Vec<String>,
}

impl Snapshot {
    /// The value of the tag `key=VALUE`.
    #[must_use]
    pub fn tag(&self, key: &str) -> Option<&str> {
        self.tags
            .iter()
            .find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='))
    }

    /// How messages name it.
    #[must_use]
    pub fn label(&self) -> String {
        label(self.id, &self.hostname, self.time)
    }
}

/// How messages name a backup.
pub(crate) fn label(id: Id, vm: &str, time: Timestamp) -> String {
    format!("{} ({}, {time:.0})", id.short(), vm.escape_debug())
}

impl Repository {
    /// The snapshots, oldest first, and the IDs of those whose file is damaged and has no copy.
    ///
    /// # Errors
    /// The target fails.
    pub fn snapshots(&self) -> Result<(Vec<Snapshot>, Vec<Id>), Error> {
        let found = Mutex::new((Vec::new(), Vec::new()));
        for_each(self.store.list(Folder::Snapshots)?, |(id, _)| {
            match self.snapshot(id) {
                Ok(snapshot) => locked(&found).0.push(snapshot),
                Err(Error::Damaged(_) | Error::Unreadable(_)) => locked(&found).1.push(id),
                // It was deleted meanwhile.
                Err(Error::Missing(_)) => {}
                Err(error) => return Err(error),
            }
            Ok(())
        })?;
        let (mut snapshots, damaged) = std::mem::take(&mut *locked(&found));
        snapshots.sort_by_key(|snapshot| (snapshot.time, snapshot.id));
        Ok((snapshots, damaged))
    }

    /// One snapshot.
    ///
    /// # Errors
    /// It is missing or damaged, or the target fails.
    pub fn snapshot(&self, id: Id) -> Result<Snapshot, Error> {
        match self.snapshot_in(Folder::Snapshots, id) {
            Err(error @ (Error::Damaged(_) | Error::Unreadable(_))) => {
                if_intact(self.snapshot_in(Folder::Catalog, id))?.ok_or(error)
            }
            found => found,
        }
    }

    /// The snapshot of a backup. The same values give it the same ID, so a rebuilt one keeps that.
    pub(crate) fn new_snapshot(&self, tree: Id, time: Timestamp, origin: Origin) -> Snapshot {
        let mut snapshot = Snapshot {
            id: Id::default(),
            time,
            paths: vec![format!("/{}", origin.hostname)],
            hostname: origin.hostname,
            tags: origin.tags,
            tree,
        };
        snapshot.id = Id::of(&self.seal_snapshot(&snapshot));
        snapshot
    }

    /// Writes a result of [`Self::new_snapshot`].
    pub(crate) fn save_snapshot(&self, snapshot: &Snapshot) -> Result<(), Error> {
        self.store.put(
            &Folder::Snapshots.path(snapshot.id),
            &self.seal_snapshot(snapshot),
        )
    }

    /// The nonce is a keyed hash of the plaintext, so only equal files share one.
    fn seal_snapshot(&self, snapshot: &Snapshot) -> Vec<u8> {
        let (plain, mut sealed) = (compressed(snapshot), Vec::new());
        let key = hmac::Key::new(hmac::HMAC_SHA256, &json(&("snapshot nonce", &self.key)));
        let hash = hmac::sign(&key, &plain);
        let nonce = std::array::from_fn(|place| hash.as_ref()[place]);
        self.key.seal_with_nonce(nonce, &plain, &mut sealed);
        sealed
    }

    pub(crate) fn snapshot_in(&self, folder: Folder, id: Id) -> Result<Snapshot, Error> {
        Ok(Snapshot {
            id,
            ..self.load(folder, id)?
        })
    }
}
