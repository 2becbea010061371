//! A disk in memory that can lose power and fill up.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use godwit_control_plane::workload::Random;
use godwit_proto::raft::StoreIdentity;
use redb::{BackendError, StorageBackend};

use super::identity;
use crate::store::database::Database;
use crate::store::disk::{Content, Disk};
use crate::store::files::{Files, LogFile};
use crate::store::{Store, StoreError};

/// The size of a sector. A power loss can leave any subset of the unsynced sectors written.
const SECTOR: usize = 512;

/// A file on the disk: the database, or a log file by its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Name {
    Database,
    Log(u64),
}

/// The content of a disk.
pub(super) type Image = BTreeMap<Name, Vec<u8>>;

/// A disk in memory. Clones refer to the same disk.
#[derive(Clone, Debug)]
pub(super) struct SimDisk(Arc<Mutex<Sim>>);

#[derive(Debug)]
struct Sim {
    files: BTreeMap<Name, SimFile>,
    /// Removed files. They may exist again after a power loss.
    removed: Image,
    /// The number of writes and syncs until the power fails.
    operations_left: u64,
    /// The maximum total size of the files.
    capacity: usize,
    syncs: u64,
}

#[derive(Debug, Default)]
struct SimFile {
    bytes: Vec<u8>,
    synced: Vec<u8>,
    /// The writes since the last sync, in order, as (offset, bytes).
    unsynced: Vec<(usize, Vec<u8>)>,
}

impl SimDisk {
    pub(super) fn new(image: Image) -> Self {
        let files = image
            .into_iter()
            .map(|(name, bytes)| (name, SimFile::new(bytes)));
        Self(Arc::new(Mutex::new(Sim {
            files: files.collect(),
            removed: Image::new(),
            operations_left: u64::MAX,
            capacity: usize::MAX,
            syncs: 0,
        })))
    }

    /// Makes the power fail after this many writes and syncs.
    pub(super) fn lose_power_after(&self, operations: u64) {
        self.sim(|sim| sim.operations_left = operations);
    }

    pub(super) fn limit(&self, capacity: usize) {
        self.sim(|sim| sim.capacity = capacity);
    }

    pub(super) fn len(&self) -> usize {
        self.sim(|sim| sim.len())
    }

    pub(super) fn syncs(&self) -> u64 {
        self.sim(|sim| sim.syncs)
    }

    pub(super) fn image(&self) -> Image {
        self.sim(|sim| {
            let files = sim.files.iter();
            files.map(|(name, f)| (*name, f.bytes.clone())).collect()
        })
    }

    /// The disk's content after a power loss: all synced data, and any of the unsynced sectors.
    pub(super) fn after_power_loss(&self, random: &mut Random) -> Image {
        self.sim(|sim| {
            let mut image = sim.removed.clone();
            image.retain(|_, _| random.below(2) == 0);
            let files = sim.files.iter();
            image.extend(files.map(|(name, file)| (*name, file.after_power_loss(random))));
            image
        })
    }

    pub(super) fn open(&self) -> Result<Store, StoreError> {
        Store::begin(self.load(&identity(), 4000)?)
    }

    /// Opens the store on this disk.
    pub(super) fn load(
        &self,
        identity: &StoreIdentity,
        window_bytes: usize,
    ) -> Result<(Disk, Content), StoreError> {
        let file = self.file(Name::Database);
        let database = redb::Database::builder().create_with_backend(file);
        let database = database.map_err(|error| StoreError::Damaged {
            path: PathBuf::new(),
            problem: error.to_string(),
        })?;
        let database = Database::begin(database, PathBuf::from("sim"), identity);
        let database = database.map_err(|error| error.into_store_error("sim".as_ref()))?;
        Disk::load(database, Box::new(self.clone()), identity, window_bytes)
    }

    fn file(&self, name: Name) -> OpenFile {
        self.sim(|sim| sim.files.entry(name).or_default().bytes.len());
        OpenFile {
            disk: self.clone(),
            name,
        }
    }

    fn sim<R>(&self, work: impl FnOnce(&mut Sim) -> R) -> R {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Files for SimDisk {
    fn create(&self, number: u64, bytes: u64) -> io::Result<Arc<dyn LogFile>> {
        let name = Name::Log(number);
        let bytes = usize::try_from(bytes).unwrap();
        self.sim(|sim| {
            sim.operate()?;
            sim.files.remove(&name);
            sim.check_room(bytes)?;
            sim.files.insert(name, SimFile::new(vec![0; bytes]));
            Ok::<(), io::Error>(())
        })?;
        Ok(Arc::new(self.file(name)))
    }

    fn open(&self, number: u64) -> io::Result<Arc<dyn LogFile>> {
        let name = Name::Log(number);
        match self.sim(|sim| sim.files.contains_key(&name)) {
            true => Ok(Arc::new(self.file(name))),
            false => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn remove(&self, number: u64) -> io::Result<()> {
        let name = Name::Log(number);
        self.sim(|sim| {
            sim.operate()?;
            let file = sim.files.remove(&name).ok_or(io::ErrorKind::NotFound)?;
            sim.removed.insert(name, file.synced);
            Ok(())
        })
    }

    /// Small, so that every test uses many files.
    fn file_bytes(&self) -> u64 {
        4096
    }

    fn path(&self, number: u64) -> PathBuf {
        PathBuf::from(format!("sim/{number}"))
    }
}

impl Sim {
    fn operate(&mut self) -> io::Result<()> {
        if self.operations_left == 0 {
            return Err(io::Error::other("no power"));
        }
        self.operations_left -= 1;
        Ok(())
    }

    fn len(&self) -> usize {
        self.files.values().map(|file| file.bytes.len()).sum()
    }

    fn check_room(&self, more: usize) -> io::Result<()> {
        match more > 0 && self.len() + more > self.capacity {
            true => Err(io::Error::from(io::ErrorKind::StorageFull)),
            false => Ok(()),
        }
    }
}

impl SimFile {
    fn new(bytes: Vec<u8>) -> Self {
        Self {
            synced: bytes.clone(),
            bytes,
            unsynced: Vec::new(),
        }
    }

    fn after_power_loss(&self, random: &mut Random) -> Vec<u8> {
        let mut bytes = self.synced.clone();
        for (at, written) in &self.unsynced {
            for (sector, part) in written.chunks(SECTOR).enumerate() {
                let start = at + sector * SECTOR;
                if random.below(2) == 0 {
                    write_at(&mut bytes, start, part);
                }
            }
        }
        bytes
    }
}

/// Without optimization, `Vec::resize` writes the megabyte of a database byte by byte.
fn resize(bytes: &mut Vec<u8>, length: usize) {
    bytes.truncate(length);
    bytes.append(&mut vec![0; length - bytes.len()]);
}

/// Extends `bytes` if the write ends beyond them.
fn write_at(bytes: &mut Vec<u8>, start: usize, data: &[u8]) {
    let end = start + data.len();
    resize(bytes, bytes.len().max(end));
    bytes[start..end].copy_from_slice(data);
}

/// An open file of the disk.
#[derive(Debug)]
struct OpenFile {
    disk: SimDisk,
    name: Name,
}

impl OpenFile {
    /// Fails if the file was removed: the store must not use it any more.
    fn with<R>(&self, work: impl FnOnce(&mut SimFile) -> io::Result<R>) -> io::Result<R> {
        self.disk.sim(|sim| {
            let file = sim.files.get_mut(&self.name);
            work(file.ok_or(io::ErrorKind::NotFound)?)
        })
    }

    /// Counts an operation that extends the file to `end`, and checks that the disk has room.
    fn operate(&self, end: usize) -> io::Result<()> {
        let length = self.with(|file| Ok(file.bytes.len()))?;
        self.disk.sim(|sim| {
            sim.operate()?;
            sim.check_room(end.saturating_sub(length))
        })
    }
}

impl StorageBackend for OpenFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.with(|file| Ok(file.bytes.len() as u64))
            .map_err(BackendError::Io)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let start = usize::try_from(offset).unwrap();
        self.with(|file| {
            let found = file.bytes.get(start..start + out.len());
            out.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
        .map_err(BackendError::Io)
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        let length = usize::try_from(length).unwrap();
        self.operate(length)?;
        self.with(|file| {
            resize(&mut file.bytes, length);
            file.unsynced.retain_mut(|(at, written)| {
                written.truncate(length.saturating_sub(*at));
                !written.is_empty()
            });
            // File systems write lengths on their own, so the new length may be durable at once.
            resize(&mut file.synced, length);
            Ok(())
        })
        .map_err(BackendError::Io)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.operate(0)?;
        self.with(|file| {
            for (start, written) in file.unsynced.drain(..) {
                write_at(&mut file.synced, start, &written);
            }
            Ok(())
        })?;
        self.disk.sim(|sim| sim.syncs += 1);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let start = usize::try_from(offset).unwrap();
        self.operate(start + data.len())?;
        self.with(|file| {
            write_at(&mut file.bytes, start, data);
            file.unsynced.push((start, data.to_vec()));
            Ok(())
        })
        .map_err(BackendError::Io)
    }
}

impl LogFile for OpenFile {
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        Ok(StorageBackend::read(self, offset, out)?)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        Ok(StorageBackend::write(self, offset, bytes)?)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(self.sync_data()?)
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(StorageBackend::len(self)?)
    }
}
