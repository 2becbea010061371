//! Waits until a change of a VM's hardware is applied, and reports what became of it.

use godwit_client::{Document, Subject, parse};
use godwit_proto::api::{Guest, PendingStatus, Written};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::settings::Values;
use serde_json::Value;

use super::hardware;
use super::watch::LONGEST;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::{Wait, outcome};

/// A VM after a change. Its node is done with the change, unless the user did not want to wait.
pub(super) struct Outcome {
    /// The output for programs.
    document: Value,
    pub(super) guest: Document<Guest>,
    result: Result<(), CodedError>,
    /// The VM's [`wanted_size`] when the change was accepted.
    accepted_size: [(&'static str, u64); 2],
}

impl Outcome {
    /// `response` is that of a change of the VM.
    pub(super) fn of(session: &Session, response: Value, wait: Wait) -> Result<Self, CodedError> {
        let written: Written<Value> = parse(response.clone())?;
        let mut outcome = Self::follow(session, response, session.object(&written)?, wait)?;
        outcome.document["object"] = outcome.guest.raw().clone();
        Ok(outcome)
    }

    /// `response` is that of a change of one of the volumes of the VM `id`.
    pub(super) fn of_volume(
        session: &Session,
        response: Value,
        id: &str,
        wait: Wait,
    ) -> Result<Self, CodedError> {
        let guest = session.poll(&session.client.show(id).document())?;
        Self::follow(session, response, guest, wait)
    }

    /// Follows the change that `guest` is applying, if any.
    fn follow(
        session: &Session,
        document: Value,
        mut guest: Document<Guest>,
        wait: Wait,
    ) -> Result<Self, CodedError> {
        let (accepted_size, mut result) = (wanted_size(&guest), check(&guest));
        if is_applying(&guest) && !wait.is_detached() {
            let hint = format!("see `godwit vm show {}`", guest.name);
            let record =
                session.follow(Subject::HardwareChange(&guest), wait.limit(LONGEST), &hint)?;
            let read = session.poll(&session.client.show(&guest.id).document());
            guest = read.map_err(|error| match error.code() {
                ErrorCode::NotFound => CodedError::new(
                    ErrorCode::NotFound,
                    format!("VM {} was deleted", guest.name),
                ),
                _ => error,
            })?;
            result = match outcome(&record, &hint) {
                Err(error) if record.is_running() => return Err(error),
                // At feature level 4, the record of a change that waits for the guest ends with a timeout.
                Err(error) if error.code() == ErrorCode::TimedOut => Ok(()),
                result => result.map_err(|error| failed(&guest, &error.message)),
            };
        }
        Ok(Self {
            document,
            guest,
            result,
            accepted_size,
        })
    }

    /// Fails if a later request has undone a size in `values`. The record does not show that, because both share it.
    pub(super) fn check_size(&self, values: &Values) -> Result<(), CodedError> {
        self.result.clone()?;
        let mut sizes = self.accepted_size.into_iter().zip(wanted_size(&self.guest));
        if sizes.all(|(accepted, now)| accepted == now || values.get(now.0).is_none()) {
            return Ok(());
        }
        let name = &self.guest.name;
        let text = format!("a later request has replaced the new size of VM {name}");
        Err(CodedError::new(ErrorCode::Cancelled, text)
            .with_fix(format!("see `godwit vm show {name}`")))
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
        self.result.clone()?;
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
        self.result.clone()?;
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
            Err(failed(guest, &pending.reason))
        }
        _ => Ok(()),
    }
}

/// Scripts expect exit code 1, although the operation's record has a more specific code.
fn failed(guest: &Guest, reason: &str) -> CodedError {
    let name = &guest.name;
    let text = format!("VM {name} was not changed completely: {reason}");
    CodedError::new(ErrorCode::Other, text).with_fix(format!(
        "fix the cause and try again, or run `godwit vm set {name} --cancel-pending`"
    ))
}

/// The size that the VM has once its pending change is applied, by setting.
fn wanted_size(guest: &Guest) -> [(&'static str, u64); 2] {
    let (vcpus, memory_bytes) = match &guest.pending {
        Some(pending) => (pending.vcpus, pending.memory_bytes),
        None => (guest.vcpus, guest.memory_bytes),
    };
    [("vcpus", vcpus.into()), ("memory_bytes", memory_bytes)]
}

fn is_applying(guest: &Guest) -> bool {
    let pending = guest.pending.as_ref();
    pending.is_some_and(|pending| pending.status == PendingStatus::Applying)
}
