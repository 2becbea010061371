//! Reads the disks of a running VM as they were at one moment, over a connection to its process (PROC-30).
//!
//! After [`Request::Capture`], each request has 18 bytes: the operation, the index of the disk, and two little-endian
//! numbers. Each response has a kind and such a number, which for data and errors is the length of what follows.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use godwit_proto::api::Consistency;
use godwit_proto::process::{Request, Response};
use godwit_system::wait::{self, Watched};
use godwit_vmm::guest::PointInTime;
use serde::{Deserialize, Serialize};

use super::changes::{Changes, DiskRecord};
use super::client::{Client, ClientError};
use super::connection::ConnectionError;
use super::handover::with_limits;

const READ: u8 = 1;
const SKIP: u8 = 2;
const CHANGES: u8 = 3;
const SAVED: u8 = 4;

const DATA: u8 = 1;
const NUMBER: u8 = 2;
const FAILED: u8 = 3;

const MAX_READ_BYTES: u64 = 4 << 20;
/// Bounds the memory that a process can make its client use.
const MAX_SAVED_RANGES: usize = 1 << 23;
/// How long either end may take for a message, which includes reading the disk.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(300);

/// What a process has captured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Captured {
    /// The number of this capture in the process.
    pub number: u32,
    /// The disks.
    pub disks: Vec<CapturedDisk>,
    /// How long the VM was paused.
    pub pause_us: u64,
    /// How consistent the disks are.
    pub consistency: Consistency,
    /// Why the file systems were not frozen.
    pub unfrozen: Option<String>,
    /// Whether the guest has not confirmed that they are thawed again.
    pub may_be_frozen: bool,
    /// Whether the process supports [`CaptureReader::saved`]. One of format version 3 does not.
    #[serde(default)]
    pub lists_saved: bool,
}

/// A disk of a [`Captured`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapturedDisk {
    /// Its ID.
    pub id: String,
    /// Its size.
    pub size_bytes: u64,
    /// The inode of the file that the process has open.
    pub inode: Option<u64>,
}

/// Serves reads until the client leaves or the VM has `ended`.
pub(super) fn serve(
    mut stream: &UnixStream,
    disks: &[PointInTime],
    ended: BorrowedFd<'_>,
) -> io::Result<()> {
    with_limits(stream, MESSAGE_TIMEOUT)?;
    let mut buffer = Vec::new();
    while wait::ready(
        [Watched::readable(&stream), Watched::readable(&ended)],
        None,
    )? == [true, false]
    {
        let (mut head, mut numbers) = ([0; 2], [[0; 8]; 2]);
        match stream.read_exact(&mut head) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            read => read.and_then(|()| stream.read_exact(numbers.as_flattened_mut()))?,
        }
        let disk = disks
            .get(usize::from(head[1]))
            .ok_or_else(|| io::Error::other("no such disk"));
        let (kind, number) = match disk
            .and_then(|disk| answer(disk, head[0], numbers.map(u64::from_le_bytes), &mut buffer))
        {
            Ok(Some(number)) => (NUMBER, number),
            Ok(None) => (DATA, buffer.len() as u64),
            Err(error) => {
                buffer = error.to_string().into_bytes();
                (FAILED, buffer.len() as u64)
            }
        };
        stream.write_all(&[&[kind], &number.to_le_bytes()[..]].concat())?;
        if kind != NUMBER {
            stream.write_all(&buffer)?;
        }
    }
    Ok(())
}

/// Returns a number, or fills `buffer`.
fn answer(
    disk: &PointInTime,
    operation: u8,
    [first, second]: [u64; 2],
    buffer: &mut Vec<u8>,
) -> io::Result<Option<u64>> {
    match operation {
        READ if first < second && second - first <= MAX_READ_BYTES => {
            let zeros_until = disk.zeros_until(first)?;
            if zeros_until >= second {
                return Ok(Some(zeros_until));
            }
            buffer.resize((second - first) as usize, 0);
            disk.read(first, buffer).map(|()| None)
        }
        SKIP => disk.skip(first..second).map(|()| Some(0)),
        CHANGES => {
            // Fails if the disk was handed over, after which other writes are not recorded here.
            disk.zeros_until(0)?;
            *buffer = serde_json::to_vec(&DiskRecord::of(disk.history()).since(first as u32))?;
            Ok(None)
        }
        SAVED => {
            *buffer = serde_json::to_vec(&disk.saved_from(first)?)?;
            Ok(None)
        }
        _ => Err(io::Error::other("invalid request")),
    }
}

/// The client's end. Dropping it ends the capture.
#[derive(Debug)]
pub struct CaptureReader(UnixStream);

impl CaptureReader {
    /// Captures the VM. `scratch` has an empty file for each disk; the process writes to `memory` if that is given.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn begin(
        mut client: Client,
        scratch: &[File],
        memory: Option<&File>,
    ) -> Result<(Self, Captured), ClientError> {
        let response = client.request_with_files(
            &Request::Capture {
                memory: memory.is_some(),
            },
            scratch.iter().chain(memory),
        )?;
        let captured = match response {
            Response::Json(text) => serde_json::from_str(&text).ok(),
            _ => None,
        };
        let captured = captured.ok_or(ClientError::WrongAnswer { request: "capture" })?;
        let stream = client.into_stream();
        with_limits(&stream, MESSAGE_TIMEOUT).map_err(ConnectionError::from)?;
        Ok((Self(stream), captured))
    }

    /// Fills `buffer` with whole blocks, each of which can be read once. Returns the end of the zeros instead if there
    /// are only zeros.
    ///
    /// # Errors
    /// The VM has stopped or migrated, or the disk or its scratch file has failed.
    pub fn read(&mut self, disk: usize, offset: u64, buffer: &mut [u8]) -> io::Result<Option<u64>> {
        let end = offset + buffer.len() as u64;
        match self.request(READ, disk, [offset, end])? {
            (NUMBER, zeros_until) if zeros_until >= end => Ok(Some(zeros_until)),
            (DATA, length) if length == buffer.len() as u64 => {
                self.0.read_exact(buffer).map(|()| None).map_err(gone)
            }
            _ => Err(invalid()),
        }
    }

    /// Declares that whole blocks will not be read, so that the VM need not keep them.
    ///
    /// # Errors
    /// As [`CaptureReader::read`].
    pub fn skip(&mut self, disk: usize, range: Range<u64>) -> io::Result<()> {
        self.request(SKIP, disk, [range.start, range.end]).map(drop)
    }

    /// The regions that the process has written from the capture with this number until now, or at all for 0.
    ///
    /// # Errors
    /// As [`CaptureReader::read`].
    pub fn changes(&mut self, disk: usize, since: u32) -> io::Result<Changes> {
        match self.request(CHANGES, disk, [since.into(), 0])? {
            (DATA, length) => serde_json::from_slice(&self.text(length)?).map_err(|_| invalid()),
            _ => Err(invalid()),
        }
    }

    /// The ranges of a disk of `size_bytes` whose old content is in the scratch file, at the same offsets. They include all that
    /// the VM has overwritten before this call, except in blocks that were read or skipped.
    ///
    /// # Errors
    /// As [`CaptureReader::read`].
    pub fn saved(&mut self, disk: usize, size_bytes: u64) -> io::Result<Vec<Range<u64>>> {
        let (mut all, mut end) = (Vec::new(), 0);
        loop {
            let (DATA, length) = self.request(SAVED, disk, [end, 0])? else {
                return Err(invalid());
            };
            let (ranges, is_last): (Vec<Range<u64>>, bool) =
                serde_json::from_slice(&self.text(length)?).map_err(|_| invalid())?;
            if ranges.is_empty() && !is_last || all.len() > MAX_SAVED_RANGES {
                return Err(invalid());
            }
            for range in ranges {
                if range.is_empty() || range.start < end || range.end > size_bytes {
                    return Err(invalid());
                }
                end = range.end;
                all.push(range);
            }
            if is_last {
                return Ok(all);
            }
        }
    }

    fn request(
        &mut self,
        operation: u8,
        disk: usize,
        [first, second]: [u64; 2],
    ) -> io::Result<(u8, u64)> {
        let request = [
            &[operation, disk as u8],
            &first.to_le_bytes()[..],
            &second.to_le_bytes(),
        ]
        .concat();
        let mut head = [0; 9];
        self.0
            .write_all(&request)
            .and_then(|()| self.0.read_exact(&mut head))
            .map_err(gone)?;
        let [kind, number @ ..] = head;
        match (kind, u64::from_le_bytes(number)) {
            (FAILED, length) => Err(io::Error::other(
                String::from_utf8_lossy(&self.text(length.min(512))?)
                    .replace(char::is_control, " "),
            )),
            response => Ok(response),
        }
    }

    fn text(&mut self, length: u64) -> io::Result<Vec<u8>> {
        let mut text = vec![0; length.min(MAX_READ_BYTES) as usize];
        self.0.read_exact(&mut text).map(|()| text).map_err(gone)
    }
}

fn gone(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(
        io::ErrorKind::ConnectionAborted,
        format!("the VM process has exited or does not respond ({error})"),
    )
}

fn invalid() -> io::Error {
    io::Error::other("invalid response from the VM process")
}
