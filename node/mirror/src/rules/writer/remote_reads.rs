//! Reads the volume from the other replicas while the primary is detached (REP-33). A read follows the guest's earlier writes in
//! the stream, so it returns them.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::read_repair::is_source;
use super::{LinkId, Medium, Peer, Request, Writer};
use crate::rules::compare::overlap;

/// The most reads on a connection, including those whose responses are no longer needed.
const MAX_FETCHES: usize = 4;

/// A read of a part of one chunk.
#[derive(Debug)]
pub(super) struct Fetch {
    pub(super) range: Range<u64>,
    /// The connection that was asked, and the number of the request.
    request: Option<(LinkId, u64)>,
    data: Option<Bytes>,
    /// The replicas that cannot read the range.
    failed: Vec<LinkId>,
}

impl Fetch {
    pub(super) const fn new(range: Range<u64>) -> Self {
        Self {
            range,
            request: None,
            data: None,
            failed: Vec::new(),
        }
    }

    pub(super) fn overlaps(&self, range: &Range<u64>) -> bool {
        overlap(&self.range, range)
    }

    pub(super) fn awaits(&self, id: u64) -> bool {
        self.request.is_some_and(|(_, own)| own == id)
    }

    pub(super) const fn has_data(&self) -> bool {
        self.data.is_some()
    }
}

impl<M: Medium> Writer<M> {
    /// As [`Writer::reread`], without the primary.
    pub(super) fn read_remote(
        &mut self,
        range: Range<u64>,
        now: Duration,
    ) -> Option<io::Result<Bytes>> {
        if self.failure.is_some() || range.end > self.size() {
            return None;
        }
        let known = self.detachment.absence.as_mut()?.read.take();
        let mut read = known
            .filter(|read| read.range == range)
            .unwrap_or_else(|| Fetch::new(range));
        let result = self.advance_fetch(&mut read, now);
        self.detachment.absence.as_mut()?.read = result.is_none().then_some(read);
        result
    }

    /// Sends the request if necessary. `None` until there is a result.
    pub(super) fn advance_fetch(
        &mut self,
        fetch: &mut Fetch,
        now: Duration,
    ) -> Option<io::Result<Bytes>> {
        if let Some(data) = fetch.data.take() {
            if data.len() as u64 == fetch.range.end - fetch.range.start {
                return Some(Ok(data));
            }
            fetch
                .failed
                .extend(fetch.request.take().map(|(link, _)| link));
        }
        let is_connected = |(link, _)| self.peers.iter().any(|peer| peer.link == link);
        if fetch.request.is_some_and(is_connected) {
            return None;
        }
        let is_left = |peer: &&mut Peer| is_source(peer) && !fetch.failed.contains(&peer.link);
        let sources = self.peers.iter_mut().filter(is_left);
        // One that is behind with the flushes may be about to be dropped.
        let Some(peer) = sources.max_by_key(|peer| peer.flushed) else {
            let error = || Err(io::Error::other("no replica can read it"));
            return (!fetch.failed.is_empty()).then(error);
        };
        if peer.fetches.len() < MAX_FETCHES {
            self.detachment.fetches += 1;
            peer.fetches.push_back((self.detachment.fetches, now));
            peer.send(Request::Read(fetch.range.clone()));
            fetch.request = Some((peer.link, self.detachment.fetches));
        }
        None
    }

    /// Takes the response to the oldest read on a connection. `None` if there is none.
    pub(super) fn receive_fetched(&mut self, index: usize, data: Bytes) -> Option<()> {
        let (id, _) = self.peers[index].fetches.pop_front()?;
        if let Some(fetch) = self.fetch_with(id) {
            fetch.data = Some(data);
        }
        Some(())
    }
}
