//! Starts a VM, and reports the result.

use godwit_proto::api::{Guest, GuestState, StartGuest, Written};
use godwit_proto::codes::CodedError;
use serde_json::Value;

use super::status::{place, port_conflicts};
use super::watch::{LONGEST, wait_for};
use crate::cli::common::session::Session;
use crate::cli::common::text::names;
use crate::cli::common::waiting::Wait;
use crate::cli::storage::replica_text::report_pending_protection;

pub(super) fn start(
    session: &Session,
    guest: &str,
    node: Option<String>,
    force: bool,
    make_room: bool,
) -> Result<Written<Value>, CodedError> {
    if make_room {
        crate::cli::placement::rebalance::make_room(session, guest, node.as_deref())?;
    }
    let start = session.client.start_guest(guest, &StartGuest { node });
    session.written(start.force(force))
}

/// Waits until a guest runs that is being started, and reports it.
pub(super) fn tell_started(
    session: &mut Session,
    started: &Written<Value>,
    wait: Wait,
) -> Result<(), CodedError> {
    // A guest that fails is started again at once, on another node if one can take it. So a failure counts only if
    // the next check still finds it.
    let mut failed = None;
    let is_settled = |guest: &Guest| match guest.state {
        GuestState::Starting => false,
        // A node also reports a VM as paused while it has no lease to run it, which a busy host soon renews.
        GuestState::Paused => guest.pause_requested || guest.stall.is_some(),
        GuestState::Failed => failed.replace(guest.observed) == Some(guest.observed),
        _ => true,
    };
    let guest = match wait.is_detached() {
        true => session.object::<Guest>(started)?,
        false => wait_for(session, &started.id, wait.limit(LONGEST), None, is_settled)?,
    };
    if let Some(failure) = &guest.failure {
        return Err(failed_to_start(&guest, failure.clone().into()));
    }
    session.warn(port_conflicts(&guest).as_slice());
    let cause = guest.stall.as_ref().map(|stall| stall.message.clone());
    session.warn(cause.as_slice());
    report_pending_protection(session, &guest);
    let (name, node) = (&guest.name, place(&guest));
    let line = match (guest.state, node.as_str()) {
        (GuestState::Starting, node) => format!("VM {name} is starting on node {node}"),
        (GuestState::Stopped, _) => format!("VM {name} has stopped"),
        (state, node) => format!("VM {name} is {} on node {node}", state.name()),
    };
    session.done(&guest, &line)
}

pub(super) fn failed_to_start(guest: &Guest, mut error: CodedError) -> CodedError {
    let (name, nodes) = (&guest.name, names(&guest.failed_on, " and "));
    error.message = format!("VM {name} failed on {nodes}: {}", error.message);
    let fix = format!("the cluster retries until you run `godwit vm stop {name}`");
    error.fix.get_or_insert(fix);
    error
}
