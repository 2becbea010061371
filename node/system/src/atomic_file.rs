//! Replaces a small file atomically and durably.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};

use rustix::fs::{AtFlags, Mode, OFlags, openat, renameat, unlinkat};
use rustix::rand::{GetRandomFlags, getrandom};

/// Replaces the file `name` in `directory`, and returns when the new file is on disk. Follows no symlinks.
///
/// # Errors
/// The file cannot be written. The old one remains.
pub fn replace_in(directory: &File, name: &OsStr, bytes: &[u8]) -> io::Result<()> {
    // A random name: no user can have placed a symlink there.
    let mut random = [0; 8];
    getrandom(&mut random, GetRandomFlags::empty())?;
    let random = u64::from_be_bytes(random);
    let partial = format!(".{}.{random:016x}.partial", name.to_string_lossy());
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mode = Mode::from_raw_mode(0o644);
    let mut file = File::from(openat(directory, &partial, flags, mode)?);
    let written = file
        .write_all(bytes)
        .and_then(|()| file.sync_all())
        .and_then(|()| Ok(renameat(directory, &partial, directory, name)?));
    if written.is_err() {
        // The error that stopped the write may also stop this.
        let _ = unlinkat(directory, &partial, AtFlags::empty());
    }
    written?;
    directory.sync_all()
}
