//! Keeps the end of the serial log of each VM's last process on this node (GA-07).

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use godwit_proto::api::SerialLog;
use godwit_proto::id::{Epoch, GuestId};

use super::serial_log;
use crate::host::clock::now_millis;

/// The directory of the logs, which has a JSON file for each VM.
#[derive(Clone)]
pub(crate) struct EndedLogs(pub(super) PathBuf);

impl EndedLogs {
    /// Keeps the log of the process in `dir`. One that has written nothing, as after a failed start, replaces no other.
    pub(super) fn keep(&self, dir: &Path, guest: GuestId, epoch: Epoch) {
        let Some((text, offset)) = serial_log::tail(dir).filter(|(text, _)| !text.is_empty())
        else {
            return;
        };
        if self
            .read(guest)
            .is_some_and(|kept| kept.epoch >= epoch.get())
        {
            return;
        }
        let log = SerialLog {
            text,
            epoch: epoch.get(),
            offset,
            ended: Some(now_millis().into()),
        };
        // Without a sync, which would delay the VM's restart.
        let write = || -> io::Result<()> {
            fs::create_dir_all(&self.0)?;
            let file = tempfile::NamedTempFile::new_in(&self.0)?;
            fs::write(&file, serde_json::to_vec(&log)?)?;
            Ok(file.persist(self.0.join(guest.to_string())).map(drop)?)
        };
        if let Err(error) = write() {
            tracing::warn!(%error, %guest, "cannot keep the serial log of a VM");
        }
    }

    pub(crate) fn read(&self, guest: GuestId) -> Option<SerialLog> {
        serde_json::from_slice(&fs::read(self.0.join(guest.to_string())).ok()?).ok()
    }

    /// Deletes the logs of the VMs that no longer exist.
    pub(crate) fn retain(&self, exists: impl Fn(GuestId) -> bool) {
        for entry in fs::read_dir(&self.0).into_iter().flatten().flatten() {
            let guest = entry.file_name().to_string_lossy().parse();
            if guest.is_ok_and(|guest| !exists(guest)) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

impl super::Guests {
    pub(crate) fn history_dir(&self) -> PathBuf {
        self.data.history()
    }

    pub(crate) fn ended_logs(&self) -> EndedLogs {
        EndedLogs(self.data.serial_logs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_log_with_output_is_kept_until_its_vm_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let (logs, guest) = (
            EndedLogs(dir.path().join("logs")),
            GuestId::from_bytes([1; 16]),
        );
        for (epoch, text) in [(1, "boot"), (3, "panic"), (2, "stale"), (4, "")] {
            fs::write(dir.path().join(serial_log::NAME), text).unwrap();
            logs.keep(dir.path(), guest, Epoch::new(epoch));
        }
        logs.retain(|_| true);
        assert_eq!(logs.read(guest).unwrap().text, "panic");
        logs.retain(|_| false);
        assert_eq!(logs.read(guest), None);
    }
}
