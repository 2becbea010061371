//! The Unix socket of a daemon or a guest process. Only its user can open it, and can do so as soon as its file
//! exists. It replaces a socket that no process listens on, and is removed at the end.

use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use rustix::fs::Mode;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use crate::unix_path::{self, ShortPath};

/// How long to wait for another process that creates a socket in the same directory.
const BIND_TURN: Duration = Duration::from_secs(5);
/// The most connections that wait to be accepted, unless [`Socket::bind_with_backlog`] says otherwise.
const BACKLOG: i32 = 16;
/// How many bytes of a socket's name its first name has at most, so that it fits into an address in any directory.
const NAME_START: usize = 64;

/// Why a socket cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// The file name is too long for a socket address, even without its directory.
    #[error("socket name {path:?} is too long")]
    TooLong {
        /// The path.
        path: PathBuf,
    },
    /// Another process listens on the socket.
    #[error("another process is listening on socket {path:?}")]
    Taken {
        /// The path.
        path: PathBuf,
    },
    /// Another kind of file has the name.
    #[error("{path:?} exists and is not a socket")]
    NotASocket {
        /// The path.
        path: PathBuf,
    },
    /// The kernel refused.
    #[error("cannot listen on socket {path:?}")]
    Listen {
        /// The path.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
}

impl SocketError {
    /// The error as reported to users.
    #[must_use]
    pub fn coded(&self) -> CodedError {
        CodedError::from_error(ErrorCode::Other, self).with_fix(match self {
            Self::TooLong { .. } => "use a shorter name",
            Self::Taken { .. } => "use another path, or stop that process",
            Self::NotASocket { .. } => "use another path, or remove the file",
            Self::Listen { .. } => "check that the directory exists and has the right permissions",
        })
    }
}

/// A listening socket. Its file is removed when this is dropped.
#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
    /// Device and inode, to recognise a file that another process has put in its place.
    identity: (u64, u64),
}

impl Socket {
    /// Listens at `path`, for this user only. Replaces a socket that no process listens on.
    ///
    /// # Errors
    /// [`SocketError`]; nothing was created then.
    pub fn bind(path: &Path) -> Result<Self, SocketError> {
        Self::bind_with_backlog(path, BACKLOG)
    }

    /// As [`Socket::bind`], with room for `backlog` connections that wait to be accepted.
    ///
    /// # Errors
    /// [`SocketError`]; nothing was created then.
    pub fn bind_with_backlog(path: &Path, backlog: i32) -> Result<Self, SocketError> {
        let failed = |source: io::Error| SocketError::Listen {
            path: path.into(),
            source,
        };
        // Clients must be able to address the socket by its own name.
        address_of(path)?;
        // A bound socket refuses connections until it listens, so it gets its name only then.
        let first_path = first_path_of(path);
        let (address, _valid) = address_of(&first_path)?;
        // Two processes that find the same stale socket must not remove each other's new one.
        let _turn = take_turn(path).map_err(failed)?;
        remove_stale(path)?;
        remove_stale(&first_path)?;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)
            .map_err(|error| failed(error.into()))?;
        // The kernel gives the file the mode of the unbound socket, so it is never open to others.
        rustix::fs::fchmod(&socket, Mode::RUSR | Mode::WUSR)
            .and_then(|()| rustix::net::bind(&socket, &address))
            .map_err(|error| failed(error.into()))?;
        let identity = fs::symlink_metadata(&first_path).map_err(failed)?;
        let mut socket = Self {
            listener: socket.into(),
            path: first_path,
            identity: (identity.dev(), identity.ino()),
        };
        rustix::net::listen(&socket.listener, backlog).map_err(|error| failed(error.into()))?;
        fs::rename(&socket.path, path).map_err(failed)?;
        socket.path = path.into();
        Ok(socket)
    }

    /// Takes over a socket that this process has bound to `path` earlier. `None` if its file is gone.
    #[must_use]
    pub fn adopt(listener: UnixListener, path: &Path) -> Option<Self> {
        let file = fs::symlink_metadata(path)
            .ok()
            .filter(|file| file.file_type().is_socket())?;
        Some(Self {
            listener,
            path: path.into(),
            identity: (file.dev(), file.ino()),
        })
    }

    /// The socket itself, which is non-blocking.
    #[must_use]
    pub fn listener(&self) -> &UnixListener {
        &self.listener
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let ours = fs::symlink_metadata(&self.path)
            .is_ok_and(|found| (found.dev(), found.ino()) == self.identity);
        if ours && let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove the socket");
        }
    }
}

/// The address of the socket at `path`. It is valid as long as the short path exists.
fn address_of(path: &Path) -> Result<(SocketAddrUnix, ShortPath), SocketError> {
    let too_long = || SocketError::TooLong { path: path.into() };
    let short = ShortPath::of(path).map_err(|source| match source.kind() {
        ErrorKind::InvalidFilename => too_long(),
        _ => SocketError::Listen {
            path: path.into(),
            source,
        },
    })?;
    let address = SocketAddrUnix::new(short.as_path()).map_err(|_| too_long())?;
    Ok((address, short))
}

/// Where the socket of `path` is until it listens. `ss` keeps showing this path, so it starts with the socket's name.
fn first_path_of(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let name = [&name[..name.len().min(NAME_START)], b".bound"].concat();
    path.with_file_name(OsStr::from_bytes(&name))
}

/// Locks the directory of `path` until the result is dropped.
fn take_turn(path: &Path) -> io::Result<File> {
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let directory = File::open(directory)?;
    let deadline = Instant::now() + BIND_TURN;
    loop {
        match directory.try_lock() {
            Ok(()) => return Ok(directory),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if Instant::now() >= deadline => {
                return Err(ErrorKind::TimedOut.into());
            }
            Err(TryLockError::WouldBlock) => thread::sleep(Duration::from_millis(2)),
        }
    }
}

fn remove_stale(path: &Path) -> Result<(), SocketError> {
    let failed = |source| SocketError::Listen {
        path: path.into(),
        source,
    };
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
        Ok(found) if !found.file_type().is_socket() => {
            return Err(SocketError::NotASocket { path: path.into() });
        }
        Ok(_) => {}
    }
    match unix_path::connect(path) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            fs::remove_file(path).map_err(failed)
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() != ErrorKind::WouldBlock => Err(failed(error)),
        // A process accepted the connection, or its backlog is full.
        _ => Err(SocketError::Taken { path: path.into() }),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
    use rustix::fs::{CWD, FileType, mknodat};
    use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

    use super::*;
    use crate::wait::{self, Watched};

    #[test]
    fn a_socket_is_for_its_owner_and_goes_with_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("guest.sock");
        let socket = Socket::bind(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        UnixStream::connect(&path).unwrap();
        drop(socket);
        assert!(!path.exists());
    }

    #[test]
    fn a_socket_listens_as_soon_as_its_file_exists() {
        // On one processor, the thread that a new file wakes interrupts the one that creates the file.
        let mut one = CpuSet::new();
        one.set(sched_getcpu());
        sched_setaffinity(None, &one).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("guest.sock");
        for _ in 0..20 {
            let changes = inotify::init(CreateFlags::CLOEXEC).unwrap();
            let appears = WatchFlags::CREATE | WatchFlags::MOVED_TO;
            inotify::add_watch(&changes, dir.path(), appears).unwrap();
            thread::scope(|scope| {
                let binding = scope.spawn(|| {
                    rustix::process::nice(19).unwrap();
                    Socket::bind(&path).unwrap()
                });
                let deadline = Some(Instant::now() + Duration::from_secs(60));
                while !path.exists() {
                    let changed = wait::ready([Watched::readable(&changes)], deadline);
                    assert_eq!(changed.unwrap(), [true], "the file does not appear");
                    rustix::io::read(&changes, &mut [0; 1024]).unwrap();
                }
                UnixStream::connect(&path).unwrap();
                drop(binding.join().unwrap());
            });
        }
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }

    #[test]
    fn a_socket_that_somebody_listens_on_is_not_taken() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("guest.sock");
        let _first = Socket::bind(&path).unwrap();
        let error = Socket::bind(&path).unwrap_err();
        assert!(matches!(error, SocketError::Taken { .. }), "{error}");
        UnixStream::connect(&path).unwrap();
    }

    #[test]
    fn a_stale_socket_is_replaced_and_its_successor_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("guest.sock");
        // The second is left by a process that is killed before it listens.
        for stale in [path.clone(), first_path_of(&path)] {
            mknodat(CWD, stale, FileType::Socket, Mode::RWXU, 0).unwrap();
        }
        let first = Socket::bind(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let second = Socket::bind(&path).unwrap();
        drop(first);
        UnixStream::connect(&path).unwrap();
        drop(second);
        assert!(!path.exists());
    }

    #[test]
    fn what_is_not_a_socket_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notes");
        fs::write(&path, "mine").unwrap();
        let error = Socket::bind(&path).unwrap_err();
        assert!(matches!(error, SocketError::NotASocket { .. }), "{error}");
        assert_eq!(fs::read(&path).unwrap(), b"mine");
        let long = dir.path().join("x".repeat(200));
        let error = Socket::bind(&long).unwrap_err();
        assert!(matches!(error, SocketError::TooLong { .. }), "{error}");
        let deep = dir.path().join("d".repeat(200));
        fs::create_dir(&deep).unwrap();
        let path = deep.join("guest.sock");
        let socket = Socket::bind(&path).unwrap();
        unix_path::connect(&path).unwrap();
        drop(socket);
        assert!(!path.exists());
        let nowhere = dir.path().join("no/such/dir");
        let error = Socket::bind(&nowhere).unwrap_err();
        assert!(matches!(error, SocketError::Listen { .. }), "{error}");
    }
}
