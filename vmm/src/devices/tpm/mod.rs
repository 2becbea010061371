//! A TPM 2.0.
//!
//! ```text
//! guest -> crb (registers) -> worker thread -> swtpm, a jailed process
//!                                  '---------> store, on the disk `tpm-state` if the VM has one
//! ```
//!
//! This process owns the state, and swtpm only computes: after each command, the worker reads the whole state back. The
//! guest gets the response when the permanent part is durable on all replicas.
//!
//! So saving does not involve swtpm. A migration does not wait for a slow command, which the target executes again, and it
//! repairs a TPM whose swtpm was killed.

mod blob;
pub(crate) mod crb;
mod store;
mod swtpm;
#[cfg(test)]
mod tests;
mod worker;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

use godwit_proto::process::DeviceStats;
use godwit_proto::state::tpm::TpmState;

use super::state_disk::StateDisk;
use crate::bus::BusDevice;
use crate::locked;
use crate::opened::OpenedFiles;
use store::Content;
use swtpm::Swtpm;
use worker::{Mode, Shared};

pub use swtpm::program;
pub(crate) use swtpm::start_in_advance;

/// Why a VM cannot have its TPM.
#[derive(Debug, thiserror::Error)]
pub enum TpmError {
    /// The program is not installed.
    #[error("the VM has a TPM, but swtpm is not installed; install the swtpm package")]
    Missing,
    /// The program does not work.
    #[error("cannot start swtpm (version 0.7 or later) for the TPM")]
    Start(#[source] io::Error),
    /// The disk is too small.
    #[error("{0:?} is too small for the TPM state; use 1 MiB, for example with `truncate -s 1M`")]
    Small(PathBuf),
    /// The disk cannot be read.
    #[error("cannot read the TPM state in {0:?}")]
    Read(PathBuf, #[source] io::Error),
    /// The disk has no valid state.
    #[error(
        "the TPM state in {0:?} is damaged, encrypted or not of a TPM 2.0; roll the VM back to a snapshot, restore a backup, or replace the disk tpm-state with an empty one, which loses the TPM's keys"
    )]
    Damaged(PathBuf),
    /// The program does not accept the state.
    #[error(
        "cannot load the TPM state, which may be damaged or need a newer libtpms; upgrade libtpms, roll the VM back to a snapshot, or restore a backup"
    )]
    Load(#[source] io::Error),
    /// The program has failed earlier.
    #[error("cannot reset the TPM, because swtpm has exited or failed; start the VM again")]
    Failed,
}

/// Whether this host can give VMs a TPM.
#[must_use]
pub fn is_available() -> bool {
    program().is_some()
}

/// Starts a temporary TPM in its jail.
///
/// # Errors
/// What a VM with a TPM would fail with.
pub fn self_test() -> Result<(), TpmError> {
    Tpm::new(None, &OpenedFiles::default())?.start(None)
}

/// Whether a TPM state disk can begin with this file of swtpm.
#[must_use]
pub fn is_importable(file: &[u8]) -> bool {
    blob::imported(&file[..file.len().min(store::COPIES[0])]).is_some()
}

/// The device. Dropping it ends its thread.
pub(crate) struct Tpm {
    shared: Arc<Shared>,
    worker: Option<JoinHandle<()>>,
}

impl Tpm {
    /// A paused TPM, which gets its state from [`Tpm::load`] or [`Tpm::restore`].
    pub(crate) fn new(
        disk: Option<(StateDisk, &Path)>,
        files: &OpenedFiles,
    ) -> Result<Self, TpmError> {
        if let Some((disk, path)) = &disk
            && disk.content.bytes() < store::BYTES as u64
        {
            return Err(TpmError::Small(path.into()));
        }
        let disk = disk.map(|(disk, path)| (disk, path.into()));
        let shared = Arc::new(Shared::new(Swtpm::open(files)?, disk));
        let for_worker = shared.clone();
        let worker = Builder::new()
            .name("tpm".into())
            .spawn(move || for_worker.serve());
        Ok(Self {
            shared,
            worker: Some(worker.map_err(TpmError::Start)?),
        })
    }

    /// The registers, for [`crb::START`].
    pub(crate) fn registers(&self) -> Arc<dyn BusDevice> {
        self.shared.clone()
    }

    /// Powers on with the state on the disk, which the VM must have claimed.
    pub(crate) fn load(&self) -> Result<(), TpmError> {
        let Some((disk, path)) = &self.shared.disk else {
            return self.start(None);
        };
        let mut bytes = vec![0; store::BYTES];
        disk.content
            .read(0, &mut bytes)
            .map_err(|error| TpmError::Read(path.clone(), error))?;
        match store::content(&bytes) {
            Content::Blank => self.start(None),
            Content::State(permanent) => self.start(Some(permanent)),
            Content::Damaged => Err(TpmError::Damaged(path.clone())),
        }
    }

    fn start(&self, permanent: Option<&[u8]>) -> Result<(), TpmError> {
        let swtpm = locked(&self.shared.swtpm);
        let failed = if permanent.is_some() {
            TpmError::Load
        } else {
            TpmError::Start
        };
        let started = swtpm.start(permanent, None).and_then(|()| swtpm.state());
        let (permanent, volatile) = started.map_err(|error| failed(swtpm.explain(&error)))?;
        self.shared.replace(TpmState {
            crb: crb::power_on(),
            permanent,
            volatile,
        });
        Ok(())
    }

    /// Power-cycles a paused TPM. A command in progress may be lost.
    pub(crate) fn reset(&self) -> Result<(), TpmError> {
        let is_alive = locked(&self.shared.swtpm).check_alive().is_ok();
        if !is_alive || self.shared.status().has_failed {
            return Err(TpmError::Failed);
        }
        self.start(Some(&self.save().permanent))
    }

    /// Continues with commands, and updates the disk, which the VM must have claimed.
    pub(crate) fn resume(&self) {
        self.shared.set_mode(Mode::Running);
    }

    /// Returns when the disk is no longer written.
    pub(crate) fn pause(&self) {
        self.shared.set_mode(Mode::Paused);
        drop(locked(&self.shared.writer));
    }

    pub(crate) fn save(&self) -> TpmState {
        self.shared.status().state.clone()
    }

    /// Restores a saved state, which is untrusted.
    pub(crate) fn restore(&self, mut state: TpmState) -> Result<(), TpmError> {
        let swtpm = locked(&self.shared.swtpm);
        let started = swtpm.start(Some(&state.permanent), Some(&state.volatile));
        started.map_err(|error| TpmError::Load(swtpm.explain(&error)))?;
        state.crb.buffer.resize(crb::BUFFER_BYTES, 0);
        self.shared.replace(state);
        Ok(())
    }

    /// The statistics from which the daemon learns of failures. `None` until there is one.
    pub(crate) fn counters(&self) -> Option<Vec<(&'static str, u64)>> {
        let status = self.shared.status();
        let failed = status.has_failed.then_some((DeviceStats::TPM_FAILED, 1));
        let counters: Vec<_> = status
            .health
            .counters()
            .into_iter()
            .flatten()
            .chain(failed)
            .collect();
        (!counters.is_empty()).then_some(counters)
    }
}

impl Drop for Tpm {
    fn drop(&mut self) {
        self.shared.set_mode(Mode::Ended);
        if self
            .worker
            .take()
            .is_some_and(|worker| worker.join().is_err())
        {
            tracing::error!("the TPM thread failed");
        }
    }
}
