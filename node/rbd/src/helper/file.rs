//! The FUSE file of a volume. Requests that wait for Ceph run on worker threads, so that the VM process can still lock,
//! unlock and close the file while Ceph is down.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use fuser::consts::{FOPEN_DIRECT_IO, FUSE_ASYNC_DIO, FUSE_POSIX_LOCKS};
use fuser::{
    FileAttr, FileType, Filesystem, KernelConfig, ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen,
    ReplyWrite, Request, Session, SessionACL,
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
/// From linux/fuse.h. Kernels before 6.2 ignore it.
const FOPEN_PARALLEL_DIRECT_WRITES: u32 = 1 << 6;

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
    let mut session = Session::from_fd(VolumeFile { volume, jobs }, device, SessionACL::All);
    match session.run() {
        // The mount was destroyed while a request was being read.
        Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
        ended => ended?,
    }
    log(DETACHED);
    thread::Builder::new().spawn(|| {
        thread::sleep(CLOSE_TIMEOUT);
        ffi::exit(1);
    })?;
    drop(session);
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
    fn remaining(&self, offset: i64) -> u64 {
        self.volume.options.size_bytes.saturating_sub(offset as u64)
    }
}

impl Filesystem for VolumeFile {
    fn init(&mut self, _: &Request<'_>, config: &mut KernelConfig) -> Result<(), i32> {
        config
            .add_capabilities(FUSE_POSIX_LOCKS | FUSE_ASYNC_DIO)
            .map_err(|_| libc::ENOSYS)?;
        config
            .set_max_write(MAX_WRITE_BYTES)
            .map_err(|_| libc::EINVAL)?;
        config
            .set_max_background(2 * WORKERS)
            .map_err(|_| libc::EINVAL)?;
        Ok(())
    }

    fn getattr(&mut self, _: &Request<'_>, ino: u64, _: Option<u64>, reply: ReplyAttr) {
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

    fn open(&mut self, _: &Request<'_>, _: u64, _: i32, reply: ReplyOpen) {
        reply.opened(0, FOPEN_DIRECT_IO | FOPEN_PARALLEL_DIRECT_WRITES);
    }

    fn read(
        &mut self,
        _: &Request<'_>,
        _: u64,
        _: u64,
        offset: i64,
        size: u32,
        _: i32,
        _: Option<u64>,
        reply: ReplyData,
    ) {
        let length = self.remaining(offset).min(size.into()) as usize;
        if length == 0 {
            return reply.data(&[]);
        }
        self.submit(
            move |volume| match volume.read(|image| image.read(offset as u64, length)) {
                Ok(data) => reply.data(&data),
                Err(error) => reply.error(errno(&error)),
            },
        );
    }

    fn write(
        &mut self,
        _: &Request<'_>,
        _: u64,
        _: u64,
        offset: i64,
        data: &[u8],
        _: u32,
        _: i32,
        _: Option<u64>,
        reply: ReplyWrite,
    ) {
        if data.len() as u64 > self.remaining(offset) {
            return reply.error(libc::EFBIG);
        }
        let data = data.to_vec();
        self.submit(
            move |volume| match volume.write(|image| image.write(offset as u64, &data)) {
                Ok(()) => reply.written(data.len() as u32),
                Err(error) => reply.error(errno(&error)),
            },
        );
    }

    fn fsync(&mut self, _: &Request<'_>, _: u64, _: u64, _: bool, reply: ReplyEmpty) {
        self.submit(|volume| complete(reply, volume.read(Image::flush)));
    }

    fn fallocate(
        &mut self,
        _: &Request<'_>,
        _: u64,
        _: u64,
        offset: i64,
        length: i64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        if !matches!(
            mode & !libc::FALLOC_FL_KEEP_SIZE,
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE
        ) {
            return reply.error(libc::EOPNOTSUPP);
        }
        if length as u64 > self.remaining(offset).min(MAX_ZERO_BYTES) {
            return reply.error(libc::EINVAL);
        }
        self.submit(move |volume| {
            complete(
                reply,
                volume.write(|image| image.zero(offset as u64, length as usize)),
            );
        });
    }

    /// The VM process unlocks its disks at a migration's handover. The reply does not wait for Ceph, which would add
    /// to the downtime.
    fn setlk(
        &mut self,
        _: &Request<'_>,
        _: u64,
        _: u64,
        _: u64,
        _: u64,
        _: u64,
        kind: i32,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let is_claimed = kind != libc::F_UNLCK;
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
fn errno(error: &io::Error) -> i32 {
    match error.raw_os_error() {
        Some(code @ (libc::ENOSPC | libc::EDQUOT | libc::EROFS)) => code,
        _ => libc::EIO,
    }
}
