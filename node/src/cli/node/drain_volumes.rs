//! What `godwit node drain` and `godwit node remove` report about the replicas on a node.

use godwit_proto::api::{DrainEffect, DrainPlan, Operation, OperationState};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::drain::held_up_by;
use crate::cli::common::session::Session;
use crate::cli::common::table::Table;

/// The volumes of a plan, except those that simply migrate with their VM.
pub(crate) fn plan_text(plan: &DrainPlan) -> String {
    let mut table = Table::new(&["VOLUME", "LAST COPY", "DURING MAINTENANCE"]);
    let (mut is_empty, mut failures) = (true, String::new());
    for one in &plan.volumes {
        let effect = match one.effect {
            DrainEffect::Migrates => continue,
            DrainEffect::Moves => "replica moves to another node",
            DrainEffect::Degraded => "degraded",
            DrainEffect::Unavailable => "unavailable",
        };
        let last_copy = if one.last_copy { "yes" } else { "no" };
        table.row(vec![
            one.volume.name.clone(),
            last_copy.into(),
            effect.into(),
        ]);
        is_empty = false;
        if let Some(error) = one.failure.clone().map(CodedError::from) {
            failures.push_str(&format!(
                "volume {} would not move: {error}\n",
                one.volume.name
            ));
        }
    }
    if is_empty {
        String::new()
    } else {
        format!("{table}\n{failures}")
    }
}

/// Whether no VM is left to wait for, and none of the remaining replicas can move.
pub(crate) fn are_all_blocked(drain: &Operation, vms_left: u64) -> bool {
    let blocked = drain.volume_blockers.len();
    let is_cut_off = blocked >= godwit_proto::cluster::limits::MAX_BLOCKERS;
    vms_left == 0 && blocked > 0 && (is_cut_off || Some(blocked as u64) >= drain.replicas_left)
}

/// The error for a drain that has stalled with only replicas left.
pub(crate) fn stalled(name: &str, drain: &Operation, left: u64) -> CodedError {
    let code = drain
        .volume_blockers
        .first()
        .and_then(|first| ErrorCode::from_number(first.failure.code));
    let text = format!("node {name} still has replicas ({left} left)");
    let mut error = CodedError::new(code.unwrap_or(ErrorCode::WrongState), text);
    error.causes = held_up_by(Some(drain)).collect();
    error.with_fix(match drain.state {
        OperationState::Paused => {
            format!("the drain is paused; resume it with `godwit node drain {name} --resume`")
        }
        _ => format!("resolve the blockers; the drain then continues automatically. To leave the replicas in place, run \
             `godwit node drain {name} --abort`"),
    })
}

/// Warns of the data that the forced removal of a node loses.
pub(crate) fn warn_of_last_copies(session: &Session, name: &str) -> Result<(), CodedError> {
    // A stale read does not wait for the node, which is probably down.
    let plan = match session.client.plan_drain(name).stale(true).wait() {
        // The host was admitted and never joined.
        Err(error) if error.code() == ErrorCode::NotFound => return Ok(()),
        plan => plan?,
    };
    let warnings = plan.volumes.iter().filter(|one| one.last_copy).map(|one| {
        format!(
            "node {} has the last in-sync replica of volume {}; removing the node loses its current data",
            plan.node.name, one.volume.name
        )
    });
    session.warn(&warnings.collect::<Vec<_>>());
    Ok(())
}
