//! Keeps the last part of a guest's serial output, in the directory of its process, and reads it for the API.
//!
//! The jailed process can put anything in that directory, so no link is followed, and only regular files are used.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use godwit_proto::api::SerialLog;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId};
use rustix::fs::{Mode, OFlags};

use super::{Guests, ProcessKey};

/// The file that the guest process appends to.
pub(super) const NAME: &str = "serial.log";
/// The previous part.
const OLDER: &str = "serial.old.log";
/// The size at which the file is started again, in bytes.
const MOST: u64 = 16 << 20;
/// The most output in one response. As JSON it is up to six times as long, which still fits in a peer's message.
const MAX_PART_BYTES: u64 = 256 << 10;

impl Guests {
    /// A VM's serial output `after` the epoch and the offset of an earlier part, or else the end of it.
    ///
    /// # Errors
    /// The VM has no process on this node, or its log cannot be read.
    pub(crate) fn serial_log(
        &self,
        guest: GuestId,
        after: Option<(Epoch, u64)>,
    ) -> Result<SerialLog, CodedError> {
        let dir = self.process_of(guest)?;
        // The epoch of the directory, because a process that is revived under a later one keeps its log.
        let epoch = ProcessKey::parse(&dir).map_or(0, |key| key.1.get());
        let from = after.map(|(of, offset)| if of.get() == epoch { offset } else { 0 });
        let (bytes, offset) = match read(&dir, from, MAX_PART_BYTES) {
            Ok(part) => part,
            // The process has yet to create it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => (Vec::new(), 0),
            Err(error) => {
                let text = format!("cannot read the VM's serial log: {error}");
                return Err(CodedError::new(ErrorCode::Console, text)
                    .with_fix(format!("check {} on its node", dir.join(NAME).display())));
            }
        };
        Ok(SerialLog {
            text: String::from_utf8_lossy(&bytes).into_owned(),
            epoch,
            offset,
            ended: None,
        })
    }
}

/// The end of the log of the process at `dir`, and the offset after it.
pub(super) fn tail(dir: &Path) -> Option<(String, u64)> {
    let (bytes, offset) = read(dir, None, MAX_PART_BYTES).ok()?;
    Some((String::from_utf8_lossy(&bytes).into_owned(), offset))
}

/// Starts the log of the process at `dir` again if it is long, and keeps the old content as the previous part. So a
/// guest that writes without end does not fill the node's disk. Output that arrives during the change is lost.
///
/// # Errors
/// There is no log, or it could not be shortened.
pub(super) fn bound(dir: &Path) -> io::Result<()> {
    bound_to(dir, MOST)
}

fn bound_to(dir: &Path, most: u64) -> io::Result<()> {
    let path = dir.join(NAME);
    if fs::symlink_metadata(&path)?.len() < most {
        return Ok(());
    }
    let (log, length) = open(&path, OFlags::RDWR)?;
    let older = dir.join(OLDER);
    let _ = fs::remove_file(&older);
    let copy = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&older);
    // The limit is for a process that has made the file huge and sparse.
    let mut content = (&log).take(length.min(most.saturating_mul(4)));
    if copy
        .and_then(|mut copy| io::copy(&mut content, &mut copy))
        .is_err()
    {
        // The disk has no space for both files.
        let _ = fs::remove_file(&older);
    }
    // The guest process appends, so it continues at the new end of the file.
    log.set_len(0)
}

/// At most `most` bytes `from` an offset or from the end, and the offset after them.
fn read(dir: &Path, from: Option<u64>, most: u64) -> io::Result<(Vec<u8>, u64)> {
    let (log, length) = open(&dir.join(NAME), OFlags::RDONLY)?;
    let older = || open(&dir.join(OLDER), OFlags::RDONLY).ok();
    match from {
        Some(offset) if offset <= length => part(&log, offset, most),
        // The log has been started again, so what the reader has missed is in the previous part.
        Some(offset) => {
            let missed = older().and_then(|(older, _)| part(&older, offset, most).ok());
            match missed.filter(|(bytes, _)| !bytes.is_empty()) {
                Some(missed) => Ok(missed),
                None => part(&log, 0, most),
            }
        }
        None => {
            let (bytes, offset) = part(&log, length.saturating_sub(most), most)?;
            let room = most.saturating_sub(length);
            let before = older()
                .and_then(|(older, length)| part(&older, length.saturating_sub(room), room).ok());
            let before = before.map(|(bytes, _)| bytes).unwrap_or_default();
            Ok(([before, bytes].concat(), offset))
        }
    }
}

/// Leaves an incomplete last character for the next part.
fn part(file: &File, offset: u64, most: u64) -> io::Result<(Vec<u8>, u64)> {
    let mut bytes = vec![0; most as usize];
    let count = file.read_at(&mut bytes, offset)?;
    bytes.truncate(count);
    let last = bytes.utf8_chunks().last().map(|chunk| chunk.invalid());
    let is_incomplete =
        |last: &&[u8]| std::str::from_utf8(last).is_err_and(|error| error.error_len().is_none());
    let count = count - last.filter(is_incomplete).map_or(0, <[u8]>::len);
    bytes.truncate(count);
    Ok((bytes, offset + count as u64))
}

/// A regular file and its length. Without `NONBLOCK`, opening a pipe would wait for its other end.
fn open(path: &Path, access: OFlags) -> io::Result<(File, u64)> {
    let flags = access | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let metadata = file.metadata()?;
    match metadata.is_file() {
        true => Ok((file, metadata.len())),
        false => Err(io::Error::other("it is not a regular file")),
    }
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

    #[test]
    fn a_reader_continues_through_a_rotation_and_gets_whole_characters() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(OLDER), "0123456789").unwrap();
        fs::write(dir.path().join(NAME), "abcé").unwrap();
        for (from, most, text, offset) in [
            (Some(7), 4, "789", 10),
            (Some(10), 4, "abc", 3),
            (Some(3), 4, "é", 5),
            (Some(5), 4, "", 5),
            (Some(u64::MAX), 8, "abcé", 5),
            (None, 3, "cé", 5),
            (None, 7, "89abcé", 5),
        ] {
            let found = read(dir.path(), from, most).unwrap();
            assert_eq!(found, (text.as_bytes().to_vec(), offset), "{from:?}");
        }
    }

    #[test]
    fn a_link_or_a_pipe_in_the_place_of_a_log_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let [path, older, other] = [NAME, OLDER, "other"].map(|name| dir.path().join(name));
        fs::write(&other, "not a log").unwrap();
        std::os::unix::fs::symlink(&other, &path).unwrap();
        assert!(read(dir.path(), None, 8).is_err() && bound_to(dir.path(), 1).is_err());

        fs::rename(&path, &older).unwrap();
        fs::write(&path, "log").unwrap();
        assert_eq!(read(dir.path(), None, 8).unwrap().0, b"log");
        bound_to(dir.path(), 1).unwrap();
        assert_eq!(fs::read(&other).unwrap(), b"not a log");

        fs::remove_file(&path).unwrap();
        let pipe = rustix::fs::FileType::Fifo;
        rustix::fs::mknodat(rustix::fs::CWD, &path, pipe, Mode::RUSR, 0).unwrap();
        assert!(read(dir.path(), None, 8).is_err());
    }
}
