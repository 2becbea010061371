//! The kernel of the system that is installed on a guest's disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use godwit_boot_files::{self as boot_files, BootFiles, BootMethod, Limits, ReadAt};

use super::BootError;
use crate::opened::OpenedFiles;

/// What direct I/O may demand of addresses, offsets and lengths.
const BLOCK: usize = 4096;
/// How much is read at once, at most.
const CHUNK: usize = 256 * BLOCK;
/// The serial port is the only console that every guest has.
const CONSOLE: &str = "console=ttyS0";

/// Finds the kernel, initial RAM disk and command line that the disk at `path` boots by default. `room` is the guest's
/// memory, in bytes. The disk is read anew each time, so a guest that updates its kernel gets the new one when it
/// reboots.
///
/// # Errors
/// The disk cannot be read, or no kernel is found on it.
pub(crate) fn find(path: &Path, files: &OpenedFiles, room: u64) -> Result<BootFiles, BootError> {
    let disk = open(path, files).map_err(BootError::Disk)?;
    let limits = Limits { files_bytes: room };
    let mut found = boot_files::find(&disk, &limits).map_err(BootError::OnDisk)?;
    if !found
        .cmdline
        .split(' ')
        .any(|word| word.starts_with(CONSOLE))
    {
        found.cmdline = format!("{} {CONSOLE}", found.cmdline);
    }
    tracing::info!(
        kernel = found.kernel_path,
        "booting {} from the disk",
        found.entry
    );
    Ok(found)
}

/// Determines how the disk at `path` boots. The arguments are as for [`find`].
pub(crate) fn detect(path: &Path, files: &OpenedFiles, room: u64) -> BootMethod {
    let limits = Limits { files_bytes: room };
    open(path, files).map_or(BootMethod::Broken, |disk| {
        boot_files::detect(&disk, &limits)
    })
}

fn open(path: &Path, files: &OpenedFiles) -> io::Result<Disk> {
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_NONBLOCK);
    Disk::new(files.find(path).unwrap_or_else(|| options.open(path))?)
}

/// A disk that may have been opened for direct I/O: each read is of whole blocks, into memory that begins at one.
struct Disk {
    file: File,
    size: u64,
}

impl Disk {
    fn new(mut file: File) -> io::Result<Self> {
        // Block devices have a length of 0 in their metadata.
        let size = io::Seek::seek(&mut file, io::SeekFrom::End(0))?;
        Ok(Self { file, size })
    }

    /// Reads up to [`CHUNK`] bytes of the block that holds `offset` and those behind it, and returns how many bytes of
    /// `buffer` are filled.
    fn read_some(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let skipped = (offset % BLOCK as u64) as usize;
        let wanted = (skipped + buffer.len()).next_multiple_of(BLOCK).min(CHUNK);
        let mut space = vec![0; wanted + BLOCK];
        let start = space.as_ptr().align_offset(BLOCK);
        let blocks = &mut space[start..start + wanted];
        let read = self.file.read_at(blocks, offset - skipped as u64)?;
        let filled = read.saturating_sub(skipped).min(buffer.len());
        buffer[..filled].copy_from_slice(&blocks[skipped..skipped + filled]);
        Ok(filled)
    }
}

impl ReadAt for Disk {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_exact_at(&self, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            let filled = self.read_some(buffer, offset)?;
            if filled == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            buffer = &mut buffer[filled..];
            offset += filled as u64;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_part_of_a_disk_can_be_read_also_by_direct_io() {
        let program = std::env::current_exe().unwrap();
        let dir = tempfile::tempdir_in(program.parent().unwrap()).unwrap();
        let path = dir.path().join("disk");
        let content: Vec<u8> = (0..3 * CHUNK).map(|at| (at / 7) as u8).collect();
        std::fs::write(&path, &content).unwrap();
        let direct = File::options()
            .read(true)
            .custom_flags(libc::O_DIRECT)
            .open(&path);
        for file in [File::open(&path), direct].into_iter().flatten() {
            let disk = Disk::new(file).unwrap();
            assert_eq!(disk.size(), content.len() as u64);
            for (at, length) in [
                (0, 1),
                (511, 2),
                (4095, 4098),
                (7, 2 * CHUNK),
                (3 * CHUNK - 1, 1),
            ] {
                let mut read = vec![0; length];
                disk.read_exact_at(&mut read, at as u64).unwrap();
                assert!(read == content[at..at + length], "{length} bytes at {at}");
            }
            let past_end = disk.read_exact_at(&mut [0; 2], content.len() as u64 - 1);
            assert!(past_end.is_err());
        }
    }
}
