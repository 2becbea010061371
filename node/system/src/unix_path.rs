//! Unix sockets at paths of any length.
//!
//! A socket address holds a path of at most 107 bytes (`sun_path` of unix(7)). A longer path is addressed
//! through a descriptor of its directory.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// The longest path that fits into a socket address, in bytes.
const FITS: usize = 107;

/// A path that fits into a socket address. It is valid as long as this value exists.
#[derive(Debug)]
pub struct ShortPath {
    path: PathBuf,
    _directory: Option<File>,
}

impl ShortPath {
    /// Returns a short path to the socket at `path`.
    ///
    /// # Errors
    /// `InvalidFilename` when the socket's own name is too long, or the error from opening its directory.
    pub fn of(path: &Path) -> io::Result<Self> {
        if path.as_os_str().len() <= FITS {
            return Ok(Self {
                path: path.into(),
                _directory: None,
            });
        }
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::ErrorKind::InvalidFilename.into());
        };
        let directory = File::options()
            .read(true)
            .custom_flags(libc::O_PATH | libc::O_DIRECTORY)
            .open(directory)?;
        let path = Path::new("/proc/self/fd")
            .join(directory.as_raw_fd().to_string())
            .join(name);
        match path.as_os_str().len() <= FITS {
            true => Ok(Self {
                path,
                _directory: Some(directory),
            }),
            false => Err(io::ErrorKind::InvalidFilename.into()),
        }
    }

    /// The path.
    #[must_use]
    pub fn as_path(&self) -> &Path {
        &self.path
    }
}

/// Connects to the socket at `path`.
///
/// # Errors
/// As [`ShortPath::of`], or the error from connecting.
pub fn connect(path: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(ShortPath::of(path)?.as_path())
}

/// As [`connect`], but does not wait for a listener that accepts no connections. The stream is non-blocking.
///
/// # Errors
/// As [`connect`]; `WouldBlock` if the listener's queue is full.
pub fn connect_at_once(path: &Path) -> io::Result<UnixStream> {
    let short = ShortPath::of(path)?;
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(short.as_path())?)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_fits_stays_and_a_longer_one_leads_to_the_same_file() {
        let dir = tempfile::tempdir().unwrap();
        let near = dir.path().join("a.sock");
        assert_eq!(ShortPath::of(&near).unwrap().as_path(), near);
        let deep = dir.path().join("d".repeat(100)).join("e".repeat(100));
        std::fs::create_dir_all(&deep).unwrap();
        let far = deep.join("a.sock");
        std::fs::write(&far, "here").unwrap();
        let short = ShortPath::of(&far).unwrap();
        assert_eq!(std::fs::read(short.as_path()).unwrap(), b"here");
        let long = ShortPath::of(&deep.join("x".repeat(100))).unwrap_err();
        assert_eq!(long.kind(), io::ErrorKind::InvalidFilename);
        let nowhere = ShortPath::of(&deep.join("none/a.sock")).unwrap_err();
        assert_eq!(nowhere.kind(), io::ErrorKind::NotFound);
    }
}
