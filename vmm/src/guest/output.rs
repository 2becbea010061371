//! The output of a VM that has a standby, and its NICs at a takeover or a handover.

use std::sync::Arc;
use std::time::Duration;

use godwit_proto::cluster::LeaseProfile;
use godwit_proto::migrate::NicFrame;

use super::{Guest, GuestError, OutputGate};
use crate::devices::virtio::net::NetHandle;

impl Guest {
    /// The gate that all its output passes.
    pub fn output(&self) -> &Arc<OutputGate> {
        &self.machine.output
    }

    /// Drops the frames that a standby's taps have collected. The primary has received them long ago.
    pub fn discard_input(&self) {
        self.machine
            .cards()
            .iter()
            .for_each(NetHandle::discard_input);
    }

    /// Takes the frames that wait for a paused guest, up to about `limit` bytes.
    pub fn take_frames(&self, mut limit: usize) -> Vec<NicFrame> {
        let cards = self.machine.cards();
        Vec::from_iter(cards.iter().flat_map(|card| card.take_frames(&mut limit)))
    }

    /// A function that queues such frames for this guest. It does not keep the guest alive.
    pub fn frame_sink(&self) -> impl Fn(Vec<NicFrame>) + Send + Sync + use<> {
        let cards = self.machine.cards();
        move |frames| {
            for NicFrame { nic, bytes } in frames {
                if let Some(card) = cards.iter().find(|card| card.id() == nic) {
                    card.queue_frame(bytes);
                }
            }
        }
    }

    /// As [`Guest::announce`], until the old primary's lease has expired. If that was frozen, it can still release frames
    /// that mislead switches.
    ///
    /// # Errors
    /// As [`Guest::announce`].
    pub fn announce_takeover(&self) -> Result<(), GuestError> {
        let lease = Duration::from_millis(LeaseProfile::DEFAULT.duration_ms.into());
        // A cluster can have longer leases. This node renews its own before half of it has passed.
        let own = self.fence().time_left().unwrap_or_default();
        self.machine.announce_for(lease.max(2 * own))
    }
}
