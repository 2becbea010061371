//! Makes links at the target: listens, issues one token, and combines the connections that the
//! [door](super::door) admits into links.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use godwit_proto::frame::Limits;
use godwit_proto::id::GuestId;
use godwit_proto::version::VersionRange;
use quinn::Endpoint;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::addresses::Addresses;
use super::admission::{Ask, Purpose};
use super::bulk::BulkReceiver;
use super::config::Tuning;
use super::connections::Shared;
use super::door::{Admitted, Door, accept_all, accept_on_loops, kind, prioritise};
use super::error::{CloseCode, Phase, TransportError};
use super::framed::Framed;
use super::identity::Identity;
use super::link::{Link, Peer, TargetLink};
use super::port::Port;
use super::stream::StreamKind;
use super::tag::TagKey;
use super::tcp;
use super::timeouts::within;
use super::token::Token;

/// The most admitted connections that wait to be accepted.
const MAX_ADMITTED: usize = 2 * super::config::MAX_BULK_CONNECTIONS as usize;

/// The guest that a target expects, and the validity of its token.
#[derive(Clone, Debug, Default)]
pub struct Invitation {
    /// The only guest that may be sent; `None`: any one guest. The token tells it to the source;
    /// the user of the link must check which guest is offered.
    pub guest: Option<GuestId>,
    /// How long a migration may begin; `None`: as long as the receiver exists.
    pub valid_for: Option<Duration>,
    /// The addresses at which sources can reach the target; empty: the bound addresses, except
    /// wildcards.
    pub addresses: Vec<SocketAddr>,
}

/// A target that expects one guest.
#[derive(Debug)]
pub struct Receiver {
    /// One endpoint for each address.
    endpoints: Vec<Endpoint>,
    addresses: Addresses,
    token: Token,
    door: Arc<Door>,
    tcp_config: Arc<rustls::ServerConfig>,
    admitted: mpsc::Receiver<Admitted>,
    acceptors: JoinSet<()>,
    versions: VersionRange,
}

impl Receiver {
    /// Listens at `addresses` with a new certificate and a new token, and speaks `versions` of the
    /// migration protocol. Must be called within a tokio runtime.
    ///
    /// A source may make as many connections for bulk as there are addresses. A wildcard counts as the most
    /// addresses that a target can have.
    ///
    /// # Errors
    /// [`TransportError::Tuning`], [`TransportError::Bind`], [`TransportError::Identity`],
    /// [`TransportError::Token`].
    pub fn bind(
        addresses: impl Into<Addresses>,
        invitation: Invitation,
        tuning: Tuning,
        versions: VersionRange,
    ) -> Result<Self, TransportError> {
        tuning.check()?;
        let identity = Arc::new(Identity::generate()?);
        let mut token = Token::generate(identity.fingerprint(), &[])?;
        let (mut endpoints, mut loops, mut bound) = (Vec::new(), Vec::new(), Vec::new());
        for &address in addresses.into().as_slice() {
            let (server, key) = (tuning.server(&identity)?, TagKey::new(token.secret()));
            let (endpoint, started) = Port::listen(address, &tuning, server, key)?;
            loops.push(started);
            let at = endpoint.local_addr();
            bound.push(at.map_err(|source| TransportError::Bind { address, source })?);
            endpoints.push(endpoint);
        }
        let has_wildcard = bound.iter().any(|at| at.ip().is_unspecified());
        let reachable_at = if has_wildcard {
            Addresses::MAX
        } else {
            bound.len()
        };
        let mut told = invitation.addresses;
        if told.is_empty() {
            told.extend(bound.iter().filter(|at| !at.ip().is_unspecified()));
        }
        let addresses = Addresses::new(bound).expect("sockets are bound to addresses of their own");
        token.set_addresses(&told)?;
        token.guest = invitation.guest;
        token.expires_unix_seconds = invitation.valid_for.map(unix_seconds_after);
        // If the time is beyond the range of the clock, the token never expires.
        let expires = invitation
            .valid_for
            .and_then(|valid_for| Instant::now().checked_add(valid_for));
        let door = Door::new(&token, identity.clone(), expires, tuning, reachable_at);
        let door = Arc::new(door);
        let (sender, admitted) = mpsc::channel(MAX_ADMITTED);
        let mut acceptors = JoinSet::new();
        for (endpoint, loops) in endpoints.iter().zip(loops) {
            acceptors.spawn(accept_all(endpoint.clone(), door.clone(), sender.clone()));
            acceptors.spawn(accept_on_loops(loops, door.clone(), sender.clone()));
        }
        Ok(Self {
            endpoints,
            addresses,
            token,
            door,
            tcp_config: tcp::server_config(&identity)?,
            admitted,
            acceptors,
            versions,
        })
    }

    /// The token, to be given to the source.
    #[must_use]
    pub const fn token(&self) -> &Token {
        &self.token
    }

    /// The first address at which the receiver listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.addresses.first()
    }

    /// All addresses at which the receiver listens, in the order given.
    #[must_use]
    pub const fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Waits for a source. If its link is cut before it is complete, the token stays valid.
    ///
    /// # Errors
    /// [`TransportError::Stalled`] if no source with the token connects within `wait`; or the link
    /// was cut.
    pub async fn accept(&mut self, wait: Duration) -> Result<TargetLink, TransportError> {
        self.accept_for(Purpose::Open, wait).await
    }

    /// Waits until the source of the accepted migration connects again.
    ///
    /// # Errors
    /// As [`Receiver::accept`].
    pub async fn accept_resumed(&mut self, wait: Duration) -> Result<TargetLink, TransportError> {
        self.accept_for(Purpose::Resume, wait).await
    }

    /// Frees the token after a forecast, when the link is no longer needed: only the same source may
    /// begin again with it.
    pub fn reopen(&self) {
        self.door.admission().reopen();
    }

    /// Frees the token after a migration has ended: any source that has it may begin another one.
    pub fn renew(&self) {
        self.door.admission().renew();
    }

    async fn accept_for(
        &mut self,
        purpose: Purpose,
        wait: Duration,
    ) -> Result<TargetLink, TransportError> {
        let first = within(Phase::Connect, wait, self.first(purpose)).await?;
        let (ask, source) = (first.ask, first.source);
        let connection = first.connection.clone();
        let waited = self.door.tuning().link_limit(purpose);
        let made = within(Phase::Streams, waited, self.link(first)).await;
        if let Err(error) = &made {
            connection.close(error.close_code().varint(), b"connection setup incomplete");
            self.door.give_up(&ask, source);
        }
        made
    }

    /// The next connection that begins a link. All others belong to links that were cut.
    async fn first(&mut self, purpose: Purpose) -> Result<Admitted, TransportError> {
        loop {
            let next = self.admitted.recv().await;
            let next = next.ok_or(TransportError::ClosedHere)?;
            if next.connection.close_reason().is_some() {
                // The connection was closed before it was accepted, so nothing was sent over it.
                self.door.give_up(&next.ask, next.source);
            } else if next.ask.purpose == purpose && next.ask.index == 0 {
                return Ok(next);
            } else {
                let code = CloseCode::Protocol.varint();
                next.connection.close(code, b"unexpected connection");
            }
        }
    }

    async fn link(&mut self, mut first: Admitted) -> Result<TargetLink, TransportError> {
        let mut others = Vec::new();
        while others.len() < usize::from(first.answer.bulk_connections) {
            let next = self.admitted.recv().await;
            let next = next.ok_or(TransportError::ClosedHere)?;
            let expected = Ask {
                index: u8::try_from(others.len() + 1).unwrap_or(u8::MAX),
                ..first.ask
            };
            let code = CloseCode::Protocol.varint();
            if next.source == first.source && next.ask == expected {
                others.push((next.connection, next.bulk_loop));
            } else if next.source == first.source && next.ask.index == 0 {
                // The source gave that link up and makes a new one, which shares no connection with the
                // old one (MIG-94).
                others.push((first.connection, first.bulk_loop));
                for (old, _) in others.drain(..) {
                    old.close(code, b"replaced by a new connection");
                }
                first = next;
            } else {
                next.connection.close(code, b"unexpected connection");
            }
        }
        let Admitted {
            connection,
            bulk_loop,
            stream: control,
            answer,
            source,
            ..
        } = first;
        let connections = [vec![(connection, bulk_loop)], others].concat();
        let tuning = self.door.tuning();
        let endpoints = self.endpoints.clone();
        let shared = Arc::new(Shared::new(connections, endpoints, Arc::default(), tuning));
        let limits = Limits {
            versions: self.versions,
            max_payload_bytes: tuning.max_frame_bytes,
        };
        let (mut send, mut receive) = shared.connections[0]
            .accept_bi()
            .await
            .map_err(TransportError::lost)?;
        let readers = match kind(&mut receive).await? {
            StreamKind::Fault => Vec::new(),
            StreamKind::FaultAfterTcp => tcp::accept(
                (&mut send, &mut receive),
                answer.bulk_streams,
                &shared,
                tuning,
                &self.tcp_config,
                source,
            )
            .await
            .map_err(|_| tcp::interrupted(&shared))?,
            _ => {
                let what = "second stream is not a fault stream";
                return Err(TransportError::Protocol { what });
            }
        };
        prioritise(&send, StreamKind::Fault)?;
        let mut bulk = bulk_streams(&shared, answer.bulk_streams).await?;
        for (stream, reader) in bulk.iter_mut().zip(readers) {
            stream.tcp = Some(Box::new(reader));
        }
        Ok(Link {
            control: Framed::new(Phase::Control, control, limits, &shared),
            fault: Framed::new(Phase::Fault, (send, receive), limits, &shared),
            bulk,
            peer: Peer {
                shared,
                fingerprint: source,
            },
        })
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.acceptors.abort_all();
        // A link that was already accepted goes on.
        for endpoint in &self.endpoints {
            endpoint.set_server_config(None);
        }
    }
}

/// Accepts the bulk streams, in any order, from the connections that carry bulk.
async fn bulk_streams(
    shared: &Arc<Shared>,
    count: u8,
) -> Result<Vec<BulkReceiver>, TransportError> {
    let mut slots: Vec<Option<BulkReceiver>> = (0..count).map(|_| None).collect();
    for turn in 0..usize::from(count) {
        let over = shared.carrying(turn);
        let stream = shared.connections[over].accept_uni().await;
        let mut stream = stream.map_err(TransportError::lost)?;
        let slot = match kind(&mut stream).await? {
            StreamKind::Bulk(index) => slots.get_mut(usize::from(index)),
            _ => None,
        };
        match slot {
            Some(slot) if slot.is_none() => *slot = Some(BulkReceiver::new(stream, over, shared)),
            _ => {
                let what = "duplicate or unnumbered bulk stream";
                return Err(TransportError::Protocol { what });
            }
        }
    }
    Ok(slots.into_iter().flatten().collect())
}

fn unix_seconds_after(valid_for: Duration) -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let now = now.unwrap_or_default();
    now.saturating_add(valid_for).as_secs()
}
