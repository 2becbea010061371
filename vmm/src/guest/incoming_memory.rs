//! Memory that arrives while the guest runs: post-copy and lazy restore.

use std::sync::Arc;

use super::{Guest, GuestError, Phase, wrong_state};
use crate::memory::lazy::LazyFill;
use crate::memory::post_copy::{Arrival, PostCopy};

impl Guest {
    /// Discards the content of pages of a guest of [`Guest::build_waiting`], given as runs of (first page, pages),
    /// because the post-copy phase will deliver it. This takes the kernel some time for each page.
    ///
    /// # Errors
    /// [`GuestError`]; the guest is then unusable.
    pub fn give_up_memory(
        &self,
        pages: impl IntoIterator<Item = (u64, u64)>,
    ) -> Result<(), GuestError> {
        let _turn = self.turn();
        match self.current() {
            Phase::Waiting => Ok(PostCopy::give_up(self.ram(), pages)?),
            other => Err(wrong_state("discard memory of", other)),
        }
    }

    /// Prepares pages of a guest of [`Guest::build_waiting`] for post-copy, given as runs of (first page, pages):
    /// accesses wait until their content arrives. [`Guest::give_up_memory`] must have discarded all of them. Until
    /// [`Guest::memory_arrived`] the guest can be neither reset nor written to a snapshot.
    ///
    /// # Errors
    /// [`GuestError`]; the guest is then unusable.
    pub fn await_memory(
        &self,
        missing: impl IntoIterator<Item = (u64, u64)>,
        tell: impl FnMut(Arrival) + Send + 'static,
    ) -> Result<Arc<PostCopy>, GuestError> {
        let _turn = self.turn();
        match self.current() {
            Phase::Waiting => {}
            other => return Err(wrong_state("start post-copy for", other)),
        }
        let arriving = Arc::new(PostCopy::start(self.ram(), missing, tell)?);
        *self.arriving() = Some(arriving.clone());
        Ok(arriving)
    }

    /// Ends the post-copy phase, if any, and restores huge pages. All memory must have arrived.
    pub fn memory_arrived(&self) {
        self.end_post_copy();
        self.ram().resume_huge_pages();
    }

    pub(super) fn end_post_copy(&self) {
        let arriving = self.arriving().take();
        if let Some(arriving) = arriving {
            arriving.finish();
        }
    }

    /// Permanently stops the vCPUs of a running guest that lacks memory which will never arrive. The guest must not be
    /// dropped: its devices may wait for that memory, and would continue with zeros. They end with the process.
    pub fn abandon(&self) {
        *self.phase() = Phase::Lost;
        for vcpu in self.machine.vcpus() {
            vcpu.request_exit();
        }
    }

    /// Reads the rest of a lazily restored guest's memory from its snapshot.
    ///
    /// # Errors
    /// [`GuestError::MemoryLost`].
    pub fn complete_memory(&self) -> Result<(), GuestError> {
        let lazy = self.lazy().take();
        match lazy.map(LazyFill::finish) {
            Some(false) => {
                let cause = "cannot read the rest of the snapshot that it was restored from".into();
                Err(GuestError::MemoryLost { cause })
            }
            Some(true) | None => Ok(()),
        }
    }
}
