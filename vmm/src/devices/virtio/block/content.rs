//! The content of a disk, for the host's own reads and writes. The guest may use the disk at the same time.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use rustix::fs::{SeekFrom, seek};

use super::DiskRoute;
use super::disk::{AlignedBuffer, Disk};
use super::history::DiskHistory;
use super::watched_sync::WatchedSync;

/// The size of a page, in bytes.
const PAGE: u64 = 4096;

/// The content of a disk in pages of 4 KiB. What lies behind the end of the disk reads as zeros, and is not written.
#[derive(Clone, Debug)]
pub struct DiskContent {
    disk: Arc<Disk>,
    history: Arc<DiskHistory>,
    mirror: Option<Arc<dyn super::DiskMirror>>,
}

impl DiskContent {
    pub(super) fn new(disk: Arc<Disk>, history: Arc<DiskHistory>) -> Self {
        Self {
            disk,
            history,
            mirror: None,
        }
    }

    pub(super) fn with_mirror(self, mirror: Option<Arc<dyn super::DiskMirror>>) -> Self {
        Self { mirror, ..self }
    }

    pub(crate) fn history(&self) -> Arc<DiskHistory> {
        self.history.clone()
    }

    /// Returns when the completed writes are durable on all replicas.
    ///
    /// # Errors
    /// The kernel's error, or `give_up` returned true while a replica was awaited.
    pub fn flush(&self, give_up: &dyn Fn() -> bool) -> io::Result<()> {
        self.commit(std::iter::empty(), give_up)
    }

    /// Writes single pages for the guest, and returns when they are durable on all replicas.
    ///
    /// # Errors
    /// The kernel's error, or `give_up` returned true while a replica was awaited.
    pub(crate) fn commit<'a>(
        &self,
        pages: impl Iterator<Item = (u64, &'a [u8])>,
        give_up: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let pages: Vec<_> = pages.collect();
        let is_for_host = pages.is_empty();
        let ranges: Vec<_> = pages
            .iter()
            .map(|(number, bytes)| number * PAGE..number * PAGE + bytes.len() as u64)
            .collect();
        let bypass = self
            .mirror
            .as_ref()
            .and_then(|mirror| mirror.bypass(&ranges));
        let Some(mirror) = self.mirror.as_ref().filter(|_| bypass.is_none()) else {
            pages
                .into_iter()
                .try_for_each(|(number, bytes)| self.write(number, bytes))?;
            return self.sync_file(is_for_host);
        };
        let give_up = || give_up() || mirror.is_blocked();
        for (number, bytes) in pages {
            if !mirror.route().is_local() {
                self.history.fail_readers_of_stale_file();
            }
            self.history.before_write(
                &self.disk,
                number * PAGE..number * PAGE + bytes.len() as u64,
                Some(&**mirror),
            );
            mirror
                .write(number * PAGE, bytes.to_vec(), &give_up)
                .ok_or(io::ErrorKind::Interrupted)??;
        }
        let ticket = mirror.flush(&give_up).ok_or(io::ErrorKind::Interrupted)?;
        let pause = || {
            if give_up() {
                return Err(io::Error::from(io::ErrorKind::Interrupted));
            }
            std::thread::sleep(std::time::Duration::from_micros(200));
            Ok(())
        };
        let is_watched = mirror.route() != DiskRoute::Direct
            || match self.sync_file(is_for_host) {
                Ok(()) => false,
                Err(error) if mirror.failed(&error) => mirror.route() != DiskRoute::Direct,
                Err(error) => return Err(error),
            };
        let mut sync = WatchedSync::new(is_for_host);
        while is_watched && sync.poll(&self.disk, mirror).transpose()?.is_none() {
            pause()?;
        }
        mirror.synced(ticket);
        while mirror.flushed() < ticket {
            pause()?;
        }
        Ok(())
    }

    /// Makes the disk use another file with the same content. No write may be in progress.
    ///
    /// # Errors
    /// The kernel's error. The disk keeps its file then.
    pub fn replace_file(&self, file: &std::fs::File) -> io::Result<()> {
        self.disk.replace_file(file)
    }

    /// Whether other hosts may have the disk open too.
    pub(crate) fn is_shared(&self) -> bool {
        self.mirror.is_none() && self.disk.direct().is_some()
    }

    /// The size of the disk.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.disk.bytes()
    }

    /// Makes the disk `bytes` long. No request may be in progress.
    pub(crate) fn grow(&self, bytes: u64) -> Result<(), super::DiskError> {
        self.disk.grow(bytes)?;
        self.history.resize(self.disk.bytes());
        Ok(())
    }

    /// How many pages there are.
    #[must_use]
    pub fn pages(&self) -> u64 {
        self.disk.bytes().div_ceil(PAGE)
    }

    /// Reads whole pages from `first` on.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn read(&self, first: u64, bytes: &mut [u8]) -> io::Result<()> {
        let (offset, len) = self.within(first, bytes.len() as u64);
        let (inside, outside) = bytes.split_at_mut(len as usize);
        self.disk.read_exact_at(inside, offset)?;
        outside.fill(0);
        Ok(())
    }

    /// Whether reading is harmless while the guest still runs on another host. It is not if this host's page cache would keep
    /// a block that the other host then changes.
    #[must_use]
    pub fn is_readable_before_handover(&self) -> bool {
        self.mirror.is_some() || self.disk.is_coherent()
    }

    /// Fills `bytes` from byte `offset` on. A short read starts no new readahead, which would keep a slow disk busy for seconds.
    ///
    /// # Errors
    /// The kernel's error, also if the range is not inside the disk.
    pub fn read_at(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        const LONG_READ_BYTES: usize = 1 << 20;
        if bytes.len() < LONG_READ_BYTES {
            self.disk.prefetch(offset, bytes.len() as u64);
        }
        self.disk.read_exact_at(bytes, offset)
    }

    /// Writes whole pages from `first` on.
    ///
    /// # Errors
    /// The kernel's error, such as a full file system.
    pub fn write(&self, first: u64, bytes: &[u8]) -> io::Result<()> {
        let (offset, len) = self.within(first, bytes.len() as u64);
        let inside = &bytes[..len as usize];
        self.history
            .before_write(&self.disk, offset..offset + len, None);
        if self.disk.direct().is_some() {
            let mut aligned = AlignedBuffer::new(inside.len());
            aligned.bytes_mut().copy_from_slice(inside);
            self.disk.file().write_all_at(aligned.bytes(), offset)
        } else {
            self.disk.file().write_all_at(inside, offset)
        }
    }

    /// Fills `count` pages from `first` on with zeros, which take no space if the file system allows that.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn write_zeros(&self, first: u64, count: u64) -> io::Result<()> {
        let (offset, len) = self.within(first, count.saturating_mul(PAGE));
        match len == 0 || self.is_hole(first, count) {
            true => Ok(()),
            false => {
                self.history
                    .before_write(&self.disk, offset..offset + len, None);
                self.disk.write_zeroes(offset, len, true)
            }
        }
    }

    /// Whether `count` pages from `first` on take no space, and so are zero. `false` is a valid answer for any pages.
    #[must_use]
    pub fn is_hole(&self, first: u64, count: u64) -> bool {
        let (offset, len) = self.within(first, count.saturating_mul(PAGE));
        self.disk
            .next_data(offset)
            .is_none_or(|data| data >= offset + len)
    }

    /// The first extent of data at or after page `from`, as (first page, pages); the pages before it are holes. If the
    /// file system does not report holes, everything is data.
    #[must_use]
    pub fn next_data(&self, from: u64) -> Option<(u64, u64)> {
        let (file, offset) = (self.disk.file(), from.saturating_mul(PAGE));
        let data = self.disk.next_data(offset)?;
        let hole = seek(file, SeekFrom::Hole(data)).unwrap_or(u64::MAX);
        let first = data / PAGE;
        // The guest may have discarded the data between the two calls.
        let end = hole.div_ceil(PAGE).max(first + 1).min(self.pages());
        (first < end).then(|| (first, end - first))
    }

    /// Returns when everything that was written is on stable storage.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn sync(&self) -> io::Result<()> {
        self.sync_file(false)
    }

    /// With `keeps_error`, the guest's next flush fails too.
    fn sync_file(&self, keeps_error: bool) -> io::Result<()> {
        let mirror = self.mirror.as_deref();
        if let Some(mirror) = mirror {
            mirror.begin_sync();
        }
        let result = self.disk.sync();
        // Before the sync ends, because a handover waits only for that.
        if keeps_error && result.is_err() {
            self.disk
                .lost_writes(mirror)
                .store(true, std::sync::atomic::Ordering::Relaxed);
        }
        result.and(mirror.map_or(Ok(()), super::DiskMirror::end_sync))
    }

    /// The offset of page `first`, and how many of `len` bytes from there on are part of the disk.
    fn within(&self, first: u64, len: u64) -> (u64, u64) {
        let offset = first.saturating_mul(PAGE);
        (offset, self.disk.bytes().saturating_sub(offset).min(len))
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use crate::devices::virtio::block::config::BlockConfig;
    use crate::opened::OpenedFiles;

    /// The content of a disk of `bytes` without data.
    fn content(dir: &tempfile::TempDir, bytes: u64) -> DiskContent {
        let path = dir.path().join("disk.raw");
        File::create(&path).unwrap().set_len(bytes).unwrap();
        let disk = Disk::open(&BlockConfig::writable(path), &OpenedFiles::default()).unwrap();
        let disk = Arc::new(disk);
        let history = DiskHistory::new(&disk);
        DiskContent::new(disk, history)
    }

    #[test]
    fn a_disk_that_ends_within_a_page_has_zeros_behind_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let content = content(&dir, 3 * PAGE + 512);
        assert_eq!(content.pages(), 4);
        assert!(content.is_hole(0, 4));
        content.write(2, &[7; 2 * PAGE as usize]).unwrap();
        let mut read = vec![1; 3 * PAGE as usize];
        content.read(1, &mut read).unwrap();
        let (zeros, rest) = read.split_at(PAGE as usize);
        let (written, behind) = rest.split_at(PAGE as usize + 512);
        assert!(zeros.iter().chain(behind).all(|byte| *byte == 0));
        assert!(written.iter().all(|byte| *byte == 7));
        assert!(content.is_hole(0, 1) && !content.is_hole(0, 3));
        content.write_zeros(2, 2).unwrap();
        content.read(1, &mut read).unwrap();
        assert!(read.iter().all(|byte| *byte == 0));
        assert_eq!(
            content.disk.file().metadata().unwrap().len(),
            3 * PAGE + 512
        );
    }

    #[test]
    fn data_is_found_between_holes_before_it_is_synced() {
        let dir = tempfile::tempdir().unwrap();
        let content = content(&dir, 4096 * PAGE + 512);
        assert_eq!(content.next_data(0), None);
        content.write(1024, &[7; PAGE as usize]).unwrap();
        content.write(4096, &[7; PAGE as usize]).unwrap();
        let (first, count) = content.next_data(0).unwrap();
        // File systems allocate in units of up to 2 MiB.
        assert!(first == 1024 && count <= 512, "{first}+{count}");
        assert_eq!(content.next_data(first + count), Some((4096, 1)));
        assert_eq!(content.next_data(4097), None);
    }
}
