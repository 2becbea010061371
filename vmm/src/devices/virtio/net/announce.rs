//! Announces a guest's new location to its network after a migration.
//!
//! Two mechanisms are used together, because neither reaches every device:
//!
//! - The card itself sends RARP requests with the guest's address as their source. Bridges and
//!   switches learn from any frame on which port an address is. This needs no support by the guest.
//! - The card asks the driver to announce itself (virtio 1.2, 5.1.6.5.4). The driver knows the
//!   guest's IP addresses, VLANs and bonds, and sends gratuitous ARP and neighbour advertisements
//!   for them.
//!
//! Frames get lost, and ports of a bridge may take a moment to forward, so the announcement is
//! repeated with growing gaps. Nothing is sent for a guest that is not running: it may already be
//! migrating to another host, and the announcement would direct its traffic to the wrong one.

use std::io;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use super::config::HEADER_BYTES;
use super::shared::NetHandle;

/// The shortest Ethernet frame without its checksum, bytes.
const FRAME_BYTES: usize = 60;
/// The gaps between the rounds, of which there is one more. The values are those of QEMU
/// (`announce-initial`, `-step`, `-rounds`), which networks are used to.
const GAPS: [Duration; 4] = [
    Duration::from_millis(50),
    Duration::from_millis(150),
    Duration::from_millis(250),
    Duration::from_millis(350),
];

/// The gap between additional rounds.
const LATE_GAP: Duration = Duration::from_millis(250);

/// A RARP request of `mac` for itself (RFC 903), after an empty virtio header.
pub(super) fn rarp_request(mac: [u8; 6]) -> [u8; HEADER_BYTES + FRAME_BYTES] {
    let mut packet = [0; HEADER_BYTES + FRAME_BYTES];
    let (ethernet, rarp) = packet[HEADER_BYTES..].split_at_mut(14);
    ethernet[..6].fill(0xff);
    ethernet[6..12].copy_from_slice(&mac);
    ethernet[12..].copy_from_slice(&[0x80, 0x35]);
    // Ethernet, IPv4, lengths of their addresses, "request reverse".
    rarp[..8].copy_from_slice(&[0, 1, 8, 0, 6, 4, 0, 3]);
    // Sender and target are the same; neither has an IPv4 address yet.
    rarp[8..14].copy_from_slice(&mac);
    rarp[18..24].copy_from_slice(&mac);
    packet
}

/// Announces cards in rounds, the first one at once. Dropping it stops the rounds.
#[derive(Debug)]
pub(crate) struct Announcer {
    /// Dropped to stop the thread.
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Announcer {
    /// Announces `cards` once, and repeats it for less than a second plus `extra`, on a dedicated thread.
    ///
    /// # Errors
    /// When the thread cannot be started. The first round has been made.
    pub(crate) fn start(cards: Vec<NetHandle>, extra: Duration) -> io::Result<Self> {
        cards.iter().for_each(NetHandle::announce);
        let (stop, stopped) = channel();
        let rounds = move || {
            let late = (0..extra.as_millis() / LATE_GAP.as_millis()).map(|_| LATE_GAP);
            for gap in GAPS.into_iter().chain(late) {
                if stopped.recv_timeout(gap) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
                cards.iter().for_each(NetHandle::announce);
            }
        };
        let thread = std::thread::Builder::new()
            .name("announce".into())
            .spawn(rounds)?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for Announcer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the NIC announcement thread panicked");
        }
    }
}
