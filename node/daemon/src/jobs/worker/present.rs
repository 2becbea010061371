//! Presents a disk of a backup as a FUSE file, and fetches its chunks as a VM reads them (BAK-43).
//!
//! A target may fail or hang, and a backup may be pruned. That fails reads, and nothing else: a pause of the VM waits for its reads,
//! so each has a time limit.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::path::PathBuf;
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
use crate::jobs::backup_status::StatusFile;
use crate::jobs::protocol::{Access, JobError, Report};
use crate::threads::locked;

/// After 12 s, the wait would count as a stall of the node's storage (HLT-05).
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long reads fail immediately after the backup could not be opened.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The VM would take any usual error for an outage of its node's storage, and retry it for minutes (HLT-18).
const FAILED: Errno = Errno::EOPNOTSUPP;

type Fetched = Result<Vec<u8>, Failure>;

#[derive(Clone)]
enum Failure {
    /// It may pass.
    Target(String),
    /// No copy of the chunk at this offset is intact.
    Lost(u64),
}

struct BackupFile {
    size_bytes: u64,
    requests: SyncSender<Range<u64>>,
    reads: Mutex<Reads>,
    status: Arc<StatusFile>,
}

struct Reads {
    responses: Receiver<Fetched>,
    is_overdue: bool,
    /// What the status file has.
    reason: String,
    /// It stays reported until a read of that place succeeds.
    first_loss: Option<u64>,
}

pub(super) fn run(
    daemon: &Arc<Daemon>,
    access: Result<Access, String>,
    backup: Id,
    file: String,
    size_bytes: u64,
    status_path: PathBuf,
) -> Result<(), JobError> {
    let device = io::stdout().as_fd().try_clone_to_owned()?;
    let status = Arc::new(StatusFile::create(status_path)?);
    let reason = access.as_ref().err().cloned().unwrap_or_default();
    status.set(&reason);
    let ((requests, wanted), (fetched, responses)) = (sync_channel(1), sync_channel(1));
    // It opens the backup at once, while the guest boots or discovers the disk.
    let fetch = move || {
        let mut pending = None;
        loop {
            let served = access.as_ref().map_err(String::clone).and_then(|access| {
                open(access, backup)
                    .and_then(|reader| serve(&reader, &file, &mut pending, &wanted, &fetched))
                    .map_err(|error| error.to_string())
            });
            let Err(reason) = served else { return };
            let retry_at = Instant::now() + RETRY_INTERVAL;
            loop {
                if pending.is_some() && fetched.send(Err(Failure::Target(reason.clone()))).is_err()
                {
                    return;
                }
                let Ok(next) = wanted.recv() else { return };
                if pending.replace(next).is_none() || Instant::now() >= retry_at {
                    break;
                }
            }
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
        reads: Mutex::new(Reads {
            responses,
            is_overdue: false,
            reason,
            first_loss: None,
        }),
        status: status.clone(),
    };
    Session::from_fd(file, device, SessionACL::All, Config::default()).and_then(Session::run)?;
    status.remove();
    Ok(())
}

fn open(access: &Access, backup: Id) -> Result<Reader, Error> {
    Reader::open_unlocked(
        &Repository::open(&access.location, access.key.clone())?,
        backup,
    )
}

/// Responds to the `pending` request and the later ones. After an error, the caller responds to the one that is then pending.
fn serve(
    reader: &Reader,
    file: &str,
    pending: &mut Option<Range<u64>>,
    wanted: &Receiver<Range<u64>>,
    fetched: &SyncSender<Fetched>,
) -> Result<(), Error> {
    let mut disk = RandomAccess::new(reader, &[file])?;
    for range in pending.take().into_iter().chain(wanted) {
        let mut data = Vec::with_capacity((range.end - range.start) as usize);
        while let left @ 1.. = (range.end - range.start) as usize - data.len() {
            match disk.read(0, range.start + data.len() as u64) {
                Ok(bytes) => data.extend(&bytes[..bytes.len().min(left)]),
                // Damage costs only the chunks that it touches.
                Err(Error::Lost(_)) => break,
                Err(error) => {
                    *pending = Some(range);
                    return Err(error);
                }
            }
        }
        let end = range.start + data.len() as u64;
        let response = if end == range.end {
            Ok(data)
        } else {
            Err(Failure::Lost(end))
        };
        if fetched.send(response).is_err() {
            break;
        }
    }
    Ok(())
}

impl BackupFile {
    fn fetch(&self, range: Range<u64>) -> Option<Vec<u8>> {
        let reads = &mut *locked(&self.reads);
        let is_idle = !reads.is_overdue || reads.responses.try_recv().is_ok();
        let response = (is_idle && self.requests.send(range.clone()).is_ok())
            .then(|| reads.responses.recv_timeout(READ_TIMEOUT).ok())
            .flatten();
        reads.is_overdue = response.is_none();
        match response {
            Some(Err(Failure::Lost(offset))) => _ = reads.first_loss.get_or_insert(offset),
            Some(Ok(_)) => _ = reads.first_loss.take_if(|offset| range.contains(offset)),
            _ => {}
        }
        let reason = match (&response, reads.first_loss) {
            (None, _) => "the target does not respond".into(),
            (Some(Err(Failure::Target(reason))), _) => reason.clone(),
            (_, Some(offset)) => {
                format!("the data at offset {offset} was missing or damaged at its last read")
            }
            (_, None) => String::new(),
        };
        if reason != reads.reason {
            self.status.set(&reason);
            reads.reason = reason;
        }
        response?.ok()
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
