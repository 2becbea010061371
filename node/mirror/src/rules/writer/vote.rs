//! Decides which replica is right where a scrub has found a difference (REP-16).
//!
//! All replicas are read at the same place in the stream of writes, so a difference between these readings is damage.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use godwit_proto::cluster::VolumeReplica;

use super::{Change, LinkId, Medium, Peer, Request, Stage, Writer};

#[derive(Debug)]
pub(super) struct Vote {
    /// The connection whose scrub waits for the result.
    caller: LinkId,
    range: Range<u64>,
    primary: Bytes,
    /// Empty if the replica could not read the range, or has yet to respond.
    others: BTreeMap<LinkId, Bytes>,
    /// The bytes that the guest has written since. A repair would undo that.
    written: Vec<bool>,
}

impl Vote {
    pub(super) fn note_write(&mut self, range: &Range<u64>) {
        let index =
            |at: u64| (at.clamp(self.range.start, self.range.end) - self.range.start) as usize;
        self.written[index(range.start)..index(range.end)].fill(true);
    }

    /// `None` if the response does not fit.
    pub(super) fn receive(&mut self, link: LinkId, data: Bytes) -> Option<()> {
        *self.others.get_mut(&link)? =
            Some(data).filter(|data| [0, self.primary.len()].contains(&data.len()))?;
        Some(())
    }
}

impl<M: Medium> Writer<M> {
    /// Whether [`Self::advance_vote`] has something to do. Nothing may be written in the handover window.
    pub(super) fn is_vote_due(&self) -> bool {
        let is_awaited =
            |peer: &Peer| peer.is_reading || peer.is_member() && peer.stage < Stage::Draining;
        self.peers.iter().any(|peer| peer.suspect.is_some())
            && !self.peers.iter().any(is_awaited)
            && !self.view.is_handover_open
            && self.failure.is_none()
    }

    /// Begins or finishes a vote. Unlike a job, it blocks the guest during its I/O, but it runs only for suspect blocks.
    pub(super) fn advance_vote(&mut self, now: Duration) {
        if !self.is_vote_due() {
            return;
        }
        let result = match self.vote.take() {
            Some(vote) => self.finish_vote(&vote),
            None => self.begin_vote(),
        };
        if let Err(error) = result {
            self.primary_failed(&error, now);
        }
    }

    fn begin_vote(&mut self) -> io::Result<()> {
        let mut suspects = self
            .peers
            .iter()
            .filter_map(|peer| Some((peer.link, peer.suspect.clone()?)));
        let Some((caller, range)) = suspects.next() else {
            return Ok(());
        };
        let primary = self.primary.medium().read(range.clone())?;
        let mut others = BTreeMap::new();
        for peer in self
            .peers
            .iter_mut()
            .filter(|peer| peer.stage >= Stage::Draining && !peer.is_legacy)
        {
            peer.send(Request::Read(range.clone()));
            peer.is_reading = true;
            others.insert(peer.link, Bytes::new());
        }
        self.vote = Some(Vote {
            caller,
            range,
            written: vec![false; primary.len()],
            primary,
            others,
        });
        Ok(())
    }

    fn finish_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let index_of = |link| self.peers.iter().position(|peer| peer.link == link);
        let others = vote
            .others
            .iter()
            .map(|(link, data)| Some((&self.peers[index_of(*link)?].logged, data)));
        // If a connection has ended, the vote is repeated.
        let (Some(caller), Some(mut readings)) =
            (index_of(vote.caller), others.collect::<Option<Vec<_>>>())
        else {
            return Ok(());
        };
        readings.extend(
            self.view
                .replica(self.me.replica)
                .map(|own| (own, &vote.primary)),
        );
        let (mut repairs, mut conflict_bytes, mut is_primary_damaged) = (Vec::new(), 0, false);
        for start in (0..vote.primary.len()).step_by(M::BLOCK_BYTES as usize) {
            let block = start..vote.primary.len().min(start + M::BLOCK_BYTES as usize);
            let (own, written) = (&vote.primary[block.clone()], &vote.written[block.clone()]);
            let versions = readings
                .iter()
                .map(|(replica, data)| Some((*replica, data.get(block.clone())?)));
            if versions
                .clone()
                .all(|found| found.is_some_and(|(_, data)| data == own))
                || !written.contains(&false)
            {
                continue;
            }
            let Some(right) = majority(versions.flatten()) else {
                conflict_bytes += block.len() as u64;
                continue;
            };
            let offset = vote.range.start + start as u64;
            let present = self
                .primary
                .medium()
                .read(offset..offset + block.len() as u64)?;
            let merged =
                (0..block.len()).map(|at| if written[at] { present[at] } else { right[at] });
            let repair = Change::Write(offset, merged.collect());
            if right != own {
                (self.seal, is_primary_damaged) = (0, true);
                // In a full pool, for example. The good replicas must then be protected as in any conflict.
                if self.primary.medium().apply(&repair).is_err() {
                    conflict_bytes += block.len() as u64;
                    continue;
                }
            }
            self.background.repaired_bytes += block.len() as u64;
            repairs.push(repair);
        }
        // The others mark what they are sent. After a power cut, the resync of those marks must not copy the damage to them.
        if is_primary_damaged {
            self.primary.medium().sync()?;
        }
        repairs.iter().for_each(|repair| self.mirror(repair));
        self.peers[caller].note_conflict(conflict_bytes);
        self.peers[caller].suspect = None;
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
