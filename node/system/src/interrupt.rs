//! Ctrl-C that lets the program say something before it ends.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use libc::SIGINT;
use vmm_sys_util::signal::{block_signal, unblock_signal};

/// How often to look for the signal.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The sets of the signals that wait for the process, and that it ignores.
const PENDING: &str = "ShdPnd:";
const IGNORED: &str = "SigIgn:";

/// While this exists, SIGINT first calls a function, and then ends the process as it always does. A shell ends its loop of
/// commands only if the signal itself has ended one, so a handler that exits is no way.
#[derive(Debug)]
pub struct LastWords(Option<Arc<AtomicBool>>);

impl LastWords {
    /// Calls `say` in a thread of its own when the signal comes.
    pub fn new(say: impl FnOnce() + Send + 'static) -> Self {
        // A script's `command &` ignores the signal, and goes on: there is nothing to say.
        // Threads that are started from here on block it too. If another has blocked it, it stays that one's.
        if has_interrupt(&status(), IGNORED) || block_signal(SIGINT).is_err() {
            return Self(None);
        }
        let is_over = Arc::new(AtomicBool::new(false));
        let watched = is_over.clone();
        thread::spawn(move || {
            while !watched.load(Ordering::Relaxed) {
                if has_interrupt(&status(), PENDING) {
                    say();
                    // The signal waits for a thread that takes it.
                    let _ = unblock_signal(SIGINT);
                    return;
                }
                thread::sleep(LOOK_EVERY);
            }
        });
        Self(Some(is_over))
    }
}

impl Drop for LastWords {
    fn drop(&mut self) {
        if let Some(is_over) = &self.0 {
            is_over.store(true, Ordering::Relaxed);
            let _ = unblock_signal(SIGINT);
        }
    }
}

fn status() -> String {
    fs::read_to_string("/proc/self/status").unwrap_or_default()
}

/// Whether SIGINT is in a set of signals of `/proc/PID/status` (proc(5)): bit N - 1 is signal N.
fn has_interrupt(status: &str, name: &str) -> bool {
    let set = status.lines().find_map(|line| line.strip_prefix(name));
    let set = set.and_then(|set| u64::from_str_radix(set.trim(), 16).ok());
    set.is_some_and(|set| set & (1 << (SIGINT - 1)) != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_that_waits_is_seen() {
        assert!(has_interrupt(
            "SigPnd:\t0000\nShdPnd:\t0000000000000002\n",
            PENDING
        ));
        assert!(!has_interrupt(
            "SigPnd:\t0002\nShdPnd:\t0000000000004001\n",
            PENDING
        ));
        assert!(!has_interrupt("", PENDING));
    }
}
