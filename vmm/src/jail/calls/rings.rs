//! Rings for disk I/O (io_uring). An unrestricted ring can do the work of nearly every system call, past all filters.
//!
//! A disk needs a new ring each time its driver starts, also after a reset and after a pause. So one thread creates
//! the rings and may do nothing else. Each ring can only read, write and sync, which no process or thread can change
//! afterwards (io_uring_register(2), `IORING_REGISTER_RESTRICTIONS`).

use std::io;
use std::sync::mpsc::{self, Sender, SyncSender};
use std::sync::{Mutex, PoisonError};
use std::thread;

use io_uring::register::Restriction;
use io_uring::{IoUring, opcode};
use libc::*;
use seccompiler::{BpfProgram, apply_filter};

use super::CONFINED;
use super::process::no_code;
use super::rule::Calls;

/// `IORING_REGISTER_PROBE`, which only asks what the kernel can do.
const REGISTER_PROBE: u8 = 8;

/// The number of entries, and the channel for the new ring.
type Request = (u32, SyncSender<io::Result<IoUring>>);

/// The thread that creates rings. It lives as long as the process.
pub(super) struct Maker(Mutex<Sender<Request>>);

impl Maker {
    pub(super) fn start() -> io::Result<Self> {
        let (requests, inbox) = mpsc::channel::<Request>();
        let serve = move || {
            if let Err(error) = apply_filter(&filter()) {
                // Requests for a ring then fail, and disks work without rings.
                tracing::error!(%error, "cannot confine the disk I/O setup thread");
                return;
            }
            for (entries, reply) in inbox {
                let _ = reply.send(make(entries));
            }
        };
        thread::Builder::new().name("rings".into()).spawn(serve)?;
        Ok(Self(Mutex::new(requests)))
    }

    fn make(&self, entries: u32) -> io::Result<IoUring> {
        let (reply, made) = mpsc::sync_channel(1);
        let requests = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        requests.send((entries, reply)).map_err(io::Error::other)?;
        made.recv().map_err(io::Error::other)?
    }
}

/// A ring with room for `entries`, a power of two, that reads, writes and syncs files.
///
/// # Errors
/// The kernel's error.
pub fn make_ring(entries: u32) -> io::Result<IoUring> {
    match CONFINED.get() {
        Some(confined) => confined.rings.make(entries),
        // Another sandbox may allow a ring but forbid restricting it.
        None => make(entries).or_else(|_| IoUring::new(entries)),
    }
}

fn make(entries: u32) -> io::Result<IoUring> {
    let ring = IoUring::builder().setup_r_disabled().build(entries)?;
    let able = [
        opcode::Readv::CODE,
        opcode::Writev::CODE,
        opcode::Fsync::CODE,
    ];
    let submitter = ring.submitter();
    let mut allowed = Vec::from(able.map(Restriction::sqe_op));
    // Newer kernels restrict registrations only if the list names one.
    allowed.push(Restriction::register_op(REGISTER_PROBE));
    submitter.register_restrictions(&mut allowed)?;
    submitter.register_enable_rings()?;
    Ok(ring)
}

/// The filter of the thread that creates rings.
fn filter() -> BpfProgram {
    no_code(Calls::of(&[
        super::thread::EVERY,
        &[SYS_io_uring_setup, SYS_io_uring_register],
    ]))
    .allow()
}

/// The filter of all other threads.
pub(super) fn filter_for_others() -> BpfProgram {
    Calls::of(&[&[SYS_io_uring_setup, SYS_io_uring_register]]).refuse()
}
