//! Admits sources: a task for each address of the target handles all incoming connections.
//!
//! It handles up to [`MAX_PENDING`] at once, each for at most [`Tuning::handshake_limit`], so that a
//! silent peer does not block others. It goes on while a migration runs, and refuses later sources with
//! a code.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use quinn::{Connection, Endpoint, Incoming, RecvStream, SendStream, ServerConfig};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use super::admission::{ASK_BYTES, Admission, Answer, Ask, Purpose};
use super::bulk_loop::BulkLoop;
use super::config::Tuning;
use super::dialer::exporter;
use super::error::{CloseCode, Phase, TransportError};
use super::identity::{Fingerprint, Identity};
use super::pinned;
use super::stream::StreamKind;
use super::token::{Secret, Token};
use crate::locked;

/// The most connections in their handshake at once, at one address. A source that reaches the
/// address by several names, as through relays, has up to nine.
const MAX_PENDING: usize = 16;

/// Decides which connections are admitted.
#[derive(Debug)]
pub(super) struct Door {
    secret: Secret,
    admission: Mutex<Admission>,
    tuning: Tuning,
    identity: Arc<Identity>,
    /// For the bulk connections of the latest link, see [`Tuning::widened`]. Stream windows are fixed in the handshake.
    widened: Mutex<Option<Arc<ServerConfig>>>,
    /// The most connections for bulk.
    connections: u8,
    /// Held from the decision on a connection until it is passed on. The source sends the ask of the next
    /// connection as soon as it has the answer on this one, and the receiver expects them in order.
    order: tokio::sync::Mutex<()>,
}

/// An admitted connection.
#[derive(Debug)]
pub(super) struct Admitted {
    pub(super) connection: Connection,
    pub(super) bulk_loop: Option<BulkLoop>,
    pub(super) stream: (SendStream, RecvStream),
    pub(super) ask: Ask,
    pub(super) answer: Answer,
    pub(super) source: Fingerprint,
}

impl Door {
    /// A door for this many addresses that admits sources that prove `token`. No migration can begin
    /// after `expires`.
    pub(super) fn new(
        token: &Token,
        identity: Arc<Identity>,
        expires: Option<Instant>,
        tuning: Tuning,
        addresses: usize,
    ) -> Self {
        Self {
            connections: tuning.connections_to(addresses),
            secret: token.secret().clone(),
            admission: Mutex::new(Admission::new(expires)),
            tuning,
            identity,
            widened: Mutex::default(),
            order: tokio::sync::Mutex::default(),
        }
    }

    pub(super) const fn tuning(&self) -> &Tuning {
        &self.tuning
    }

    /// The state of the token.
    pub(super) fn admission(&self) -> MutexGuard<'_, Admission> {
        locked(&self.admission)
    }

    /// Frees the token if `ask` was for the first connection of a new migration, which failed.
    pub(super) fn give_up(&self, ask: &Ask, source: Fingerprint) {
        if ask.purpose == Purpose::Open && ask.index == 0 {
            self.admission().release(source);
        }
    }

    /// Admits a connection or logs why not, within [`Tuning::handshake_limit`].
    async fn examine(
        &self,
        incoming: Incoming,
        bulk_loop: Option<BulkLoop>,
        admitted: &mpsc::Sender<Admitted>,
    ) {
        let (address, limit) = (incoming.remote_address(), self.tuning.handshake_limit);
        match timeout(limit, self.admit(incoming, bulk_loop, admitted)).await {
            // A source closes a connection that only showed that this address is reachable.
            Ok(
                Ok(())
                | Err(TransportError::Closed {
                    code: CloseCode::Done,
                    ..
                }),
            ) => {}
            Ok(Err(error)) => {
                tracing::info!(%address, %error, "rejected a connection from a source");
            }
            Err(_) => {
                tracing::info!(%address, "rejected a connection from a source: no request received");
            }
        }
    }

    /// Completes the handshake, receives the ask, answers it, and passes the connection on.
    async fn admit(
        &self,
        incoming: Incoming,
        bulk_loop: Option<BulkLoop>,
        admitted: &mpsc::Sender<Admitted>,
    ) -> Result<(), TransportError> {
        let widened = locked(&self.widened)
            .clone()
            .filter(|_| bulk_loop.is_some());
        let connecting = match widened {
            Some(config) => incoming.accept_with(config),
            None => incoming.accept(),
        };
        let connecting = connecting.map_err(TransportError::lost)?;
        let connection = connecting.await.map_err(TransportError::lost)?;
        let what = "no certificate";
        let source = pinned::peer(&connection).ok_or(TransportError::Protocol { what })?;
        let stream = connection.accept_bi().await;
        let (mut send, mut receive) = stream.map_err(TransportError::lost)?;
        if kind(&mut receive).await? != StreamKind::Admission {
            let what = "first stream is not an admission stream";
            return Err(TransportError::Protocol { what });
        }
        let mut bytes = [0; ASK_BYTES];
        let read = receive.read_exact(&mut bytes).await;
        read.map_err(|_| TransportError::Protocol {
            what: "truncated admission request",
        })?;
        let exported = exporter(&connection)?;
        let refused = |code: CloseCode| {
            connection.close(code.varint(), b"");
            TransportError::Refused {
                code,
                text: String::new(),
            }
        };
        let ask = Ask::decode(&bytes, &self.secret, &exported, source).map_err(refused)?;
        // Only sources that have proved the secret wait here.
        let _in_order = self.order.lock().await;
        let decided = self.admission().decide(Instant::now(), ask, source);
        decided.map_err(refused)?;
        let answer = Answer {
            bulk_streams: ask.bulk_streams.min(self.tuning.bulk_streams),
            bulk_connections: ask.bulk_connections.min(self.connections),
            stream_window_bytes: self.tuning.stream_window_bytes,
            supports_tcp: true,
            supports_direct: true,
        };
        if ask.index == 0 {
            let tuning = self
                .tuning
                .widened(connection.min_rtt(), answer.bulk_streams);
            let config = tuning.map(|tuning| tuning.server(&self.identity));
            *locked(&self.widened) = config.transpose()?.map(Arc::new);
        }
        prioritise(&send, StreamKind::Admission)?;
        // The window has room for eight bytes, so this does not wait.
        let written = send.write_all(&answer.encode()).await;
        written.map_err(|error| {
            self.give_up(&ask, source);
            TransportError::write(Phase::Admission, error)
        })?;
        let given_on = admitted.try_send(Admitted {
            connection: connection.clone(),
            bulk_loop,
            stream: (send, receive),
            ask,
            answer,
            source,
        });
        given_on.map_err(|_| {
            self.give_up(&ask, source);
            refused(CloseCode::Busy)
        })
    }
}

/// Handles all incoming connections, until the endpoint or the receiver of `admitted` is gone.
pub(super) async fn accept_all(
    endpoint: Endpoint,
    door: Arc<Door>,
    admitted: mpsc::Sender<Admitted>,
) {
    let slots = Arc::new(Semaphore::new(MAX_PENDING));
    while let Some(incoming) = endpoint.accept().await {
        // Under load, first make the peer prove its address.
        if slots.available_permits() < MAX_PENDING / 2 && incoming.may_retry() {
            let _ = incoming.retry();
            continue;
        }
        let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else {
            incoming.refuse();
            continue;
        };
        let (door, admitted) = (Arc::clone(&door), admitted.clone());
        tokio::spawn(async move {
            door.examine(incoming, None, &admitted).await;
            drop(slot);
        });
    }
}

/// Handles the one incoming connection of each loop that a [port](super::port) starts, on that loop. The port bounds their
/// number.
pub(super) async fn accept_on_loops(
    mut loops: mpsc::UnboundedReceiver<BulkLoop>,
    door: Arc<Door>,
    admitted: mpsc::Sender<Admitted>,
) {
    while let Some(started) = loops.recv().await {
        let (door, admitted) = (Arc::clone(&door), admitted.clone());
        started.runtime.clone().spawn(async move {
            let endpoint = started.endpoint.clone();
            let incoming = timeout(door.tuning.handshake_limit, endpoint.accept()).await;
            if let Ok(Some(incoming)) = incoming {
                door.examine(incoming, Some(started), &admitted).await;
            }
            endpoint.set_server_config(None);
        });
    }
}

/// Reads the kind of a stream.
pub(super) async fn kind(stream: &mut RecvStream) -> Result<StreamKind, TransportError> {
    let what = "unknown stream type";
    let mut byte = [0];
    let read = stream.read_exact(&mut byte).await;
    read.map_err(|error| match error {
        quinn::ReadExactError::ReadError(error) => TransportError::read(Phase::Streams, error),
        quinn::ReadExactError::FinishedEarly(_) => TransportError::Protocol { what },
    })?;
    StreamKind::from_byte(byte[0]).ok_or(TransportError::Protocol { what })
}

pub(super) fn prioritise(stream: &SendStream, kind: StreamKind) -> Result<(), TransportError> {
    let phase = Phase::Streams;
    stream
        .set_priority(kind.priority())
        .map_err(|_| TransportError::Broken { phase })
}
