//! The part of a scrub that checks the primary against its stored digests, and records new ones (REP-23).
//!
//! The primary is read before the replicas are compared, and the readings become digests afterwards. In the other order, damage
//! between the two steps would be recorded as the right content.

use std::io;
use std::ops::Range;
use std::time::Duration;

use godwit_proto::cluster::{DigestCheck, Scrub, SyncState, WriterReport};

use super::{Change, Medium, Peer, Regions, Replica, Request, Stage, Writer};
use crate::rules::digests::{EMPTY, NONE, contribution};
use crate::rules::sparse::SparseChunk;

/// The reading of a region with a read error.
const UNREADABLE: u64 = 1;
/// A bad sector fails every time, and a bad cable does not.
const READ_ATTEMPTS: u32 = 3;
/// The most digests in one request.
const BATCH: usize = 1 << 16;
/// How far a rate-limited audit may catch up after a delay.
const BURST: Duration = Duration::from_millis(50);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Audit {
    #[default]
    Idle,
    Reading {
        offset: u64,
        end: u64,
        next_at: Duration,
    },
    Comparing,
    /// There is no result after a conflict.
    Done(Option<DigestCheck>),
}

/// What a job has found at the start of the range that is left.
#[derive(Clone, Copy, Debug)]
pub(super) enum Finding {
    /// Zeros up to this offset.
    Hole(u64),
    /// The contribution of a chunk to its region's digest, unless it is unreadable, and the bytes that were read.
    Chunk(Option<u64>, u64),
    /// Nothing is left, and all that was read is durable.
    End,
}

impl Finding {
    pub(super) fn read<M: Medium>(primary: &M, left: &Range<u64>) -> io::Result<Self> {
        if left.is_empty() {
            return primary.sync().map(|()| Self::End);
        }
        let data = primary.next_data(left.start);
        if data >= left.start + M::CHUNK_BYTES {
            return Ok(Self::Hole(data - data % M::CHUNK_BYTES));
        }
        let range = left.start..left.end.min(left.start + M::CHUNK_BYTES);
        let mut failures = 0;
        let chunk = loop {
            if let Ok(chunk) = SparseChunk::read(primary, &range) {
                break chunk;
            }
            // The data of a disk that fails as a whole may be intact.
            primary.sync()?;
            failures += 1;
            if failures == READ_ATTEMPTS {
                return Ok(Self::Chunk(None, M::CHUNK_BYTES));
            }
        };
        let sum = chunk.blocks().fold(0, |sum, (block, data)| {
            sum ^ contribution::<M>(range.start + block.start as u64, data.unwrap_or_default())
        });
        Ok(Self::Chunk(Some(sum), chunk.read_bytes()))
    }
}

impl<M: Medium> Writer<M> {
    /// An operator may overwrite a volume's only replica with a backup (REP-11). Unlike bit rot, that changes its modification time.
    pub(super) fn check_for_restore(&mut self) {
        if !self.is_single() {
            return;
        }
        let digests = &mut self.primary.digests;
        let checked = if digests.is_sealed() {
            Ok(())
        } else {
            if !digests.all().is_empty() {
                tracing::warn!(
                    "discarding the digests of a replica, because another program may have written to its file"
                );
            }
            digests.discard()
        };
        if let Err(error) = checked.and_then(|()| digests.set_single(true)) {
            tracing::warn!(%error, "cannot discard the digests of a replica");
        }
    }

    pub(super) fn tick_digests(&mut self, now: Duration) -> io::Result<()> {
        self.primary.digests.set_single(self.is_single())?;
        self.primary.digests.tick(now)
    }

    fn is_single(&self) -> bool {
        self.peers
            .iter()
            .all(|peer| peer.logged.sync == SyncState::New)
    }

    /// Records direct writes to `ranges`. `false` if they must go through the writer instead.
    pub(super) fn note_direct_writes(&mut self, ranges: &[Range<u64>]) -> bool {
        // An audit or a batch begins when no direct write is in flight. Only those reach the end of an enlarged file.
        if (self.is_audit_due() || self.is_batch_due())
            && ranges.iter().all(|range| range.end <= self.size())
        {
            return false;
        }
        let mut regions = ranges.iter().map(Replica::<M>::regions_of);
        regions.all(|regions| self.primary.digests.before_direct_change(regions).is_ok())
    }

    /// Takes the log's next state of the scrub.
    pub(super) fn follow_scrub(&mut self, scrub: Scrub) {
        // A reported finding does not begin another scrub.
        let same = Scrub {
            found_bytes: scrub.found_bytes,
            damaged_bytes: scrub.damaged_bytes,
            ..self.view.scrub
        };
        if scrub != same {
            // What a canceled scrub has found is still reported.
            if scrub.is_requested || scrub.count != same.count {
                self.early_damage = None;
            }
            self.cancel_audit();
        }
    }

    /// The comparisons count only if they follow the readings, so they are repeated too.
    pub(super) fn cancel_audit(&mut self) {
        for peer in &mut self.peers {
            peer.is_scrubbed = false;
        }

        (self.audit, self.primary.digests.readings) = (Audit::Idle, Vec::new());
        self.primary.digests.mismatches = Regions::default();
    }

    /// Begins the audit if it is due. No direct write is in flight, and no job.
    pub(super) fn begin_audit(&mut self, now: Duration) {
        let is_scrubbing = |peer: &Peer| peer.stage == Stage::Synced && peer.pass.is_some();
        if self.is_audit_due() && !self.peers.iter().any(is_scrubbing) {
            self.cancel_audit();
            self.early_damage = None;
            self.primary.digests.readings = vec![EMPTY; self.primary.regions() as usize];
            self.audit = Audit::Reading {
                offset: 0,
                end: self.size(),
                next_at: now,
            };
        }
    }

    /// Whether the scrub must wait before it compares the replicas.
    pub(super) const fn is_auditing(&self) -> bool {
        self.is_audit_due() || matches!(self.audit, Audit::Reading { .. })
    }

    /// When the next reading is due. The I/O of an audit must not add to the downtime of a migration.
    pub(super) const fn next_reading_at(&self) -> Option<Duration> {
        let is_paused = self.view.is_handover_open || self.catch_up.is_some();
        match self.audit {
            Audit::Reading { next_at, .. } if !is_paused => Some(next_at),
            _ => None,
        }
    }

    /// The range that is left to read, if a job is due. Ends the audit once the replicas have been compared.
    pub(super) fn advance_audit(&mut self, now: Duration) -> Option<Range<u64>> {
        if self.audit == Audit::Comparing && self.are_compared() && !self.view.is_handover_open {
            self.conclude_audit(now);
        }
        self.next_reading_at().filter(|at| now >= *at)?;
        let Audit::Reading { offset, end, .. } = &mut self.audit else {
            return None;
        };
        let readings = &self.primary.digests.readings;
        while let Some(&(NONE | UNREADABLE)) = readings.get((*offset / M::REGION_BYTES) as usize) {
            *offset = (*offset + 1).next_multiple_of(M::REGION_BYTES);
        }
        Some(*offset..*end)
    }

    pub(super) fn take_finding(&mut self, finding: Finding, now: Duration) {
        let Audit::Reading {
            offset,
            end,
            next_at,
        } = &mut self.audit
        else {
            return;
        };
        let first = *offset / M::REGION_BYTES;
        match finding {
            Finding::Hole(end) => *offset = end,
            Finding::Chunk(sum, read_bytes) => {
                let region = (*offset / M::REGION_BYTES) as usize;
                let reading = &mut self.primary.digests.readings[region];
                if *reading != NONE {
                    *reading = sum.map_or(UNREADABLE, |sum| *reading ^ sum);
                }
                *offset += M::CHUNK_BYTES;
                *next_at = self.resync_rate.map_or(now, |rate| {
                    now.saturating_sub(BURST).max(*next_at)
                        + Duration::from_secs_f64(read_bytes as f64 / rate.max(1) as f64)
                });
            }
            Finding::End => {
                self.audit = Audit::Comparing;
                return;
            }
        }
        // With other replicas, the comparison repairs or reports the region.
        if self.peers.is_empty() {
            let complete = match *offset < *end {
                true => *offset / M::REGION_BYTES,
                false => end.div_ceil(M::REGION_BYTES),
            };
            let digests = &mut self.primary.digests;
            for region in first..complete {
                let (reading, stored) = (digests.readings[region as usize], digests.of(region));
                if stored != NONE && ![NONE, UNREADABLE, stored].contains(&reading) {
                    digests.mismatches.insert(region..region + 1);
                    let start = region * M::REGION_BYTES;
                    let (_, bytes) = self.early_damage.get_or_insert((start, 0));
                    *bytes += M::REGION_BYTES.min(*end - start);
                }
            }
        }
    }

    /// As with a conflict, the log learns of damage immediately, and again whenever the amount has doubled (REP-28).
    pub(super) fn report_damage(&self) -> Option<WriterReport> {
        let (offset, bytes) = self.early_damage?;
        let scrub = &self.view.scrub;
        let is_news = bytes / 2 >= scrub.damaged_bytes.unwrap_or(0);
        (is_news && !self.is_scrub_finished()).then_some(WriterReport::Damage {
            count: scrub.count,
            offset,
            bytes,
        })
    }

    /// Whether the scrub can be reported.
    pub(super) fn is_scrub_finished(&self) -> bool {
        let scrub = &self.view.scrub;
        scrub.is_requested
            && self.are_compared()
            && (!scrub.uses_digests || matches!(self.audit, Audit::Done(_)))
    }

    pub(super) const fn audit_result(&self) -> Option<DigestCheck> {
        match self.audit {
            Audit::Done(result) => result,
            _ => None,
        }
    }

    /// Sends the primary's digests to a replica that was compared completely, and equals it at this place in the stream.
    pub(super) fn share_digests(&mut self, index: usize) {
        let peer = &mut self.peers[index];
        if !peer.is_legacy {
            for (number, batch) in self.primary.digests.all().chunks(BATCH).enumerate() {
                peer.send(Request::Record((number * BATCH) as u64, batch.to_vec()));
            }
        }
    }

    /// Whether a resync would overwrite a complete replica from a region that fails its digest. This blocks the guest during
    /// its I/O, but replicas rarely differ where the primary has not been written since a scrub.
    pub(super) fn would_spread_damage(&mut self, index: usize, repairs: &[Change]) -> bool {
        let (peer, size) = (&self.peers[index], self.size());
        if peer.stage != Stage::Resyncing || peer.logged.sync == SyncState::New {
            return false;
        }
        let mut regions = repairs
            .iter()
            .flat_map(|change| Replica::<M>::regions_of(&change.range()));
        regions.any(|region| {
            let (stored, key) = (self.primary.digests.last_known(region), (peer.link, region));
            if stored == NONE || self.background.checked.replace(key) == Some(key) {
                return false;
            }
            let start = region * M::REGION_BYTES;
            let data = self
                .primary
                .medium()
                .read(start..size.min(start + M::REGION_BYTES));
            data.is_ok_and(|data| EMPTY ^ contribution::<M>(start, &data) != stored)
        })
    }

    /// Whether an unflushed write before a power cut can look like damage.
    #[cfg(test)]
    pub(crate) fn has_uncertain_digests(&self) -> bool {
        let digests = &self.primary.digests;
        (0..self.primary.regions()).any(|region| digests.last_known(region) != digests.of(region))
    }

    const fn is_audit_due(&self) -> bool {
        self.view.scrub.is_requested
            && self.view.scrub.uses_digests
            && matches!(self.audit, Audit::Idle)
            && self.failure.is_none()
    }

    fn are_compared(&self) -> bool {
        let members = || self.peers.iter().filter(|peer| peer.logged.is_in_sync());
        let is_alone = self.peers.is_empty() && self.view.wanted == 1;
        (members().next().is_some() || is_alone && self.view.scrub.uses_digests)
            && members().all(|peer| peer.is_scrubbed && peer.stage == Stage::Synced)
    }

    fn conclude_audit(&mut self, now: Duration) {
        let readings = std::mem::take(&mut self.primary.digests.readings);
        // A new digest would decide the conflict for the primary.
        if self.view.scrub.found_bytes.is_some()
            || self.peers.iter().any(|peer| peer.conflict_bytes > 0)
        {
            self.audit = Audit::Done(None);
            return;
        }
        let (size, is_alone) = (self.size(), self.peers.is_empty());
        let (digests, mut check) = (&mut self.primary.digests, DigestCheck::default());
        for (region, reading) in (0..).zip(readings) {
            let offset = region * M::REGION_BYTES;
            let bytes = M::REGION_BYTES.min(size - offset);
            match (reading, digests.of(region)) {
                _ if digests.mismatches.contains(region) => check.changed_bytes += bytes,
                (UNREADABLE, _) if is_alone => check.unreadable_bytes += bytes,
                // The comparison has read it since.
                (NONE | UNREADABLE, _) => {}
                (_, NONE) => digests.set(region, reading),
                (_, stored) if stored == reading => check.verified_bytes += bytes,
                _ => check.changed_bytes += bytes,
            }
            if check.damaged_bytes() > 0 {
                check.first_damage.get_or_insert(offset);
            }
        }
        // The marks of a single replica are never cleared.
        let saved = if is_alone {
            digests.seal()
        } else {
            digests.save()
        };
        check.is_unsaved = saved.is_err() || digests.is_unsaved();
        self.audit = Audit::Done(Some(check));
        if let Err(error) = saved {
            self.write_failed(&error, now);
        }
        for index in 0..self.peers.len() {
            if self.peers[index].is_scrubbed {
                self.share_digests(index);
                // The scrub is reported when the replica has stored them.
                self.peers[index].enter(Stage::Joining, &mut self.tickets);
            }
        }
    }
}
