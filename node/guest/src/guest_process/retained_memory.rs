//! Keeps the memory of a guest that was moved away, so that the guest can move back quickly.
//!
//! ```text
//!  source process                keeper                     godwit receive
//!  guest was moved
//!    |-- starts, memory file --> listens in a directory of
//!   ends                         its user's, under the name
//!                                of the migration
//!                                  <-- HandOver -----------  the guest comes back
//!                                  --- memory file ------->  takes only what differs
//!                                ends, or ends after its time
//! ```
//!
//! The memory is as it was when the guest left. It is given away only once, because the process that takes
//! it writes to it. A host that runs short of memory gets it back at once: no guest that runs may suffer from one that
//! has left.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::MigrationId;
use godwit_proto::process::{REQUEST_LIMITS, Request, Response, VERSIONS};
use godwit_vmm::guest::InheritedResources;

use super::client::Client;
use super::connection::{Connection, ConnectionError, Received};
use super::handover;
use godwit_system::socket::Socket;
use godwit_system::unix_path;
use godwit_system::wait::{self, Watched};

/// How long a client may take to send its request.
const CLIENT_TIME: Duration = Duration::from_secs(10);

/// The socket of the keeper of the memory that `migration` left.
///
/// # Errors
/// The directory cannot be created, or belongs to another user.
pub fn socket_of(migration: MigrationId) -> io::Result<PathBuf> {
    let name = name_of(migration);
    // A process in a jail sees no directory, only the sockets of its own guest's keepers.
    let in_jail = Path::new("/").join(&name);
    match in_jail.exists() {
        true => Ok(in_jail),
        false => Ok(directory()?.join(name)),
    }
}

/// The file name of that socket.
#[must_use]
pub fn name_of(migration: MigrationId) -> String {
    format!("left-by-{migration}.sock")
}

/// The directory of this user's sockets: below `$XDG_RUNTIME_DIR`, else in `/tmp`.
fn directory() -> io::Result<PathBuf> {
    let user = rustix::process::getuid().as_raw();
    let dir = match std::env::var_os("XDG_RUNTIME_DIR") {
        Some(runtime) => Path::new(&runtime).join("godwit"),
        None => PathBuf::from(format!("/tmp/godwit-{user}")),
    };
    match fs::DirBuilder::new().mode(0o700).create(&dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    // Any user can create a directory in /tmp.
    let found = fs::symlink_metadata(&dir)?;
    if !found.is_dir() || found.uid() != user || found.mode() & 0o077 != 0 {
        let text = format!(
            "{} must be a directory that only the current user can access",
            dir.display()
        );
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
    }
    Ok(dir)
}

/// Starts a process that keeps `memory` for `time`, and waits until it is ready.
///
/// # Errors
/// The process cannot be started, or reports why it cannot keep the memory.
pub fn start(memory: &File, migration: MigrationId, time: Duration) -> io::Result<()> {
    let program = fs::read_link("/proc/self/exe")?;
    let arguments: [OsString; 5] = [
        "keep-memory".into(),
        "--left-by".into(),
        migration.to_string().into(),
        "--for-ms".into(),
        time.as_millis().to_string().into(),
    ];
    let mut keeper = Command::new(program);
    keeper
        .args(arguments)
        .stdin(Stdio::from(memory.try_clone()?))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .process_group(0);
    // The keeper is not waited for: it outlives this process.
    let said = keeper.spawn()?.stdout.take();
    let said =
        said.ok_or_else(|| io::Error::other("the memory retention process has no stdout"))?;
    let deadline = Instant::now() + START_TIME;
    if let [false] = wait::ready([Watched::readable(&said)], Some(deadline))? {
        return Err(io::ErrorKind::TimedOut.into());
    }
    // The keeper writes one short line at once.
    let mut line = String::new();
    BufReader::new(said.take(MAX_LINE)).read_line(&mut line)?;
    match line.trim_end() {
        READY => Ok(()),
        "" => Err(io::Error::other(
            "the memory retention process exited immediately",
        )),
        why => Err(io::Error::other(why.to_owned())),
    }
}

/// Whether the keeper of the memory that `migration` left is running.
#[must_use]
pub fn exists(migration: MigrationId) -> bool {
    let connected = socket_of(migration).and_then(|socket| unix_path::connect_at_once(&socket));
    connected.map_or_else(|error| error.kind() == io::ErrorKind::WouldBlock, |_| true)
}

/// Takes the memory that `migration` left, which ends its keeper. `None` if it is not retained here.
#[must_use]
pub fn take(migration: MigrationId) -> Option<InheritedResources> {
    let socket = socket_of(migration).ok()?;
    match Client::connect(&socket).and_then(Client::take_over) {
        Ok((inherited, left_by)) => (left_by == Some(migration)).then_some(inherited),
        Err(error) => {
            tracing::debug!(%error, "the VM's memory is not retained here");
            None
        }
    }
}

/// Checks that this host could retain `bytes` more, without being short of memory.
///
/// # Errors
/// It could not.
pub fn check_capacity(bytes: u64) -> Result<(), CodedError> {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    if !is_short(&meminfo, bytes) {
        return Ok(());
    }
    let mib = bytes >> 20;
    let text =
        format!("a copy of {mib} MiB would leave the target less than a tenth of its memory");
    Err(CodedError::new(ErrorCode::Memory, text))
}

/// The line that a keeper writes when it is ready. Any other line is an error.
const READY: &str = "ready";
/// How long a keeper may take to write it.
const START_TIME: Duration = Duration::from_secs(5);
/// The longest line of a keeper, in bytes.
const MAX_LINE: u64 = 4096;

/// Keeps the memory that is this process's standard input, until a client takes it or `time` is over.
///
/// # Errors
/// The socket cannot be created.
pub fn keep(migration: MigrationId, time: Duration) -> Result<(), CodedError> {
    let failed = |error: io::Error| CodedError::from_error(ErrorCode::Other, &error);
    let deadline = Instant::now() + time;
    let memory = File::from(io::stdin().as_fd().try_clone_to_owned().map_err(failed)?);
    let socket = socket_of(migration).map_err(failed)?;
    let socket = Socket::bind(&socket).map_err(|error| error.coded())?;
    // The process that started this one may be gone.
    let _ = writeln!(io::stdout(), "{READY}");
    loop {
        let watched = [Watched::readable(socket.listener())];
        let look = deadline.min(Instant::now() + LOOK_EVERY);
        let [somebody] = wait::ready(watched, Some(look)).map_err(failed)?;
        if !somebody {
            let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
            if Instant::now() >= deadline || is_short(&meminfo, 0) {
                return Ok(());
            }
            continue;
        }
        let Ok((stream, _)) = socket.listener().accept() else {
            continue;
        };
        match serve(stream, &memory, migration) {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => tracing::info!(%error, "disconnected a client"),
        }
    }
}

/// How often a keeper looks whether its host runs short of memory.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Whether less than a tenth of the host's memory is available, after `more_bytes` are taken.
fn is_short(meminfo: &str, more_bytes: u64) -> bool {
    let kib = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse::<u64>().ok()
    };
    match (kib("MemAvailable:"), kib("MemTotal:")) {
        (Some(available), Some(total)) => available.saturating_sub(more_bytes >> 10) < total / 10,
        _ => false,
    }
}

/// Serves one client; true if it took the memory.
fn serve(
    stream: UnixStream,
    memory: &File,
    migration: MigrationId,
) -> Result<bool, ConnectionError> {
    let mut connection = Connection::new(stream, REQUEST_LIMITS)?;
    let version = connection.receive_hello(VERSIONS)?;
    connection.send_hello(VERSIONS)?;
    let Received::Frame(frame) = connection.receive(None, Some(CLIENT_TIME))? else {
        return Ok(false);
    };
    if Request::from_frame(&frame)? != Request::HandOver {
        let text = "the VM was migrated away; this process only retains its memory for a migration back to this host";
        let refusal = Response::Error(CodedError::new(ErrorCode::WrongState, text));
        connection.send(&refusal.to_frame(version)?)?;
        return Ok(false);
    }
    let answer = Response::HandedOver {
        taps: Vec::new(),
        left_by: Some(migration),
    };
    connection.send(&answer.to_frame(version)?)?;
    let (stream, _) = connection.into_stream();
    handover::send(&stream, [memory].into_iter())?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_host_is_short_of_memory_when_less_than_a_tenth_is_available() {
        let host = |available: u64| format!("MemTotal: 1000 kB\nMemAvailable: {available} kB\n");
        assert!(is_short(&host(99), 0));
        assert!(!is_short(&host(100), 0));
        assert!(is_short(&host(199), 100 << 10));
        assert!(!is_short("", 0), "nothing is known");
    }

    #[test]
    fn kept_memory_is_given_to_whoever_asks_for_it_and_to_nobody_else() {
        let left_by = MigrationId::from_bytes([9; 16]);
        let mut memory = tempfile::tempfile().unwrap();
        memory.write_all(b"as it was").unwrap();
        let serve_one = |memory: &File| {
            let (client, keeper) = UnixStream::pair().unwrap();
            let memory = memory.try_clone().unwrap();
            let serving = thread::spawn(move || serve(keeper, &memory, left_by));
            (Client::over(client).unwrap(), serving)
        };
        let (mut client, serving) = serve_one(&memory);
        assert!(client.stats().is_err());
        assert!(!serving.join().unwrap().unwrap());

        let (client, serving) = serve_one(&memory);
        let (inherited, found) = client.take_over().unwrap();
        assert!(serving.join().unwrap().unwrap());
        assert_eq!(found, Some(left_by));
        assert_eq!(inherited.memory.metadata().unwrap().len(), 9);
        assert!(inherited.taps.is_none());
    }
}
