//! Rewrites what the primary cannot read with the data of another in-sync replica (REP-24). A write makes a disk replace a bad sector.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::{Change, LinkId, Medium, Peer, Request, Stage, Writer};
use crate::rules::compare::{Span, overlap};

/// How long a repair may take. Linux guests time a request out after 30 s.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A disk that needs more repairs than this in one period is failing, and the VM is better off on another replica.
const MAX_REPAIRS: u32 = 256;
const PERIOD: Duration = Duration::from_hours(1);

#[derive(Debug, Default)]
pub(super) struct ReadRepairs {
    current: Option<Repair>,
    period_ends: Duration,
    count: u32,
    needs_scrub: bool,
}

#[derive(Debug)]
struct Repair {
    /// Whole blocks of one chunk.
    range: Range<u64>,
    error: io::Error,
    deadline: Duration,
    /// The connection that was asked, and its response.
    source: Option<LinkId>,
    data: Option<Bytes>,
    /// What the guest has written since the request, and the response lacks.
    written: Vec<Range<u64>>,
    /// The replicas that cannot read the range either.
    failed: Vec<LinkId>,
}

impl ReadRepairs {
    pub(super) const fn is_active(&self) -> bool {
        self.current.is_some()
    }

    pub(super) fn cancel(&mut self) {
        self.current = None;
    }

    /// Whether a response is waiting to be used.
    pub(super) fn is_due(&self) -> bool {
        self.current.as_ref().is_some_and(|one| one.data.is_some())
    }

    pub(super) fn note_write(&mut self, range: &Range<u64>) {
        if let Some(repair) = &mut self.current
            && overlap(&repair.range, range)
        {
            repair.written.push(range.clone());
        }
    }

    /// Where to put this connection's response, if a repair is waiting for it.
    pub(super) fn awaited(&mut self, link: LinkId) -> Option<&mut Option<Bytes>> {
        let repair = self.current.as_mut()?;
        (repair.source == Some(link) && repair.data.is_none()).then_some(&mut repair.data)
    }
}

impl<M: Medium> Writer<M> {
    /// Repeats a guest's read of a part of one chunk, which has failed or cannot use the primary. `None` while it waits for
    /// another replica; the caller tries again.
    pub fn reread(&mut self, range: Range<u64>, now: Duration) -> Option<io::Result<Bytes>> {
        self.advance_read_repair(now);
        if !self.reads_primary() {
            return self.read_remote(range, now);
        }
        if self.read_repairs.is_active() {
            return None;
        }
        if let Some(failure) = &self.failure {
            return Some(Err(io::Error::other(failure.as_str())));
        }
        match self.primary.medium().read(range.clone()) {
            Ok(data) => Some(Ok(data)),
            Err(error) if !self.peers.iter().any(is_source) => Some(Err(error)),
            Err(error) => {
                self.read_failed(range.start, error, now);
                None
            }
        }
    }

    /// Whether a read was repaired outside a scrub since the last call. A scrub then checks the rest, and reports the repairs.
    pub fn take_scrub_request(&mut self) -> bool {
        std::mem::take(&mut self.read_repairs.needs_scrub)
    }

    /// Handles the failure of a comparison, which is repeated after the repair.
    pub(super) fn comparison_failed(&mut self, span: &Span, error: io::Error, now: Duration) {
        let start = match span.is_hole() {
            true => self.primary.medium().next_data(span.range.start),
            false => span.range.start,
        };
        // The comparison may have read parts of two chunks.
        let next = (start + 1).next_multiple_of(M::CHUNK_BYTES);
        let is_in_next = next < span.range.end && self.primary.medium().read(start..next).is_ok();
        self.read_failed(if is_in_next { next } else { start }, error, now);
    }

    /// Begins to repair the chunk around `offset`, unless another repair is in progress. Without a source, the primary fails.
    pub(super) fn read_failed(&mut self, offset: u64, error: io::Error, now: Duration) {
        if self.is_detached() || self.primary.medium().is_abandoned() {
            return self.primary_failed(&error, now);
        }
        let (size, repairs) = (self.size(), &mut self.read_repairs);
        if repairs.is_active() {
            return;
        }
        if now >= repairs.period_ends {
            (repairs.period_ends, repairs.count) = (now + PERIOD, 0);
        }
        // A write to a truncated file would turn the missing data into zeros.
        let is_truncated = error.kind() == io::ErrorKind::UnexpectedEof;
        if repairs.count == MAX_REPAIRS || is_truncated || offset >= size {
            return self.primary_failed(&error, now);
        }
        let start = offset - offset % M::CHUNK_BYTES;
        repairs.count += 1;
        repairs.current = Some(Repair {
            range: start..size.min(start + M::CHUNK_BYTES),
            error,
            deadline: now + TIMEOUT,
            source: None,
            data: None,
            written: Vec::new(),
            failed: Vec::new(),
        });
        self.advance_read_repair(now);
    }

    pub(super) fn advance_read_repair(&mut self, now: Duration) {
        let Some(mut repair) = self.read_repairs.current.take() else {
            return;
        };
        // After a disconnection, the primary may have changed in ways that `written` lacks.
        let is_gone = |link: &mut LinkId| self.peers.iter().all(|peer| peer.link != *link);
        repair.source.take_if(is_gone);
        if let Some(data) = repair.data.take()
            && let Some(source) = repair.source.take()
        {
            if data.len() as u64 == repair.range.end - repair.range.start {
                match self.rewrite(&repair, &data) {
                    Ok(true) => return,
                    Ok(false) => {}
                    Err(error) => return self.primary_failed(&error, now),
                }
            } else {
                repair.failed.push(source);
            }
        }
        let is_left = |peer: &&mut Peer| is_source(peer) && !repair.failed.contains(&peer.link);
        let next = self.peers.iter_mut().find(is_left);
        let Some(peer) = next.filter(|_| now < repair.deadline) else {
            return self.primary_failed(&repair.error, now);
        };
        if repair.source.is_none() && !peer.is_reading {
            peer.send(Request::Read(repair.range.clone()));
            (peer.is_reading, repair.source) = (true, Some(peer.link));
            repair.written.clear();
        }
        self.read_repairs.current = Some(repair);
    }

    /// Overwrites only the unreadable blocks, because the source may be damaged in others. The content of the volume stays the
    /// same, so this needs no mark and keeps the digest. Returns whether no block is left.
    fn rewrite(&mut self, repair: &Repair, data: &Bytes) -> io::Result<bool> {
        let (primary, mut is_complete) = (self.primary.medium().clone(), true);
        let offsets = repair.range.clone().step_by(M::BLOCK_BYTES as usize);
        for (offset, block) in offsets.zip(data.chunks(M::BLOCK_BYTES as usize)) {
            let range = offset..offset + block.len() as u64;
            match primary.read(range.clone()) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(error),
                Err(_) if repair.written.iter().any(|one| overlap(one, &range)) => {
                    is_complete = false;
                }
                Err(error) => {
                    self.primary
                        .digests
                        .forget_reading(offset / M::REGION_BYTES);
                    primary.apply(&Change::Write(offset, data.slice_ref(block)))?;
                    primary.read(range)?;
                    tracing::warn!(offset, %error, "rewrote an unreadable block from another replica; check this host's disk");
                    self.background.repaired_bytes += block.len() as u64;
                    self.read_repairs.needs_scrub |= !self.view.scrub.is_requested;
                }
            }
        }
        Ok(is_complete)
    }
}

/// Whether a replica has the primary's content at the end of its stream.
pub(super) fn is_source(peer: &Peer) -> bool {
    peer.logged.is_usable()
        && peer.stage >= Stage::Draining
        && !peer.is_legacy
        && !peer.logged.is_disputed
        && peer.conflict_bytes == 0
}
