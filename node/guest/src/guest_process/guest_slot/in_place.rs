//! The memory of an in-place migration. The daemon passes it from the old process to the new one, because their jails keep
//! them apart, and so that no source can name the memory of another VM.

use std::fs::File;

use godwit_proto::codes::CodedError;
use godwit_vmm::guest::{Guest, InheritedResources};

use super::GuestSlot;
use crate::locked;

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
        *locked(&self.shared_memory) = Some(memory);
    }

    /// The memory that was kept. The VM gets new taps, as after any migration in a cluster.
    pub(crate) fn take_shared_memory(&self) -> Option<InheritedResources> {
        let memory = locked(&self.shared_memory).take()?;
        Some(InheritedResources { memory, taps: None })
    }
}
