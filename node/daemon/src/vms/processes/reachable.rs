//! Checks at the daemon's start that it can take over every guest process that an earlier daemon left.
//!
//! A supervisor that cannot take over its process reports the guest as ended, and the cluster starts the guest again.
//! That is only right if the process is dead.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::{process_ids, unix_path};

use super::ProcessKey;

/// Checks the guest processes that have a directory in `dir`.
///
/// # Errors
/// A process may be alive, and this daemon cannot identify it.
pub(crate) fn check(dir: &Path) -> Result<(), CodedError> {
    // `Guests::open` reports a directory that cannot be read.
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| ProcessKey::parse(path).is_some())
        .try_for_each(|path| check_process(&path.join("guest.sock")))
}

fn check_process(socket: &Path) -> Result<(), CodedError> {
    let refusal = |error: io::Error| {
        let socket = socket.display();
        let text = format!("cannot adopt the VM process at {socket}: {error}");
        CodedError::new(ErrorCode::Other, text)
    };
    let stream = match unix_path::connect_at_once(socket) {
        Ok(stream) => stream,
        Err(error) => {
            return match error.kind() {
                // The process is dead.
                ErrorKind::NotFound | ErrorKind::ConnectionRefused => Ok(()),
                // The process hangs. Its supervisor waits for it, and the other guests need their daemon.
                ErrorKind::WouldBlock => Ok(()),
                _ => Err(refusal(error)
                    .with_fix("start the daemon as the user that ran it before, or as root")),
            };
        }
    };
    process_ids::peer(&stream).map(drop).map_err(|error| {
        refusal(error).with_fix(
            "start the daemon in the same PID namespace as its VMs, or first stop each VM with `godwit vmm-ctl \
             --socket SOCKET stop`",
        )
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;
    use std::path::PathBuf;

    use godwit_proto::id::{Epoch, GuestId};
    use godwit_system::socket::Socket;

    use super::*;

    /// Creates the directory of a guest process, and returns the path of its socket.
    fn socket_in(dir: &Path, epoch: u64) -> PathBuf {
        let key = ProcessKey(GuestId::from_bytes([3; 16]), Epoch::new(epoch));
        let dir = dir.join(key.name());
        fs::create_dir(&dir).unwrap();
        dir.join("guest.sock")
    }

    #[test]
    fn processes_that_live_are_dead_or_hang_do_not_keep_the_daemon_from_starting() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let _lives = Socket::bind(&socket_in(dir, 1)).unwrap();
        let _never_listened = socket_in(dir, 2);
        drop(UnixListener::bind(socket_in(dir, 3)).unwrap());
        let hangs = socket_in(dir, 4);
        let _hangs = Socket::bind_with_backlog(&hangs, 1).unwrap();
        let refused = (0..10).find_map(|_| unix_path::connect_at_once(&hangs).err());
        assert_eq!(refused.unwrap().kind(), ErrorKind::WouldBlock);
        assert_eq!(check(dir), Ok(()));
        assert_eq!(check(&dir.join("first start")), Ok(()));
    }

    #[test]
    fn a_socket_that_cannot_be_opened_is_not_taken_for_a_dead_process() {
        let dir = tempfile::tempdir().unwrap();
        let socket = socket_in(dir.path(), 1);
        // Root is refused no permission, but a loop of links.
        symlink(&socket, &socket).unwrap();
        let error = check(dir.path()).unwrap_err().to_string();
        assert!(error.contains(socket.to_str().unwrap()), "{error}");
    }
}
