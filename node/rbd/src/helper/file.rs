//! The FUSE file of a volume. Requests that wait for Ceph run on worker threads, so that the VM process can still lock,
//! unlock and close the file while Ceph is down.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo,
    InitFlags, KernelConfig, LockOwner, LockType, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty,
    ReplyOpen, ReplyWrite, Request, Session, SessionACL, WriteFlags,
};

use super::ffi::{self, Image};
use super::log;
use super::volume::Volume;
use crate::protocol::DETACHED;

/// The number of requests in flight to Ceph.
const WORKERS: u16 = 32;
const MAX_QUEUED: usize = 256;
const MAX_WRITE_BYTES: u32 = 1 << 20;
/// The largest discard that the virtio disk offers. librbd allocates a request for each object in the range.
const MAX_ZERO_BYTES: u64 = 1 << 30;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

type Job = Box<dyn FnOnce(&Volume) + Send>;

/// Serves the file until its last descriptor is closed, and then closes the image.
pub(super) fn serve(volume: Volume, device: OwnedFd) -> io::Result<()> {
    let volume = Arc::new(volume);
    let (jobs, queue) = sync_channel::<Job>(MAX_QUEUED);
    let queue = Arc::new(Mutex::new(queue));
    let workers = (0..WORKERS).map(|_| {
        let (volume, queue) = (volume.clone(), queue.clone());
        thread::Builder::new().name("rbd-io".into()).spawn(move || {
            let next = || queue.lock().ok()?.recv().ok();
            while let Some(job) = next() {
                job(&volume);
            }
        })
    });
    let workers = workers.collect::<io::Result<Vec<_>>>()?;
    // The session drops its file, but the image must close only after the timeout below is armed.
    let file = VolumeFile {
        volume: volume.clone(),
        jobs,
    };
    match Session::from_fd(file, device, SessionACL::All, Config::default()).and_then(Session::run)
    {
        // The mount was destroyed before its first request.
        Err(error) if error.kind() == io::ErrorKind::NotConnected => {}
        ended => ended?,
    }
    log(DETACHED);
    thread::Builder::new().spawn(|| {
        thread::sleep(CLOSE_TIMEOUT);
        ffi::exit(1);
    })?;
    drop(volume);
    for worker in workers {
        let _ = worker.join();
    }
    Ok(())
}

struct VolumeFile {
    volume: Arc<Volume>,
    jobs: SyncSender<Job>,
}

impl VolumeFile {
    fn submit(&self, job: impl FnOnce(&Volume) + Send + 'static) {
        // A dropped reply reports EIO.
        let _ = self.jobs.send(Box::new(job));
    }

    /// The number of bytes from `offset` to the end of the volume.
    fn remaining(&self, offset: u64) -> u64 {
        self.volume.options.size_bytes.saturating_sub(offset)
    }
}

impl Filesystem for VolumeFile {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        config
            .add_capabilities(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_ASYNC_DIO)
            .map_err(|_| io::ErrorKind::Unsupported)?;
        config
            .set_max_write(MAX_WRITE_BYTES)
            .map_err(|_| io::ErrorKind::InvalidInput)?;
        config
            .set_max_background(2 * WORKERS)
            .map_err(|_| io::ErrorKind::InvalidInput)?;
        Ok(())
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let size = self.volume.options.size_bytes;
        let attributes = FileAttr {
            ino,
            size,
            blocks: size / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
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
        // Kernels before 6.2 ignore the second flag.
        reply.opened(
            FileHandle(0),
            FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES,
        );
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
        let length = self.remaining(offset).min(size.into()) as usize;
        if length == 0 {
            return reply.data(&[]);
        }
        self.submit(
            move |volume| match volume.read(|image| image.read(offset, length)) {
                Ok(data) => reply.data(&data),
                Err(error) => reply.error(errno(&error)),
            },
        );
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        if data.len() as u64 > self.remaining(offset) {
            return reply.error(Errno::EFBIG);
        }
        let data = data.to_vec();
        self.submit(
            move |volume| match volume.write(|image| image.write(offset, &data)) {
                Ok(()) => reply.written(data.len() as u32),
                Err(error) => reply.error(errno(&error)),
            },
        );
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.submit(|volume| complete(reply, volume.read(Image::flush)));
    }

    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        if !matches!(
            mode.bits() & !libc::FALLOC_FL_KEEP_SIZE,
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE
        ) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        if length > self.remaining(offset).min(MAX_ZERO_BYTES) {
            return reply.error(Errno::EINVAL);
        }
        self.submit(move |volume| {
            complete(
                reply,
                volume.write(|image| image.zero(offset, length as usize)),
            );
        });
    }

    /// The VM process unlocks its disks at a migration's handover. The reply does not wait for Ceph, which would add
    /// to the downtime.
    fn setlk(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: LockOwner,
        _: u64,
        _: u64,
        kind: LockType,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let is_claimed = kind != LockType::Unlock;
        self.volume.is_claimed.store(is_claimed, Ordering::Release);
        reply.ok();
        if !is_claimed {
            self.submit(Volume::release);
        }
    }
}

fn complete(reply: ReplyEmpty, result: io::Result<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(&error)),
    }
}

/// Other codes have a meaning in FUSE: after `ENOSYS`, for example, the kernel would skip all flushes.
fn errno(error: &io::Error) -> Errno {
    match error.raw_os_error() {
        Some(code @ (libc::ENOSPC | libc::EDQUOT | libc::EROFS)) => Errno::from_i32(code),
        _ => Errno::EIO,
    }
}
