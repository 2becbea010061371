//! Records the new epoch of a guest process that was revived. The process's directory is named after its first
//! epoch.
//!
//! The record is written before the process gets the new epoch. Without it, a restarted daemon would consider the
//! epoch of the guest outdated until the process has answered, and would destroy the guest.

use std::fs;
use std::io;
use std::path::Path;

use godwit_proto::id::Epoch;

const FILE: &str = "epoch";

/// Records that the process in `dir` continues under `epoch`. The record survives the daemon. It need not survive a
/// power loss, which ends the process as well.
pub(super) fn write(dir: &Path, epoch: Epoch) -> io::Result<()> {
    let partial = dir.join("epoch.partial");
    fs::write(&partial, epoch.to_string())?;
    fs::rename(partial, dir.join(FILE))
}

/// Reads the epoch under which the process in `dir` continues, if it was revived.
///
/// # Errors
/// The record cannot be read, or is not an epoch.
pub(super) fn read(dir: &Path) -> io::Result<Option<Epoch>> {
    let text = match fs::read_to_string(dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let epoch = text.parse().map_err(io::Error::other)?;
    Ok(Some(Epoch::new(epoch)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_epoch_is_read_and_nothing_else_is_taken_for_one() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        write(dir.path(), Epoch::new(7)).unwrap();
        write(dir.path(), Epoch::new(12)).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(Epoch::new(12)));
        fs::write(dir.path().join(FILE), "twelve").unwrap();
        assert!(read(dir.path()).is_err());
    }
}
