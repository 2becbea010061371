//! Serves the disks of one backup to a jailed file system reader, which never has the repository's key (BAK-37).
//!
//! The reader's standard input is a socket. It receives a `FileSearch` as a line of JSON. Then it sends requests of three
//! little-endian `u64`s (disk, offset, length), and receives the bytes. Its standard output goes to the daemon.

use std::io::{self, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use godwit_backup::{Id, RandomAccess, Reader, Repository};
use godwit_proto::api::{Failure, FileRecord, FileSearch};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;

use super::Daemon;
use crate::jobs::protocol::JobError;

/// Instead of a disk, this announces the reader's result: an `Option` of a `Failure`, in JSON.
pub const FINISHED: u64 = u64::MAX;
/// What works for every file system.
pub const RESTORE_INSTEAD: &str = "read the disk in a VM with `godwit backup attach`, or run `godwit backup restore VM --name NEW --isolated`";
const MAX_RESULT_BYTES: u64 = 256 << 10;

pub(super) fn run(
    daemon: &Daemon,
    repository: &Repository,
    backup: Id,
    mut search: FileSearch,
) -> Result<Option<Failure>, JobError> {
    let reader = Reader::open(repository, backup)?;
    if search.query.lost {
        for disk in &search.disks {
            let lost =
                reader.restore_intact(reader.file(&disk.file)?, &|_, _| daemon.check(), &|_| {})?;
            for range in &lost {
                let record = json!(FileRecord::Lost(lost_range(&disk.file, range))).to_string();
                let head = [
                    &FileRecord::OFFSET.to_le_bytes()[..],
                    &(record.len() as u32).to_le_bytes(),
                ];
                io::stdout().write_all(&[&head.concat(), record.as_bytes()].concat())?;
            }
            search.lost.push(lost);
        }
        io::stdout().flush()?;
    }
    search_in(daemon, &reader, search, Stdio::inherit())
}

/// A range of the disk with this file, for the user.
pub(super) fn lost_range(file: &str, range: &std::ops::Range<u64>) -> String {
    format!(
        "bytes {} to {} of {}",
        range.start,
        range.end - 1,
        file.trim_end_matches(".raw")
    )
}

/// Runs the jailed reader, which writes to `output`.
pub(super) fn search_in(
    daemon: &Daemon,
    reader: &Reader,
    mut search: FileSearch,
    output: Stdio,
) -> Result<Option<Failure>, JobError> {
    for disk in &mut search.disks {
        disk.size_bytes = reader.file(&disk.file)?.size_bytes;
    }
    let names = Vec::from_iter(search.disks.iter().map(|disk| disk.file.as_str()));
    let mut disks = RandomAccess::new(reader, &names)?;
    let (socket, other) = UnixStream::pair()?;
    let mut child = Command::new("/proc/self/exe")
        .args(["look-at-disk", "--backup"])
        // The environment may have S3 credentials.
        .env_clear()
        .env("TMPDIR", std::env::temp_dir())
        .stdin(OwnedFd::from(other))
        .stdout(output)
        .stderr(Stdio::null())
        .spawn()?;
    let served = serve(daemon, &socket, &search, &mut disks);
    // It has usually exited.
    let _ = child.kill();
    let status = child.wait()?;
    served.unwrap_or_else(|_| {
        let text = format!("the file system reader has crashed or reached its limits ({status})");
        Ok(Some(Failure::from(
            &CodedError::new(ErrorCode::Other, text).with_fix(RESTORE_INSTEAD),
        )))
    })
}

/// The outer error is the socket's, and the inner one the repository's.
fn serve(
    daemon: &Daemon,
    mut socket: &UnixStream,
    search: &FileSearch,
    disks: &mut RandomAccess<'_>,
) -> io::Result<Result<Option<Failure>, JobError>> {
    socket.write_all(format!("{}\n", json!(search)).as_bytes())?;
    let mut requests = BufReader::new(socket);
    loop {
        let mut number = || {
            let mut bytes = [0; 8];
            requests
                .read_exact(&mut bytes)
                .map(|()| u64::from_le_bytes(bytes))
        };
        let disk = number()?;
        if disk == FINISHED {
            return Ok(Ok(serde_json::from_reader(
                requests.take(MAX_RESULT_BYTES),
            )?));
        }
        let (mut offset, mut left) = (number()?, number()? as usize);
        while left > 0 {
            daemon.check()?;
            let bytes = match disks.read(disk as usize, offset) {
                Ok(bytes) => &bytes[..bytes.len().min(left)],
                Err(error) => return Ok(Err(error.into())),
            };
            socket.write_all(bytes)?;
            offset += bytes.len() as u64;
            left -= bytes.len();
        }
    }
}
