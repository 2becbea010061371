//! The local pools of this node.

use godwit_proto::api::Pool;
use godwit_proto::codes::CodedError;

use super::finding::Finding;

const SUBJECT: &str = "pool";

/// `own` is the ID of the node that has responded.
pub(crate) fn look(own: &str, pools: &[Pool]) -> Vec<Finding> {
    let finding = |pool: &Pool| {
        let (name, status) = (
            &pool.name,
            pool.status.iter().find(|status| status.node.id == own)?,
        );
        Some(match status.failure.clone() {
            Some(failure) => Finding::error(SUBJECT, CodedError::from(failure).causing(name)),
            None if status.shares_blocks => Finding::ok(
                SUBJECT,
                format!("{name} shares blocks between volumes, snapshots and clones"),
            ),
            None => Finding::note(
                SUBJECT,
                format!("{name} does not share blocks: each snapshot and clone is a full copy"),
            )
            .with_fix("use XFS or Btrfs, or create a file-backed pool: godwit pool create NAME --size SIZE"),
        })
    };
    pools.iter().filter_map(finding).collect()
}
