//! The state that a card's threads, the transport and the rest of the program share.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Instant;

use godwit_proto::migrate::NicFrame;

use super::announce::rarp_request;
use super::config::{HEADER_BYTES, MAX_FRAME_BYTES, NetConfig, STATUS_ANNOUNCE, STATUS_LINK_UP};
use super::counters::NetCounters;
use super::first_frame::FirstFrame;
use super::forwarded::Forwarded;
use super::tap::TapQueue;
use super::vhost::Switch;
use crate::devices::output::OutputGate;
use crate::devices::virtio::VirtioInterrupt;

/// The driver of an active card.
pub(super) struct Driver {
    pub(super) interrupt: Arc<dyn VirtioInterrupt>,
    /// Whether it negotiated `VIRTIO_NET_F_GUEST_ANNOUNCE` and set up a control queue.
    pub(super) can_announce: bool,
    /// Whether it negotiated `VIRTIO_NET_F_STATUS`.
    pub(super) sees_status: bool,
}

#[derive(Default)]
pub(super) struct Shared {
    pub(super) id: String,
    /// The field `status` of the configuration space.
    status: AtomicU16,
    /// Number of queue pairs in use.
    pub(super) active_pairs: AtomicU16,
    pub(super) counters: NetCounters,
    /// The guest's first frame since the card became active.
    pub(super) first_frame: FirstFrame,
    pub(super) forwarded: Forwarded,
    /// Refers back to this while the NIC is active, so the NIC quiesces it when it is dropped.
    pub(super) switch: Arc<Switch>,
    driver: Mutex<Option<Driver>>,
    gate: OnceLock<Arc<OutputGate>>,
    mac: Option<[u8; 6]>,
    /// The tap's queues, of which the first is always enabled. The references are weak, because
    /// handles may outlive the card but must not keep the tap open.
    taps: Vec<Weak<TapQueue>>,
}

impl Shared {
    pub(super) fn new(config: &NetConfig, taps: &[Arc<TapQueue>]) -> Self {
        Self {
            id: config.id.clone(),
            mac: config.mac,
            taps: taps.iter().map(Arc::downgrade).collect(),
            status: AtomicU16::new(STATUS_LINK_UP),
            active_pairs: AtomicU16::new(1),
            ..Self::default()
        }
    }

    /// The VM's gate, while it holds output.
    pub(super) fn holding_gate(&self) -> Option<&OutputGate> {
        self.gate
            .get()
            .map(Arc::as_ref)
            .filter(|gate| gate.is_holding())
    }

    pub(super) fn status(&self) -> u16 {
        self.status.load(Ordering::Relaxed)
    }

    pub(super) fn link_up(&self) -> bool {
        self.status() & STATUS_LINK_UP != 0
    }

    /// Sets or clears a bit of the status; returns whether that changed it.
    pub(super) fn set_status(&self, bit: u16, on: bool) -> bool {
        let before = if on {
            self.status.fetch_or(bit, Ordering::Relaxed)
        } else {
            self.status.fetch_and(!bit, Ordering::Relaxed)
        };
        (before & bit != 0) != on
    }

    /// Sets the driver of the card; `None` while the card is idle. A pending announcement request is
    /// passed on to a new driver.
    pub(super) fn set_driver(&self, driver: Option<Driver>) {
        let announce = self.status() & STATUS_ANNOUNCE != 0;
        let tell = announce && driver.as_ref().is_some_and(|d| d.can_announce);
        if announce && driver.is_some() && !tell {
            self.set_status(STATUS_ANNOUNCE, false);
        }
        *self.lock() = driver;
        if tell {
            self.tell_config_changed();
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Driver>> {
        // The value is only replaced as a whole, so a panic elsewhere cannot have left it
        // inconsistent.
        self.driver.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Announces the guest, if the card has an active driver.
    fn announce(&self) {
        let driver = self.lock();
        let Some(driver) = driver.as_ref() else {
            return;
        };
        // Hold the lock while sending: once the card has been stopped, the guest may be migrating to
        // another host.
        if self.link_up()
            && let (Some(mac), Some(tap)) = (self.mac, self.taps.first().and_then(Weak::upgrade))
        {
            let sent = match self.holding_gate() {
                Some(gate) => gate.send_frame(&tap, rarp_request(mac).into()),
                None => tap.send(&rarp_request(mac)),
            };
            match sent {
                Ok(()) => self.counters.announced.add(1),
                Err(error) => {
                    tracing::warn!(net = self.id, %error, "the tap device rejected an announcement");
                }
            }
        }
        // A driver that has not answered the last request yet needs no reminder.
        if driver.can_announce && self.set_status(STATUS_ANNOUNCE, true) {
            self.interrupt_for_config(driver);
        }
    }

    fn tell_config_changed(&self) {
        if let Some(driver) = self.lock().as_ref() {
            self.interrupt_for_config(driver);
        }
    }

    fn interrupt_for_config(&self, driver: &Driver) {
        if !driver.sees_status {
            return;
        }
        if let Err(error) = driver.interrupt.config_changed() {
            tracing::error!(net = self.id, %error, "cannot raise a NIC interrupt");
        }
    }
}

/// A handle of a card for the rest of the program, usable from any thread.
#[derive(Clone)]
pub(crate) struct NetHandle {
    pub(super) shared: Arc<Shared>,
}

impl NetHandle {
    /// Duplicates of the descriptors of the tap's queues, for a card in another process.
    ///
    /// # Errors
    /// When this process has too many open files, or the card has been dropped.
    pub(crate) fn tap_files(&self) -> io::Result<Vec<File>> {
        let queues = self.shared.taps.iter().map(|queue| {
            let queue = queue.upgrade().ok_or(io::ErrorKind::NotConnected)?;
            queue.try_clone_file()
        });
        queues.collect()
    }

    /// Sends the frames of all queues through `gate`. Only the first call counts.
    pub(crate) fn gate_by(&self, gate: &Arc<OutputGate>) {
        self.shared.gate.get_or_init(|| gate.clone());
    }

    /// Drops the frames that wait in the tap.
    pub(crate) fn discard_input(&self) {
        for tap in self.shared.taps.iter().filter_map(Weak::upgrade) {
            tap.discard();
        }
    }

    pub(crate) fn id(&self) -> &str {
        &self.shared.id
    }

    /// Takes the frames that wait in the tap, as long as `budget` has bytes left. It drops multicast and the frames for other
    /// NICs, which switches have flooded to the next host too.
    pub(crate) fn take_frames(&self, budget: &mut usize) -> Vec<NicFrame> {
        let (mut frames, mut buffer) = (Vec::new(), vec![0; HEADER_BYTES + MAX_FRAME_BYTES]);
        for tap in self.shared.taps.iter().filter_map(Weak::upgrade) {
            while *budget > 0
                && let Some(packet) = tap.receive(&mut buffer)
            {
                *budget = budget.saturating_sub(packet.len());
                if packet.get(HEADER_BYTES..).and_then(<[u8]>::first_chunk)
                    == self.shared.mac.as_ref()
                {
                    frames.push(NicFrame {
                        nic: self.id().into(),
                        bytes: packet.into(),
                    });
                }
            }
        }
        frames
    }

    /// Has the guest receive a frame of [`Self::take_frames`].
    pub(crate) fn queue_frame(&self, bytes: Vec<u8>) {
        self.shared.forwarded.push(bytes);
    }

    /// The card's statistics.
    pub(crate) fn counters(&self) -> &NetCounters {
        self.shared.switch.update_counters();
        &self.shared.counters
    }

    /// Makes the NIC leave vhost-net if a rate limit was set, or return to it if the limit was lifted. Does not block.
    pub(crate) fn limit_changed(&self) {
        self.shared.switch.wake();
    }

    /// Sets the link up or down. While it is down, frames in both directions are dropped.
    #[cfg(test)]
    pub(crate) fn set_link_up(&self, up: bool) {
        if self.shared.set_status(STATUS_LINK_UP, up) {
            self.shared.tell_config_changed();
        }
    }

    /// Announces the guest's location to the network once, see [`Announcer`](super::Announcer). Does
    /// nothing for a card without a driver or a paused guest, since the guest would not answer.
    pub(crate) fn announce(&self) {
        self.shared.announce();
    }

    /// Whether a driver uses the card and the guest is not paused.
    pub(crate) fn is_active(&self) -> bool {
        self.shared.lock().is_some()
    }

    /// When the guest sent its first frame after its last resume. The card's own announcements do
    /// not count.
    pub(crate) fn first_frame(&self) -> Option<Instant> {
        self.shared.first_frame.at()
    }
}
