//! Predicts the guest's next flush. A database repeats the same few writes and a flush, so the replicas can start to sync while
//! the guest is still handling the completion of the last write. A wrong prediction costs one sync.

/// Predictions start after this many equal intervals between flushes.
const REPEATS: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Prediction {
    /// The number of writes since the last flush.
    writes: u64,
    /// The number between the last two flushes, and how often it has repeated.
    interval: u64,
    repeats: u32,
    /// A flush that was sent early, after the latest write.
    pub(super) ticket: Option<u64>,
}

impl Prediction {
    /// Returns whether a flush is likely to follow.
    pub(super) const fn note_write(&mut self) -> bool {
        (self.writes, self.ticket) = (self.writes + 1, None);
        self.repeats >= REPEATS && self.writes == self.interval
    }

    /// Returns the ticket of the early flush, if that covers all writes.
    pub(super) const fn note_flush(&mut self) -> Option<u64> {
        self.repeats = if self.writes == self.interval {
            self.repeats.saturating_add(1)
        } else {
            0
        };
        (self.interval, self.writes) = (self.writes, 0);
        self.ticket.take()
    }
}
