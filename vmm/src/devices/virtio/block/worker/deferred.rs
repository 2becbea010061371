//! Writes that wait for the mirror to mark their regions (REP-22). Later requests overtake them, as they may with io_uring.

use super::{Action, BlockWorker, KICK, Pending, Poller, QUEUE_SIZE, ServeError, chain};
use crate::memory::iovec::Segment;

/// A request that has had no effect yet, or that a pause has interrupted.
pub(super) struct Deferred {
    action: Action,
    pub(super) pending: Pending,
    data: Vec<Segment>,
}

impl BlockWorker {
    /// Whether the engine could take all deferred requests and one more.
    pub(super) fn can_defer(&self) -> bool {
        let depth = self.capacity.min(QUEUE_SIZE.into());
        self.engine.in_flight() + self.deferred.len() < depth
    }

    /// Starts the request in `self.chain`, unless it has to wait for the mirror.
    pub(super) fn start_or_defer(
        &mut self,
        action: Action,
        pending: Pending,
        poller: &Poller,
    ) -> Result<(), ServeError> {
        // Nothing may overtake a retry for lack of space.
        if self.space_wait.is_some() || self.prepare(&action) {
            return self.start(action, pending, poller);
        }
        self.deferred.push_back(Deferred {
            action,
            pending,
            data: std::mem::take(&mut self.chain.readable),
        });
        Ok(())
    }

    /// Continues the request in `self.chain` after the pause that has interrupted it.
    pub(super) fn defer_interrupted(&mut self, action: Action, pending: Pending) {
        match &mut self.space_wait {
            Some(wait) => wait.postpone(pending.origin),
            None => self.deferred.push_front(Deferred {
                action,
                pending,
                data: std::mem::take(&mut self.chain.readable),
            }),
        }
    }

    /// Starts the deferred requests that the mirror is ready for.
    pub(super) fn resume_deferred(&mut self, poller: &mut Poller) -> Result<(), ServeError> {
        for _ in 0..self.deferred.len() {
            if let Some(delay) = self.shared.mirror.as_ref().and_then(|one| one.delay()) {
                poller.again_after(KICK, delay);
                break;
            }
            if self.shared.fence.wait_open(|| poller.stop_requested())
                && let Some(next) = self.deferred.pop_front()
            {
                self.chain.readable = next.data;
                self.start_or_defer(next.action, next.pending, poller)?;
            }
        }
        Ok(())
    }

    fn prepare(&self, action: &Action) -> bool {
        let Some(mirror) = &self.shared.mirror else {
            return true;
        };
        let prepare = |offset, len| mirror.prepare_write(offset..offset + len);
        match action {
            Action::Write { offset } => prepare(*offset, chain::total_len(&self.chain.readable)),
            // All ranges are announced, so that they share one sync.
            Action::Discard(ranges) | Action::WriteZeroes(ranges) => ranges
                .iter()
                .fold(true, |all, range| all & prepare(range.offset, range.len)),
            Action::Read { .. } | Action::Flush | Action::Answered { .. } => true,
        }
    }
}
