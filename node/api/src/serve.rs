//! The server of the API: accepts, counts and serves connections.
//!
//! ```text
//! Accept --> handshake (bounded) --> one of MAX_CONNECTIONS slots --> HTTP/1.1 --> Router
//!                                       |                                |
//!                                       none: 503, closed                reads nothing for a while: cut
//! ```
//!
//! A client that has not authenticated takes no slot from one that has. When all slots are taken, a
//! connection without any request so far gives up its slot; one with a request, such as a watch, keeps it.
//! Streams, which are watches and consoles, can take [`MAX_STREAMS`] slots. Short requests always have the others.
//!
//! [`serve`] ends when `stop` becomes true or is dropped. Then it accepts no more connections and
//! ends watches and consoles. Responses under way have [`GRACE`] to complete; after that their
//! connections are closed.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use godwit_proto::codes::{CodedError, ErrorCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::connection_limit::{ConnectionLimit, Slot};
use super::connection::{Caller, Connection, Proof};
use super::error::ApiError;
use super::write_timeout::WriteTimeout;
use godwit_system::log::Gate;

pub(super) mod connection_limit;

/// The most connections at a time, including streams.
const MAX_CONNECTIONS: usize = 1280;
/// The most watches and consoles at a time.
const MAX_STREAMS: usize = 1024;
/// The most connections at a time that get a response that there are too many.
const MAX_TURNED_AWAY: usize = 64;
/// How long a connection may take until it can carry requests.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);
/// The longest head of a request, in bytes.
const MAX_HEAD_BYTES: usize = 32 << 10;
/// How long responses under way may take when the server stops.
const GRACE: Duration = Duration::from_secs(5);
/// Pause after a failure to accept, for instance when there are too many open files.
const PAUSE: Duration = Duration::from_millis(100);

/// Limits that tests reduce.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// The most connections at a time.
    pub(super) connections: usize,
    /// The most of them that are streams.
    pub(super) streams: usize,
    /// How long a client may read nothing although data is waiting for it.
    pub(super) patience: Duration,
    /// How long the head of a request may take, and how long a connection may be idle.
    pub(super) head_time: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: MAX_CONNECTIONS,
            streams: MAX_STREAMS,
            patience: Duration::from_secs(15),
            head_time: Duration::from_secs(60),
        }
    }
}

/// A source of connections.
pub trait Accept: Send {
    /// The stream of a connection.
    type Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static;
    /// The preparation of a connection before it can carry requests: a TLS handshake, or nothing. The
    /// implementation limits how many run at a time.
    type Handshake: Future<Output = io::Result<(Self::Stream, Caller)>> + Send + 'static;

    /// Waits for the next connection. No connection is lost if the wait is cancelled.
    fn accept(&mut self) -> impl Future<Output = io::Result<Self::Handshake>> + Send;
}

/// Serves `router` to all clients of `listener`, until `stop` becomes true or is dropped.
pub async fn serve<A: Accept>(router: Router, listener: A, stop: watch::Receiver<bool>) {
    serve_within(Limits::default(), router, listener, stop).await;
}

/// As [`serve`], for clients that may read nothing for as long as `patience`.
pub async fn serve_patiently<A: Accept>(
    patience: Duration,
    router: Router,
    listener: A,
    stop: watch::Receiver<bool>,
) {
    serve_within(
        Limits {
            patience,
            ..Limits::default()
        },
        router,
        listener,
        stop,
    )
    .await;
}

pub(super) async fn serve_within<A: Accept>(
    limits: Limits,
    router: Router,
    mut listener: A,
    mut stop: watch::Receiver<bool>,
) {
    let slots = ConnectionLimit::new(limits.connections).with_streams(limits.streams);
    let turned_away = Arc::new(Semaphore::new(MAX_TURNED_AWAY));
    let mut connections = JoinSet::new();
    let mut failures = Gate::default();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            // A dropped sender counts as a stop.
            _ = stop.wait_for(|stop| *stop) => break,
        };
        while connections.try_join_next().is_some() {}
        let handshake = match accepted {
            Ok(handshake) => handshake,
            Err(error) => {
                if let Some(held_back) = failures.pass(Instant::now()) {
                    tracing::warn!(%error, held_back, "cannot accept a connection");
                }
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let (router, stop) = (router.clone(), stop.clone());
        let (slots, turned_away) = (slots.clone(), turned_away.clone());
        connections.spawn(async move {
            let Ok(Ok((stream, caller))) = timeout(HANDSHAKE_TIME, handshake).await else {
                return;
            };
            match slots.take(caller.name.clone()) {
                Some(slot) => one(limits, router, stream, caller, slot, stop).await,
                // Connections beyond that limit are closed without a response.
                None => {
                    if let Ok(_place) = turned_away.try_acquire() {
                        turn_away(limits, stream).await;
                    }
                }
            }
        });
    }
    drop(listener);
    let ended = timeout(GRACE, async {
        while connections.join_next().await.is_some() {}
    });
    if ended.await.is_err() {
        tracing::info!(
            left = connections.len(),
            "closing connections with unfinished responses"
        );
        connections.shutdown().await;
    }
}

async fn one<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    limits: Limits,
    router: Router,
    stream: S,
    caller: Caller,
    slot: Slot,
    mut stop: watch::Receiver<bool>,
) {
    let slot = Arc::new(slot);
    let connection = Connection::new(caller, stop.clone(), slot.clone());
    let service = service_fn(move |mut request: Request<Incoming>| {
        // A caller with a token keeps its slot once that is verified.
        let has_place = connection.caller.proof == Proof::Nothing || connection.settle();
        request.extensions_mut().insert(connection.clone());
        let router = TowerToHyperService::new(router.clone());
        async move {
            match has_place {
                true => hyper::service::Service::call(&router, request).await,
                false => Ok(too_many(limits)),
            }
        }
    });
    let stream = TokioIo::new(WriteTimeout::new(stream, limits.patience));
    let served = http(limits)
        .serve_connection(stream, service)
        .with_upgrades();
    let mut served = std::pin::pin!(served);
    // The error of a connection concerns only its client.
    tokio::select! {
        _ = served.as_mut() => return,
        // No request has arrived.
        () = slot.lost() => return,
        _ = stop.wait_for(|stop| *stop) => {}
    }
    served.as_mut().graceful_shutdown();
    let _ = served.await;
}

/// Responds that there are too many connections, and closes.
async fn turn_away<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(limits: Limits, stream: S) {
    let service =
        service_fn(|_: Request<Incoming>| async { Ok::<_, Infallible>(too_many(limits)) });
    let stream = TokioIo::new(WriteTimeout::new(stream, limits.patience));
    let served = http(limits)
        .keep_alive(false)
        .serve_connection(stream, service);
    // The client may never send a request.
    let _ = timeout(HANDSHAKE_TIME, served).await;
}

fn too_many(limits: Limits) -> Response {
    let message = format!("limit of {} connections reached", limits.connections);
    let error = CodedError::new(ErrorCode::Busy, message)
        .with_fix("close unused connections, or use another node");
    ApiError::from(error).into_response()
}

fn http(limits: Limits) -> http1::Builder {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(limits.head_time)
        .max_header_size(MAX_HEAD_BYTES)
        .max_buf_size(MAX_HEAD_BYTES.max(64 << 10));
    http
}
