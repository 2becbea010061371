//! Before a guest uses the primary, copies to it from an in-sync replica that has started a later flush (REP-19).
//!
//! After an ordinary crash either content would do. But a primary that has gone back in time by less than two generations looks
//! the same, and only the other replica has all flushed writes then. If either of them may have gone back, they are only compared.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::{Change, LinkId, Medium, Pass, Peer, Regions, Request, Response, Stage, Writer};
use crate::rules::{FlushRecord, SAVED_BLOCKS_FULL};

/// How long the source may take to respond.
const RESPONSE_LIMIT: Duration = Duration::from_secs(30);

/// A copy in progress. Meanwhile no other replica is connected, and the source stays in [`Stage::Opening`].
#[derive(Debug)]
pub(super) struct CatchUp {
    source: LinkId,
    record: FlushRecord,
    pass: Pass,
    /// The differing ranges of one chunk. They are read with one request.
    wanted: Vec<Range<u64>>,
    data: Option<Bytes>,
    is_pool_full: bool,
    /// If not, each replica may have data of a completed flush that the other lacks.
    may_overwrite: bool,
}

impl CatchUp {
    fn requested(&self) -> Option<Range<u64>> {
        Some(self.wanted.first()?.start..self.wanted.last()?.end)
    }

    /// `None` if the response does not fit.
    pub(super) fn receive<M: Medium>(&mut self, response: Response) -> Option<()> {
        let Response::Data(data) = response else {
            return self.pass.receive::<M>(response);
        };
        let range = self.requested()?;
        (data.len() as u64 == range.end - range.start).then(|| self.data = Some(data))
    }

    pub(super) fn is_due(&self) -> bool {
        match self.wanted.is_empty() {
            true => self.pass.ready().is_some() && !self.is_pool_full,
            false => self.data.is_some() && !self.is_pool_full,
        }
    }
}

impl<M: Medium> Writer<M> {
    /// Declares that no guest reads the primary before [`Writer::begin_use`].
    pub fn allow_catch_up(&mut self) {
        self.is_in_use = false;
        if self.seal == 0 {
            let mut record = self.primary.record().clone();
            record.note_crash();
            self.primary.set_record(record);
        }
    }

    /// Whether every in-sync replica that responds has been checked for a later flush.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        let is_awaited = |peer: &Peer| {
            peer.logged.is_in_sync() && peer.stage <= Stage::Opening && peer.dropping.is_none()
        };
        self.is_in_use
            || self.failure.is_none()
                && self.catch_up.is_none()
                && !self.peers.iter().any(is_awaited)
    }

    /// Gives the primary to a guest. The source of an unfinished copy connects again, like a late replica.
    pub fn begin_use(&mut self, now: Duration) {
        self.is_in_use = true;
        if let Some(index) = self.catch_up_source() {
            self.peers[index].disconnect(now, "it does not respond", false);
        }
        self.catch_up = None;
    }

    /// Begins this term after the flushes in `record`.
    pub(super) fn continue_from(&mut self, mut record: FlushRecord) {
        record.begin_term(self.me.term);
        self.primary.set_record(record);
    }

    fn catch_up_source(&self) -> Option<usize> {
        let source = self.catch_up.as_ref()?.source;
        self.peers
            .iter()
            .position(|peer| peer.link == source && peer.logged.is_in_sync())
    }

    /// A dispute is left to the user, and a successor relies on the content that it has.
    pub(super) fn should_catch_up(&self, index: usize, record: &FlushRecord) -> bool {
        !self.is_in_use
            && (record.is_ahead_of(self.primary.record()) || self.may_lack_data_of(index, record))
            && self.peers[index].logged.is_in_sync()
            && !self.view.has_dispute()
            && !self.view.is_handover_open
    }

    pub(super) fn begin_catch_up(
        &mut self,
        index: usize,
        record: FlushRecord,
        regions: Regions,
        size: u64,
        now: Duration,
    ) {
        let source = self.peers[index].link;
        for peer in self.peers.iter_mut().filter(|peer| peer.link != source) {
            peer.disconnect(now, "it does not respond", false);
        }
        self.background.cancel_clearing();
        self.peers[index].send(Request::Size(size));
        self.catch_up = Some(CatchUp {
            source,
            may_overwrite: !self.can_retain() || record.supersedes(self.primary.record()),
            record,
            pass: Pass::new(regions, size),
            wanted: Vec::new(),
            data: None,
            is_pool_full: false,
        });
    }

    /// Compares or copies one chunk. There is no guest that this could block.
    pub(super) fn advance_catch_up(&mut self, now: Duration) {
        let (index, Some(mut catch_up)) = (self.catch_up_source(), self.catch_up.take()) else {
            return;
        };
        let is_finished = index.is_none_or(|index| {
            if now >= self.peers[index].active_at + RESPONSE_LIMIT && !catch_up.is_pool_full {
                self.fail_peer(index, "it does not respond", now);
                return true;
            }
            let result = self.copy_chunk(index, &mut catch_up, now);
            catch_up.is_pool_full = result.is_err();
            result.unwrap_or_else(|error| {
                self.write_failed(&error, now);
                false
            })
        });
        if !is_finished {
            self.catch_up = Some(catch_up);
        } else if let Some(peer) = self
            .peers
            .iter_mut()
            .find(|one| one.link == catch_up.source)
        {
            // The next connection begins with an ordinary resync.
            peer.disconnect(now, "it does not respond", false);
        }
    }

    /// Returns whether the copy has ended.
    fn copy_chunk(
        &mut self,
        index: usize,
        catch_up: &mut CatchUp,
        now: Duration,
    ) -> io::Result<bool> {
        if let (Some(data), Some(all)) = (&catch_up.data, catch_up.requested()) {
            self.seal = 0;
            for range in &catch_up.wanted {
                let part = (range.start - all.start) as usize..(range.end - all.start) as usize;
                let change = Change::Write(range.start, data.slice(part));
                self.primary.handle(&Request::Repair(change))?;
            }
            (catch_up.wanted, catch_up.data) = (Vec::new(), None);
        }
        let can_retain = self.can_retain();
        let (peer, seed) = (&mut self.peers[index], self.seed);
        if let Some(span) = catch_up.pass.ready().filter(|_| catch_up.wanted.is_empty()) {
            let found = span.compare(self.primary.medium(), seed, u64::MAX, false)?;
            if !catch_up.may_overwrite && !found.repairs.is_empty() {
                self.retain_unconfirmed(index, now);
                return Ok(true);
            }
            let wanted: Vec<_> = found.repairs.iter().map(Change::range).collect();
            if can_retain
                && !wanted.is_empty()
                && let Err(error) = self.primary.handle(&Request::Save(wanted.clone()))
            {
                if error.kind() != SAVED_BLOCKS_FULL {
                    return Err(error);
                }
                let reason = "it has later writes, but the primary cannot save more blocks";
                self.keep_peer(index, reason, now);
                return Ok(true);
            }
            catch_up.pass.advance(found.read.end);
            catch_up.wanted = wanted;
            if let Some(range) = catch_up.requested() {
                peer.send(Request::Read(range));
            }
        }
        while let Some(offset) = catch_up.pass.next_request::<M>() {
            peer.send(Request::Digest { offset, seed });
        }
        let is_complete = catch_up.pass.is_finished() && catch_up.wanted.is_empty();
        if is_complete {
            self.primary.medium().sync()?;
            self.peers[index].was_compared = true;
            if catch_up.may_overwrite || catch_up.record.is_ahead_of(self.primary.record()) {
                self.continue_from(catch_up.record.clone());
            }
        }
        Ok(is_complete)
    }
}
