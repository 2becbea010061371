//! What the takeover of a standby does to its VM's volumes (REP-31).

use godwit_proto::cluster::{Rewind, SyncState};
use godwit_proto::id::GuestId;

use crate::state::{Context, State};

impl State {
    /// Makes the new owner's replicas the only ones in sync, and orders their rewind. The caller has stored that owner, which
    /// has given it new terms.
    pub(in crate::state) fn take_over_volumes(
        &mut self,
        context: &Context<'_>,
        guest: GuestId,
        checkpoint: u64,
    ) {
        self.change_replicas(context, guest, |replication| {
            let (term, primary) = (replication.writer.term, replication.writer.replica);
            for replica in &mut replication.replicas {
                if replica.id != primary && replica.is_in_sync() {
                    (replica.sync, replica.since) = (SyncState::Stale, context.now);
                }
            }
            replication.rewind = Some(Rewind { term, checkpoint });
        });
    }
}
