//! Starts a VM, and reports the result.

use clap::Args;
use godwit_proto::api::{Guest, GuestState, Intent, Node, StartGuest, Written};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::Value;

use super::selection::Selection;
use super::status::{place, port_conflicts, state};
use super::watch::{LONGEST, wait_for};
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::text::names;
use crate::cli::common::waiting::Wait;
use crate::cli::storage::replica_text::report_pending_protection;

/// Start VMs and wait until they are running
#[derive(Args, Debug)]
pub(super) struct Start {
    #[command(flatten)]
    guests: Selection,
    /// Node to start the VM on (name or ID) [default: chosen by the scheduler]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Start the VM even if this uses capacity reserved for failover (N+1)
    #[arg(long)]
    force: bool,
    /// If the VM fits nowhere, migrate a few other VMs so that it does
    #[arg(long)]
    make_room: bool,
    #[command(flatten)]
    wait: Wait,
}

impl Start {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let node = session.find_given::<Node>(self.node.as_deref())?;
        let is_started = |guest: &Guest| {
            guest.intent == Intent::Running
                && guest.node.is_some()
                && node.as_deref().is_none_or(|node| is_on(guest, node))
        };
        let already = |_: &Session, guest: &Guest| {
            let is_up = matches!(guest.state, GuestState::Running | GuestState::Paused);
            (is_up && is_started(guest)).then(|| {
                format!(
                    "is already started: {} on node {}",
                    state(guest),
                    place(guest)
                )
            })
        };
        let selected = self.guests.select(session)?;
        selected.run_unless(session, Purpose::Use, already, |session, guest| {
            let started = match start(session, guest, node.clone(), self.force, self.make_room) {
                Err(error) if error.code() == ErrorCode::WrongState && self.guests.is_group() => {
                    let is_starting =
                        |guest: &Guest| guest.state == GuestState::Starting && is_started(guest);
                    in_progress(session, guest, is_starting).ok_or(error)?
                }
                result => result?,
            };
            tell_started(session, &started, self.wait)
        })
    }
}

/// Whether a VM is on the node with this name or ID.
pub(super) fn is_on(guest: &Guest, node: &str) -> bool {
    guest
        .node
        .as_ref()
        .is_some_and(|own| own.name == node || own.id == node)
}

/// Stands in for the response to an earlier request whose work the VM `is_doing`, so that a command can wait for that.
pub(super) fn in_progress(
    session: &Session,
    guest: &str,
    is_doing: impl Fn(&Guest) -> bool,
) -> Option<Written<Value>> {
    let guest = session.get(guest).ok().filter(is_doing)?;
    Some(Written {
        revision: guest.revision,
        id: guest.id,
        object: None,
        warnings: Vec::new(),
    })
}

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
