//! Grows the replicas in the writer's stream (REP-14), so that the term, the connections and the guest's flushes continue.

use std::io;
use std::ops::Range;
use std::time::Duration;

use super::{Change, Medium, Replica, Request, Stage, Writer};

/// The pause after an attempt, which may have found the primary's file too short or its pool full.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct Growth {
    /// The size in the log.
    size: u64,
    next_at: Duration,
}

/// What the primary has past its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extension {
    /// Its node has yet to extend it.
    Missing,
    Zeros,
    /// It may have data, because it was enlarged by hand, or a VM has booted from it and written there directly.
    Unknown,
}

impl Extension {
    /// Makes the length of `primary` durable, and examines the `added` range.
    pub(super) fn prepare<M: Medium>(primary: &M, added: &Range<u64>) -> io::Result<Self> {
        if primary.length()? < added.end {
            return Ok(Self::Missing);
        }
        primary.sync()?;
        // A hole begins only at a block of the file system.
        let aligned = added.start.next_multiple_of(M::CHUNK_BYTES).min(added.end);
        let start = primary.read(added.start..aligned)?;
        let is_zero =
            start.iter().all(|byte| *byte == 0) && primary.next_data(aligned) >= added.end;
        Ok(if is_zero { Self::Zeros } else { Self::Unknown })
    }
}

impl<M: Medium> Writer<M> {
    /// Takes the volume's size from the same committed state as the view. A later job grows the replicas to it.
    pub fn set_size(&mut self, size: u64) {
        self.growth.size = self.growth.size.max(size);
    }

    /// The size up to which [`Writer::write`] accepts changes.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.primary.size()
    }

    pub(super) const fn is_growing(&self) -> bool {
        self.size() < self.growth.size
    }

    /// The range to add, if an attempt is due.
    pub(super) fn due_growth(&mut self, now: Duration) -> Option<Range<u64>> {
        if !self.is_growing()
            || self.failure.is_some()
            || self.is_detached()
            || now < self.growth.next_at
        {
            return None;
        }
        self.growth.next_at = now + RETRY_INTERVAL;
        Some(self.size()..self.growth.size)
    }

    pub(super) fn grow(&mut self, added: &Range<u64>, extension: Extension, now: Duration) {
        if extension == Extension::Missing {
            return;
        }
        if let Err(error) = self.primary.resize(added.end) {
            return self.write_failed(&error, now);
        }
        self.seal = 0;
        self.background
            .note_write(added, Replica::<M>::regions_of(added));
        for index in 0..self.peers.len() {
            let peer = &mut self.peers[index];
            if peer.stage < Stage::Resyncing {
                continue;
            }
            peer.send(Request::Size(added.end));
            if let Some(pass) = &mut peer.pass {
                pass.grow::<M>(added.end);
            }
            match extension {
                _ if peer.stage == Stage::Resyncing => {}
                // The replica may have the unflushed writes of an earlier writer there.
                Extension::Zeros => peer.send(Request::Repair(Change::Zero(added.clone()))),
                _ => peer.disconnect(now, "the volume has grown", false),
            }
            self.advance_pass(index);
        }
    }
}
