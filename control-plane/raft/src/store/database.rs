//! The database file: vote, marks and snapshot, and checks that they are complete.
//!
//! Only this file uses redb, apart from the errors that carry redb's own.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use godwit_proto::raft::{LogFiles, Marks, SnapshotHead, StoreIdentity, Vote};
use godwit_proto::record::Record;
use redb::{
    ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata, Table,
    TableDefinition, TableError, WriteTransaction,
};

use super::StoreError;
use super::error::record_error;

/// One record per key: [`IDENTITY`], [`VOTE`], [`MARKS`], [`LOG_FILES`], [`SNAPSHOT`].
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// Snapshot chunks, by snapshot number and chunk number.
const CHUNKS: TableDefinition<'_, (u64, u32), &[u8]> = TableDefinition::new("chunks");

const IDENTITY: &str = "identity";
const VOTE: &str = "vote";
const MARKS: &str = "marks";
const LOG_FILES: &str = "log files";
const SNAPSHOT: &str = "snapshot";

/// The size of redb's own cache. Entries that are read often are in the window instead.
const CACHE_BYTES: usize = 16 << 20;

/// The name of the database file.
pub const FILE: &str = "store.redb";
/// The file that names the store's owner, written when the database is created. If it exists and
/// the database does not, the database was lost and must not be created again.
const OWNER: &str = "store.owner";
/// Exists once damage was found that redb would repair by dropping data.
const DAMAGED: &str = "store.damaged";

/// The database of a store.
#[derive(Debug)]
pub(super) struct Database {
    database: redb::Database,
    path: PathBuf,
}

/// The records in the database.
#[derive(Debug)]
pub(super) struct Records {
    pub(super) vote: Option<Vote>,
    pub(super) marks: Marks,
    /// `None` in a new database.
    pub(super) log_files: Option<LogFiles>,
    pub(super) snapshot: Option<SnapshotHead>,
}

impl Database {
    /// Opens the database in `directory`, or creates it if there never was one.
    pub(super) fn open(directory: &Path, identity: &StoreIdentity) -> Result<Self, StoreError> {
        let path = directory.join(FILE);
        let at = |path: &Path| {
            let path = path.to_owned();
            move |source| StoreError::Io { path, source }
        };
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(directory).map_err(at(directory))?;
        let damaged = directory.join(DAMAGED);
        if damaged.try_exists().map_err(at(&damaged))? {
            return Err(StoreError::Damaged {
                path,
                problem: "damage was detected when it was previously opened".into(),
            });
        }
        let owner = directory.join(OWNER);
        let is_owned = owner.try_exists().map_err(at(&owner))?;
        if is_owned {
            let record = fs::read(&owner).map_err(at(&owner))?;
            check_owner(&record, identity)?;
            let length = fs::metadata(&path).map_or(0, |metadata| metadata.len());
            if length == 0 {
                return Err(StoreError::Damaged {
                    path,
                    problem: "the file is missing or empty".into(),
                });
            }
        }
        let database = match guarded(&path, || Self::create(&path, identity, is_owned)) {
            Err(Opening::Store(error)) => return Err(error),
            Err(Opening::Mended) => {
                let note =
                    b"The database was damaged. What is left of it lacks what was acknowledged.\n";
                write_durably(directory, DAMAGED, note).map_err(at(&damaged))?;
                return Err(StoreError::Damaged {
                    path,
                    problem: "its pages failed the integrity check".into(),
                });
            }
            Ok(database) => database,
        };
        if !is_owned {
            let record = encode(identity, "owner")?;
            write_durably(directory, OWNER, &record).map_err(at(&owner))?;
        }
        Ok(database)
    }

    fn create(path: &Path, identity: &StoreIdentity, existed: bool) -> Result<Self, Opening> {
        let mut builder = redb::Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        let opened = match existed {
            true => builder.open(path),
            false => builder.create(path),
        };
        let database = opened.map_err(|error| open_error(path, error))?;
        Self::begin(database, path.to_owned(), identity)
    }

    /// Checks a database that was just opened, and its owner.
    pub(super) fn begin(
        mut database: redb::Database,
        path: PathBuf,
        identity: &StoreIdentity,
    ) -> Result<Self, Opening> {
        let is_clean = database.check_integrity();
        if !is_clean.map_err(|error| open_error(&path, error))? {
            return Err(Opening::Mended);
        }
        let begun = Self { database, path };
        let owner = begun.meta::<StoreIdentity>(IDENTITY)?;
        match owner {
            Some(found) if found != *identity => Err(StoreError::OtherOwner {
                found,
                wanted: *identity,
            }),
            Some(_) => Ok(begun),
            None if begun.is_empty()? => begun.claim(identity),
            None => Err(begun.damaged("it has no node identity")),
        }
        .map_err(Opening::Store)
    }

    /// Loads all records. Checks the snapshot's chunks, but does not return them.
    pub(super) fn load(&self) -> Result<Records, StoreError> {
        let load = || {
            let snapshot = self.meta::<SnapshotHead>(SNAPSHOT)?;
            let read = self.database.begin_read().map_err(reading)?;
            self.check_snapshot(snapshot.as_ref(), &read)?;
            Ok(Records {
                vote: self.meta(VOTE)?,
                marks: self.meta(MARKS)?.unwrap_or_default(),
                log_files: self.meta(LOG_FILES)?,
                snapshot,
            })
        };
        guarded(&self.path, || load().map_err(Opening::Store))
            .map_err(|error| error.into_store_error(&self.path))
    }

    fn check_snapshot(
        &self,
        head: Option<&SnapshotHead>,
        read: &ReadTransaction,
    ) -> Result<(), StoreError> {
        let Some(head) = head else {
            return Ok(());
        };
        let chunks = table(read.open_table(CHUNKS))?;
        if usize::try_from(head.chunks) != Ok(head.checksums.len()) {
            return Err(self.damaged("its snapshot is inconsistent"));
        }
        for (chunk, wanted) in (0..head.chunks).zip(&head.checksums) {
            let found = match &chunks {
                Some(chunks) => chunks.get((head.number, chunk)).map_err(reading)?,
                None => None,
            };
            if found.is_none_or(|bytes| crc32c::crc32c(bytes.value()) != *wanted) {
                return Err(self.damaged(format!("snapshot chunk {chunk} is missing or corrupt")));
            }
        }
        Ok(())
    }

    /// The chunks of a snapshot.
    pub(super) fn chunks(&self, head: &SnapshotHead) -> Result<Vec<Vec<u8>>, StoreError> {
        let read = self.database.begin_read().map_err(reading)?;
        let table = table(read.open_table(CHUNKS))?;
        let mut chunks = Vec::new();
        for (chunk, wanted) in (0..head.chunks).zip(&head.checksums) {
            let found = match &table {
                Some(table) => table.get((head.number, chunk)).map_err(reading)?,
                None => None,
            };
            let bytes = found
                .map(|found| found.value().to_vec())
                .unwrap_or_default();
            if crc32c::crc32c(&bytes) != *wanted {
                return Err(self.damaged(format!("snapshot chunk {chunk} is missing or corrupt")));
            }
            chunks.push(bytes);
        }
        Ok(chunks)
    }

    /// Makes all changes of `write` durable, or none.
    pub(super) fn commit(
        &self,
        write: impl FnOnce(&Changes<'_>) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let outcome = guarded(&self.path, || {
            let transaction = self.database.begin_write().map_err(writing)?;
            write(&Changes {
                transaction: &transaction,
            })?;
            Ok(transaction.commit().map_err(writing)?)
        });
        outcome.map_err(|error| error.into_store_error(&self.path))
    }

    #[cfg(test)]
    pub(super) fn count_chunks(&self) -> u64 {
        let read = self.database.begin_read().unwrap();
        read.open_table(CHUNKS).unwrap().len().unwrap()
    }

    fn claim(self, identity: &StoreIdentity) -> Result<Self, StoreError> {
        self.commit(|changes| {
            changes.put_meta(IDENTITY, identity)?;
            // Create all tables now, so that later reads find them.
            changes.table(CHUNKS).map(drop)
        })?;
        Ok(self)
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        let read = self.database.begin_read().map_err(reading)?;
        let meta = table(read.open_table(META))?;
        let records = meta.map_or(Ok(0), |meta| meta.len());
        Ok(records.map_err(reading)? == 0)
    }

    fn meta<R: Record>(&self, key: &'static str) -> Result<Option<R>, StoreError> {
        let read = self.database.begin_read().map_err(reading)?;
        let Some(meta) = table(read.open_table(META))? else {
            return Ok(None);
        };
        let found = meta.get(key).map_err(reading)?;
        let decoded = found.map(|bytes| R::decode(bytes.value())).transpose();
        decoded.map_err(record_error(key))
    }

    pub(super) fn damaged(&self, problem: impl Into<String>) -> StoreError {
        StoreError::Damaged {
            path: self.path.clone(),
            problem: problem.into(),
        }
    }
}

/// Changes that become durable together.
pub(super) struct Changes<'a> {
    transaction: &'a WriteTransaction,
}

impl Changes<'_> {
    pub(super) fn put_vote(&self, vote: &Vote) -> Result<(), StoreError> {
        self.put_meta(VOTE, vote)
    }

    pub(super) fn put_marks(&self, marks: &Marks) -> Result<(), StoreError> {
        self.put_meta(MARKS, marks)
    }

    pub(super) fn put_log_files(&self, files: &LogFiles) -> Result<(), StoreError> {
        self.put_meta(LOG_FILES, files)
    }

    /// Adds a chunk of a snapshot that is not complete yet.
    pub(super) fn put_chunk(
        &self,
        number: u64,
        chunk: u32,
        bytes: &[u8],
    ) -> Result<(), StoreError> {
        let mut chunks = self.table(CHUNKS)?;
        chunks.insert((number, chunk), bytes).map_err(writing)?;
        Ok(())
    }

    /// Makes this the store's snapshot. All its chunks must have been added.
    pub(super) fn put_snapshot(&self, head: &SnapshotHead) -> Result<(), StoreError> {
        self.put_meta(SNAPSHOT, head)
    }

    /// Drops the chunks of a snapshot.
    pub(super) fn drop_chunks(&self, number: u64) -> Result<(), StoreError> {
        let mut chunks = self.table(CHUNKS)?;
        let range = (number, 0)..=(number, u32::MAX);
        chunks.retain_in(range, |_, _| false).map_err(writing)
    }

    /// Drops the chunks of all other snapshots: those that were never completed.
    pub(super) fn drop_other_chunks(&self, number: Option<u64>) -> Result<(), StoreError> {
        let mut chunks = self.table(CHUNKS)?;
        let keep = |(found, _): (u64, u32), _: &[u8]| Some(found) == number;
        chunks.retain(keep).map_err(writing)
    }

    fn put_meta(&self, key: &'static str, record: &impl Record) -> Result<(), StoreError> {
        let bytes = encode(record, key)?;
        let mut meta = self.table(META)?;
        meta.insert(key, bytes.as_slice()).map_err(writing)?;
        Ok(())
    }

    fn table<K: redb::Key + 'static, V: redb::Value + 'static>(
        &self,
        definition: TableDefinition<'_, K, V>,
    ) -> Result<Table<'_, K, V>, StoreError> {
        self.transaction.open_table(definition).map_err(writing)
    }
}

fn encode(record: &impl Record, what: &str) -> Result<Vec<u8>, StoreError> {
    record.encode().map_err(record_error(what))
}

fn reading(source: impl Into<redb::Error>) -> StoreError {
    StoreError::database("read", source)
}

fn writing(source: impl Into<redb::Error>) -> StoreError {
    StoreError::database("write to", source)
}

/// An opened table, or `None` if it was never written to.
fn table<T>(opened: Result<T, TableError>) -> Result<Option<T>, StoreError> {
    match opened {
        Ok(table) => Ok(Some(table)),
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(reading(error)),
    }
}

fn check_owner(record: &[u8], identity: &StoreIdentity) -> Result<(), StoreError> {
    let found = StoreIdentity::decode(record).map_err(record_error("owner"))?;
    match found == *identity {
        true => Ok(()),
        false => Err(StoreError::OtherOwner {
            found,
            wanted: *identity,
        }),
    }
}

/// Why a database was not opened.
#[derive(Debug)]
pub(super) enum Opening {
    Store(StoreError),
    /// redb found damage and repaired the file by dropping data.
    Mended,
}

impl Opening {
    pub(super) fn into_store_error(self, path: &Path) -> StoreError {
        match self {
            Self::Store(error) => error,
            Self::Mended => StoreError::Damaged {
                path: path.to_owned(),
                problem: "its pages failed the integrity check".into(),
            },
        }
    }
}

impl From<StoreError> for Opening {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

fn open_error(path: &Path, error: redb::DatabaseError) -> StoreError {
    use redb::{DatabaseError, StorageError};
    let path = path.to_owned();
    match error {
        DatabaseError::DatabaseAlreadyOpen => StoreError::InUse { path },
        DatabaseError::Storage(StorageError::Io(source))
            if source.kind() != io::ErrorKind::InvalidData
                && source.kind() != io::ErrorKind::UnexpectedEof =>
        {
            StoreError::Io { path, source }
        }
        error => StoreError::Damaged {
            path,
            problem: error.to_string(),
        },
    }
}

/// Runs `work` and reports a panic as damage: a damaged file can violate redb's assertions.
fn guarded<T>(path: &Path, work: impl FnOnce() -> Result<T, Opening>) -> Result<T, Opening> {
    let outcome = catch_unwind(AssertUnwindSafe(work));
    outcome.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(Opening::Store(StoreError::Damaged {
            path: path.to_owned(),
            problem: format!("read failed: {}", text.unwrap_or("no reason given")),
        }))
    })
}

/// Writes a small file. After a crash the file is complete or absent; it is durable when this
/// returns.
fn write_durably(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = directory.join(name).with_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, directory.join(name))?;
    File::open(directory)?.sync_all()
}
