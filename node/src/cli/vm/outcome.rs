//! Waits until a change of a VM's hardware is applied, and reports what became of it.

use std::cell::Cell;
use std::time::Instant;

use godwit_client::{Document, parse};
use godwit_proto::api::{Guest, OperationRecord, PendingStatus, Written};
use godwit_proto::cluster::{OperationType, project_name};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::Value;

use super::hardware;
use super::watch::{self, LONGEST};
use crate::cli::common::session::Session;
use crate::cli::common::waiting::{REPORT_WAIT_AFTER, Wait};

/// A VM after a change. Its node is done with the change, unless the user did not want to wait.
pub(super) struct Outcome {
    /// The output for programs.
    document: Value,
    pub(super) guest: Guest,
}

impl Outcome {
    /// `response` is that of a change of the VM.
    pub(super) fn of(
        session: &Session,
        mut response: Value,
        wait: Wait,
    ) -> Result<Self, CodedError> {
        let written: Written<Value> = parse(response.clone())?;
        let mut guest: Document<Guest> = session.object(&written)?;
        if is_applying(&guest) && !wait.is_detached() {
            guest = await_node(session, &written.id, wait)?;
        }
        response["object"] = guest.raw().clone();
        Ok(Self {
            document: response,
            guest: Guest::clone(&guest),
        })
    }

    /// `response` is that of a change of one of the volumes of the VM `id`.
    pub(super) fn of_volume(
        session: &Session,
        response: Value,
        id: &str,
        wait: Wait,
    ) -> Result<Self, CodedError> {
        let guest = match wait.is_detached() {
            true => session.get::<Guest>(id)?,
            false => Guest::clone(&*await_node(session, id, wait)?),
        };
        Ok(Self {
            document: response,
            guest,
        })
    }

    pub(super) fn is_applying(&self) -> bool {
        is_applying(&self.guest)
    }

    /// Whether the VM still has this disk or NIC.
    pub(super) fn has(&self, id: &str) -> bool {
        self.guest.disks.iter().any(|disk| disk.id == id)
            || self.guest.networks.iter().any(|nic| nic.id == id)
    }

    /// Prints `line`, and what is pending. Only a change that has failed is an error.
    pub(super) fn report(&self, session: &Session, line: &str) -> Result<(), CodedError> {
        check(&self.guest)?;
        let text = match &self.guest.pending {
            None => line.to_owned(),
            Some(pending) => format!("{line}\npending: {}", hardware::pending(pending, "; ")),
        };
        session.done(&self.document, &text)
    }

    /// Reports the addition of a `kind` of device, which has this `id` if the VM has it.
    pub(super) fn report_addition(
        &self,
        session: &Session,
        kind: &str,
        id: Option<&str>,
    ) -> Result<(), CodedError> {
        check(&self.guest)?;
        let name = &self.guest.name;
        let Some(id) = id else {
            let text = format!("the {kind} was not added to VM {name}");
            return Err(CodedError::new(ErrorCode::Other, text)
                .with_fix("the cluster's events have the reason"));
        };
        let verb = if self.is_applying() {
            "adding"
        } else {
            "added"
        };
        self.report(session, &format!("{verb} {kind} {id} to VM {name}"))
    }

    /// Whether a `kind` of device is removed, in words.
    pub(super) fn removal(&self, kind: &str, id: &str) -> String {
        match self.has(id) {
            true => format!("{kind} {id} of VM {} is not removed yet", self.guest.name),
            false => format!("removed {kind} {id} from VM {}", self.guest.name),
        }
    }
}

/// Fails if the VM's node could not apply its change.
pub(super) fn check(guest: &Guest) -> Result<(), CodedError> {
    match &guest.pending {
        Some(pending) if pending.status == PendingStatus::Failed => {
            let name = &guest.name;
            let text = format!("VM {name} was not changed completely: {}", pending.reason);
            Err(CodedError::new(ErrorCode::Other, text).with_fix(format!(
                "fix the cause and try again, or run `godwit vm set {name} --cancel-pending`"
            )))
        }
        _ => Ok(()),
    }
}

fn await_node(session: &Session, id: &str, wait: Wait) -> Result<Document<Guest>, CodedError> {
    let limit = wait.limit(LONGEST);
    let is_reported = Cell::new(false);
    let start = Instant::now();
    watch::guest(session, id, limit, |guest| {
        if is_applying(guest) && !is_reported.get() && start.elapsed() >= REPORT_WAIT_AFTER {
            let reason = reason_for_waiting(session, guest);
            is_reported.set(
                reason
                    .inspect(|reason| session.say_waiting(reason))
                    .is_some(),
            );
        }
        !is_applying(guest)
    })
}

/// Below feature level 4, no record has one.
fn reason_for_waiting(session: &Session, guest: &Guest) -> Option<String> {
    let (project, name) = project_name::split(&guest.name);
    let record = format!("{}-{name}", OperationType::HardwareChange.name());
    let record = session.get::<OperationRecord>(&project_name::join(project, &record));
    record.ok()?.waits_for.into_iter().next()
}

fn is_applying(guest: &Guest) -> bool {
    let pending = guest.pending.as_ref();
    pending.is_some_and(|pending| pending.status == PendingStatus::Applying)
}
