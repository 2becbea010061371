//! Refuses commands that would leave too little room for the loss of a node, in clusters that keep that room.
//!
//! Only the leader checks, and one command at a time: the next one is checked when the previous one is applied, so two that
//! fit alone but not together are never both accepted. All members apply what is in the log, so those of an older build
//! come to the same state. Under a leader of an older build nothing is refused.

use std::time::Duration;

use godwit_control_plane::plan::check_room;
use godwit_control_plane::state::State;
use godwit_proto::cluster::Entry;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_raft::Replica;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::timeout;

/// The longest wait for the commands before this one.
const LONGEST_WAIT: Duration = Duration::from_secs(3);

/// The check of the leader.
#[derive(Default)]
pub(crate) struct RoomCheck {
    turn: Mutex<()>,
}

/// To be held until the command is applied.
pub(crate) type Turn<'a> = Option<MutexGuard<'a, ()>>;

impl RoomCheck {
    /// Checks an entry that this node, as the leader, is about to write to the log.
    ///
    /// # Errors
    /// The command would leave too little room, or could not be checked in time.
    pub(crate) async fn check(
        &self,
        replica: &Replica,
        entry: &Entry,
    ) -> Result<Turn<'_>, CodedError> {
        let is_checked = |state: &State| {
            let mut done = entry.header.request.into_iter();
            let is_done = done.any(|id| state.requests_done(id..=id).next().is_some());
            state.keeps_room_for_node_loss() && !is_done
        };
        if !entry.command.takes_room() || !replica.with_state(is_checked) {
            return Ok(None);
        }
        let busy = || {
            let text = "too many changes are waiting for a failover capacity (N+1) check";
            CodedError::new(ErrorCode::Busy, text).with_fix("try again")
        };
        let turn = timeout(LONGEST_WAIT, self.turn.lock());
        let turn = turn.await.map_err(|_| busy())?;
        // A command whose outcome was unknown in time may still be on its way.
        let settled = replica.settle().await;
        settled.map_err(|error| CodedError::from_error(ErrorCode::NoQuorum, &error))?;
        replica.with_state(|state| match is_checked(state) {
            true => check_room(state, &entry.command),
            false => Ok(()),
        })?;
        Ok(Some(turn))
    }
}
