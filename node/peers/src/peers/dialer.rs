//! The calling side: connects to other nodes and sends requests.

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::select_ok;
use godwit_migration::transport::enlarge_buffers;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{JoinRequest, Joined, Peer, PeerRequest, PeerResponse};
use quinn::{ConnectError, Connection, ConnectionError, Endpoint, TokioRuntime};
use tokio::sync::watch;
use tokio::time::timeout;

use super::renumbering::{Renumbering, renumbered};
use super::resolver::Resolver;
use super::server::{self, Duplex, Handler, PeerServer};
use super::tls;
use super::trust::{Generations, Presented, Trust};
use super::wire::{self, WireError};
use crate::identity::verify::VerifyError;
use crate::identity::{Certificates, Credentials, JoinToken, name_of};

/// The size of the socket's buffers in the kernel: thousands of nodes may send at once.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// How long to try to connect to one address.
const CONNECT_TIME: Duration = Duration::from_secs(3);

/// The reason why a node was not reached, or did not answer.
#[derive(Debug, thiserror::Error)]
#[error("request to {peer} failed: {what}")]
pub struct PeerError {
    /// The node and its address.
    peer: String,
    /// The cause.
    what: String,
    /// Whether the request was certainly not sent.
    pub unsent: bool,
}

impl PeerError {
    /// The failure as told to a user.
    #[must_use]
    pub fn coded(&self) -> CodedError {
        CodedError::from_error(ErrorCode::NodeNotReady, self).with_fix(
            "check that the node's daemon is running and reachable from this host over UDP",
        )
    }
}

/// The connections to the other nodes. Cheap to clone: connections are shared, and made on demand. Both ends of a
/// connection can send requests over it, because each has proved its identity.
#[derive(Clone)]
pub struct Peers {
    endpoint: Endpoint,
    /// The configuration for calls, and the SHA-256 of the certificate in it.
    config: Arc<Mutex<(quinn::ClientConfig, [u8; 32])>>,
    trust: Trust,
    connections: PeerConnections,
    renumbering: Arc<Renumbering>,
    resolver: Resolver,
    /// The handler of requests, once it is set and as long as it exists.
    handler: watch::Sender<Option<Weak<dyn Handler>>>,
}

/// The connections over which a request may be sent.
#[derive(Clone, Copy)]
enum Whose {
    /// A connection that either node made.
    Either,
    /// Only a connection that this node made.
    Own,
}

/// The connections to all nodes that were called or have called.
#[derive(Clone, Default)]
pub(super) struct PeerConnections(Arc<Mutex<HashMap<NodeId, Arc<PeerConnection>>>>);

/// The connection to one node.
#[derive(Default)]
struct PeerConnection {
    /// Locked while connecting, so that only one connection is made.
    connection: tokio::sync::Mutex<Option<Known>>,
}

/// An existing connection.
struct Known {
    /// The address at which the node was called; `None` if the node made the connection.
    address: Option<String>,
    connection: Connection,
    presented: Presented,
}

impl Known {
    fn reaches(&self, address: &str) -> bool {
        let is_there = self.address.as_ref().is_none_or(|known| known == address);
        is_there && self.is_usable()
    }

    fn is_usable(&self) -> bool {
        self.connection.close_reason().is_none() && self.presented.is_current()
    }

    fn gives_way(&self) -> bool {
        self.address.is_none() || !self.is_usable()
    }
}

impl PeerConnections {
    fn to(&self, node: NodeId) -> Arc<PeerConnection> {
        let mut connections = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        connections.entry(node).or_default().clone()
    }

    /// Records a connection that a node made. It is used for requests to that node unless this node has made one
    /// itself. The newest connection replaces older ones of the node, which may have been restarted.
    pub(super) fn called(&self, presented: &Presented, connection: &Connection) {
        let peer_connection = self.to(presented.node);
        // If the lock is taken, this node is connecting to `node` and will soon have its own connection.
        if let Ok(mut known) = peer_connection.connection.try_lock()
            && known.as_ref().is_none_or(Known::gives_way)
        {
            *known = Some(Known {
                address: None,
                connection: connection.clone(),
                presented: presented.clone(),
            });
        }
    }
}

impl Peers {
    /// Listens on `address` (UDP), and calls other nodes from there.
    ///
    /// # Errors
    /// The address is in use, or the certificate is invalid.
    pub fn bind(address: SocketAddr, credentials: &Credentials) -> Result<Self, CodedError> {
        let own = &credentials.certificates;
        let server = tls::server(own).map_err(|error| unusable(&error))?;
        let listening = UdpSocket::bind(address).and_then(|socket| {
            enlarge_buffers(&socket, SOCKET_BUFFER_BYTES);
            let config = tls::endpoint(credentials);
            Endpoint::new(config, Some(server), socket, Arc::new(TokioRuntime))
        });
        let endpoint = listening.map_err(|error| {
            let text = format!("cannot listen on {address} (UDP): {error}");
            CodedError::new(ErrorCode::Other, text).with_fix(
                "stop the process that is using the address, or change `listen` in the node's config.json",
            )
        })?;
        let config = tls::client(own).map_err(|error| unusable(&error))?;
        let trust = Trust::default();
        trust.set_authorities(own.trusted());
        Ok(Self {
            endpoint,
            config: Arc::new(Mutex::new((config, own.digest()))),
            trust,
            connections: PeerConnections::default(),
            renumbering: Arc::default(),
            resolver: Resolver::new(None),
            handler: watch::Sender::new(None),
        })
    }

    /// Presents and trusts `own` from now on. Open streams continue on their connections.
    ///
    /// # Errors
    /// A certificate is invalid. Nothing has changed then.
    pub fn set_certificates(&self, own: &Certificates) -> Result<(), CodedError> {
        let server = tls::server(own).map_err(|error| unusable(&error))?;
        let client = tls::client(own).map_err(|error| unusable(&error))?;
        self.trust.set_authorities(own.trusted());
        self.endpoint.set_server_config(Some(server));
        let mut config = self.config.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, before) = std::mem::replace(&mut *config, (client, own.digest()));
        if before != own.digest() {
            // Peers will soon reject requests on the connections that have the old certificate.
            let connections = self.connections.0.lock();
            connections.unwrap_or_else(PoisonError::into_inner).clear();
        }
        Ok(())
    }

    /// Exchanges no further requests with peers whose certificates these have superseded.
    pub fn set_generations(&self, generations: Generations) {
        self.trust.set_generations(generations);
    }

    #[cfg(test)]
    pub(super) fn set_recheck_interval(&self, interval: Duration) {
        self.trust.set_recheck_interval(interval);
    }

    /// Also looks for nodes at their new addresses, and keeps the addresses of their names in `file`.
    #[must_use]
    pub fn with_addresses(self, renumbering: Renumbering, file: std::path::PathBuf) -> Self {
        Self {
            renumbering: Arc::new(renumbering),
            resolver: Resolver::new(Some(file)),
            ..self
        }
    }

    /// Resolves the names of nodes.
    #[must_use]
    pub const fn resolver(&self) -> &Resolver {
        &self.resolver
    }

    /// Measures a round trip to `peer`. Connects first if necessary, without holding up requests meanwhile.
    ///
    /// QUIC's own estimate is not used: on an idle connection, it remembers one stall for many seconds.
    pub async fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        let peer_connection = self.connections.to(peer.id);
        let is_connected = peer_connection.connection.try_lock().is_ok_and(|known| {
            known
                .as_ref()
                .is_some_and(|known| known.reaches(&peer.address))
        });
        if !is_connected {
            self.own_connection(peer).await.ok()?;
        }
        // Every version rejects an empty Raft message at once.
        let (probe, start) = (PeerRequest::Raft(Vec::new()), std::time::Instant::now());
        self.call(peer, &probe, CONNECT_TIME).await.ok()?;
        Some(start.elapsed())
    }

    /// The packets that were sent to `peer` on the current connection, and how many of them were lost.
    #[must_use]
    pub fn packet_counts(&self, peer: NodeId) -> Option<(u64, u64)> {
        let peer_connection = self.connections.to(peer);
        let known = peer_connection.connection.try_lock().ok()?;
        let path = known.as_ref()?.connection.stats().path;
        // Probes of the path MTU are meant to be lost sometimes.
        Some((
            path.sent_packets,
            path.lost_packets.saturating_sub(path.lost_plpmtud_probes),
        ))
    }

    /// The address on which this node listens.
    ///
    /// # Errors
    /// The socket's address cannot be read.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Answers the requests of other nodes with `handler`.
    #[must_use]
    pub fn serve(&self, handler: Arc<dyn Handler>) -> PeerServer {
        self.handler.send_replace(Some(Arc::downgrade(&handler)));
        PeerServer::start(
            self.endpoint.clone(),
            handler,
            self.connections.clone(),
            self.trust.clone(),
        )
    }

    /// Sends a request to `peer`, and waits up to `within` for the answer.
    ///
    /// # Errors
    /// The peer was not reached, did not answer, or violated the protocol.
    pub async fn call(
        &self,
        peer: &Peer,
        request: &PeerRequest,
        within: Duration,
    ) -> Result<PeerResponse, PeerError> {
        self.ask(peer, request, within, Whose::Either).await
    }

    /// As [`Peers::call`], but only over a connection that this node made to the address in `peer`, never over
    /// one that `peer` made.
    ///
    /// # Errors
    /// As [`Peers::call`].
    pub async fn call_there(
        &self,
        peer: &Peer,
        request: &PeerRequest,
        within: Duration,
    ) -> Result<PeerResponse, PeerError> {
        self.ask(peer, request, within, Whose::Own).await
    }

    async fn ask(
        &self,
        peer: &Peer,
        request: &PeerRequest,
        within: Duration,
        whose: Whose,
    ) -> Result<PeerResponse, PeerError> {
        let failed = |what: String, unsent| PeerError {
            peer: format!("node {} at {}", peer.id, peer.address),
            what,
            unsent,
        };
        let mut unsent = true;
        let asking = async {
            let opened = match whose {
                Whose::Either => self.open(peer).await,
                Whose::Own => self.open_there(peer).await,
            };
            let (mut send, mut receive) = opened.map_err(|w| failed(w, true))?;
            unsent = false;
            let exchanged = async {
                wire::send_request(&mut send, request).await?;
                let _ = send.finish();
                wire::receive_response(&mut receive).await
            };
            let (response, _) = exchanged
                .await
                .map_err(|error: WireError| failed(chain(&error), false))?;
            wire::discard(receive);
            Ok(response)
        };
        let asked = timeout(within, asking).await;
        asked.unwrap_or_else(|_| {
            let text = format!("no response within {} ms", within.as_millis());
            Err(failed(text, unsent))
        })
    }

    /// Requests a stream of raw bytes from `peer`.
    ///
    /// # Errors
    /// As [`Peers::call`], or the peer refuses the request.
    pub async fn stream(
        &self,
        peer: &Peer,
        request: &PeerRequest,
        within: Duration,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        let failed = |what: String| {
            let error = PeerError {
                peer: format!("node {} at {}", peer.id, peer.address),
                what,
                unsent: false,
            };
            error.coded()
        };
        let asking = async {
            let (mut send, mut receive) = self.open(peer).await.map_err(failed)?;
            wire::give_way(&send);
            let sent = wire::send_request(&mut send, request).await;
            sent.map_err(|error| failed(chain(&error)))?;
            let answer = wire::receive_response(&mut receive).await;
            match answer.map_err(|error| failed(chain(&error)))? {
                (PeerResponse::Done, rest) => {
                    let receive =
                        tokio::io::AsyncReadExt::chain(std::io::Cursor::new(rest), receive);
                    Ok(Box::new(tokio::io::join(receive, send)) as Box<dyn Duplex>)
                }
                (PeerResponse::Error(error), _) => Err(error),
                _ => Err(failed("unexpected response from the node".into())),
            }
        };
        let asked = timeout(within, asking).await;
        asked.unwrap_or_else(|_| {
            Err(failed(format!(
                "no response within {} ms",
                within.as_millis()
            )))
        })
    }

    async fn open(&self, peer: &Peer) -> Result<(quinn::SendStream, quinn::RecvStream), String> {
        let peer_connection = self.connections.to(peer.id);
        let mut known = peer_connection.connection.lock().await;
        if let Some(known) = known.as_ref().filter(|known| known.reaches(&peer.address)) {
            let connection = known.connection.clone();
            return connection.open_bi().await.map_err(|error| chain(&error));
        }
        *known = None;
        let (made, presented) = self.connect(peer).await?;
        *known = Some(Known {
            address: Some(peer.address.clone()),
            connection: made.clone(),
            presented,
        });
        drop(known);
        made.open_bi().await.map_err(|error| chain(&error))
    }

    /// Opens a stream over a connection that this node made to the address in `peer`. Until that is established,
    /// other requests can use a connection that the peer made.
    async fn open_there(
        &self,
        peer: &Peer,
    ) -> Result<(quinn::SendStream, quinn::RecvStream), String> {
        let connection = self.own_connection(peer).await?;
        connection.open_bi().await.map_err(|error| chain(&error))
    }

    async fn own_connection(&self, peer: &Peer) -> Result<Connection, String> {
        let peer_connection = self.connections.to(peer.id);
        let own = |known: &Option<Known>| {
            let known = known.as_ref().filter(|known| known.address.is_some());
            let known = known.filter(|known| known.reaches(&peer.address));
            known.map(|known| known.connection.clone())
        };
        let known = own(&*peer_connection.connection.lock().await);
        Ok(match known {
            Some(connection) => connection,
            None => {
                let (made, presented) = self.connect(peer).await?;
                let mut known = peer_connection.connection.lock().await;
                // Another task may have connected meanwhile: keep only one connection.
                if let Some(other) = own(&known) {
                    made.close(0_u32.into(), b"");
                    other
                } else {
                    *known = Some(Known {
                        address: Some(peer.address.clone()),
                        connection: made.clone(),
                        presented,
                    });
                    made
                }
            }
        })
    }

    /// Makes a new connection, and answers the requests of the other end on it.
    async fn connect(&self, peer: &Peer) -> Result<(Connection, Presented), String> {
        let (config, _) = self
            .config
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let name = name_of(peer.id);
        let new = renumbered(&self.renumbering, &peer.address).map(|new| new.to_string());
        let addresses = new.iter().chain([&peer.address]);
        let attempts = addresses
            .map(|to| Box::pin(connect(&self.endpoint, &config, &self.resolver, to, &name)));
        let attempts: Vec<_> = attempts.collect();
        let (made, _) = select_ok(attempts).await?;
        let presented = self.trust.presented(&made).filter(Presented::is_current);
        let presented = presented.ok_or("the node presents a superseded certificate")?;
        let (connection, from) = (made.clone(), presented.clone());
        let mut handler = self.handler.subscribe();
        tokio::spawn(async move {
            // Raft calls other nodes before a starting daemon serves, and they keep using those connections.
            let handler = tokio::select! {
                set = handler.wait_for(Option::is_some) => set.ok().and_then(|set| set.as_ref()?.upgrade()),
                _ = connection.closed() => None,
            };
            if let Some(handler) = handler {
                server::requests(&connection, &from, &handler).await;
            }
        });
        Ok((made, presented))
    }

    /// Closes all connections, and gives sent data a moment to arrive.
    pub async fn close(&self) {
        self.endpoint.close(0_u32.into(), b"node is shutting down");
        let _ = timeout(Duration::from_millis(200), self.endpoint.wait_idle()).await;
    }
}

/// Asks the nodes that `token` names, one after the other, to admit this machine.
///
/// # Errors
/// None of the nodes could be reached, or one refused.
pub async fn join(token: &JoinToken, request: JoinRequest) -> Result<Joined, CodedError> {
    let config = tls::joiner(token.authority).map_err(|error| unusable(&error))?;
    // An IPv6 socket also reaches IPv4 addresses, if the machine supports both.
    let endpoint = Endpoint::client((Ipv6Addr::UNSPECIFIED, 0).into())
        .or_else(|_| Endpoint::client((Ipv4Addr::UNSPECIFIED, 0).into()))
        .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
    let request = PeerRequest::Join(request);
    let mut reasons = Vec::new();
    for address in &token.addresses {
        let asked = ask(&endpoint, &config, address, token.issuer, &request);
        match timeout(CONNECT_TIME * 2, asked).await {
            Ok(Ok(PeerResponse::Joined(joined))) => return Ok(joined),
            Ok(Ok(PeerResponse::Error(error))) => return Err(error),
            Ok(Ok(_)) => reasons.push(format!("{address}: unexpected response from the node")),
            Ok(Err(what)) => reasons.push(format!("{address}: {what}")),
            Err(_) => reasons.push(format!("{address}: no response")),
        }
    }
    let text = format!(
        "cannot reach any node listed in the join token ({})",
        reasons.join("; ")
    );
    Err(CodedError::new(ErrorCode::NoQuorum, text).with_fix(
        "check that the daemons on these nodes are running and reachable from this host over UDP",
    ))
}

/// Sends a request without a certificate, as machines do that want to join: tests see with it that nodes answer
/// nothing else.
///
/// # Errors
/// Why there is no answer.
pub async fn ask_as_stranger(
    authority: [u8; 32],
    address: &str,
    request: &PeerRequest,
) -> Result<PeerResponse, String> {
    let config = tls::joiner(authority).map_err(|error| error.to_string())?;
    let endpoint = Endpoint::client((Ipv4Addr::LOCALHOST, 0).into());
    let endpoint = endpoint.map_err(|error| error.to_string())?;
    ask(&endpoint, &config, address, None, request).await
}

async fn ask(
    endpoint: &Endpoint,
    config: &quinn::ClientConfig,
    address: &str,
    issuer: Option<NodeId>,
    request: &PeerRequest,
) -> Result<PeerResponse, String> {
    // The node's name is only known from its certificate.
    let connection = connect(
        endpoint,
        config,
        &Resolver::new(None),
        address,
        "node.godwit",
    )
    .await?;
    if issuer.is_some() && tls::peer_of(&connection) != issuer {
        connection.close(0_u32.into(), b"");
        return Err("the node at this address did not issue the token".into());
    }
    let exchanged = async {
        let (mut send, mut receive) = connection.open_bi().await.map_err(|e| chain(&e))?;
        let sent = wire::send_request(&mut send, request).await;
        sent.map_err(|error| chain(&error))?;
        let _ = send.finish();
        let answer = wire::receive_response(&mut receive).await;
        answer.map(|(response, _)| response).map_err(|e| chain(&e))
    };
    let answer = exchanged.await;
    connection.close(0_u32.into(), b"");
    answer
}

async fn connect(
    endpoint: &Endpoint,
    config: &quinn::ClientConfig,
    resolver: &Resolver,
    address: &str,
    name: &str,
) -> Result<Connection, String> {
    let resolved = resolver.resolve(address).await?;
    let reaches_all = endpoint.local_addr().is_ok_and(|own| own.is_ipv6());
    let resolved = resolved
        .into_iter()
        .find(|address| reaches_all || address.is_ipv4())
        .ok_or_else(|| {
            format!("{address} has no IPv4 address, and this host can only connect over IPv4")
        })?;
    let connecting = endpoint
        .connect_with(config.clone(), resolved, name)
        .map_err(|error: ConnectError| chain(&error))?;
    match timeout(CONNECT_TIME, connecting).await {
        Ok(connection) => connection.map_err(|error: ConnectionError| chain(&error)),
        Err(_) => Err(format!(
            "connection timed out after {} s",
            CONNECT_TIME.as_secs()
        )),
    }
}

/// Returns an error with its causes, on one line.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.ends_with(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        next = cause.source();
    }
    text
}

fn unusable(error: &VerifyError) -> CodedError {
    CodedError::from_error(ErrorCode::Other, error)
        .with_fix("restore the node's identity, or remove the node and join it again")
}
