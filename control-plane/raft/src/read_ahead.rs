//! Keeps the state of a replica up to date while its store hangs or has failed (HLT-16).
//!
//! Committed entries are applied to a copy of the state in memory, which readers see until the store has caught up. openraft
//! knows nothing of them, so nothing is acknowledged that is not on the disk.

use std::time::Duration;

use godwit_proto::raft::{FetchReply, FetchRequest, Member, RaftCall, RaftReply};

use super::fetching::FetchError;
use super::link;
use super::outgoing::{CallError, Network};
use super::state_machine::Shared;
use crate::store::Logged;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Applies everything that was committed on `from` at the time of this call.
pub(super) async fn run(
    shared: &Shared,
    network: &Network,
    from: &Member,
) -> Result<(), FetchError> {
    let failed = |why: &dyn ToString| FetchError::of(from.id, why.to_string());
    let client = network.client(from.clone());
    loop {
        let after = shared.visible();
        let request = RaftCall::Fetch(FetchRequest { after, piece: 0 });
        let reply = client.call(request, REPLY_TIMEOUT).await;
        let RaftReply::Fetch(reply) = reply.map_err(|error| failed(&error))? else {
            return Err(failed(&CallError::Mismatch));
        };
        let batch = match *reply {
            FetchReply::Entries(batch) if batch.previous == after => batch,
            FetchReply::Entries(_) => return Err(failed(&CallError::Mismatch)),
            FetchReply::Leaderless => return Err(failed(&"it has no leader")),
            FetchReply::Snapshot(_) => return Err(failed(&"it has purged the missing entries")),
        };
        link::check_append(&batch).map_err(|error| failed(&error))?;
        let committed = batch.committed.map(|id| id.index);
        let last = batch.entries.last().map(|entry| entry.id.index);
        if last > committed {
            return Err(failed(&"it has sent entries that are not committed"));
        }
        let entries = batch.entries.into_iter().map(Logged::from_record);
        let entries: Result<Vec<_>, _> = entries.collect();
        shared.apply_ahead(&entries.map_err(|error| failed(&error))?);
        if last.is_none() || last == committed {
            return Ok(());
        }
    }
}
