//! Snapshots of the guest. A process in a jail writes them to files that its client opened.

use std::fs::File;
use std::path::Path;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::SnapshotReport;

use super::GuestSlot;

impl GuestSlot {
    /// Writes a snapshot to `dir`, which must not exist.
    ///
    /// # Errors
    /// There is no guest, this process is in a jail, or the VMM's error. Nothing is left at `dir` then.
    pub fn snapshot(&self, dir: &Path) -> Result<SnapshotReport, CodedError> {
        self.reaches_directories("run `godwit vmm-ctl` from the same version as the VM process")?;
        self.change(|guest| guest.snapshot(dir))
    }

    /// Whether there is a guest, of which a snapshot can be taken.
    ///
    /// # Errors
    /// There is no guest.
    pub fn can_snapshot(&self) -> Result<(), CodedError> {
        self.with_guest(|_| Ok(()))
    }

    /// Writes a snapshot to two empty files.
    ///
    /// # Errors
    /// There is no guest, or the VMM's error. The files are unusable then.
    pub fn snapshot_into(&self, memory: &File, state: &File) -> Result<SnapshotReport, CodedError> {
        self.change(|guest| guest.snapshot_into(memory, state))
    }

    /// Refuses a request that needs a directory of the host if this process is in a jail; `fix`
    /// names an alternative.
    pub(super) fn reaches_directories(&self, fix: &str) -> Result<(), CodedError> {
        match self.options.in_jail {
            false => Ok(()),
            true => {
                let text = "the VM process runs in a jail and cannot open host directories";
                Err(CodedError::new(ErrorCode::InJail, text).with_fix(fix))
            }
        }
    }
}
