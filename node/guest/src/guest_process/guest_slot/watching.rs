//! The thread that resets the guest when it asks for that, and ends it when it stops.

use std::sync::Arc;

use godwit_proto::codes::CodedError;
use godwit_proto::process::ExitReason;
use godwit_vmm::guest::GuestEvent;

use super::{GuestSlot, Present, Slot};
use crate::guest_process::exit;

impl GuestSlot {
    /// Starts the thread that waits for the guest's end.
    pub(super) fn watch(self: &Arc<Self>) -> Result<(), CodedError> {
        let machine = self.clone();
        let watcher = crate::spawn("watch", move || machine.watch_guest());
        watcher.map(drop).inspect_err(|error| {
            self.end(ExitReason::Failed(error.clone()));
        })
    }

    fn watch_guest(self: Arc<Self>) {
        // If there is no guest, it has ended already.
        let Ok(lease) = self.lease() else { return };
        let reason = loop {
            match lease.wait(None) {
                None if !self.is_present(lease.present()) => return,
                None => {}
                Some(GuestEvent::Reset) if !self.options.end_on_reset => {
                    self.end_migration();
                    if let Err(error) = self.reset() {
                        break ExitReason::Failed(error);
                    }
                }
                Some(event) => {
                    if let GuestEvent::MemoryLost { .. } = event {
                        // A thread may wait for that memory for ever, so the guest must not be
                        // dropped: that would wait for the thread.
                        std::mem::forget(lease.present().clone());
                    } else if let Err(error) = self.drop_standby() {
                        tracing::warn!(%error, "the VM's last output is lost");
                    }
                    break exit::reason_of(event);
                }
            }
        };
        drop(lease);
        self.end(reason);
    }

    /// Whether `known` is still the guest, and has not ended.
    fn is_present(&self, known: &Present) -> bool {
        matches!(&self.inner().slot, Slot::Present(present) if Arc::ptr_eq(&present.guest, &known.guest))
    }
}
