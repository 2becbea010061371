//! Freezes a daemon that is not a lab's, in a way that cannot last.
//!
//! SIGSTOP would hold until somebody sends SIGCONT. A tracer's stop ends with the tracer, however that ends. The tracer is a
//! separate process, so that it also exits in time while its parent is suspended.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use godwit_system::{process_ids, unix_path};

use crate::kernel;

/// The hidden subcommand that calls [`hold`].
pub const COMMAND: &str = "lab-freeze";

/// Freezes the daemon that listens on `socket`, and returns when it continues. `program` is the `godwit` binary.
///
/// # Errors
/// There is no daemon, or this user may not trace it.
pub fn daemon(program: &Path, socket: &Path, time: Duration) -> io::Result<()> {
    let mut tracer = Command::new(program);
    tracer.arg(COMMAND).arg(socket);
    tracer.arg(time.as_millis().to_string());
    let output = tracer.stdin(Stdio::null()).process_group(0).output()?;
    let error = || io::Error::other(String::from_utf8_lossy(&output.stderr).trim());
    output.status.success().then_some(()).ok_or_else(error)
}

/// Stops all threads of the daemon that listens on `socket`, and sleeps for `time`. They continue when the caller exits.
///
/// # Errors
/// As [`daemon`].
pub fn hold(socket: &Path, time: Duration) -> io::Result<()> {
    let pid = process_ids::peer(&unix_path::connect(socket)?)?.as_raw_nonzero();
    let mut seized = BTreeSet::new();
    // A thread may start another before it is stopped.
    loop {
        let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
        let threads = threads.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let new: Vec<i32> = threads.filter(|id| seized.insert(*id)).collect();
        if new.is_empty() {
            std::thread::sleep(time);
            return Ok(());
        }
        for thread in new {
            match kernel::seize_thread(thread) {
                Err(error) if thread == pid.get() => return Err(error),
                // Any other thread may be exiting.
                _ => {}
            }
        }
    }
}
