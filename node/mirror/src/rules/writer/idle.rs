//! Decides when a writer has no time limit to watch (REP-26).

use super::{Medium, Stage, Writer};

impl<M: Medium> Writer<M> {
    /// Whether all replicas are in sync and nothing waits for one. While that lasts, late ticks delay only housekeeping.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.failure.is_none()
            && !self.is_detached()
            && self.view.successor.is_none()
            && !self.view.scrub.is_requested
            && !self.is_growing()
            && !self.primary.digests.has_withheld()
            && !self.read_repairs.is_active()
            && !self.verification.is_active()
            && !self.is_recording()
            && !self.is_batch_due()
            && self.next_job_at().is_none()
            && self.peers.iter().all(|peer| {
                peer.stage == Stage::Synced
                    && peer.logged.is_in_sync()
                    && peer.flushed >= self.synced
                    && peer.queued == Default::default()
                    && peer.backlog.stalled_since().is_none()
                    && peer.pass.is_none()
                    && peer.dropping.is_none()
                    && !peer.is_reading
            })
    }
}
