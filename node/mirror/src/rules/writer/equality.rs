//! Tells a snapshot whether each replica may clone its own file (BAK-21).

use super::{Medium, Stage, Writer};

impl<M: Medium> Writer<M> {
    /// The version of the in-sync set, if all of its replicas are resynced. They then differ only by the guest's later writes.
    /// An absent one may still make the primary catch up (REP-19).
    #[must_use]
    pub fn equal_version(&self) -> Option<u64> {
        let mut members = self.peers.iter().filter(|peer| peer.logged.is_in_sync());
        let are_equal = self.failure.is_none()
            && !self.is_detached()
            && self.view.writer.term == self.me.term
            && members.all(|peer| peer.stage == Stage::Synced);
        are_equal.then_some(self.view.version)
    }
}
