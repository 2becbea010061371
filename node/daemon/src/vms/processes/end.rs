//! Finds out how a guest ended, from its process or from what the process left.
//!
//! Only the process itself can say that its guest never ran here, because the migration's source may resume the guest
//! then. If the process died without a word, the guest may have run.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Duration;

use godwit_control_plane::agent::{End, Found, Stage};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::frame;
use godwit_proto::process::{ExitReason, RESPONSE_LIMITS, Response};
use rustix::process::Signal;

use godwit_guest::guest_process::client::ClientError;
use godwit_guest::guest_process::spawn::{GuestProcess, SpawnError};

/// The file in a process's directory in which the process records how its guest ended.
pub(super) const FILE: &str = "end";

/// An empty file in a process's directory: the guest's power button was pressed because the host shuts down.
const HOST_SHUTDOWN: &str = "host-shutdown";

/// The last lines of a dead process's log that the daemon repeats in its own.
const LAST_LINES: usize = 10;
/// How long the kernel may take to report the exit status of a dead process.
const STATUS_TIME: Duration = Duration::from_secs(1);

/// Records on disk that the guest of the process in `dir` is about to be shut down with its host.
pub(super) fn note_host_shutdown(dir: &Path) -> io::Result<()> {
    // The process can write to its directory, so an existing name is never opened: it could be a link.
    match File::create_new(dir.join(HOST_SHUTDOWN)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => File::open(dir)?.sync_all(),
    }
}

/// The end of a guest whose process, in `dir`, reports `reason` although the daemon has not stopped it.
pub(super) fn of(dir: &Path, reason: ExitReason) -> End {
    let with_host = fs::symlink_metadata(dir.join(HOST_SHUTDOWN)).is_ok();
    let interrupted = |text| End::Interrupted(CodedError::new(ErrorCode::NodeNotReady, text));
    match reason {
        ExitReason::PowerOff | ExitReason::Reset if with_host => {
            interrupted("it was shut down with its host")
        }
        ExitReason::Stopped if with_host => {
            interrupted("it was forced off at host shutdown because it did not shut down in time")
        }
        ExitReason::Stopped => interrupted("its process was terminated on the host"),
        ExitReason::PowerOff | ExitReason::Migrated => End::Stopped,
        ExitReason::Reset => End::Reset,
        ExitReason::NeverRan(error) => End::NeverRan(error),
        ExitReason::Failed(error) => End::Failed(error),
        ExitReason::TripleFault { vcpu, .. } => {
            let text = format!("triple fault on vCPU {vcpu}");
            End::Failed(CodedError::new(ErrorCode::GuestCrashed, text))
        }
        ExitReason::KvmError { vcpu, message, .. } => {
            let text = format!("KVM can no longer run vCPU {vcpu}: {message}");
            End::Failed(CodedError::new(ErrorCode::KvmInternal, text))
        }
    }
}

/// The end of a guest whose process is dead. `dir` is the directory of the process. `error` is why the process is
/// considered dead, in case it recorded no end.
pub(super) fn of_dead(dir: &Path, error: impl FnOnce() -> CodedError) -> End {
    match written(dir) {
        Some(reason) => of(dir, reason),
        None => End::Failed(error()),
    }
}

/// Records in `found` that its migration ended at the source, if the guest powered itself off. A VM that was handed over
/// cannot do that, while after any other end only the target can tell.
pub(super) fn keep_if_powered_off(dir: &Path, found: &mut Found) {
    if let (Some(ExitReason::PowerOff | ExitReason::Reset), Some(sending)) =
        (written(dir), &mut found.sending)
    {
        sending.stage = Stage::Kept(CodedError::new(ErrorCode::WrongState, "the VM powered off"));
    }
}

/// The reason that the process recorded when it ended.
fn written(dir: &Path) -> Option<ExitReason> {
    let bytes = fs::read(dir.join(FILE)).ok()?;
    let (frame, _) = frame::decode(&bytes, &RESPONSE_LIMITS).ok()?;
    match Response::from_frame(&frame?).ok()? {
        Response::Exited(reason) => Some(reason),
        _ => None,
    }
}

/// Whether the error proves that a socket has no process.
pub(super) fn is_absent(error: &SpawnError) -> bool {
    let absent = [io::ErrorKind::NotFound, io::ErrorKind::ConnectionRefused];
    matches!(error, SpawnError::Identify { source, .. } if absent.contains(&source.kind()))
}

/// Logs the last lines of a dead process's log, and returns the error.
pub(super) fn gone(dir: &Path, error: &ClientError) -> CodedError {
    // The process's directory, with its log, will be removed soon.
    let log = fs::read_to_string(dir.join("guest.log")).unwrap_or_default();
    let words: Vec<&str> = log.lines().rev().take(LAST_LINES).collect();
    let words = words.into_iter().rev().collect::<Vec<_>>().join("\n");
    tracing::warn!(%error, dir = %dir.display(), "VM process exited unexpectedly; last lines of its log:\n{words}");
    CodedError::from_error(ErrorCode::Other, error)
        .causing("the VM process exited unexpectedly")
        .with_fix("see the daemon log on the node for the last lines of the VM process log")
}

/// The error of a process that was killed because of a forbidden system call. `None` if it ended for another reason,
/// or if its exit status is not known.
pub(super) fn forbidden(process: &mut GuestProcess) -> Option<CodedError> {
    let status = process.wait(STATUS_TIME).ok()???;
    (status.signal() == Some(Signal::SYS.as_raw())).then(|| {
        let text = "the VM process was killed (SIGSYS) for making a system call that its jail forbids";
        CodedError::new(ErrorCode::Other, text).with_fix(
            "treat the VM as compromised; the kernel log may show the system call (`journalctl -k --grep SECCOMP`)",
        )
    })
}

#[cfg(test)]
mod tests {
    use godwit_control_plane::agent::{Doing, Sending};
    use godwit_proto::id::{Epoch, GuestId, MigrationId};

    use super::*;

    fn error() -> CodedError {
        CodedError::new(ErrorCode::Other, "it is gone")
    }

    #[test]
    fn only_a_power_off_proves_that_the_source_kept_its_vm() {
        let dir = tempfile::tempdir().unwrap();
        for (reason, is_kept) in [(ExitReason::PowerOff, true), (ExitReason::Stopped, false)] {
            let version = godwit_proto::process::VERSIONS.newest();
            let frame = Response::Exited(reason).to_frame(version).unwrap();
            fs::write(dir.path().join(FILE), frame).unwrap();
            let guest = GuestId::from_bytes([1; 16]);
            let mut found =
                crate::vms::processes::found(guest, Epoch::new(1), false, Doing::Running);
            found.sending = Some(Sending {
                migration: MigrationId::from_bytes([2; 16]),
                stage: Stage::MaySwitch,
            });
            keep_if_powered_off(dir.path(), &mut found);
            assert_eq!(found.may_have_switched().is_none(), is_kept);
        }
    }

    #[test]
    fn that_a_guest_never_ran_is_only_believed_of_its_process() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(of_dead(dir.path(), error), End::Failed(error()));
        for torn in [&b""[..], b"GW", &[0xff; 64]] {
            fs::write(dir.path().join(FILE), torn).unwrap();
            assert_eq!(of_dead(dir.path(), error), End::Failed(error()), "{torn:?}");
        }
        let said = CodedError::new(ErrorCode::NoLease, "no lease");
        let reason = ExitReason::NeverRan(said.clone());
        let version = godwit_proto::process::VERSIONS.newest();
        let frame = Response::Exited(reason).to_frame(version).unwrap();
        fs::write(dir.path().join(FILE), frame).unwrap();
        assert_eq!(of_dead(dir.path(), error), End::NeverRan(said));
    }
}
