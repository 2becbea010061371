//! The listening side: accepts connections and answers requests.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::frame::FrameError;
use godwit_proto::id::NodeId;
use godwit_proto::peer::{LIMITS, PeerRequest, PeerResponse};
use quinn::{Connection, Endpoint, Incoming, RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::connection_limit::{Bounds, ConnectionLimit};
use super::dialer::PeerConnections;
use super::tls::widen;
use super::trust::{Presented, Trust};
use super::wire;

/// The future that a trait's method returns.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// How long a request may take to arrive.
const REQUEST_TIME: Duration = Duration::from_secs(10);
/// How long the handshake of a connection may take.
const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// The limits on connections without a certificate.
const STRANGERS: Bounds = Bounds {
    all: 16,
    of_address: 8,
};
/// How long such a connection may exist.
const STRANGER_TIME: Duration = Duration::from_secs(10);
/// The limits on connections of nodes that are not known to be members. They are joining, or this node has yet to hear
/// of them.
const UNKNOWN: Bounds = Bounds {
    all: 256,
    of_address: 64,
};
/// The most requests of such nodes at a time. Each may be as long as any message.
const MAX_UNKNOWN_REQUESTS: usize = 16;
/// The most handshakes at a time.
const MAX_HANDSHAKES: usize = 1024;
/// With this many handshakes, a client has to prove that it owns its address.
const MANY_HANDSHAKES: usize = 256;

/// How long a peer has to read why its certificate is rejected.
const REJECTION_TIME: Duration = Duration::from_secs(2);

/// The most bytes of a raw stream that are passed on at once.
const COPIED: usize = 64 << 10;

/// A stream of raw bytes in both directions.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The answer to a request.
pub enum Reply {
    /// A single message.
    Response(PeerResponse),
    /// [`PeerResponse::Done`], followed by the bytes of this stream until one side ends it.
    Stream(Box<dyn Duplex>),
}

impl From<PeerResponse> for Reply {
    fn from(response: PeerResponse) -> Self {
        Self::Response(response)
    }
}

/// Answers requests.
pub trait Handler: Send + Sync + 'static {
    /// Answers one request. `from` is the peer's proved id, or `None` if the peer has no certificate. The future is
    /// dropped when the peer is gone.
    fn handle(
        self: Arc<Self>,
        from: Option<NodeId>,
        request: PeerRequest,
    ) -> BoxFuture<'static, Reply>;

    /// Whether this node knows `peer` as a member, without asking other nodes. Other peers may send only one request at
    /// a time.
    fn knows(&self, peer: NodeId) -> bool;
}

/// Serves peers until it is dropped.
pub struct PeerServer {
    endpoint: Endpoint,
    acceptor: tokio::task::JoinHandle<()>,
}

impl PeerServer {
    pub(super) fn start(
        endpoint: Endpoint,
        handler: Arc<dyn Handler>,
        connections: PeerConnections,
        trust: Trust,
    ) -> Self {
        let acceptor = tokio::spawn(accept(endpoint.clone(), handler, connections, trust));
        Self { endpoint, acceptor }
    }

    /// The address on which the server listens.
    ///
    /// # Errors
    /// The socket's address cannot be read.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }
}

impl Drop for PeerServer {
    fn drop(&mut self) {
        self.acceptor.abort();
        self.endpoint.close(0_u32.into(), b"node is shutting down");
    }
}

/// The state that all connections share.
struct Hall {
    handler: Arc<dyn Handler>,
    connections: PeerConnections,
    trust: Trust,
    strangers: Arc<ConnectionLimit>,
    unknown: Arc<ConnectionLimit>,
    /// Permits for requests of nodes that are not known to be members.
    requests: Arc<Semaphore>,
    handshakes: Arc<Semaphore>,
}

async fn accept(
    endpoint: Endpoint,
    handler: Arc<dyn Handler>,
    connections: PeerConnections,
    trust: Trust,
) {
    let hall = Arc::new(Hall {
        handler,
        trust,
        connections,
        strangers: ConnectionLimit::new(STRANGERS),
        unknown: ConnectionLimit::new(UNKNOWN),
        requests: Arc::new(Semaphore::new(MAX_UNKNOWN_REQUESTS)),
        handshakes: Arc::new(Semaphore::new(MAX_HANDSHAKES)),
    });
    while let Some(incoming) = endpoint.accept().await {
        // Many handshakes at once may come from forged addresses. A real client tries again with a proof of its
        // address, and costs nothing until then.
        let many = MAX_HANDSHAKES - hall.handshakes.available_permits() >= MANY_HANDSHAKES;
        if many && incoming.may_retry() {
            let _ = incoming.retry();
            continue;
        }
        match hall.handshakes.clone().try_acquire_owned() {
            Ok(place) => drop(tokio::spawn(serve(incoming, hall.clone(), place))),
            Err(_) => incoming.refuse(),
        }
    }
}

async fn serve(incoming: Incoming, hall: Arc<Hall>, place: OwnedSemaphorePermit) {
    let address = incoming.remote_address();
    let connection = match timeout(HANDSHAKE_TIME, incoming).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            return tracing::debug!(%address, %error, "a peer could not connect to this node");
        }
        Err(_) => {
            return tracing::debug!(%address, "a peer did not complete its connection to this node in time");
        }
    };
    drop(place);
    match hall.trust.presented(&connection) {
        Some(presented) if presented.is_current() => {
            hall.connections.called(&presented, &connection);
            hall.attend(&connection, &presented).await;
        }
        Some(presented) => {
            let _place = hall.strangers.take(&connection);
            if let Ok(Ok(stream)) = timeout(STRANGER_TIME, connection.accept_bi()).await {
                reject(&connection, stream, presented.node).await;
            }
            connection.close(0_u32.into(), b"");
        }
        None => {
            let _place = hall.strangers.take(&connection);
            let asked = async {
                while let Ok((send, receive)) = connection.accept_bi().await {
                    tell(
                        None,
                        answer(send, receive, None, hall.handler.clone()).await,
                    );
                }
            };
            let _ = timeout(STRANGER_TIME, asked).await;
            connection.close(0_u32.into(), b"");
        }
    }
}

impl Hall {
    /// Answers a calling node. Until it is known to be a member, it has one request at a time.
    async fn attend(&self, connection: &Connection, presented: &Presented) {
        let peer = presented.node;
        if !self.handler.knows(peer) {
            let _place = self.unknown.take(connection);
            while let Ok((send, receive)) = connection.accept_bi().await {
                if !presented.is_current() {
                    return reject(connection, (send, receive), peer).await;
                }
                if self.handler.knows(peer) {
                    begin(send, receive, Some(peer), &self.handler);
                    break;
                }
                // The semaphore is never closed.
                let _place = self.requests.acquire().await;
                // The handler may find that the peer is a member after all, and grant it a stream.
                let answering = answer(send, receive, Some(peer), self.handler.clone());
                tokio::select! {
                    answered = answering => tell(Some(peer), answered),
                    () = close_when_superseded(connection, presented) => return,
                }
            }
        }
        widen(connection);
        requests(connection, presented, &self.handler).await;
    }
}

/// Answers the requests on `connection` until it ends, or the peer's certificate is superseded.
pub(super) async fn requests(
    connection: &Connection,
    from: &Presented,
    handler: &Arc<dyn Handler>,
) {
    let mut was_current = true;
    loop {
        match timeout(from.recheck_interval(), connection.accept_bi()).await {
            Ok(Ok((send, receive))) if from.is_current() => {
                begin(send, receive, Some(from.node), handler);
            }
            Ok(Ok(stream)) => return reject(connection, stream, from.node).await,
            Ok(Err(_)) => return,
            Err(_) if was_current => was_current = from.is_current(),
            Err(_) => return connection.close(0_u32.into(), b"superseded certificate"),
        }
    }
}

/// Closes `connection` one to two intervals after the peer's certificate is superseded, as [`requests`] does.
async fn close_when_superseded(connection: &Connection, from: &Presented) {
    while from.is_current() {
        tokio::time::sleep(from.recheck_interval()).await;
    }
    tokio::time::sleep(from.recheck_interval()).await;
    connection.close(0_u32.into(), b"superseded certificate");
}

/// Responds before it closes the connection: a restore from an old backup must learn that this node is alive.
async fn reject(
    connection: &Connection,
    (mut send, _receive): (SendStream, RecvStream),
    peer: NodeId,
) {
    let text = format!("this certificate of node {peer} has been superseded");
    let error = CodedError::new(ErrorCode::CertificateInvalid, text).with_fix(
        "if the node's data directory was restored from a copy, remove the node and join it again",
    );
    let response = PeerResponse::Error(error);
    let told = async {
        if wire::send_response(&mut send, &response).await.is_ok() && send.finish().is_ok() {
            // The peer has the response once the stream is acknowledged.
            let _ = send.stopped().await;
        }
    };
    let _ = timeout(REJECTION_TIME, told).await;
    connection.close(0_u32.into(), b"superseded certificate");
}

fn begin(send: SendStream, receive: RecvStream, from: Option<NodeId>, handler: &Arc<dyn Handler>) {
    let handler = handler.clone();
    tokio::spawn(async move { tell(from, answer(send, receive, from, handler).await) });
}

fn tell(from: Option<NodeId>, answered: Result<(), wire::WireError>) {
    if let Err(error) = answered {
        tracing::debug!(?from, %error, "cannot answer a peer's request");
    }
}

async fn answer(
    mut send: SendStream,
    mut receive: RecvStream,
    from: Option<NodeId>,
    handler: Arc<dyn Handler>,
) -> Result<(), wire::WireError> {
    let limits = if from.is_some() {
        LIMITS
    } else {
        wire::JOIN_LIMITS
    };
    let received = timeout(REQUEST_TIME, wire::receive_request(&mut receive, limits)).await;
    let request = match received {
        Ok(Ok(request)) => request,
        Ok(Err(error @ (wire::WireError::Frame(_) | wire::WireError::Message(_)))) => {
            let coded = not_understood(&error);
            wire::send_response(&mut send, &PeerResponse::Error(coded)).await?;
            let _ = send.finish();
            return Ok(());
        }
        Ok(Err(error)) => return Err(error),
        Err(_) => return Err(wire::WireError::Ended),
    };
    let stranger = from.is_none() && !matches!(request, PeerRequest::Join(_));
    let reply = match stranger {
        true => PeerResponse::Error(CodedError::new(
            ErrorCode::PeerProtocol,
            "only nodes of this cluster may send this request",
        ))
        .into(),
        false => tokio::select! {
            reply = handler.handle(from, request) => reply,
            // The peer does not wait for the answer any more.
            _ = send.stopped() => return Ok(()),
        },
    };
    match reply {
        Reply::Response(response) => {
            wire::discard(receive);
            wire::send_response(&mut send, &response).await?;
            let _ = send.finish();
        }
        Reply::Stream(mut stream) => {
            wire::give_way(&send);
            wire::send_response(&mut send, &PeerResponse::Done).await?;
            let mut peer = tokio::io::join(receive, send);
            // Either side may end the stream at any time.
            let copied = copy_bidirectional_with_sizes(&mut stream, &mut peer, COPIED, COPIED);
            let _ = copied.await;
            let _ = peer.shutdown().await;
        }
    }
    Ok(())
}

/// The error for a message that cannot be decoded. A joining machine may run another version of the program.
fn not_understood(error: &wire::WireError) -> CodedError {
    match error {
        wire::WireError::Frame(FrameError::VersionUnsupported { peer, ours }) => {
            let text = format!(
                "the peer's protocol version {peer} is not supported: this node (godwit {}) supports {ours}",
                env!("CARGO_PKG_VERSION")
            );
            CodedError::new(ErrorCode::PeerProtocol, text).with_fix(
                "install the version of godwit that the cluster's nodes run, or an adjacent one; upgrade the cluster \
                 before joining hosts that run a newer version",
            )
        }
        error => CodedError::from_error(ErrorCode::PeerProtocol, error),
    }
}
