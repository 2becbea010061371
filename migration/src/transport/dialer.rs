//! Makes links at the source.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use godwit_proto::frame::Limits;
use godwit_proto::version::VersionRange;
use quinn::{Connection, RecvStream, SendStream};
use tokio::task::JoinSet;

use super::addresses::Addresses;
use super::admission::{ANSWER_BYTES, Answer, Ask, EXPORTER_BYTES, EXPORTER_LABEL, Purpose};
use super::bulk::BulkSender;
use super::call::{Called, Caller, Reached};
use super::cap::Cap;
use super::config::{Carries, MAX_BULK_CONNECTIONS, Tuning};
use super::connections::Shared;
use super::door::prioritise;
use super::error::{CloseCode, Phase, TransportError};
use super::framed::Framed;
use super::identity::Identity;
use super::large::{LargePackets, Probe};
use super::link::{Link, Peer, SourceLink};
use super::stream::StreamKind;
use super::tag::TagKey;
use super::tcp;
use super::timeouts::within;
use super::token::Token;

/// How long the other addresses may take to answer after the first one, when a cut link is made again:
/// long enough for one lost packet of a handshake, but short, because a vCPU may wait.
const RESUMING: Duration = Duration::from_millis(1200);

/// The time that a link may spend on admitting more connections than a target can have addresses.
const ADMISSION_TIME: Duration = Duration::from_millis(500);

/// A source that holds a token. It keeps its certificate, by which the target recognises it.
#[derive(Debug)]
pub struct Dialer {
    token: Token,
    caller: Caller,
    versions: VersionRange,
    /// Why TCP was unavailable. Later links do not try it again, because a vCPU may wait for them.
    tcp_fallback: OnceLock<String>,
}

/// A connection that the target admitted, with the stream of the admission.
struct Admitted {
    called: Called,
    stream: (SendStream, RecvStream),
    answer: Answer,
}

impl Dialer {
    /// A source with a new certificate that speaks `versions` of the migration protocol.
    ///
    /// # Errors
    /// [`TransportError::Tuning`], [`TransportError::Identity`].
    pub fn new(
        token: Token,
        tuning: Tuning,
        versions: VersionRange,
    ) -> Result<Self, TransportError> {
        let identity = Arc::new(Identity::generate()?);
        Self::known_as(identity, token, tuning, versions)
    }

    /// As [`Dialer::new`], with a certificate that the target already knows: after a forecast the
    /// token is only valid for its holder.
    ///
    /// # Errors
    /// [`TransportError::Tuning`].
    pub fn known_as(
        identity: Arc<Identity>,
        token: Token,
        tuning: Tuning,
        versions: VersionRange,
    ) -> Result<Self, TransportError> {
        tuning.check()?;
        Ok(Self {
            caller: Caller {
                target: token.target,
                identity,
                tuning,
                key: TagKey::new(token.secret()),
            },
            token,
            versions,
            tcp_fallback: OnceLock::new(),
        })
    }

    /// Makes this a source whose connection ids mean nothing to the target, as those of a build without loops.
    #[cfg(test)]
    pub(super) fn with_ids_like_any_other(mut self) -> Self {
        let other = Token::generate(self.token.target, &[]).expect("random numbers");
        self.caller.key = TagKey::new(other.secret());
        self
    }

    /// Begins the migration of the token, over all addresses of the target that can be reached (MIG-90
    /// to MIG-93).
    ///
    /// Takes at most [`Tuning::handshake_limit`], or twice [`Tuning::pre_copy_timeout`] if that is set.
    ///
    /// # Errors
    /// [`TransportError::Refused`], [`TransportError::PinMismatch`], [`TransportError::Version`],
    /// [`TransportError::DeadPeer`], [`TransportError::Stalled`]; [`TransportError::Unreachable`]
    /// if none of several addresses can be reached; and other errors that end a connection.
    pub async fn open(&self, to: impl Into<Addresses>) -> Result<SourceLink, TransportError> {
        // On a link that is up, the same silence counts as death.
        let grace = self.caller.tuning.dead_after;
        self.link_in_time(to.into(), Purpose::Open, grace).await
    }

    /// Makes a new link for the migration that this very dialer began with [`Dialer::open`], over all
    /// addresses that can be reached now.
    ///
    /// # Errors
    /// As [`Dialer::open`].
    pub async fn resume(&self, to: impl Into<Addresses>) -> Result<SourceLink, TransportError> {
        self.link_in_time(to.into(), Purpose::Resume, RESUMING)
            .await
    }

    async fn link_in_time(
        &self,
        to: Addresses,
        purpose: Purpose,
        grace: Duration,
    ) -> Result<SourceLink, TransportError> {
        let limit = self.caller.tuning.link_limit(purpose);
        within(Phase::Connect, limit, self.link(&to, purpose, grace)).await
    }

    async fn link(
        &self,
        to: &Addresses,
        purpose: Purpose,
        grace: Duration,
    ) -> Result<SourceLink, TransportError> {
        let (tuning, bound) = (&self.caller.tuning, Arc::default());
        tuning.check_addresses(to)?;
        // After a failure a vCPU may be waiting, so this is no time to try the path again.
        let probes = match purpose {
            Purpose::Open => self.probe(to),
            Purpose::Resume => Vec::new(),
        };
        let Reached {
            mut called,
            unreached,
        } = self.caller.reach(to, grace, &bound).await?;
        for missing in &unreached {
            tracing::warn!(address = %missing.address, why = missing.why, "skipping a target address");
        }
        let addresses: Vec<_> = called.iter().map(|called| called.address).collect();

        // Each connection takes a round trip to be admitted.
        let affordable = ADMISSION_TIME.div_duration_f64(called[0].connection.rtt()) as u8;
        let affordable = affordable.max(Addresses::MAX as u8);
        let mut ask = Ask {
            purpose,
            index: 0,
            bulk_streams: tuning.bulk_streams,
            bulk_connections: tuning.connections_to(addresses.len()).min(affordable),
        };
        // Control, faults and the first bulk connection use the first address; further bulk connections take all in turn.
        for spare in called.drain(1..) {
            spare.connection.close(CloseCode::Done.varint(), b"");
        }
        let first = self.admitted(called.remove(0), ask).await?;
        let (control, answer) = (first.stream, first.answer);
        let is_near = tuning.large_packets_within >= Some(first.called.connection.min_rtt());
        let datagram_bytes: BTreeMap<_, _> = probes
            .into_iter()
            .filter(|_| is_near)
            .filter_map(|(address, probe)| Some((address, probe.largest_answered()?)))
            .collect();
        // Asks must come in order, but the handshakes can take their round trips together.
        let mut calls = JoinSet::new();
        for turn in 0..usize::from(answer.bulk_connections) {
            let address = addresses[turn % addresses.len()];
            let (caller, bound) = (self.caller.clone(), Arc::clone(&bound));
            let large = datagram_bytes.get(&address).map(|&bytes| {
                Arc::new(match turn < addresses.len() {
                    true => LargePackets::new(bytes),
                    false => LargePackets::additional(bytes),
                })
            });
            let carries = Carries::Bulk(large);
            calls.spawn(async move { (turn, caller.call(address, carries, &bound).await) });
        }
        let mut others = calls.join_all().await;
        others.sort_by_key(|(turn, _)| *turn);
        let endpoints = vec![first.called.endpoint];
        let mut connections = vec![(first.called.connection, first.called.bulk_loop)];
        for (_, called) in others {
            ask.index += 1;
            let called = self.admitted(called?, ask).await?.called;
            connections.push((called.connection, called.bulk_loop));
        }
        let mut shared = Shared::new(connections, endpoints, bound, tuning);
        shared.cap = tuning.bandwidth_cap.map(Cap::new).map(Arc::new);
        shared.unreached = unreached;
        shared.allows_direct = answer.supports_direct && !tuning.needs_digests;
        if purpose == Purpose::Resume && tuning.request_tcp {
            // TCP may be what failed, as on a path that passes its handshake but no data. Retrying it could lose the VM.
            let _ = self
                .tcp_fallback
                .set("the connection was lost and restored".into());
        }
        self.streams(Arc::new(shared), control, answer).await
    }

    /// Asks each address whether it takes large packets.
    fn probe(&self, to: &Addresses) -> Vec<(SocketAddr, Probe)> {
        let tuning = &self.caller.tuning;
        if tuning.large_packets_within.is_none() {
            return Vec::new();
        }
        let send = |&address| Some((address, Probe::send(address, tuning.mtu_limit).ok()?));
        to.as_slice().iter().filter_map(send).collect()
    }

    /// Sends the ask and receives the answer.
    async fn admitted(&self, called: Called, ask: Ask) -> Result<Admitted, TransportError> {
        let connection = &called.connection;
        let phase = Phase::Admission;
        let mut stream = open_bidi(connection, StreamKind::Admission).await?;
        let exported = exporter(connection)?;
        let secret = self.token.secret();
        let bytes = ask.encode(secret, &exported, self.caller.identity.fingerprint());
        let written = stream.0.write_all(&bytes).await;
        written.map_err(|error| TransportError::write(phase, error))?;
        let mut bytes = [0; ANSWER_BYTES];
        let read = stream.1.read_exact(&mut bytes).await;
        read.map_err(|error| match error {
            quinn::ReadExactError::ReadError(error) => TransportError::read(phase, error),
            quinn::ReadExactError::FinishedEarly(_) => TransportError::Protocol {
                what: "truncated admission response",
            },
        })?;
        let answer = Answer::decode(bytes);
        let granted = (1..=ask.bulk_streams).contains(&answer.bulk_streams)
            && answer.bulk_connections <= ask.bulk_connections.min(MAX_BULK_CONNECTIONS)
            && Tuning::takes_window(answer.stream_window_bytes);
        if !granted {
            let what = "admission response does not match the request";
            return Err(TransportError::Protocol { what });
        }
        // The buffer must be larger than bulk alone can fill: see `Tuning::connection_window`.
        let window = answer.stream_window_bytes;
        connection.set_send_window(Tuning::connection_window(answer.bulk_streams, window));
        Ok(Admitted {
            called,
            stream,
            answer,
        })
    }

    async fn streams(
        &self,
        shared: Arc<Shared>,
        control: (SendStream, RecvStream),
        answer: Answer,
    ) -> Result<SourceLink, TransportError> {
        let tuning = &self.caller.tuning;
        let limits = Limits {
            versions: self.versions,
            max_payload_bytes: tuning.max_frame_bytes,
        };
        let first = &shared.connections[0];
        if tuning.request_tcp && !answer.supports_tcp {
            let _ = self
                .tcp_fallback
                .set("the target's version does not support TCP; upgrade it".into());
        }
        let tries_tcp = tuning.request_tcp && self.tcp_fallback.get().is_none();
        let kind = if tries_tcp {
            StreamKind::FaultAfterTcp
        } else {
            StreamKind::Fault
        };
        let mut fault = open_bidi(first, kind).await?;
        let mut writers = Vec::new().into_iter();
        if tries_tcp {
            let connected =
                tcp::connect(&mut fault, answer.bulk_streams, &shared, &self.caller).await;
            match connected.map_err(|_| tcp::interrupted(&shared))? {
                Ok(all) => writers = all.into_iter(),
                Err(reason) => drop(self.tcp_fallback.set(reason)),
            }
        }
        if let Some(reason) = self.tcp_fallback.get() {
            tracing::warn!(reason, "cannot send pages over TCP; using QUIC");
            let _ = shared.tcp_fallback.set(reason.clone());
        }
        let mut bulk = Vec::with_capacity(answer.bulk_streams.into());
        for index in 0..answer.bulk_streams {
            let over = shared.carrying(index.into());
            let opened = shared.connections[over].open_uni().await;
            let opened = opened.map_err(TransportError::lost)?;
            let stream = label(opened, StreamKind::Bulk(index)).await?;
            bulk.push(BulkSender::new(stream, writers.next(), over, &shared));
        }
        Ok(Link {
            control: Framed::new(Phase::Control, control, limits, &shared),
            fault: Framed::new(Phase::Fault, fault, limits, &shared),
            bulk,
            peer: Peer {
                shared,
                fingerprint: self.token.target,
            },
        })
    }
}

/// Keying material that only the two ends of this connection know.
pub(super) fn exporter(connection: &Connection) -> Result<[u8; EXPORTER_BYTES], TransportError> {
    let mut exported = [0; EXPORTER_BYTES];
    connection
        .export_keying_material(&mut exported, EXPORTER_LABEL, b"")
        .map_err(|_| TransportError::Protocol {
            what: "no keying material",
        })?;
    Ok(exported)
}

async fn open_bidi(
    connection: &Connection,
    kind: StreamKind,
) -> Result<(SendStream, RecvStream), TransportError> {
    let (send, receive) = connection.open_bi().await.map_err(TransportError::lost)?;
    Ok((label(send, kind).await?, receive))
}

async fn label(mut stream: SendStream, kind: StreamKind) -> Result<SendStream, TransportError> {
    prioritise(&stream, kind)?;
    let written = stream.write_all(&[kind.byte()]).await;
    written.map_err(|error| TransportError::write(Phase::Streams, error))?;
    Ok(stream)
}
