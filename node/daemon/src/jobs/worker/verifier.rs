//! Checks what a job reads from a disk against its digests before it is used, and replaces what fails them (DIG-05).

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use godwit_backup::Chunk;
use godwit_digests::{
    BLOCK_BYTES, Damage, EMPTY, NONE, REGION_BYTES, Reading, Scanner, Table, contribution,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_storage::DigestUse;
use godwit_storage::live_clone::replace_range;

use super::Daemon;
use crate::jobs::protocol::Question;

/// Reads a chunk of the disk.
pub(super) type Read<'a> = dyn FnMut(u64, &mut [u8]) -> io::Result<Chunk> + 'a;

/// What each chunk of a disk contributes to the digest of its region. A backup stores them, so that the next one can check a
/// region of which it reads only some chunks.
pub(super) struct ChunkSums {
    pub(super) sums: Vec<u64>,
    /// Whether each is taken over from the previous backup.
    pub(super) is_reused: Vec<bool>,
}

/// The error of a region that does not match together with [reused chunks](ChunkSums::is_reused), which may be the wrong ones.
#[derive(Debug, thiserror::Error)]
#[error("the disk differs from the previous backup where no write was recorded")]
pub(super) struct ReuseMismatch;

/// The checks of one disk, which is read in ascending order.
pub(super) struct Verifier {
    source: Option<DigestUse>,
    pub(super) expected: Table,
    size_bytes: u64,
    pub(super) chunk_bytes: u64,
    pub(super) chunks: Option<ChunkSums>,
    /// The region in `buffer`, and the contribution of each of its chunks, unless that is a hole or was not read.
    loaded: Option<(u64, Vec<Option<u64>>)>,
    buffer: Vec<u8>,
    /// The last region that was found lost.
    last_lost: Option<u64>,
    repaired: Option<Damage>,
    lost: Option<Damage>,
}

impl Verifier {
    pub(super) fn new(source: Option<DigestUse>, mut expected: Table, size_bytes: u64) -> Self {
        expected
            .0
            .truncate(size_bytes.div_ceil(REGION_BYTES) as usize);
        Self {
            source,
            expected,
            size_bytes,
            chunk_bytes: super::copy::CHUNK_BYTES,
            chunks: None,
            loaded: None,
            buffer: Vec::new(),
            last_lost: None,
            repaired: None,
            lost: None,
        }
    }

    /// Reads the chunk at `offset`. A region with a digest is read and checked as a whole first.
    pub(super) fn read(
        &mut self,
        daemon: &Daemon,
        read: &mut Read<'_>,
        offset: u64,
        buffer: &mut [u8],
    ) -> io::Result<Chunk> {
        let region = offset / REGION_BYTES;
        if self
            .loaded
            .as_ref()
            .is_none_or(|(loaded, _)| *loaded != region)
        {
            match self.expected.of(region) {
                digest @ (NONE | EMPTY) => {
                    if let Chunk::ZerosUntil(end) = read(offset, buffer)? {
                        return Ok(Chunk::ZerosUntil(self.end_of_hole(region, end)));
                    }
                    let needs_sum = digest == EMPTY || self.chunks.is_some();
                    let sum = if needs_sum {
                        contribution(offset, buffer)
                    } else {
                        0
                    };
                    if digest == NONE || sum == 0 || !self.load_intact(daemon, region)? {
                        self.note_sum(offset, sum);
                        return Ok(Chunk::Data);
                    }
                }
                _ => self.load(daemon, read, region)?,
            }
        }
        let within = offset % REGION_BYTES;
        let sum = self
            .loaded
            .as_ref()
            .and_then(|(_, sums)| *sums.get((within / self.chunk_bytes) as usize)?);
        let Some(sum) = sum else {
            return Ok(Chunk::ZerosUntil(offset + buffer.len() as u64));
        };
        buffer.copy_from_slice(&self.buffer[within as usize..][..buffer.len()]);
        self.note_sum(offset, sum);
        Ok(Chunk::Data)
    }

    /// Checks and repairs a copy that shares the disk's blocks. It is read from the disk, as a VM would read it.
    pub(super) fn check_clone(&mut self, daemon: &Daemon, clone: &File) -> io::Result<()> {
        daemon.begin_step("verifying", self.size_bytes);
        let failed = Scanner::new(Reading::Disk).check(clone, &self.expected, &mut |region| {
            daemon.set_progress(Table::range(region, self.size_bytes).end, self.size_bytes);
            daemon.check()
        })?;
        let mut block = vec![0; BLOCK_BYTES as usize];
        for region in failed {
            if !self.load_intact(daemon, region)? {
                continue;
            }
            // The other blocks stay shared.
            let offsets = (region * REGION_BYTES..).step_by(block.len());
            for (offset, intact) in offsets.zip(self.buffer.chunks(block.len())) {
                let found = &mut block[..intact.len()];
                if clone.read_exact_at(found, offset).is_err() || found != intact {
                    replace_range(clone, offset, intact)?;
                }
            }
        }
        Ok(())
    }

    /// Reports what was found to the log, and returns what the user should know.
    pub(super) fn finish(&mut self, daemon: &Daemon) -> io::Result<Vec<String>> {
        let mut notes = Vec::new();
        if let Some(damage) = self.repaired.take() {
            let name = self.report(daemon, damage.first.start, 0)?;
            notes.push(format!("warning: volume {name} is damaged on this node within {damage}; the copy has that data from another replica"));
        }
        if let Some(damage) = self.lost.take() {
            let name = self.report(daemon, damage.first.start, damage.bytes)?;
            notes.push(format!(
                "warning: the copy has the damage of volume {name} within {damage}"
            ));
        }
        Ok(notes)
    }

    fn load(&mut self, daemon: &Daemon, read: &mut Read<'_>, region: u64) -> io::Result<()> {
        let range = Table::range(region, self.size_bytes);
        self.buffer.resize((range.end - range.start) as usize, 0);
        self.loaded = None;
        let (mut digest, mut sums, mut zeros_until) = (EMPTY, Vec::new(), 0);
        let (mut reuses, mut failure) = (false, None);
        let offsets = range.step_by(self.chunk_bytes as usize);
        for (offset, chunk) in offsets.zip(self.buffer.chunks_mut(self.chunk_bytes as usize)) {
            let index = (offset / self.chunk_bytes) as usize;
            let sum = match &self.chunks {
                Some(chunks) if chunks.is_reused[index] => {
                    (digest, reuses) = (digest ^ chunks.sums[index], true);
                    None
                }
                _ if offset + chunk.len() as u64 <= zeros_until => None,
                _ => match read(offset, chunk) {
                    Ok(Chunk::Data) => Some(contribution(offset, chunk)),
                    Ok(Chunk::ZerosUntil(end)) => {
                        zeros_until = end;
                        None
                    }
                    Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {
                        return Err(error);
                    }
                    Err(error) => {
                        failure = Some(error);
                        break;
                    }
                },
            };
            digest ^= sum.unwrap_or(0);
            sums.push(sum);
        }
        if let Some(error) = failure {
            // Only a disk that cannot be read is worth a repair, and not a VM that has left.
            let is_sector = error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error());
            return (is_sector && self.fetch(daemon, region)?)
                .then_some(())
                .ok_or(error);
        }
        if digest != self.expected.of(region) {
            if reuses {
                return Err(io::Error::other(ReuseMismatch));
            }
            if self.load_intact(daemon, region)? {
                return Ok(());
            }
        }
        self.loaded = Some((region, sums));
        Ok(())
    }

    /// Loads a region that fails its digest from another replica. `false` if none has it, and the copy continues with the damage.
    fn load_intact(&mut self, daemon: &Daemon, region: u64) -> io::Result<bool> {
        if self.last_lost == Some(region) {
            return Ok(false);
        }
        if self.fetch(daemon, region)? {
            return Ok(true);
        }
        self.last_lost = Some(region);
        Damage::add(&mut self.lost, region, self.size_bytes);
        let is_known = self.source.is_some_and(|source| source.is_damaged);
        let Some(damage) = self.lost.as_ref().filter(|_| !is_known) else {
            return Ok(false);
        };
        let name = self.report(daemon, damage.first.start, damage.bytes)?;
        let text = format!(
            "volume {name} is damaged within {damage}, and no reachable replica has an intact copy"
        );
        let fix = "check the disk, and restore that data from a backup; the volume is now marked as damaged, so another attempt copies it as it is, except into an image";
        Err(io::Error::other(
            CodedError::new(ErrorCode::Disk, text).with_fix(fix),
        ))
    }

    fn fetch(&mut self, daemon: &Daemon, region: u64) -> io::Result<bool> {
        let Some(DigestUse { volume, .. }) = self.source else {
            return Ok(false);
        };
        let (digest, range) = (
            self.expected.of(region),
            Table::range(region, self.size_bytes),
        );
        let text: Option<String> = ask(
            daemon,
            Question::Intact {
                volume,
                region,
                digest,
            },
        )?;
        let data = text.and_then(|text| data_encoding::BASE64.decode(text.as_bytes()).ok());
        let Some(data) = data.filter(|data| data.len() as u64 == range.end - range.start) else {
            return Ok(false);
        };
        let chunks = range
            .step_by(self.chunk_bytes as usize)
            .zip(data.chunks(self.chunk_bytes as usize));
        let sums = chunks
            .map(|(offset, chunk)| Some(contribution(offset, chunk)))
            .collect();
        (self.loaded, self.buffer) = (Some((region, sums)), data);
        Damage::add(&mut self.repaired, region, self.size_bytes);
        Ok(true)
    }

    /// Returns the name of the volume.
    fn report(&self, daemon: &Daemon, offset: u64, lost_bytes: u64) -> io::Result<String> {
        let volume = self.source.ok_or(io::ErrorKind::NotFound)?.volume;
        ask(
            daemon,
            Question::Mismatch {
                volume,
                offset,
                lost_bytes,
            },
        )
    }

    /// A hole must not hide a region whose data is missing.
    fn end_of_hole(&self, region: u64, end: u64) -> u64 {
        let last = end.div_ceil(REGION_BYTES).min(self.expected.0.len() as u64);
        let next =
            (region + 1..last).find(|next| ![NONE, EMPTY].contains(&self.expected.of(*next)));
        next.map_or(end, |next| next * REGION_BYTES)
    }

    fn note_sum(&mut self, offset: u64, sum: u64) {
        if let Some(chunks) = &mut self.chunks {
            chunks.sums[(offset / self.chunk_bytes) as usize] = sum;
        }
    }
}

fn ask<T: serde::de::DeserializeOwned>(daemon: &Daemon, question: Question) -> io::Result<T> {
    daemon
        .ask(question)
        .map_err(|error| io::Error::other(CodedError::from(error)))
}
