//! The settings of a link, and the configurations of quinn and rustls made from them.

use std::sync::Arc;
use std::time::Duration;

use godwit_proto::migrate::MAX_MESSAGE_BYTES;
use quinn::congestion::CubicConfig;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::version::TLS13;

use super::addresses::Addresses;
use super::admission::Purpose;
use super::cable::Cable;
use super::error::TransportError;
use super::floor::LONG_PATH;
use super::identity::Identity;
use super::large::{self, LargePackets};
use super::shallow::{QueueBound, ShallowConfig};
use super::timeouts::with_backoff;
use super::verify::{AnySource, PinnedTarget};
use crate::ports::Threads;

/// The protocol's name in TLS. A change that an older build cannot follow gets a new number.
pub(super) const ALPN: &[u8] = b"godwit-migrate/1";
/// The smallest datagram of QUIC.
pub(super) const MIN_MTU: u16 = 1200;
/// The most bytes of a UDP datagram over IPv4.
const MAX_MTU: u16 = 65_507;
/// The same over IPv6.
const MAX_UDP_PAYLOAD: u16 = 65_527;
/// The longest delay of an acknowledgement for bulk. QUIC's default of 25 ms would look like a queue, and would delay the
/// discovery that large packets do not arrive.
const BULK_ACK_DELAY: Duration = Duration::from_millis(2);
/// Four streams fill 10 Gb/s at a round trip of 6 ms; larger windows would only hold waiting data.
const DEFAULT_STREAM_WINDOW: u32 = 2 << 20;
/// On a long path, the window of one bulk stream, and of all together.
const WIDE_STREAM_WINDOW: u32 = 8 << 20;
const WIDE_WINDOWS_IN_ALL: u32 = 32 << 20;
/// How long a connection stays at the smallest MTU after a black hole, as when large packets are disabled.
const BLACK_HOLE_COOLDOWN: Duration = Duration::from_millis(250);
/// The most bulk streams of a link.
pub(super) const MAX_BULK_STREAMS: u8 = 64;
/// The most connections of a link besides the first.
pub(super) const MAX_BULK_CONNECTIONS: u8 = MAX_BULK_STREAMS;
/// The valid range of a stream's window: a target must not make the source buffer without limit.
const STREAM_WINDOW: std::ops::RangeInclusive<u32> = 64 << 10..=32 << 20;
/// The control and fault streams, which have windows of their own besides those of bulk.
const FRAMED_STREAMS: u32 = 2;
/// The initial congestion window of a connection without bulk, in bytes: enough for a state or for
/// requested pages. The guest or a vCPU stands still until all of it has arrived, and it is little
/// beside the bulk data in flight.
const MESSAGES_WINDOW: u64 = 256 << 10;
/// The most connections that wait to be accepted; QUIC drops further ones.
const MAX_INCOMING: usize = 16;
/// The most bytes that are buffered for each waiting connection.
const INCOMING_BUFFER_BYTES: u64 = 64 << 10;

/// The streams that a connection carries.
#[derive(Clone, Debug)]
pub(super) enum Carries {
    /// Only control and faults.
    Messages,
    /// Bulk, and also control and faults if there is no other connection.
    Bulk(Option<Arc<LargePackets>>),
}

/// The settings of one side of a link. The two sides may differ: the lower number of streams and
/// connections applies.
#[derive(Clone, Debug)]
pub struct Tuning {
    /// The protocol's name in TLS.
    pub protocol: &'static [u8],
    /// The largest UDP payload that is sent or accepted, 1,200 to 65,507 bytes. The link begins
    /// with 1,200 and discovers what the path lets through.
    pub mtu_limit: u16,
    /// Bulk connections use large packets (MIG-99) if the round trip is at most this long: returning to ordinary ones takes several.
    /// With `None`, this side neither sends nor accepts them.
    pub large_packets_within: Option<Duration>,
    /// Whether a source asks to send bulk streams over TCP (MIG-100).
    pub request_tcp: bool,
    /// Whether the target needs the digests of all pages, because the source retains its memory (MIG-79).
    pub needs_digests: bool,
    /// The number of bulk streams, 1 to 64.
    pub bulk_streams: u8,
    /// The number of connections for bulk alone, 0 to 64. If a target has several addresses, there
    /// is at least one to each. With 0, bulk shares the first connection with control and faults.
    /// On a connection of its own, QUIC buffers only as much bulk data as the path needs, see
    /// [`BulkSender`](super::BulkSender).
    pub bulk_connections: u8,
    /// The most unread bytes of each stream, 64 KiB to 32 MiB. A side buffers at most
    /// (`bulk_streams` + 2) times this for every connection.
    pub stream_window_bytes: u32,
    /// How often a packet is sent on an idle link, so that its death is noticed.
    pub keep_alive: Duration,
    /// The silence after which the peer counts as dead. QUIC counts from the first packet that it
    /// sends after it last heard from the peer, which is at most `keep_alive` later. So the sum of
    /// both bounds the time until a dead peer is noticed. (It is never less than three of QUIC's
    /// probe time-outs: about nine round trips.)
    pub dead_after: Duration,
    /// How long a live peer may make no progress.
    pub stall_limit: Duration,
    /// The silence that is tolerated instead of `dead_after` and `stall_limit`, until [`Peer::end_pre_copy`](super::Peer::end_pre_copy).
    pub pre_copy_timeout: Option<Duration>,
    /// The longest time for admitting a connection, and for making a link unless `pre_copy_timeout` applies.
    pub handshake_limit: Duration,
    /// The longest payload of a frame on the control and fault streams, in bytes.
    pub max_frame_bytes: u32,
    /// The highest rate of bulk data, in bytes per second.
    pub bandwidth_cap: Option<u64>,
    /// The cable that the link runs over if a fault may cut it, see [`crate::fault`].
    pub cable: Option<Cable>,
    /// Learns of the threads that the link starts for its connections for bulk.
    pub threads: Option<Arc<dyn Threads>>,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            protocol: ALPN,
            // Jumbo frames: 9,000 bytes less the headers of IPv6 and UDP.
            mtu_limit: 8952,
            large_packets_within: Some(Duration::from_millis(10)),
            request_tcp: false,
            needs_digests: false,
            bulk_streams: 4,
            bulk_connections: 1,
            stream_window_bytes: DEFAULT_STREAM_WINDOW,
            keep_alive: Duration::from_millis(500),
            dead_after: Duration::from_millis(2400),
            stall_limit: Duration::from_secs(3),
            pre_copy_timeout: None,
            handshake_limit: Duration::from_secs(5),
            max_frame_bytes: MAX_MESSAGE_BYTES,
            bandwidth_cap: None,
            cable: None,
            threads: None,
        }
    }
}

impl Tuning {
    /// A little more than a default lease, after which the cluster gives the host up anyway.
    pub const PRE_COPY_TIMEOUT: Duration = Duration::from_secs(11);

    /// The longest time for making a link. No VM waits for the first one, and a busy host is slow to start its threads.
    pub(super) fn link_limit(&self, purpose: Purpose) -> Duration {
        match (purpose, self.pre_copy_timeout) {
            (Purpose::Open, Some(timeout)) => with_backoff(timeout),
            _ => self.handshake_limit,
        }
    }

    fn idle_timeout(&self) -> Duration {
        self.pre_copy_timeout.map_or(self.dead_after, with_backoff)
    }

    /// The longest time between two packets of a live peer.
    pub(super) fn silence_limit(&self) -> Duration {
        self.dead_after + self.keep_alive
    }

    /// The number of connections for bulk that a host with this many processors can serve: each has one thread. How many of
    /// them carry pages is found out on the way.
    #[must_use]
    pub fn connections_for(processors: usize) -> u8 {
        processors.clamp(1, MAX_BULK_CONNECTIONS.into()) as u8
    }

    /// # Errors
    /// [`TransportError::Tuning`] names the setting that is out of range.
    pub(super) fn check(&self) -> Result<(), TransportError> {
        let (mtu, window) = (self.mtu_limit, self.stream_window_bytes);
        require("mtu_limit", mtu, (MIN_MTU..=MAX_MTU).contains(&mtu))?;
        let (streams, connections) = (self.bulk_streams, self.bulk_connections);
        let is_valid = (1..=MAX_BULK_STREAMS).contains(&streams);
        require("bulk_streams", streams, is_valid)?;
        let is_valid = connections <= MAX_BULK_CONNECTIONS;
        require("bulk_connections", connections, is_valid)?;
        require("stream_window_bytes", window, Self::takes_window(window))?;
        let dead_after = u64::try_from(self.idle_timeout().as_millis()).unwrap_or(u64::MAX);
        let is_valid = self.dead_after > self.keep_alive && dead_after < 3_600_000;
        require("dead_after (ms)", dead_after, is_valid)?;
        let frame_bytes = self.max_frame_bytes;
        require("max_frame_bytes", frame_bytes, frame_bytes <= 64 << 20)
    }

    /// The window of a connection with `bulk_streams` bulk streams: as large as all stream windows
    /// together, so that streams that are not read cannot block the others.
    pub(super) fn connection_window(bulk_streams: u8, stream_window_bytes: u32) -> u64 {
        let streams = u32::from(bulk_streams) + FRAMED_STREAMS;
        u64::from(streams) * u64::from(stream_window_bytes)
    }

    /// # Errors
    /// [`TransportError::Tuning`] if there are fewer bulk streams than addresses.
    pub(super) fn check_addresses(&self, to: &Addresses) -> Result<(), TransportError> {
        let is_enough = to.as_slice().len() <= self.bulk_streams.into();
        require("bulk_streams", self.bulk_streams, is_enough)
    }

    /// The number of connections for bulk to this many addresses: if there are several, at least one to each.
    pub(super) fn connections_to(&self, addresses: usize) -> u8 {
        match u8::try_from(addresses).unwrap_or(MAX_BULK_CONNECTIONS) {
            0 | 1 => self.bulk_connections,
            several => self.bulk_connections.max(several).min(MAX_BULK_CONNECTIONS),
        }
    }

    /// The settings for the bulk connections of a link, if its path needs wider windows (MIG-105): a stream cannot be read past a
    /// lost packet, so its window must hold about three round trips. A window that was set explicitly stays.
    pub(super) fn widened(&self, round_trip: Duration, bulk_streams: u8) -> Option<Self> {
        let share = WIDE_WINDOWS_IN_ALL.checked_div(bulk_streams.into())?;
        (round_trip >= LONG_PATH && self.stream_window_bytes == DEFAULT_STREAM_WINDOW).then(|| {
            Self {
                bulk_streams,
                stream_window_bytes: share.min(WIDE_STREAM_WINDOW),
                ..self.clone()
            }
        })
    }

    /// Whether a source accepts this window for each stream.
    pub(super) fn takes_window(stream_window_bytes: u32) -> bool {
        STREAM_WINDOW.contains(&stream_window_bytes)
    }

    pub(super) fn endpoint(&self) -> Result<EndpointConfig, TransportError> {
        let mut config = EndpointConfig::default();
        let set = config.max_udp_payload_size(match self.large_packets_within {
            Some(_) => MAX_UDP_PAYLOAD,
            None => self.mtu_limit,
        });
        require("mtu_limit", self.mtu_limit, set.is_ok())?;
        Ok(config)
    }

    pub(super) fn client(
        &self,
        identity: &Identity,
        pin: Arc<PinnedTarget>,
        carries: &Carries,
        bound: &Arc<QueueBound>,
    ) -> Result<quinn::ClientConfig, TransportError> {
        let tls = client_tls(identity, pin, self.protocol)?;
        let crypto = QuicClientConfig::try_from(tls).expect("AES-128 is among the cipher suites");
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        // The source opens all streams.
        let mut transport = self.transport(0, 0)?;
        match carries {
            Carries::Messages => transport.congestion_controller_factory(cubic_for_messages()),
            Carries::Bulk(large) => {
                let mut acks = quinn::AckFrequencyConfig::default();
                acks.max_ack_delay(Some(BULK_ACK_DELAY));
                if let Some(large) = large {
                    acks.ack_eliciting_threshold(large.ack_threshold.into());
                    transport.initial_mtu(large::PACKET_BYTES);
                }
                transport.ack_frequency_config(Some(acks));
                transport.congestion_controller_factory(Arc::new(ShallowConfig {
                    bound: bound.clone(),
                    large: large.clone(),
                }))
            }
        };
        config.transport_config(Arc::new(transport));
        Ok(config)
    }

    pub(super) fn server(
        &self,
        identity: &Identity,
    ) -> Result<quinn::ServerConfig, TransportError> {
        let tls = server_tls(identity, self.protocol)?;
        let crypto = QuicServerConfig::try_from(tls).expect("AES-128 is among the cipher suites");
        let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
        let mut transport = self.transport(FRAMED_STREAMS, self.bulk_streams)?;
        // One jumbo MTU probe fills the default window. quinn then never sends a close, and the source sees a dead peer.
        transport.congestion_controller_factory(cubic_for_messages());
        config
            .max_incoming(MAX_INCOMING)
            .incoming_buffer_size(INCOMING_BUFFER_BYTES)
            .incoming_buffer_size_total(INCOMING_BUFFER_BYTES * MAX_INCOMING as u64)
            .transport_config(Arc::new(transport));
        Ok(config)
    }

    fn transport(&self, bidi: u32, uni: u8) -> Result<TransportConfig, TransportError> {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery
            .upper_bound(self.mtu_limit)
            .black_hole_cooldown(BLACK_HOLE_COOLDOWN);
        let idle = IdleTimeout::try_from(self.idle_timeout());
        let idle = idle.expect("Tuning::check keeps it below an hour");
        let window = Self::connection_window(self.bulk_streams, self.stream_window_bytes);
        let mut config = TransportConfig::default();
        config
            .max_concurrent_bidi_streams(bidi.into())
            .max_concurrent_uni_streams(u32::from(uni).into())
            .datagram_receive_buffer_size(None)
            .stream_receive_window(self.stream_window_bytes.into())
            .receive_window(VarInt::from_u64(window).expect("66 windows of 32 MiB"))
            .send_window(window)
            // Not `initial_mtu`: if the path drops datagrams of that size, the handshake never
            // ends.
            .mtu_discovery_config(Some(discovery))
            .keep_alive_interval(Some(self.keep_alive))
            .max_idle_timeout(Some(idle));
        Ok(config)
    }
}

fn require(
    setting: &'static str,
    value: impl Into<u64>,
    is_valid: bool,
) -> Result<(), TransportError> {
    let value = value.into();
    match is_valid {
        true => Ok(()),
        false => Err(TransportError::Tuning { setting, value }),
    }
}

pub(super) fn client_tls(
    identity: &Identity,
    pin: Arc<PinnedTarget>,
    protocol: &[u8],
) -> Result<rustls::ClientConfig, rustls::Error> {
    let mut tls = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(pin)
        .with_client_auth_cert(identity.chain(), identity.key().into())?;
    tls.alpn_protocols = vec![protocol.to_vec()];
    // A resumed session would skip the check of the certificates.
    tls.resumption = rustls::client::Resumption::disabled();
    Ok(tls)
}

pub(super) fn server_tls(
    identity: &Identity,
    protocol: &[u8],
) -> Result<rustls::ServerConfig, rustls::Error> {
    let mut tls = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(AnySource(provider())))
        .with_single_cert(identity.chain(), identity.key().into())?;
    tls.alpn_protocols = vec![protocol.to_vec()];
    tls.send_tls13_tickets = 0;
    Ok(tls)
}

fn cubic_for_messages() -> Arc<CubicConfig> {
    let mut cubic = CubicConfig::default();
    cubic.initial_window(MESSAGES_WINDOW);
    Arc::new(cubic)
}

/// ring's algorithms, with the fastest cipher first.
#[expect(deprecated, reason = "decision 5")]
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            TLS13_AES_128_GCM_SHA256,
            TLS13_AES_256_GCM_SHA384,
            TLS13_CHACHA20_POLY1305_SHA256,
        ],
        ..rustls::crypto::ring::default_provider()
    })
}
