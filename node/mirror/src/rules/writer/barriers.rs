//! Marks the checkpoints of a standby in the stream to its node's replica, and bounds that server's undo log (REP-31).

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use godwit_proto::id::NodeId;

use super::{Change, LinkId, Medium, Request, Stage, Writer};
use crate::rules::undo::{self, UndoLoss, UndoRequest};

/// Counts the flushes of all volumes of a VM. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct FlushClock(Arc<AtomicU64>);

#[derive(Debug)]
pub(super) struct Barriers {
    /// They are valid only on this connection: the next one may be to a server that has restarted.
    link: LinkId,
    clock: FlushClock,
    /// The last one that was sent.
    stamp: Option<u64>,
    /// From the committed one on.
    sent: VecDeque<Barrier>,
    needs_barrier: bool,
    loss: Option<UndoLoss>,
    /// The cost of all undo entries so far.
    bytes: u64,
}

#[derive(Debug)]
struct Barrier {
    checkpoint: u64,
    ticket: u64,
    /// [`Barriers::bytes`] at that time.
    bytes: u64,
}

impl Barriers {
    fn index_of(&self, checkpoint: u64) -> Option<usize> {
        self.sent
            .iter()
            .rposition(|barrier| barrier.checkpoint <= checkpoint)
    }

    fn bytes_since(&self, barrier: Option<&Barrier>) -> u64 {
        barrier.map_or(0, |barrier| self.bytes - barrier.bytes)
    }

    /// A ticket from before the first barrier is about the log of an earlier standby.
    pub(super) fn note_loss(&mut self, link: LinkId, ticket: u64, loss: UndoLoss) {
        if link == self.link
            && self
                .sent
                .front()
                .is_some_and(|first| first.ticket <= ticket)
        {
            self.loss = Some(loss);
        }
    }

    pub(super) fn note_flush(&self) {
        self.clock.0.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn is_full<M: Medium>(&self) -> bool {
        self.bytes_since(self.sent.front()) >= M::UNDO_BYTES
    }
}

impl<M: Medium> Writer<M> {
    /// Makes the present content that of `checkpoint`, for the standby on `node`. An unchanged volume sends nothing.
    pub fn barrier(&mut self, node: NodeId, checkpoint: u64, clock: &FlushClock) {
        if self.barriers.is_none() {
            let id = self.view.on(node).map(|replica| replica.id);
            let peer = self.peers.iter().find(|peer| {
                Some(peer.logged.id) == id && peer.stage >= Stage::Draining && !peer.is_legacy
            });
            self.barriers = peer.map(|peer| Barriers {
                link: peer.link,
                clock: clock.clone(),
                stamp: None,
                sent: VecDeque::new(),
                needs_barrier: true,
                loss: None,
                bytes: 0,
            });
            // The server may still have the barriers of an earlier standby.
            self.reset_undo_log();
        }
        if let Some(barriers) = &mut self.barriers
            && std::mem::take(&mut barriers.needs_barrier)
        {
            self.tickets += 1;
            barriers.sent.push_back(Barrier {
                checkpoint,
                ticket: self.tickets,
                bytes: barriers.bytes,
            });
            self.send_to_standby(Request::Undo(UndoRequest::Barrier(checkpoint)));
            self.send_to_standby(Request::Ping(self.tickets));
        }
    }

    /// Whether the standby's replica has applied every change before `checkpoint`.
    ///
    /// # Errors
    /// Why that replica cannot be used.
    pub fn is_barrier_confirmed(&self, checkpoint: u64) -> Result<bool, &'static str> {
        if let Some(loss) = self.barriers.as_ref().and_then(|barriers| barriers.loss) {
            return Err(loss.reason());
        }
        let found = self.barriers.as_ref().and_then(|barriers| {
            let peer = self.peers.iter().find(|peer| peer.link == barriers.link)?;
            Some((peer, &barriers.sent[barriers.index_of(checkpoint)?]))
        });
        match found {
            _ if self.view.has_dispute() => Err("a scrub has found that its replicas differ"),
            Some((peer, barrier)) => Ok(peer.applied >= barrier.ticket),
            None => Err("its replica on the standby's node was disconnected, or is resyncing"),
        }
    }

    /// Frees the undo data before a checkpoint that the standby has acknowledged.
    pub fn commit_barrier(&mut self, checkpoint: u64) {
        if let Some(barriers) = &mut self.barriers
            && let Some(first @ 1..) = barriers.index_of(checkpoint)
        {
            barriers.sent.drain(..first);
            self.send_to_standby(Request::Undo(UndoRequest::Commit(checkpoint)));
        }
    }

    /// Frees the undo log of a standby that can never take over.
    pub fn end_barriers(&mut self) {
        if let Some(Barriers { link, .. }) = self.barriers.take()
            && let Some(peer) = self.peers.iter_mut().find(|peer| {
                peer.logged.id == link.replica && peer.stage >= Stage::Resyncing && !peer.is_legacy
            })
        {
            peer.send(Request::Undo(UndoRequest::End));
        }
    }

    /// The size of the undo data since the last checkpoint.
    #[must_use]
    pub fn bytes_since_barrier(&self) -> u64 {
        let barriers = self.barriers.as_ref();
        barriers.map_or(0, |barriers| barriers.bytes_since(barriers.sent.back()))
    }

    /// The part of `range` to zero with the next change. A whole discard may not fit into the undo log.
    #[must_use]
    pub fn next_zeros(&self, range: Range<u64>) -> Range<u64> {
        match self.barriers {
            Some(_) if !self.reads_primary() => {
                range.start
                    ..(range.start + 1)
                        .next_multiple_of(M::CHUNK_BYTES)
                        .min(range.end)
            }
            Some(_) => range.start..undo::next_chunk(self.primary.medium(), &range).end,
            None => range,
        }
    }

    /// Accounts for a change that the primary has yet to apply.
    pub(super) fn note_undo(&mut self, change: &Change) {
        let reads_primary = self.reads_primary();
        let Some(barriers) = &mut self.barriers else {
            return;
        };
        barriers.needs_barrier = true;
        barriers.bytes += match change {
            Change::Write(..) => undo::cost_of::<M>(change),
            Change::Zero(_) if !reads_primary => M::CHUNK_BYTES,
            // What is zero already must be free, because a discard that a checkpoint interrupts is repeated from its start.
            Change::Zero(range) => {
                let medium = self.primary.medium();
                let blocks = undo::nonzero_blocks(medium, &undo::next_chunk(medium, range));
                blocks.map_or(M::CHUNK_BYTES, |all| {
                    all.iter().map(undo::cost_of::<M>).sum()
                })
            }
        };
        let stamp = barriers.clock.0.load(Ordering::SeqCst);
        if barriers.stamp.replace(stamp) != Some(stamp) {
            self.send_to_standby(Request::Undo(UndoRequest::Stamp(stamp)));
        }
    }

    /// Prevents a rewind to any checkpoint so far.
    pub(super) fn reset_undo_log(&mut self) {
        if let Some(barriers) = &mut self.barriers {
            barriers.needs_barrier = true;
            self.send_to_standby(Request::Undo(UndoRequest::End));
        }
    }

    fn send_to_standby(&mut self, request: Request) {
        let link = self.barriers.as_ref().map(|barriers| barriers.link);
        if let Some(peer) = self.peers.iter_mut().find(|peer| Some(peer.link) == link) {
            peer.send(request);
        }
    }
}
