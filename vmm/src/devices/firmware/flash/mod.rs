//! The flash memory in which UEFI firmware keeps its variables, such as the boot order.
//!
//! ```text
//! guest -> chip (commands, content) -> file, if the guest has one
//! ```
//!
//! The content is a part of the guest's state, so it follows the guest wherever that goes. A reset keeps it. The file is
//! for the time after the guest's end: each change is on stable storage before the guest continues. A file that may be
//! older than the content, as after a restore, is written anew when the guest is resumed.
//!
//! A vCPU cannot always wait for the file in its access, because it must answer the pause that ends a migration or follows an
//! expired lease. It is then kept out of the guest instead, while a thread retries. The same goes for an I/O error: OVMF
//! does not read the status register after a write, so it would take a failed write for a durable one.

mod chip;
mod store;

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{Builder, JoinHandle};

use godwit_proto::state::firmware::VariableFlashState;

use crate::bus::BusDevice;
use crate::devices::state_disk::{Health, RETRY_INTERVAL, StateDisk};
use crate::fence::Stall;
use crate::jail::calls::{Part, confine_thread};
use crate::locked;
use crate::memory::layout::VARIABLES_BYTES;

use chip::{Chip, PAGE};
pub(crate) use store::without_variables as empty_variable_store;

/// Why the file for the variables cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum VariablesError {
    /// It is too small.
    #[error(
        "{path:?} is too small for UEFI variables; use a 1 MiB file, created for example with `truncate -s 1M`"
    )]
    Small {
        /// The file.
        path: PathBuf,
    },
    /// It has another content.
    #[error(
        "{path:?} contains data other than UEFI variables; move it elsewhere, or use a zero-filled 1 MiB file"
    )]
    Foreign {
        /// The file.
        path: PathBuf,
    },
    /// The kernel refused.
    #[error("cannot read the UEFI variables in {path:?}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
}

/// The flash memory.
pub(crate) struct VariableFlash {
    chip: Mutex<Chip>,
    file: Option<StateDisk>,
    /// Brings the file up to date while the guest runs.
    saver: Mutex<Option<Saver>>,
    /// Separate from the chip, which stays locked during I/O.
    health: Mutex<Health>,
}

struct Saver {
    /// Requests another attempt. Dropping it ends the thread.
    wake: SyncSender<()>,
    thread: JoinHandle<()>,
}

impl VariableFlash {
    /// A flash without content, which gets it from [`VariableFlash::begin`] or [`VariableFlash::restore`].
    pub(crate) fn new(file: Option<StateDisk>) -> Self {
        Self {
            chip: Mutex::new(Chip::new(vec![0; VARIABLES_BYTES as usize])),
            file,
            saver: Mutex::default(),
            health: Mutex::default(),
        }
    }

    /// Takes the content of the file, which is at `path`. The guest must have the right to use it.
    ///
    /// # Errors
    /// [`VariablesError`].
    pub(crate) fn load(&self, path: PathBuf) -> Result<(), VariablesError> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        if file.content.pages() * (PAGE as u64) < VARIABLES_BYTES {
            return Err(VariablesError::Small { path });
        }
        let mut content = vec![0; VARIABLES_BYTES as usize];
        if let Err(source) = file.content.read(0, &mut content) {
            return Err(VariablesError::Read { path, source });
        }
        if !store::is_blank(&content) && !store::is_store(&content) {
            return Err(VariablesError::Foreign { path });
        }
        *self.chip() = Chip::new(content);
        Ok(())
    }

    /// Prepares the flash for the start of firmware. If it has no content yet, it gets `variables`, which come with the
    /// firmware, or a store without variables.
    pub(crate) fn begin(&self, variables: Option<&[u8]>) {
        let mut chip = self.chip();
        chip.begin(variables);
        chip.reset();
    }

    pub(crate) fn content(&self) -> Vec<u8> {
        self.chip().content().to_vec()
    }

    /// Changes the content before firmware starts.
    pub(crate) fn program(&self, offset: usize, data: &[u8]) {
        let mut chip = self.chip();
        chip.program(offset, data);
        chip.reset();
    }

    /// Writes to the file what it lacks, without keeping the guest waiting. The guest must have the right to use it.
    ///
    /// # Errors
    /// The kernel's error when no thread can be created.
    pub(crate) fn resume(self: &Arc<Self>) -> io::Result<()> {
        if self.file.is_none() {
            return Ok(());
        }
        self.end();
        let (flash, (wake, woken)) = (self.clone(), mpsc::sync_channel(1));
        let save = move || flash.keep_saving(&woken);
        let thread = Builder::new().name("uefi-variables".into()).spawn(save)?;
        *locked(&self.saver) = Some(Saver { wake, thread });
        Ok(())
    }

    /// Returns when the file is up to date, unless it cannot be written, and no longer used.
    pub(crate) fn pause(&self) {
        self.end();
        self.write_out(&mut self.chip());
    }

    /// Keeps the file unchanged until the result is dropped.
    pub(crate) fn freeze(&self) -> impl Sized {
        self.chip()
    }

    /// Returns when the file is no longer used. The guest may have lost the right to use it.
    pub(crate) fn end(&self) {
        let Some(Saver { wake, thread }) = locked(&self.saver).take() else {
            return;
        };
        drop(wake);
        if thread.join().is_err() {
            tracing::error!("the UEFI variable writer thread failed");
        }
    }

    fn keep_saving(&self, woken: &Receiver<()>) {
        confine_thread(Part::Device);
        loop {
            let must_retry = self.write_out(&mut self.chip());
            let has_ended = match must_retry {
                true => woken.recv_timeout(RETRY_INTERVAL) == Err(RecvTimeoutError::Disconnected),
                false => woken.recv().is_err(),
            };
            if has_ended {
                return;
            }
        }
    }

    /// Writes the pages to the file that differ from it. Returns whether that must be retried.
    fn write_out(&self, chip: &mut Chip) -> bool {
        let written = match self.file.as_ref().filter(|_| !chip.unsaved.is_empty()) {
            None => Ok(()),
            Some(file) if file.fence.is_closed() => return true,
            Some(file) => write_pages(file, chip),
        };
        locked(&self.health).note(
            "the UEFI variables",
            written.as_ref().err(),
            chip.stall.is_some(),
        );
        if written.is_ok() {
            chip.unsaved.clear();
            chip.stall = None;
        }
        written.is_err()
    }

    /// The statistics of the file, from which the daemon learns why the VM waits. `None` until a write has failed.
    pub(crate) fn counters(&self) -> Option<[(&'static str, u64); 4]> {
        locked(&self.health).counters()
    }

    fn stall(&self) -> Option<Stall> {
        self.file.as_ref().map(|file| file.fence.stall())
    }

    /// The state of the flash.
    pub(crate) fn save(&self) -> VariableFlashState {
        self.chip().save()
    }

    /// Restores a saved state, which is untrusted.
    ///
    /// # Errors
    /// The number of a page that cannot be.
    pub(crate) fn restore(&self, state: &VariableFlashState) -> Result<(), u32> {
        let mut chip = self.chip();
        chip.restore(state)?;
        chip.stall = state.is_waiting.then(|| self.stall()).flatten();
        Ok(())
    }

    fn chip(&self) -> MutexGuard<'_, Chip> {
        locked(&self.chip)
    }
}

/// Writes the unsaved pages, the first one last: a new file counts as new until everything else is in it.
fn write_pages(file: &StateDisk, chip: &Chip) -> io::Result<()> {
    let (first, others): (Vec<usize>, Vec<usize>) =
        chip.unsaved.iter().rev().partition(|number| **number == 0);
    for numbers in [others, first].iter().filter(|numbers| !numbers.is_empty()) {
        let pages = numbers
            .iter()
            .map(|number| (*number as u64, chip.page(*number)));
        file.content.commit(pages, &|| file.fence.is_closed())?;
    }
    Ok(())
}

impl BusDevice for VariableFlash {
    fn read(&self, offset: u64, data: &mut [u8]) {
        self.chip().read(offset as usize, data);
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let mut chip = self.chip();
        if chip.write(offset as usize, data) && self.write_out(&mut chip) {
            chip.stall = self.stall();
            if let Some(saver) = &*locked(&self.saver) {
                // A full channel wakes it too.
                let _ = saver.wake.try_send(());
            }
        }
    }
}

#[cfg(test)]
mod tests;
