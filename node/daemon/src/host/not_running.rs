//! Keeps the reason why no daemon answers at a socket in a file beside the socket, where every command finds it.

use std::fs;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use godwit_proto::api::Failure;
use godwit_proto::codes::{CodedError, ErrorCode};
use rustix::fs::OFlags;

use crate::vms::ledger::replace;

/// The size limit of the file, in bytes.
const MAX_BYTES: u64 = 64 << 10;

fn file_of(socket: &Path) -> PathBuf {
    let socket = std::path::absolute(socket).unwrap_or_else(|_| socket.to_owned());
    let mut path = socket.into_os_string();
    path.push(".error");
    path.into()
}

/// Records why the daemon of `socket` does not run.
pub fn note(socket: &Path, error: &CodedError) {
    let noted = crate::listeners::create_directory_of(socket).and_then(|()| {
        let text = serde_json::to_vec(&Failure::from(error));
        let text = text.expect("a failure has no maps");
        replace(&file_of(socket), &text)
            .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
    });
    if let Err(error) = noted {
        tracing::debug!(%error, "cannot record beside the socket why this daemon does not run");
    }
}

/// Removes the recorded reason, because the daemon of `socket` runs or was stopped on request.
pub fn forget(socket: &Path) {
    // There is a file only if the daemon could not run.
    let _ = fs::remove_file(file_of(socket));
}

/// Returns the recorded reason why the daemon of `socket` does not run.
#[must_use]
pub fn reason(socket: &Path) -> Option<CodedError> {
    let mut text = Vec::new();
    // In a directory for all users, another user may have put a pipe there.
    let flags = OFlags::NONBLOCK | OFlags::NOFOLLOW;
    let mut how = fs::OpenOptions::new();
    let how = how.read(true).custom_flags(flags.bits() as i32);
    let file = how.open(file_of(socket)).ok()?;
    file.take(MAX_BYTES).read_to_end(&mut text).ok()?;
    let failure: Failure = serde_json::from_slice(&text).ok()?;
    Some(failure.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn why_no_daemon_runs_is_known_until_one_does() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("run/godwit.sock");
        assert_eq!(reason(&socket), None);
        let error =
            CodedError::new(ErrorCode::KvmUnavailable, "there is no /dev/kvm").with_fix("load kvm");
        note(&socket, &error);
        assert_eq!(reason(&socket), Some(error));
        forget(&socket);
        assert_eq!(reason(&socket), None);
    }
}
