//! Both ends of the copy of a VM's memory for a prepared drain (PRE-03).

use std::fs::File;
use std::sync::Mutex;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::MigrationId;
use godwit_proto::process::MigrateRequest;
use godwit_vmm::guest::InheritedResources;
use tokio::sync::watch;

use super::GuestSlot;
use crate::guest_process::mirrors::Mirrors;
use crate::{locked, migrate};

/// The copies of this process.
#[derive(Default)]
pub(super) struct MemoryCopies {
    /// The one that it is sending, and what cancels that.
    sending: Mutex<Option<(MigrationId, watch::Sender<bool>)>>,
    /// The one that it has received.
    received: Mutex<Option<(MigrationId, File)>>,
}

impl GuestSlot {
    /// Copies the memory to the target of `request`, so that the next migration can offer that copy.
    pub(super) fn copy_memory(
        &self,
        id: MigrationId,
        request: &MigrateRequest,
    ) -> Result<(), CodedError> {
        let lease = self.lease()?;
        let (cancel, canceled) = watch::channel(false);
        let base = {
            // A migration that begins after this check finds the copy, and cancels it.
            let mut sending = locked(&self.memory_copies.sending);
            self.migration().refuse()?;
            if let Some((_, earlier)) = sending.replace((id, cancel)) {
                earlier.send_replace(true);
            }
            // The copy changes these digests, so no migration may use them meanwhile.
            locked(&self.arrived).take()
        };
        // The VM may have begun to exit before the copy could be found.
        if self.exit_reason().is_some() {
            self.cancel_memory_copy(None);
        }
        let leaver = self.leaver(Some(id), Mirrors::default());
        let guest = lease.present().guest.clone();
        let copied = migrate::copy_memory(guest, request, leaver, base, canceled);
        let mut sending = locked(&self.memory_copies.sending);
        if sending.take_if(|(current, _)| *current == id).is_none() {
            return Err(CodedError::new(
                ErrorCode::Cancelled,
                "the copy was canceled",
            ));
        }
        *locked(&self.arrived) = Some(copied?);
        Ok(())
    }

    /// Cancels the copy with this ID, or any copy. It does not wait: a canceled copy only reads memory, and leaves no digests.
    pub(super) fn cancel_memory_copy(&self, id: Option<MigrationId>) {
        let mut sending = locked(&self.memory_copies.sending);
        let found = sending.take_if(|(current, _)| id.is_none_or(|id| id == *current));
        if let Some((_, cancel)) = found {
            cancel.send_replace(true);
        }
    }

    /// Keeps a complete copy until the daemon takes it.
    pub(crate) fn retain_copy(&self, copy: (MigrationId, File)) {
        *locked(&self.memory_copies.received) = Some(copy);
    }

    pub(super) fn take_copy(&self) -> Option<(InheritedResources, MigrationId)> {
        let (id, memory) = locked(&self.memory_copies.received).take()?;
        Some((InheritedResources { memory, taps: None }, id))
    }
}
