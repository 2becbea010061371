//! Starts the processes that serve replicas or forward traffic.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use godwit_guest::guest_process::spawn::spawn_jailed;

const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts `command` with its output in `log`, and in a jail if it has a `user`. Waits until it has created `socket`, has
/// exited or is late; the caller finds out which.
pub(crate) fn start(
    command: &mut Command,
    log: &Path,
    user: Option<u32>,
    socket: &Path,
) -> io::Result<Child> {
    let log = File::options()
        .read(true)
        .create(true)
        .append(true)
        .open(log)?;
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    let mut child = match user {
        Some(user) => spawn_jailed(command.args(["--user", &user.to_string()]))?,
        None => command.spawn()?,
    };
    let deadline = Instant::now() + START_TIMEOUT;
    while !socket.exists() && matches!(child.try_wait(), Ok(None)) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(child)
}
