//! Decides which replica is right where a scrub has found a difference (REP-16).
//!
//! All replicas are read at the same place in the stream of writes, so a difference between these readings is damage.
//! A region with a stored digest is read as a whole, and a reading that matches the digest needs no majority (REP-23).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use godwit_proto::cluster::VolumeReplica;

use super::verification::Verdict;
use super::{Change, LinkId, Medium, Peer, Request, Stage, Writer};
use crate::rules::compare::overlap;
use crate::rules::digests::{EMPTY, NONE, contribution};

#[derive(Debug)]
pub(super) struct Vote {
    /// The connection whose scrub waits for the result. `None` if a region of the primary has failed its digest.
    caller: Option<LinkId>,
    /// The difference that it has found, within one region.
    suspect: Range<u64>,
    /// What is read.
    range: Range<u64>,
    primary: Reading,
    others: BTreeMap<LinkId, Reading>,
    /// The bytes that the guest has written since. A repair would undo that.
    written: Vec<bool>,
}

#[derive(Debug, Default)]
struct Reading {
    /// The replica's stored digest of the region.
    digest: u64,
    /// A chunk is empty if the replica could not read it.
    chunks: Vec<Bytes>,
}

impl Reading {
    /// The block at this distance from the start.
    fn block<M: Medium>(&self, start: usize) -> Option<&[u8]> {
        let (chunk, block) = (M::CHUNK_BYTES as usize, M::BLOCK_BYTES as usize);
        self.chunks
            .get(start / chunk)?
            .chunks(block)
            .nth(start % chunk / block)
    }

    /// Whether this reading of a whole region matches its digest.
    fn is_intact<M: Medium>(&self, region: &Range<u64>) -> bool {
        let parts = chunks::<M>(region).zip(&self.chunks);
        let digest = parts.fold(EMPTY, |sum, (range, data)| {
            sum ^ contribution::<M>(range.start, data)
        });
        digest == self.digest && !self.chunks.iter().any(Bytes::is_empty)
    }

    /// The intact region, from readings of it with the same digest that are damaged in different blocks.
    fn combine<'a, M: Medium>(
        readings: impl Iterator<Item = &'a Self>,
        region: &Range<u64>,
    ) -> Option<Self> {
        let complete =
            Vec::from_iter(readings.filter(|one| !one.chunks.iter().any(Bytes::is_empty)));
        let digest = complete.get(1)?.digest;
        let versions = Vec::from_iter(complete.iter().map(|one| one.chunks.concat()));
        let data = godwit_digests::combine(M::BLOCK_BYTES, region.start, digest, &versions)?;
        let chunks = data
            .chunks(M::CHUNK_BYTES as usize)
            .map(Bytes::copy_from_slice)
            .collect();
        Some(Self { digest, chunks })
    }
}

fn chunks<M: Medium>(range: &Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let starts = range.clone().step_by(M::CHUNK_BYTES as usize);
    starts.map(|start| start..range.end.min(start + M::CHUNK_BYTES))
}

impl Vote {
    pub(super) fn note_write(&mut self, range: &Range<u64>) {
        let index =
            |at: u64| (at.clamp(self.range.start, self.range.end) - self.range.start) as usize;
        self.written[index(range.start)..index(range.end)].fill(true);
    }

    pub(super) fn awaits(&self, link: LinkId) -> bool {
        let theirs = self.others.get(&link);
        theirs.is_some_and(|theirs| theirs.chunks.len() < self.primary.chunks.len())
    }

    /// Returns whether more data will follow. `None` if the response does not fit.
    pub(super) fn receive(&mut self, link: LinkId, data: Bytes) -> Option<bool> {
        let (own, theirs) = (
            &self.primary.chunks,
            &mut self.others.get_mut(&link)?.chunks,
        );
        let length = own.get(theirs.len())?.len();
        theirs.push(Some(data).filter(|data| [0, length].contains(&data.len()))?);
        Some(theirs.len() < own.len())
    }

    /// `None` if the response does not fit.
    pub(super) fn receive_digest(&mut self, link: LinkId, digest: u64) -> Option<()> {
        self.others.get_mut(&link)?.digest = digest;
        Some(())
    }

    /// Whether all replicas have the same digest. A replica that has missed a write still matches its own.
    fn has_digest(&self) -> bool {
        let digest = self.primary.digest;
        digest != NONE && self.others.values().all(|other| other.digest == digest)
    }
}

impl<M: Medium> Writer<M> {
    /// Whether [`Self::advance_vote`] has something to do. Nothing may be written in the handover window.
    pub(super) fn is_vote_due(&self) -> bool {
        // A scrub waits for absent replicas. A read or a copy cannot, because it may be replacing one.
        let is_scrub = self.peers.iter().any(|peer| peer.suspect.is_some());
        let is_awaited = |peer: &Peer| {
            peer.is_reading
                || peer.is_member()
                    && peer.stage < Stage::Draining
                    && (is_scrub || peer.stage == Stage::Resyncing)
        };
        (is_scrub || self.verification.is_active())
            && !self.peers.iter().any(is_awaited)
            && !self.view.is_handover_open
            && self.failure.is_none()
            && !self.is_detached()
            && !self.read_repairs.is_active()
    }

    /// Begins or finishes a vote. Unlike a job, it blocks the guest during its I/O, but it runs only for suspect blocks.
    pub(super) fn advance_vote(&mut self, now: Duration) {
        if !self.is_vote_due() {
            return;
        }
        let Some(vote) = self.vote.take() else {
            return self.begin_vote(now);
        };
        if let Err(error) = self.finish_vote(&vote, now) {
            self.primary_failed(&error, now);
        }
    }

    fn begin_vote(&mut self, now: Duration) {
        let mut suspects = self
            .peers
            .iter()
            .filter_map(|peer| Some((Some(peer.link), peer.suspect.clone()?)));
        let failed = self.verification.suspects.first();
        let failed = failed.map(|region| (None, self.region_range(*region)));
        let Some((caller, mut suspect)) = suspects.next().or(failed) else {
            return;
        };
        let region = suspect.start / M::REGION_BYTES;
        let whole = self.region_range(region);
        suspect.end = suspect.end.min(whole.end);
        let digest = self.primary.digests.of(region);
        let range = if digest == NONE {
            suspect.clone()
        } else {
            whole
        };
        let mut primary = Reading {
            digest,
            chunks: Vec::new(),
        };
        for chunk in chunks::<M>(&range) {
            match self.primary.medium().read(chunk.clone()) {
                Ok(data) => primary.chunks.push(data),
                Err(error) => return self.read_failed(chunk.start, error, now),
            }
        }
        let mut others = BTreeMap::new();
        for peer in self
            .peers
            .iter_mut()
            .filter(|peer| peer.stage >= Stage::Draining && !peer.is_legacy)
        {
            if digest != NONE {
                peer.send(Request::Recall(region));
            }
            chunks::<M>(&range).for_each(|chunk| peer.send(Request::Read(chunk)));
            peer.is_reading = true;
            others.insert(peer.link, Reading::default());
        }
        self.vote = Some(Vote {
            caller,
            suspect,
            written: vec![false; (range.end - range.start) as usize],
            range,
            primary,
            others,
        });
    }

    fn finish_vote(&mut self, vote: &Vote, now: Duration) -> io::Result<()> {
        let index_of = |link| self.peers.iter().position(|peer| peer.link == link);
        let others = vote
            .others
            .iter()
            .map(|(link, data)| Some((&self.peers[index_of(*link)?].logged, data)));
        // If a connection has ended, the vote is repeated.
        let caller = vote
            .caller
            .map_or(Some(None), |link| index_of(link).map(Some));
        let (Some(caller), Some(mut readings)) = (caller, others.collect::<Option<Vec<_>>>())
        else {
            return Ok(());
        };
        readings.extend(
            self.view
                .replica(self.me.replica)
                .map(|own| (own, &vote.primary)),
        );
        let has_proof = vote.has_digest() && !self.view.has_dispute();
        let all = readings
            .iter()
            .map(|(_, reading)| *reading)
            .filter(|_| has_proof);
        let whole = all
            .clone()
            .find(|reading| reading.is_intact::<M>(&vote.range));
        let combined = whole
            .is_none()
            .then(|| Reading::combine::<M>(all, &vote.range))
            .flatten();
        let intact = whole.or(combined.as_ref());
        let is_proven = intact.is_some();
        let (mut repairs, mut conflict_bytes, mut is_primary_damaged) = (Vec::new(), 0, false);
        for (index, written) in vote.written.chunks(M::BLOCK_BYTES as usize).enumerate() {
            let start = index * M::BLOCK_BYTES as usize;
            let (offset, bytes) = (vote.range.start + start as u64, written.len() as u64);
            let own = vote.primary.block::<M>(start);
            let versions = readings
                .iter()
                .map(|(replica, reading)| Some((*replica, reading.block::<M>(start)?)));
            if versions
                .clone()
                .all(|found| found.map(|(_, data)| data) == own)
                || !written.contains(&false)
            {
                continue;
            }
            // The scrub counts the rest of the region when it gets there.
            let suspect_bytes =
                bytes * u64::from(overlap(&vote.suspect, &(offset..offset + bytes)));
            let proven = intact.and_then(|reading| reading.block::<M>(start));
            let Some(right) = proven.or_else(|| majority(versions.flatten())) else {
                conflict_bytes += suspect_bytes;
                continue;
            };
            let present = self.primary.medium().read(offset..offset + bytes)?;
            let merged =
                (0..written.len()).map(|at| if written[at] { present[at] } else { right[at] });
            let repair = Change::Write(offset, merged.collect());
            if Some(right) != own {
                (self.seal, is_primary_damaged) = (0, true);
                // In a full pool, for example. The good replicas must then be protected as in any conflict.
                if let Err(error) = self.primary.medium().apply(&repair) {
                    if self.primary.medium().is_abandoned() {
                        return Err(error);
                    }
                    conflict_bytes += suspect_bytes;
                    continue;
                }
            }
            self.background.repaired_bytes += bytes;
            repairs.push(repair);
        }
        let region = vote.range.start / M::REGION_BYTES;
        // The others mark what they are sent. After a power cut, the resync of those marks must not copy the damage to them.
        if is_primary_damaged {
            self.primary.digests.forget_reading(region);
            if !vote.has_digest() {
                self.primary.digests.set(region, NONE);
            }
            self.primary.medium().sync()?;
        }
        // A rewind would bring the damage back.
        if !repairs.is_empty() {
            self.reset_undo_log();
        }
        repairs.iter().for_each(|repair| self.mirror(repair));
        // A repair erases the digest of the other replicas, as any change does.
        if vote.has_digest() && !repairs.is_empty() {
            let record = Request::Record(region, vec![self.primary.digests.of(region)]);
            let voters = self
                .peers
                .iter_mut()
                .filter(|peer| vote.others.contains_key(&peer.link));
            voters.for_each(|peer| peer.send(record.clone()));
        }
        let Some(caller) = caller else {
            let verdict = match vote.primary.is_intact::<M>(&vote.range) {
                true => Verdict::Misread,
                // With a digest, a majority that fails it is not enough.
                false
                    if is_primary_damaged
                        && conflict_bytes == 0
                        && (is_proven || !vote.has_digest()) =>
                {
                    Verdict::Repaired
                }
                false => Verdict::Lost,
            };
            // One of them may have the only good version, which a dispute protects.
            let is_voter =
                |peer: &&mut Peer| peer.logged.is_in_sync() && vote.others.contains_key(&peer.link);
            if let Some(peer) = self
                .peers
                .iter_mut()
                .find(is_voter)
                .filter(|_| verdict == Verdict::Lost)
            {
                peer.note_conflict(conflict_bytes);
            }
            self.take_verdict(region, verdict, now);
            return Ok(());
        };
        self.peers[caller].note_conflict(conflict_bytes);
        self.peers[caller].suspect.take_if(|left| {
            left.start = vote.suspect.end;
            left.is_empty()
        });
        self.advance_pass(caller);
        Ok(())
    }
}

/// The version of a block that has more independent origins than any other. A dispute is left to the user: later
/// copies of one side are no new evidence.
fn majority<'a>(
    versions: impl Iterator<Item = (&'a VolumeReplica, &'a [u8])> + Clone,
) -> Option<&'a [u8]> {
    let mut votes = BTreeMap::<_, BTreeSet<_>>::new();
    for (replica, data) in versions.clone() {
        votes.entry(data).or_default().insert(replica.origin());
    }
    let most = votes.values().map(BTreeSet::len).max()?;
    votes.retain(|_, origins| origins.len() == most);
    let (right, _) = votes.pop_first().filter(|_| votes.is_empty())?;
    let mut losers = versions.filter(|(_, data)| *data != right);
    losers
        .all(|(replica, _)| !replica.is_disputed)
        .then_some(right)
}
