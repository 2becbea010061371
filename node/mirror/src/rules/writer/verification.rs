//! Checks what a first copy or the guest reads from the primary against the digests, and has a vote repair it (DIG-06, DIG-08).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use godwit_proto::cluster::{CopyDamage, WriterReport};

use super::read_repair::is_source;
use super::{Medium, Stage, Writer};
use crate::rules::digests::{EMPTY, NONE, contribution};

/// A report begins a scrub, and is an event.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The regions whose blocks a guest can read without a check of the whole region: 64 GiB, for 64 MiB of memory.
const MAX_CACHED_REGIONS: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Verification {
    /// Whether the log accepts the findings.
    pub(super) is_enabled: bool,
    /// The regions that have failed their digests, until their votes have ended.
    pub(super) suspects: BTreeSet<u64>,
    /// Those that no replica has intact.
    lost: BTreeSet<u64>,
    /// The offset of a mismatch that the log has yet to get, and the bytes that are lost.
    unreported: Option<(u64, u64)>,
    next_report_at: Duration,
    /// By region: its digest, and a part of each block's contribution.
    blocks: BTreeMap<u64, (u64, Vec<u32>)>,
    /// Those regions, oldest first.
    cached: VecDeque<u64>,
}

/// How the vote on a suspect region has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The primary's region was intact this time.
    Misread,
    Repaired,
    Lost,
}

impl Verification {
    pub(super) fn is_active(&self) -> bool {
        !self.suspects.is_empty()
    }

    pub(super) fn note_mismatch(&mut self, offset: u64, lost_bytes: u64) {
        if self.unreported.is_none_or(|(_, known)| known < lost_bytes) {
            self.unreported = Some((offset, lost_bytes));
        }
    }

    /// A report that is lost is not repeated: the next read or scrub finds what remains.
    pub(super) fn take_report(&mut self, now: Duration) -> Option<WriterReport> {
        let is_due = self.is_enabled && now >= self.next_report_at;
        let (offset, lost_bytes) = self.unreported.take_if(|_| is_due)?;
        self.next_report_at = now + REPORT_INTERVAL;
        Some(WriterReport::Mismatch { offset, lost_bytes })
    }
}

impl<M: Medium> Writer<M> {
    /// Makes first copies check the digests. That needs feature level 5.
    pub const fn allow_verification(&mut self) {
        self.verification.is_enabled = true;
    }

    /// Whether a part of `range` has a digest that [`Writer::read_verified`] would check.
    #[must_use]
    pub fn has_digest(&self, range: &Range<u64>) -> bool {
        let mut regions = range.start / M::REGION_BYTES..range.end.div_ceil(M::REGION_BYTES);
        self.reads_primary() && regions.any(|region| self.primary.digests.of(region) != NONE)
    }

    /// As [`Writer::reread`], but the data matches its digest if it has one. If no replica has such data, the error is
    /// [`io::ErrorKind::InvalidData`].
    pub fn read_verified(&mut self, range: Range<u64>, now: Duration) -> Option<io::Result<Bytes>> {
        let region = range.start / M::REGION_BYTES;
        if !self.has_digest(&range) || self.failure.is_some() {
            return self.reread(range, now);
        }
        if self.verification.suspects.contains(&region) || self.read_repairs.is_active() {
            return None;
        }
        match self.read_checked(&range) {
            Ok(Some(data)) => return Some(Ok(data)),
            Ok(None) => {}
            Err((_, error)) if !self.peers.iter().any(is_source) => return Some(Err(error)),
            Err((offset, error)) => {
                self.read_failed(offset, error, now);
                return None;
            }
        }
        if !self.verification.lost.contains(&region) && self.peers.iter().any(is_source) {
            self.verification.suspects.insert(region);
            return None;
        }
        let whole = self.region_range(region);
        self.verification
            .note_mismatch(whole.start, whole.end - whole.start);
        let text = "the data fails its digest, and no replica has an intact copy";
        Some(Err(io::Error::new(io::ErrorKind::InvalidData, text)))
    }

    /// `None` at a mismatch. An error has the offset that cannot be read.
    fn read_checked(&mut self, range: &Range<u64>) -> Result<Option<Bytes>, (u64, io::Error)> {
        let (region, primary) = (range.start / M::REGION_BYTES, self.primary.medium().clone());
        let (digest, whole) = (self.primary.digests.of(region), self.region_range(region));
        let read = |part: Range<u64>| {
            primary
                .read(part.clone())
                .map_err(|error| (part.start, error))
        };
        let Verification {
            blocks,
            cached,
            lost,
            ..
        } = &mut self.verification;
        if digest != EMPTY
            && blocks
                .get(&region)
                .is_none_or(|(known, _)| *known != digest)
        {
            let (mut found, mut parts) = (EMPTY, Vec::new());
            for start in whole.clone().step_by(M::CHUNK_BYTES as usize) {
                let data = read(start..whole.end.min(start + M::CHUNK_BYTES))?;
                for sum in block_sums::<M>(start, &data) {
                    found ^= sum;
                    parts.push(sum as u32);
                }
            }
            if found != digest {
                return Ok(None);
            }
            lost.remove(&region);
            if blocks.insert(region, (digest, parts)).is_none() {
                cached.push_back(region);
            }
            if cached.len() > MAX_CACHED_REGIONS
                && let Some(oldest) = cached.pop_front()
            {
                blocks.remove(&oldest);
            }
        }
        let start = range.start - range.start % M::BLOCK_BYTES;
        let data = read(start..range.end.next_multiple_of(M::BLOCK_BYTES).min(whole.end))?;
        let parts = blocks.get(&region).filter(|_| digest != EMPTY);
        let first = ((start - whole.start) / M::BLOCK_BYTES) as usize;
        let is_intact = block_sums::<M>(start, &data)
            .zip(first..)
            .all(|(sum, index)| {
                parts.map_or(sum == 0, |(_, parts)| {
                    parts.get(index) == Some(&(sum as u32))
                })
            });
        let wanted = (range.start - start) as usize..data.len().min((range.end - start) as usize);
        Ok(is_intact.then(|| data.slice(wanted)))
    }

    /// Takes what a comparison with a new replica has read.
    pub(super) fn verify_copy(&mut self, index: usize, sums: &BTreeMap<u64, u64>) {
        let Some(pass) = &mut self.peers[index].pass else {
            return;
        };
        for (region, found) in pass.add_sums::<M>(sums) {
            if ![NONE, found].contains(&self.primary.digests.of(region)) {
                self.verification.suspects.insert(region);
            }
        }
    }

    pub(super) fn take_verdict(&mut self, region: u64, verdict: Verdict, now: Duration) {
        self.verification.suspects.remove(&region);
        self.verification.lost.remove(&region);
        match verdict {
            Verdict::Lost => drop(self.verification.lost.insert(region)),
            Verdict::Repaired => self.verification.note_mismatch(region * M::REGION_BYTES, 0),
            Verdict::Misread => {
                let copies = self.peers.iter_mut().filter(|peer| !peer.was_complete());
                for peer in copies.filter(|peer| peer.stage >= Stage::Resyncing) {
                    peer.disconnect(now, "the primary's disk has returned wrong data", true);
                }
            }
        }
    }

    /// What the log must learn with the admission of a first copy.
    pub(super) fn copy_damage(&self) -> Option<CopyDamage> {
        let ranges = self
            .verification
            .lost
            .iter()
            .map(|region| self.region_range(*region));
        Some(CopyDamage {
            offset: ranges.clone().next()?.start,
            bytes: ranges.map(|range| range.end - range.start).sum(),
        })
    }

    /// Forgets the lost regions before a new copy, which finds those that remain.
    pub(super) fn forget_lost_regions(&mut self) {
        let is_copying =
            |peer: &super::Peer| !peer.logged.is_in_sync() && peer.stage >= Stage::Resyncing;
        if !self.peers.iter().any(is_copying) {
            self.verification.lost.clear();
        }
    }

    pub(super) fn region_range(&self, region: u64) -> Range<u64> {
        region * M::REGION_BYTES..self.size().min((region + 1) * M::REGION_BYTES)
    }
}

fn block_sums<M: Medium>(offset: u64, data: &[u8]) -> impl Iterator<Item = u64> {
    let offsets = (offset..).step_by(M::BLOCK_BYTES as usize);
    let blocks = offsets.zip(data.chunks(M::BLOCK_BYTES as usize));
    blocks.map(|(offset, block)| contribution::<M>(offset, block))
}
