//! Lets the daemon stop polling a process whose volumes are idle (REP-26).
//!
//! The daemon keeps one connection to the control socket open. The process writes a byte to it when a volume stops being idle,
//! and its exit closes it. That only makes the daemon ask.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use godwit_system::unix_path;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};

use crate::control::SOCKET;
use crate::files::LockedFiles;
use crate::locked;

/// The first byte of a connection that subscribes. That of an order is 0.
pub(crate) const SUBSCRIBE: u8 = 1;
/// How long a volume must have had no work to be idle. This outlasts the pause between two generations.
pub(crate) const IDLE_AFTER: Duration = Duration::from_secs(2);
/// How often an idle volume is checked for what raises no event, such as a file that another program has changed.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How often a server checks its file while requests arrive.
const ACTIVE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

static SUBSCRIBERS: Mutex<Vec<UnixStream>> = Mutex::new(Vec::new());
static ACTIVE_SESSIONS: AtomicUsize = AtomicUsize::new(0);

/// Returns a non-blocking stream that becomes readable if the process in `dir` exits, or stops being idle after the next order.
/// Only a process that has reported [`is_idle`](crate::control::Status::is_idle) understands this.
///
/// # Errors
/// The process is gone.
pub fn subscribe(dir: &Path) -> io::Result<UnixStream> {
    let stream = unix_path::connect_at_once(&dir.join(SOCKET))?;
    send(&stream, &[SUBSCRIBE], SendFlags::NOSIGNAL)?;
    Ok(stream)
}

pub(crate) fn add_subscriber(stream: UnixStream) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    let mut all = locked(&SUBSCRIBERS);
    all.retain(|known| recv(known, &mut [0; 1], RecvFlags::DONTWAIT) == Err(Errno::AGAIN));
    all.push(stream);
    Ok(())
}

/// Wakes the daemon, which subscribes again when it finds the process idle.
pub(crate) fn notify() {
    #[cfg(test)]
    tests::HAS_NOTIFIED.set(true);
    for stream in locked(&SUBSCRIBERS).iter() {
        // The jail lets every thread call `write`. It fails if the daemon has left, or has unread bytes.
        let _ = rustix::io::write(stream, &[0]);
    }
}

/// Whether a writer has recently sent a request to this process.
pub(crate) fn is_serving() -> bool {
    ACTIVE_SESSIONS.load(Ordering::SeqCst) > 0
}

/// Checks that no other program writes to the replica that a server has locked.
pub(crate) struct SessionChecks {
    files: LockedFiles,
    due_at: Instant,
    /// The time of the last request, unless the session is idle.
    active_at: Option<Instant>,
}

impl SessionChecks {
    pub(crate) fn new(files: &LockedFiles) -> Self {
        Self {
            files: files.clone(),
            due_at: Instant::now(),
            active_at: None,
        }
    }

    /// Returns the time until the next check.
    pub(crate) fn check_if_due(&mut self) -> io::Result<Duration> {
        let now = Instant::now();
        if now >= self.due_at {
            self.files.check_unmodified()?;
            if self
                .active_at
                .take_if(|at| now >= *at + IDLE_AFTER)
                .is_some()
            {
                ACTIVE_SESSIONS.fetch_sub(1, Ordering::SeqCst);
            }
            self.due_at = now
                + self
                    .active_at
                    .map_or(CHECK_INTERVAL, |_| ACTIVE_CHECK_INTERVAL);
        }
        Ok(self.due_at - now)
    }

    /// Call this before each request: a write would hide what has happened to the file while the session was idle.
    pub(crate) fn note_request(&mut self) -> io::Result<()> {
        if self.active_at.replace(Instant::now()).is_some() {
            return Ok(());
        }
        ACTIVE_SESSIONS.fetch_add(1, Ordering::SeqCst);
        notify();
        self.due_at = Instant::now() + ACTIVE_CHECK_INTERVAL;
        self.files.check_unmodified()
    }
}

impl Drop for SessionChecks {
    fn drop(&mut self) {
        if self.active_at.is_some() {
            ACTIVE_SESSIONS.fetch_sub(1, Ordering::SeqCst);
        } else if let Err(error) = self.files.check_unmodified() {
            // The check has invalidated a modified replica, so no failover uses it.
            tracing::warn!(%error, "an idle replica has failed its check");
        }
        notify();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io::Read;
    use std::os::unix::net::UnixListener;
    use std::time::UNIX_EPOCH;

    use godwit_proto::cluster::{SyncState, WriterReport};

    use super::*;
    use crate::files::Files;
    use crate::rules::Medium;
    use crate::tests::{files, server};
    use crate::{Mirror, Start, control};

    thread_local! {
        /// A subscription alone proves nothing: the test's server and the mirrors of other tests signal it too.
        pub(super) static HAS_NOTIFIED: Cell<bool> = const { Cell::new(false) };
    }

    #[test]
    fn an_idle_writer_wakes_the_daemon_when_a_flush_is_pending() {
        let (_server, _, mut order) = server();
        order.replication.replicas[1].sync = SyncState::InSync;
        let mirror = Mirror::new(Start::Boot, None).unwrap();
        mirror.handle(order.clone(), Some(files(1).0));
        mirror.wait_open().unwrap();
        let (dir, served) = (tempfile::tempdir().unwrap(), mirror.clone());
        let listener = UnixListener::bind(dir.path().join(SOCKET)).unwrap();
        control::serve(listener, move |order, files| served.handle(order, files)).unwrap();
        let mut subscription = None;
        godwit_testkit::until("the writer is idle", || {
            subscription = subscribe(dir.path()).ok();
            let status = control::call(dir.path(), &order, None).unwrap_or_default();
            for (_, report) in &status.reports {
                // On a busy host the replica connects late. A newer view rejects its drop.
                if matches!(report, WriterReport::Drop { .. }) {
                    order.replication.version += 1;
                }
            }
            status.is_idle && subscription.is_some()
        });

        HAS_NOTIFIED.set(false);
        // No replica confirms this ticket.
        mirror.primary_synced(u64::MAX);
        assert!(HAS_NOTIFIED.get());
        assert!(!mirror.handle(order, None).is_idle);
        let mut subscription = subscription.unwrap();
        godwit_testkit::until("the daemon is woken", || {
            subscription.read(&mut [0]).is_ok()
        });
    }

    #[test]
    fn a_file_that_was_modified_while_idle_is_found_before_its_next_use() {
        for has_request in [false, true] {
            let (files, data) = files(1);
            let locked = Files::new(files).try_lock().unwrap().unwrap();
            let mut checks = SessionChecks::new(&locked);
            checks.check_if_due().unwrap();
            data.set_modified(UNIX_EPOCH).unwrap();
            if has_request {
                checks.note_request().unwrap_err();
            }
            drop(checks);
            assert!(locked.load().is_err());
        }
    }
}
