//! Keeps the last part of a guest's serial output, in the directory of its process.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// The file that the guest process appends to.
pub(super) const NAME: &str = "serial.log";
/// The previous part.
const OLDER: &str = "serial.old.log";
/// The size at which the file is started anew, in bytes.
const MOST: u64 = 16 << 20;

/// Starts the log of the process at `dir` anew if it is long, and keeps the old content as the previous part. So a
/// guest that writes without end does not fill the node's disk. Output that arrives during the change is lost.
///
/// # Errors
/// There is no log, or it could not be shortened.
pub(super) fn bound(dir: &Path) -> io::Result<()> {
    bound_to(dir, MOST)
}

fn bound_to(dir: &Path, most: u64) -> io::Result<()> {
    let path = dir.join(NAME);
    if fs::metadata(&path)?.len() < most {
        return Ok(());
    }
    let older = dir.join(OLDER);
    if fs::copy(&path, &older).is_err() {
        // The disk has no space for both files.
        let _ = fs::remove_file(&older);
    }
    // The guest process appends, so it continues at the new end of the file.
    File::options().write(true).open(path)?.set_len(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_long_log_is_begun_anew_and_the_last_of_it_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (path, older) = (dir.path().join(NAME), dir.path().join(OLDER));
        assert!(bound_to(dir.path(), 8).is_err());
        let mut guest = File::options();
        let mut guest = guest.append(true).create(true).open(&path).unwrap();
        guest.write_all(b"first").unwrap();
        bound_to(dir.path(), 8).unwrap();
        assert!(!older.exists());
        guest.write_all(b" second").unwrap();
        bound_to(dir.path(), 8).unwrap();
        guest.write_all(b"third").unwrap();
        assert_eq!(fs::read(path).unwrap(), b"third");
        assert_eq!(fs::read(older).unwrap(), b"first second");
    }
}
