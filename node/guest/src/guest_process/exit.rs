//! Texts about the end of a guest.

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::ExitReason;
use godwit_vmm::guest::GuestEvent;
use godwit_vmm::vcpu::{Crash, CrashCause};

/// Describes the end in one line.
#[must_use]
pub fn describe(reason: &ExitReason) -> String {
    match reason {
        ExitReason::PowerOff => "guest powered off".into(),
        ExitReason::Reset => "guest requested a reset".into(),
        ExitReason::Stopped => "VM stopped on request".into(),
        ExitReason::TripleFault { vcpu, .. } => {
            format!(
                "guest crashed: triple fault on vCPU {vcpu} (check the console output and registers)"
            )
        }
        ExitReason::KvmError { vcpu, message, .. } => {
            format!("VM failed on vCPU {vcpu}: {message} (check the registers)")
        }
        ExitReason::Migrated => "VM migrated to the target".into(),
        ExitReason::Failed(error) => error.to_string(),
        ExitReason::NeverRan(error) => format!("VM never started on this host: {error}"),
    }
    .replace(char::is_control, " ")
}

/// A short name for programs.
#[must_use]
pub fn name(reason: &ExitReason) -> &'static str {
    match reason {
        ExitReason::PowerOff => "power-off",
        ExitReason::Reset => "reset",
        ExitReason::Stopped => "stopped",
        ExitReason::TripleFault { .. } => "triple-fault",
        ExitReason::KvmError { .. } => "kvm-error",
        ExitReason::Migrated => "migrated",
        ExitReason::Failed(_) => "failed",
        ExitReason::NeverRan(_) => "never-ran",
    }
}

/// The registers of the vCPU that ended the guest.
#[must_use]
pub fn registers(reason: &ExitReason) -> Option<&str> {
    match reason {
        ExitReason::TripleFault { registers, .. } | ExitReason::KvmError { registers, .. } => {
            Some(registers)
        }
        _ => None,
    }
}

/// The reason of the end that `event` reports.
pub(super) fn reason_of(event: GuestEvent) -> ExitReason {
    match event {
        GuestEvent::PowerOff => ExitReason::PowerOff,
        GuestEvent::Reset => ExitReason::Reset,
        GuestEvent::MemoryLost { cause } => ExitReason::Failed(
            CodedError::new(
                ErrorCode::SnapshotInvalid,
                format!("cannot restore guest memory: {cause}"),
            )
            .with_fix("restore a different snapshot"),
        ),
        GuestEvent::Crashed(Crash {
            cause: CrashCause::TripleFault,
            vcpu,
            registers,
        }) => ExitReason::TripleFault { vcpu, registers },
        GuestEvent::Crashed(Crash {
            cause,
            vcpu,
            registers,
        }) => ExitReason::KvmError {
            vcpu,
            message: cause.to_string(),
            registers,
        },
    }
}
