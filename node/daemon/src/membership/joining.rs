//! Acts on what the leader says about this node's membership.
//!
//! A node that was never a member asks to join. A node that was removed does not ask again: it logs the
//! fact and keeps sending heartbeats at a low rate. It gives up its guests, because the answer that
//! tells it of its removal brings a desired state without guests (CLU-22).

use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::{JOIN_ANEW, Refusal};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_raft::Replica;

use crate::membership::record::MembershipRecord;
use crate::membership::report::Reporter;
use crate::membership::status::Membership;

/// The pause before the next heartbeat while the obstacle may pass soon, such as a missing leader.
const SOON: Duration = Duration::from_millis(200);
/// The pause before the next heartbeat of a node that was refused or removed.
const RARELY: Duration = Duration::from_secs(5);

/// Makes this node a member, or has it retire when it was removed.
pub(crate) struct Joining {
    pub(crate) membership: Arc<Membership>,
    pub(crate) replica: Replica,
    pub(crate) reporter: Arc<Reporter>,
}

impl Joining {
    /// Handles an answer from a leader that considers this node a member.
    pub(crate) fn accepted(&self) {
        if self.membership.confirm() != MembershipRecord::Invited {
            return;
        }
        if let Err(error) = self.membership.record(MembershipRecord::Member) {
            tracing::error!(%error, "cannot save this node's cluster membership to disk");
        }
    }

    /// Handles an answer from a leader that does not consider this node a member. `was_removed`: the
    /// leader says that the node was removed. Returns the pause before the next heartbeat.
    pub(crate) async fn refused(&self, was_removed: bool) -> Duration {
        if was_removed {
            self.membership.note_removal();
        }
        let was_removed = self.membership.was_removed();
        // A leader must hand over its leadership first.
        if was_removed && !self.replica.role().borrow().am_leader {
            self.replica.retire();
        }
        match self.membership.recorded() {
            MembershipRecord::Leaving | MembershipRecord::Left => SOON,
            MembershipRecord::Invited if !was_removed => match self.reporter.join_new().await {
                Ok(()) => SOON,
                Err(error) => {
                    let error = advised(error);
                    self.membership.tell(&error);
                    match error.code() {
                        ErrorCode::NoQuorum => SOON,
                        _ => RARELY,
                    }
                }
            },
            // The node was removed before it learned that it was a member, or before it joined.
            MembershipRecord::Invited => {
                self.membership.tell(&Refusal::NeverJoined.to_coded_error());
                RARELY
            }
            // A deposed leader may not know of a new member yet.
            MembershipRecord::Member => {
                self.membership.tell(&removed(was_removed));
                if was_removed { RARELY } else { SOON }
            }
        }
    }
}

fn removed(is_certain: bool) -> CodedError {
    let text = match is_certain {
        true => "this node was removed from the cluster",
        false => "the leader does not recognize this node, although it was a cluster member",
    };
    let fix = match is_certain {
        true => JOIN_ANEW,
        false => {
            "the node retries automatically; if `godwit node list` on a voter does not show it, join it as a new node \
             with `godwit cluster join`"
        }
    };
    CodedError::new(ErrorCode::NotMember, text).with_fix(fix)
}

/// The node that has the name may be this very machine, before it lost its files.
fn advised(error: CodedError) -> CodedError {
    match error.code() {
        ErrorCode::AlreadyExists => error.with_fix(
            "if that node is this host and its data was lost, remove it with `godwit node remove --force` on a \
             cluster member; otherwise rename this node in config.json and restart the daemon",
        ),
        _ => error,
    }
}
