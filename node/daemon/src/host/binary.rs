//! Tells whether the binary has been replaced since a process was started from it.
//!
//! Version numbers cannot: they stay the same between builds.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The file in a process's directory that names its binary. Releases `0126b1b` and `249b1025` did not write it.
const FILE: &str = "binary";

/// Identifies the file at `path` until it is replaced or modified.
pub(crate) fn identity(path: &Path) -> io::Result<String> {
    let file = fs::metadata(path)?;
    Ok(format!(
        "{} {} {}.{}",
        file.ino(),
        file.size(),
        file.mtime(),
        file.mtime_nsec()
    ))
}

/// Records that the process in `dir` is about to start from `program`.
pub(crate) fn record(dir: &Path, program: &Path) -> io::Result<()> {
    fs::write(dir.join(FILE), identity(program)?)
}

/// The identity of the binary of the process in `dir`. `None` if one of those releases has started it.
pub(crate) fn recorded(dir: &Path) -> Option<String> {
    fs::read_to_string(dir.join(FILE)).ok()
}

/// Whether the process in `dir` is known to run another binary than `installed`.
pub(crate) fn differs(dir: &Path, installed: &str) -> bool {
    match fs::read_to_string(dir.join(FILE)) {
        Ok(own) => own != installed,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Whether this daemon runs another binary than the one at `program`, or there is none.
pub(crate) fn is_daemon_outdated(program: &Path) -> bool {
    identity(Path::new("/proc/self/exe")).is_ok_and(|own| identity(program).ok() != Some(own))
}
