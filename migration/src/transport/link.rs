//! A link: the streams between a source and a target.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::Connection;
use tokio::time::timeout;

use super::bulk::{BulkReceiver, BulkSender};
use super::call::Unreached;
use super::connections::Shared;
use super::error::{CloseCode, TransportError};
use super::framed::Framed;
use super::identity::Fingerprint;

/// How long a side waits for its last packets to be sent.
pub(super) const GOODBYE: Duration = Duration::from_secs(1);

/// The same for packets that need no acknowledgement, and the interval in which their number is
/// checked.
const LAST_PACKETS: Duration = Duration::from_millis(50);
const LOOK_AGAIN: Duration = Duration::from_micros(500);

/// The streams between a source and a target. If all of them are dropped, the link is closed as
/// [`CloseCode::Abandoned`].
#[derive(Debug)]
pub struct Link<Bulk> {
    /// Messages of the migration, in both directions.
    pub control: Framed,
    /// Page requests to the source and pages back, with priority over everything else.
    pub fault: Framed,
    /// Pages from source to target.
    pub bulk: Vec<Bulk>,
    /// The handle on the link as a whole.
    pub peer: Peer,
}

/// The link at the source.
pub type SourceLink = Link<BulkSender>;
/// The link at the target.
pub type TargetLink = Link<BulkReceiver>;

/// A handle on the whole link.
#[derive(Clone, Debug)]
pub struct Peer {
    pub(super) shared: Arc<Shared>,
    pub(super) fingerprint: Fingerprint,
}

/// QUIC's statistics of a link: round trip and datagram size of the control connection, and the sums over all
/// connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// The smoothed round-trip time.
    pub round_trip: Duration,
    /// The largest datagram in use, in bytes.
    pub mtu: u16,
    /// UDP and TCP payload sent, in bytes, including TLS, QUIC and retransmissions.
    pub sent_bytes: u64,
    /// How often the path seemed to accept only smaller datagrams than before.
    pub black_holes: u64,
    /// The number of connections that send large packets (MIG-99).
    pub large_packet_connections: usize,
}

impl Peer {
    /// The peer's address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.shared.connections[0].remote_address()
    }

    /// The peer's certificate.
    #[must_use]
    pub const fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// The current statistics.
    #[must_use]
    pub fn stats(&self) -> LinkStats {
        let mut sum = LinkStats::default();
        for (index, connection) in self.shared.connections.iter().enumerate() {
            let stats = connection.stats();
            if index == 0 {
                sum.round_trip = stats.path.rtt;
                sum.mtu = stats.path.current_mtu;
            }
            sum.sent_bytes += stats.udp_tx.bytes + self.shared.tcp_sent[index].bytes();
            sum.large_packet_connections +=
                usize::from(stats.path.current_mtu == super::large::PACKET_BYTES);
            sum.black_holes += stats.path.black_holes_detected;
        }
        sum
    }

    /// UDP and TCP payload sent to each of the peer's addresses that the link uses, in bytes, in the order in which it uses
    /// them.
    #[must_use]
    pub fn sent_by_address(&self) -> Vec<(SocketAddr, u64)> {
        let mut all: Vec<(SocketAddr, u64)> = Vec::new();
        for (connection, tcp) in self.shared.connections.iter().zip(&self.shared.tcp_sent) {
            let (address, sent) = (
                connection.remote_address(),
                connection.stats().udp_tx.bytes + tcp.bytes(),
            );
            match all.iter_mut().find(|(of, _)| *of == address) {
                Some((_, sum)) => *sum += sent,
                None => all.push((address, sent)),
            }
        }
        all
    }

    /// The peer's addresses that could not be reached.
    #[must_use]
    pub fn unreached(&self) -> &[Unreached] {
        &self.shared.unreached
    }

    /// Why bulk streams use QUIC although this side requested TCP.
    #[must_use]
    pub fn tcp_fallback(&self) -> Option<&str> {
        self.shared.tcp_fallback.get().map(String::as_str)
    }

    /// From now on a VM waits for this link, so [`Tuning::pre_copy_timeout`](super::Tuning::pre_copy_timeout) no longer applies.
    pub fn end_pre_copy(&self) {
        self.shared.timeouts.end_pre_copy();
    }

    /// Waits until the link has ended and returns the reason.
    pub async fn ended(&self) -> TransportError {
        self.shared.connections[0].closed().await;
        self.shared.ended()
    }

    /// Closes a link after the peer has received everything, and returns when the last packets have been sent.
    /// If one of them is lost, the peer only needs longer to notice the end.
    pub async fn leave(&self) {
        let connections = &self.shared.connections;
        let sent = |connection: &Connection| connection.stats().udp_tx.datagrams;
        let before: Vec<u64> = connections.iter().map(sent).collect();
        self.shared.close(CloseCode::Done, "");
        // From here on, only the close is sent.
        let is_waiting = || {
            connections
                .iter()
                .map(sent)
                .zip(&before)
                .any(|(now, then)| now == *then)
        };
        let gone = async {
            while is_waiting() {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        };
        let _ = timeout(LAST_PACKETS, gone).await;
    }

    /// Closes the link and waits for at most a second until the peer can know. Data that was not
    /// yet acknowledged is lost.
    pub async fn close(&self, code: CloseCode, text: &str) {
        self.shared.close(code, text);
        let quiet = async {
            let of_loops = self.shared.loops.iter().flatten().map(|of| &of.endpoint);
            for endpoint in self.shared.endpoints.iter().chain(of_loops) {
                endpoint.wait_idle().await;
            }
        };
        // If this is too short, the peer notices the end by itself.
        let _ = timeout(GOODBYE, quiet).await;
    }
}
