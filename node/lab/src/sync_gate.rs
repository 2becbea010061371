//! Makes a directory's disk hang without root: `fsync` and `fdatasync` on its files do not return.
//!
//! A seccomp filter passes these calls to a thread of this process, which lets them continue or holds them. Reads and writes
//! complete, as they do in the page cache of a disk that hangs.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread;
use std::time::{Duration, Instant};

use godwit_system::wait::{self, Watched};

use crate::kernel;
use crate::network::in_thread;

/// How soon the held calls continue once the gate opens.
const POLL: Duration = Duration::from_millis(20);

/// Controls the syncs of some processes. Kill them before dropping it: a filter cannot be removed, so all their syncs then fail.
#[derive(Debug)]
pub struct SyncGate(Sender<bool>);

impl SyncGate {
    /// Creates an open gate for the files below `dir`, a canonical path. It applies to the processes that `start` starts, and
    /// to their descendants.
    ///
    /// # Errors
    /// The kernel is older than Linux 5.5, or a container denies seccomp notifications or uses them itself. `start` has not run.
    pub fn around<T: Send>(dir: &Path, start: impl FnOnce() -> T + Send) -> io::Result<(Self, T)> {
        let (sender, receiver) = channel();
        in_thread(|| {
            let listener = kernel::intercept_syncs()?;
            let own = PathBuf::from(dir);
            // It inherits the filter, so the listener never hangs up, and is readable only for a call.
            let thread = thread::Builder::new().name("sync-gate".into());
            thread.spawn(move || serve(&listener, &own, &receiver))?;
            // Linux 5.0 to 5.4 can intercept a call, but cannot continue it.
            File::open(dir)?.sync_all()?;
            Ok((Self(sender), start()))
        })
    }

    /// Holds all further syncs, or lets them and the held ones continue.
    pub fn set_closed(&self, is_closed: bool) {
        // If the thread has failed, the processes report that for each sync.
        let _ = self.0.send(is_closed);
    }
}

fn serve(listener: &OwnedFd, dir: &Path, changes: &Receiver<bool>) -> io::Result<()> {
    // A call disappears when its thread gets a signal.
    let unless_gone = |error: io::Error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::Interrupted => Ok(()),
        _ => Err(error),
    };
    let (mut is_closed, mut held) = (false, Vec::new());
    loop {
        let [has_call] = wait::ready([Watched::readable(listener)], Some(Instant::now() + POLL))?;
        loop {
            match changes.try_recv() {
                Ok(change) => is_closed = change,
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return Ok(()),
            }
        }
        if has_call {
            match kernel::next_call(listener) {
                Ok(call) if is_closed && is_below(&call, dir) => held.push(call.id),
                Ok(call) => kernel::continue_call(listener, call.id).or_else(unless_gone)?,
                Err(error) => unless_gone(error)?,
            }
        }
        while !is_closed && let Some(id) = held.pop() {
            kernel::continue_call(listener, id).or_else(unless_gone)?;
        }
    }
}

/// A container may deny root the descriptors of a jailed process. Such a process syncs only volumes, so they count.
fn is_below(call: &libc::seccomp_notif, dir: &Path) -> bool {
    let link = format!("/proc/{}/fd/{}", call.pid, call.data.args[0] as u32);
    fs::read_link(link).map_or(true, |path| path.starts_with(dir))
}
