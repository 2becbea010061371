//! Presents a disk of a backup as a FUSE file, and fetches its chunks as a VM reads them (BAK-43).
//!
//! A target may fail or hang, and a backup may be pruned. That fails reads, and nothing else: a pause of the VM waits for its reads,
//! so each has a time limit.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, UNIX_EPOCH};

use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyOpen, Request, Session, SessionACL,
};
use godwit_backup::{Error, Id, RandomAccess, Reader, Repository};

use super::Daemon;
use crate::jobs::protocol::{Access, JobError, Report};
use crate::threads::locked;

/// After 12 s, the wait would count as a stall of the node's storage (HLT-05).
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long reads fail immediately after the backup could not be opened.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The VM would take any usual error for an outage of its node's storage, and retry it for minutes (HLT-18).
const FAILED: Errno = Errno::EOPNOTSUPP;

type Fetched = Option<Vec<u8>>;

struct BackupFile {
    size_bytes: u64,
    requests: SyncSender<Range<u64>>,
    /// The responses, and whether one is overdue.
    responses: Mutex<(Receiver<Fetched>, bool)>,
}

pub(super) fn run(
    daemon: &Arc<Daemon>,
    access: Option<Access>,
    backup: Id,
    file: String,
    size_bytes: u64,
) -> Result<(), JobError> {
    let device = io::stdout().as_fd().try_clone_to_owned()?;
    let ((requests, wanted), (fetched, responses)) = (sync_channel(1), sync_channel(1));
    let fetch = move || {
        let mut first = wanted.recv().ok();
        while let Some(range) = first {
            let opened = access.as_ref().map(|access| open(access, backup));
            let failure = match opened {
                Some(Ok(reader)) => serve(&reader, &file, range, &wanted, &fetched)
                    .err()
                    .map(|error| error.to_string()),
                Some(Err(error)) => Some(error.to_string()),
                None => Some("this node has no key for the target".into()),
            };
            let Some(failure) = failure else { return };
            tracing::warn!(%backup, "cannot read an attached backup: {failure}");
            let retry_at = Instant::now() + RETRY_INTERVAL;
            first = loop {
                match fetched.send(None).ok().and_then(|()| wanted.recv().ok()) {
                    Some(_) if Instant::now() < retry_at => {}
                    next => break next,
                }
            };
        }
    };
    std::thread::Builder::new()
        .name("fetch".into())
        .spawn(fetch)?;
    daemon.is_detached.store(true, Ordering::SeqCst);
    daemon.send(&Report::Done(serde_json::Value::Null));
    let file = BackupFile {
        size_bytes,
        requests,
        responses: Mutex::new((responses, false)),
    };
    Ok(
        Session::from_fd(file, device, SessionACL::All, Config::default())
            .and_then(Session::run)?,
    )
}

fn open(access: &Access, backup: Id) -> Result<Reader, Error> {
    Reader::open_unlocked(
        &Repository::open(&access.location, access.key.clone())?,
        backup,
    )
}

/// Responds to `first` and the later requests. After an error, the caller responds to the last one.
fn serve(
    reader: &Reader,
    file: &str,
    first: Range<u64>,
    wanted: &Receiver<Range<u64>>,
    fetched: &SyncSender<Fetched>,
) -> Result<(), Error> {
    let mut disk = RandomAccess::new(reader, &[file])?;
    for range in std::iter::once(first).chain(wanted) {
        let mut data = Vec::with_capacity((range.end - range.start) as usize);
        while let left @ 1.. = (range.end - range.start) as usize - data.len() {
            match disk.read(0, range.start + data.len() as u64) {
                Ok(bytes) => data.extend(&bytes[..bytes.len().min(left)]),
                // Damage costs only the chunks that it touches.
                Err(Error::Lost(_)) => break,
                Err(error) => return Err(error),
            }
        }
        let is_complete = data.len() as u64 == range.end - range.start;
        if fetched.send(is_complete.then_some(data)).is_err() {
            break;
        }
    }
    Ok(())
}

impl BackupFile {
    fn fetch(&self, range: Range<u64>) -> Fetched {
        let (responses, is_overdue) = &mut *locked(&self.responses);
        if *is_overdue {
            responses.try_recv().ok()?;
        }
        self.requests.send(range).ok()?;
        let response = responses.recv_timeout(READ_TIMEOUT);
        *is_overdue = response.is_err();
        response.ok()?
    }
}

impl Filesystem for BackupFile {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: self.size_bytes,
            blocks: self.size_bytes / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o400,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&Duration::from_hours(24), &attributes);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let end = offset.saturating_add(size.into()).min(self.size_bytes);
        match self.fetch(offset.min(end)..end) {
            Some(data) => reply.data(&data),
            None => reply.error(FAILED),
        }
    }
}
