//! The agent's ledger: epochs that this node has promised, on its disk.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use godwit_proto::cluster::Ledger;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::record::{RecordReader, RecordWriter};
use godwit_system::atomic_file::replace_in;

/// The file of the ledger. It is replaced as a whole, and is on disk before the agent acts on it.
#[derive(Clone)]
pub(crate) struct LedgerFile(PathBuf);

/// Writes the ledger on another thread, so that VMs can leave a node whose disk hangs (HLT-15).
pub(crate) struct LedgerWriter {
    file: LedgerFile,
    /// The result of the write in progress. A second one could overtake it.
    pending: Option<Receiver<Result<Ledger, CodedError>>>,
    has_failed: bool,
}

impl LedgerWriter {
    pub(crate) const fn new(file: LedgerFile) -> Self {
        Self {
            file,
            pending: None,
            has_failed: false,
        }
    }

    /// Starts to write `ledger`, unless a write is in progress. Returns whether it has.
    pub(crate) fn begin(&mut self, ledger: Ledger) -> bool {
        if self.pending.is_some() {
            return false;
        }
        let (file, (sender, receiver)) = (self.file.clone(), sync_channel(1));
        let builder = thread::Builder::new().name("ledger".into());
        // Without a thread, `finish` finds the channel closed.
        let _ = builder.spawn(move || drop(sender.send(file.store(&ledger).map(|()| ledger))));
        self.pending = Some(receiver);
        true
    }

    /// The ledger that is now on disk, if the write in progress ends within `timeout`.
    pub(crate) fn finish(&mut self, timeout: Duration) -> Option<Ledger> {
        let result = match self.pending.as_ref()?.recv_timeout(timeout) {
            Ok(result) => result,
            Err(RecvTimeoutError::Timeout) => return None,
            Err(error) => Err(CodedError::from_error(ErrorCode::Other, &error)),
        };
        self.pending = None;
        if !std::mem::replace(&mut self.has_failed, result.is_err())
            && let Err(error) = &result
        {
            tracing::error!(%error, "cannot write the agent ledger; no VMs will start on this node until the write succeeds");
        }
        result.ok()
    }
}

impl LedgerFile {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// Reads the ledger; it is empty if there is no file yet.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged: then this node does not know what it has promised.
    pub(crate) fn load(&self) -> Result<Ledger, CodedError> {
        let refuse = |what: String| {
            let text = format!("cannot use the agent ledger {}: {what}", self.0.display());
            CodedError::new(ErrorCode::Other, text).with_fix(
                "this node has lost the record of its commitments; once its VMs have stopped, remove it with `godwit \
                 node remove --force` on a cluster member, move its data directory aside (it may contain VM disks), \
                 and join it as a new node",
            )
        };
        let bytes = match fs::read(&self.0) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Ledger::default());
            }
            Err(error) => return Err(refuse(error.to_string())),
        };
        let read = RecordReader::new(&bytes).and_then(|mut reader| reader.one());
        read.map_err(|error| refuse(error.to_string()))
    }

    /// Writes `ledger`, and returns when it is on disk.
    ///
    /// # Errors
    /// The ledger cannot be written. The old one stays in force.
    pub(crate) fn store(&self, ledger: &Ledger) -> Result<(), CodedError> {
        let failed = |error: &dyn std::fmt::Display| {
            let text = format!(
                "cannot write the agent ledger {}: {error}",
                self.0.display()
            );
            CodedError::new(ErrorCode::Other, text)
                .with_fix("free up space on the disk that holds the data directory")
        };
        let mut writer = RecordWriter::new();
        writer.push(ledger).map_err(|error| failed(&error))?;
        let bytes = writer.finish().map_err(|error| failed(&error))?;
        replace(&self.0, &bytes).map_err(|error| failed(&error))
    }
}

/// Replaces the file at `path` as a whole, and returns when the new one is on disk.
///
/// # Errors
/// The file cannot be written. The old one stays.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let parent = File::open(path.parent().unwrap_or(Path::new(".")))?;
    replace_in(&parent, name, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use godwit_proto::cluster::Pledge;
    use godwit_proto::id::{Epoch, GuestId, Revision};

    #[test]
    fn a_ledger_is_read_as_it_was_written_and_damage_is_not_taken_for_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let file = LedgerFile::new(dir.path().join("ledger"));
        assert_eq!(file.load().unwrap(), Ledger::default());
        let ledger = Ledger {
            seen: Revision::new(7),
            pledges: vec![Pledge {
                guest: GuestId::from_bytes([1; 16]),
                begun: Epoch::new(3),
                spent: Epoch::new(2),
            }],
        };
        file.store(&ledger).unwrap();
        assert_eq!(file.load().unwrap(), ledger);
        let whole = fs::read(dir.path().join("ledger")).unwrap();
        for length in 0..whole.len() {
            fs::write(dir.path().join("ledger"), &whole[..length]).unwrap();
            assert!(file.load().is_err(), "{length}");
        }
    }
}
