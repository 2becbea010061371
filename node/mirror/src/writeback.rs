//! Syncs a replica in the background while large amounts of data arrive. The disk and the network then work in parallel, and no
//! flush has so much to write that it stalls the guest, or the Raft log on the same disk.

use std::io;
use std::ops::Range;

use tokio::task::{JoinHandle, spawn_blocking};

use crate::files::LockedFiles;
use crate::rules::{Change, Medium, Request};

/// Smaller writes of the guest are left to its flushes, because it often overwrites them.
const LARGE_WRITE_BYTES: usize = 256 << 10;
/// A sync starts once this much has arrived.
const START_BYTES: usize = 16 << 20;
/// No more than this arrives during one sync.
const LIMIT_BYTES: usize = 128 << 20;

#[derive(Default)]
pub(crate) struct Writeback {
    bytes: usize,
    /// Covers the repairs since the last sync.
    repaired: Option<Range<u64>>,
    sync: Option<JoinHandle<io::Result<()>>>,
}

impl Writeback {
    /// Takes a request that was applied to `files`.
    pub(crate) async fn note(&mut self, files: &LockedFiles, request: &Request) -> io::Result<()> {
        match request {
            Request::Repair(change @ Change::Write(_, data)) => {
                self.bytes += data.len();
                let (new, all) = (change.range(), self.repaired.get_or_insert(change.range()));
                *all = all.start.min(new.start)..all.end.max(new.end);
            }
            Request::Change(Change::Write(_, data)) if data.len() >= LARGE_WRITE_BYTES => {
                self.bytes += data.len();
            }
            Request::Flush(_) => self.bytes = 0,
            _ => {}
        }
        let is_idle = self.sync.as_ref().is_none_or(JoinHandle::is_finished);
        if self.bytes >= if is_idle { START_BYTES } else { LIMIT_BYTES } {
            self.finish().await?;
            let (files, repaired) = (files.clone(), self.repaired.take());
            let sync = move || {
                files
                    .sync()
                    .map(|()| repaired.map_or((), |range| files.evict(&range)))
            };
            (self.bytes, self.sync) = (0, Some(spawn_blocking(sync)));
        }
        Ok(())
    }

    /// Waits for the running sync. This must precede every other sync, because the kernel reports an error to only one of them.
    pub(crate) async fn finish(&mut self) -> io::Result<()> {
        match self.sync.take() {
            Some(sync) => sync.await?,
            None => Ok(()),
        }
    }
}
