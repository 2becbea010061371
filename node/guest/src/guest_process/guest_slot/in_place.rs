//! The memory of an in-place migration. The daemon passes it from the old process to the new one, because their jails keep
//! them apart, and so that no source can name the memory of another VM.

use std::fs::File;
use std::sync::PoisonError;

use godwit_proto::codes::CodedError;
use godwit_vmm::guest::{Guest, InheritedResources};

use super::GuestSlot;

impl GuestSlot {
    /// The memory of the running VM.
    ///
    /// # Errors
    /// There is no VM, or it is migrating.
    pub fn share_memory(&self) -> Result<InheritedResources, CodedError> {
        let inherited = self.change(Guest::inherited)?;
        Ok(InheritedResources {
            taps: None,
            ..inherited
        })
    }

    /// Keeps `memory` for a VM that arrives in local mode.
    pub fn keep_shared_memory(&self, memory: File) {
        *self
            .shared_memory
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Some(memory);
    }

    /// The memory that was kept. The VM gets new taps, as after any migration in a cluster.
    pub(crate) fn take_shared_memory(&self) -> Option<InheritedResources> {
        let memory = self
            .shared_memory
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()?;
        Some(InheritedResources { memory, taps: None })
    }
}
