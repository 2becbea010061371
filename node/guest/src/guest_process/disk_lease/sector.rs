//! The disk sector that holds a lease. It is read and written as a whole, with direct I/O.
//!
//! It is a file of one block. The first four bytes are the length of the record that follows, little-endian; a
//! block that was never written is zeros. The record has a checksum of its own.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use godwit_proto::cluster::DiskLease;
use godwit_proto::record::Record;

/// Bytes of a block. Disks write a sector of 512 or 4096 bytes entirely or not at all; a record is shorter than 512
/// bytes.
const BLOCK: usize = 4096;
/// Offset of the record.
const START: usize = 4;

/// An open sector.
pub(crate) struct Sector {
    file: File,
    /// Has room for a block that is aligned to its size, as direct I/O requires.
    buffer: Vec<u8>,
}

impl Sector {
    /// Opens the file at `path`. The file and its directory are created if they are missing, the
    /// parent of the directory is not.
    ///
    /// # Errors
    /// The kernel's error.
    pub(crate) fn open_file(path: &Path) -> io::Result<File> {
        if let Some(dir) = path.parent() {
            match fs::create_dir(dir) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
        }
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options
            .custom_flags(libc::O_DIRECT | libc::O_DSYNC)
            .open(path)?;
        // Other processes that create the file give it the same size.
        if file.metadata()?.len() < BLOCK as u64 {
            file.set_len(BLOCK as u64)?;
            file.sync_all()?;
        }
        Ok(file)
    }

    /// The sector in `file`, which [`Sector::open_file`] opened.
    pub(super) fn of(file: File) -> Self {
        Self {
            file,
            buffer: vec![0; 2 * BLOCK],
        }
    }

    /// Reads the lease; `None` if none was ever written.
    ///
    /// # Errors
    /// The sector cannot be read, or holds no valid lease.
    pub(super) fn read(&mut self) -> io::Result<Option<DiskLease>> {
        let (file, block) = self.block();
        file.read_exact_at(block, 0)?;
        let (length, rest) = block.split_at(START);
        let length = u32::from_le_bytes(length.try_into().expect("it is of four bytes"));
        if length == 0 {
            return Ok(None);
        }
        let record = usize::try_from(length)
            .ok()
            .and_then(|length| rest.get(..length));
        let record = record.ok_or(ErrorKind::InvalidData)?;
        DiskLease::decode(record)
            .map(Some)
            .map_err(io::Error::other)
    }

    /// Writes a lease; it is on the disk when this returns.
    ///
    /// # Errors
    /// The write failed; the lease may be on the disk even so.
    pub(super) fn write(&mut self, lease: &DiskLease) -> io::Result<()> {
        let record = lease.encode().map_err(io::Error::other)?;
        let (file, block) = self.block();
        block.fill(0);
        let length = u32::try_from(record.len()).expect("a lease is small");
        block[..START].copy_from_slice(&length.to_le_bytes());
        block[START..START + record.len()].copy_from_slice(&record);
        file.write_all_at(block, 0)
    }

    fn block(&mut self) -> (&File, &mut [u8]) {
        let start = self.buffer.as_ptr().align_offset(BLOCK);
        (&self.file, &mut self.buffer[start..start + BLOCK])
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::cluster::DiskOwner;
    use godwit_proto::id::{Epoch, GuestId, NodeId};

    use super::*;

    fn lease(counter: u64) -> DiskLease {
        DiskLease {
            guest: GuestId::from_bytes([1; 16]),
            owner: DiskOwner {
                node: NodeId::from_bytes([2; 16]),
                epoch: Epoch::new(3),
            },
            counter,
            lease_ms: 10_000,
            successor: None,
            released: false,
        }
    }

    #[test]
    fn what_one_writes_another_reads_and_nothing_else_is_taken_for_a_lease() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("leases/1");
        let mut one = Sector::of(Sector::open_file(&path).unwrap());
        let mut other = Sector::of(Sector::open_file(&path).unwrap());
        assert_eq!(other.read().unwrap(), None);
        for counter in 1..4 {
            one.write(&lease(counter)).unwrap();
            assert_eq!(other.read().unwrap(), Some(lease(counter)));
        }
        let whole = fs::read(&path).unwrap();
        assert!(
            START + lease(1).encode().unwrap().len() <= 512,
            "it is written at once"
        );
        for byte in [0, 3, START, START + 20] {
            let mut torn = whole.clone();
            torn[byte] ^= 0x55;
            fs::write(&path, torn).unwrap();
            assert!(other.read().is_err(), "byte {byte}");
        }
        fs::write(&path, b"short").unwrap();
        assert!(other.read().is_err());
    }

    #[test]
    fn a_pool_that_is_not_there_is_not_made() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Sector::open_file(&dir.path().join("pool/leases/1")).is_err());
    }
}
