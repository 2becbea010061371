//! The scheduling priority of the daemon's threads (nice(2)) and of its session ("autogroup" in sched(7)).
//!
//! The daemon needs little CPU time, but needs it without delay: a leader whose messages stop for a third of a second
//! is replaced, and a node whose heartbeats are late loses its guests.

use std::{fs, io};

use godwit_system::process_ids;
use rustix::process::{getpid, getpriority_process, setpriority_process};

const DAEMON: i32 = -10;
const USUAL: i32 = 0;
/// Reads like `/autogroup-57 nice 0`. Kernels that do not share processors by session have no such file.
const SESSION: &str = "/proc/self/autogroup";

/// Raises the priority of the calling thread, and of the threads that it starts, if this user may do that. A priority
/// that the operator has chosen (`nice`, `Nice=` of systemd) stays.
pub(crate) fn first() {
    if getpriority_process(None) == Ok(USUAL)
        && let Err(error) = setpriority_process(None, DAEMON)
    {
        tracing::debug!(%error, "cannot raise the daemon's priority; running at normal priority");
    }
    if let Err(error) = raise_session() {
        tracing::debug!(%error, "cannot raise the priority of the daemon's session");
    }
}

/// Gives the daemon's session the priority of its threads. Linux shares the processors among sessions first, and each
/// guest process has a session of its own: a thread's priority alone counts for nothing against guests. The session of a
/// shell that started the daemon is left alone, since all of that shell's programs would come before the guests.
fn raise_session() -> io::Result<()> {
    let nice = getpriority_process(None)?;
    if nice >= USUAL || process_ids::session() != Some(getpid()) {
        return Ok(());
    }
    if fs::read_to_string(SESSION)?.trim_end().ends_with(" nice 0") {
        fs::write(SESSION, nice.to_string())?;
    }
    Ok(())
}

/// Resets the priority that a guest process has inherited from the daemon.
pub(crate) fn usual() {
    if getpriority_process(None).is_ok_and(|nice| nice < USUAL)
        && let Err(error) = setpriority_process(None, USUAL)
    {
        tracing::debug!(%error, "cannot reset a VM process to normal priority; it keeps the daemon's priority");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_daemon_starts_is_not_before_others() {
        // Each thread has a priority of its own.
        let thread = std::thread::spawn(|| {
            first();
            let daemon = getpriority_process(None).unwrap();
            usual();
            (daemon, getpriority_process(None).unwrap())
        });
        let (daemon, guest) = thread.join().unwrap();
        assert!(daemon == DAEMON || daemon >= USUAL, "{daemon}");
        assert!(guest >= USUAL, "{guest}");
    }
}
