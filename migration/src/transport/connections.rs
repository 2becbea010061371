//! The QUIC connections of a link, which end together.

use std::sync::{Arc, OnceLock};

use quinn::{Connection, ConnectionError, Endpoint};
use tokio::runtime::Handle;

use super::bulk::ByteCount;
use super::bulk_loop::BulkLoop;
use super::call::Unreached;
use super::cap::Cap;
use super::config::Tuning;
use super::error::{CloseCode, TransportError};
use super::shallow::QueueBound;
use super::timeouts::Timeouts;

/// State that all parts of a link share. When the last part is dropped, the connections are closed.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) connections: Vec<Connection>,
    /// The loop of each connection that has one.
    pub(super) loops: Vec<Option<BulkLoop>>,
    /// The endpoints of the others.
    pub(super) endpoints: Vec<Endpoint>,
    /// The runtime of the others.
    runtime: Handle,
    pub(super) cap: Option<Arc<Cap>>,
    /// The bound on the queue of this side's bulk data.
    pub(super) bound: Arc<QueueBound>,
    /// Addresses of the peer that could not be reached.
    pub(super) unreached: Vec<Unreached>,
    /// The bytes sent over TCP in place of each connection.
    pub(super) tcp_sent: Vec<ByteCount>,
    /// Why the link does not use TCP although it was requested.
    pub(super) tcp_fallback: OnceLock<String>,
    /// Whether pages may be sent without digests (MIG-101).
    pub(super) allows_direct: bool,
    pub(super) timeouts: Arc<Timeouts>,
    /// The reason why the first connection ended; this side then closed the others.
    first_end: Arc<OnceLock<ConnectionError>>,
}

impl Shared {
    /// Takes the connections of a link; the first one carries control and faults.
    pub(super) fn new(
        connections: Vec<(Connection, Option<BulkLoop>)>,
        endpoints: Vec<Endpoint>,
        bound: Arc<QueueBound>,
        tuning: &Tuning,
    ) -> Self {
        let (connections, loops): (Vec<_>, Vec<_>) = connections.into_iter().unzip();
        let first_end = Arc::new(OnceLock::new());
        let timeouts = Arc::new(Timeouts::new(tuning));
        for watched in &connections {
            tokio::spawn(end_together(
                watched.clone(),
                connections.clone(),
                Arc::clone(&timeouts),
                Arc::clone(&first_end),
            ));
        }
        Self {
            tcp_sent: connections.iter().map(|_| ByteCount::default()).collect(),
            tcp_fallback: OnceLock::new(),
            connections,
            loops,
            endpoints,
            runtime: Handle::current(),
            cap: None,
            bound,
            unreached: Vec::new(),
            allows_direct: false,
            timeouts,
            first_end,
        }
    }

    /// The index of the connection that carries the bulk stream of this index: they are dealt out in turn.
    pub(super) fn carrying(&self, stream: usize) -> usize {
        let others = self.connections.len() - 1;
        stream.checked_rem(others).map_or(0, |other| 1 + other)
    }

    /// The runtime that serves the connection of this index.
    pub(super) fn runtime_of(&self, connection: usize) -> &Handle {
        let of_loop = self.loops[connection].as_ref();
        of_loop.map_or(&self.runtime, |of| &of.runtime)
    }

    pub(super) fn close(&self, code: CloseCode, text: &str) {
        for connection in &self.connections {
            connection.close(code.varint(), text.as_bytes());
        }
    }

    /// The real reason, if a connection was closed only because another one ended.
    pub(super) fn explain(&self, error: TransportError) -> TransportError {
        match (error, self.first_end.get()) {
            (TransportError::ClosedHere, Some(first)) => TransportError::lost(first.clone()),
            (error, _) => error,
        }
    }

    /// The reason why the link ended.
    pub(super) fn ended(&self) -> TransportError {
        let mut reasons = self.connections.iter().filter_map(Connection::close_reason);
        let reason = reasons.next().unwrap_or(ConnectionError::LocallyClosed);
        self.explain(TransportError::lost(reason))
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // This has no effect on a connection that has already ended.
        self.close(CloseCode::Abandoned, "");
    }
}

/// Waits until `watched` ends, and then closes all others. It ends at the latest when its peer is dead or the link
/// is dropped. If this side ended the link, it has already closed every connection with the same reason, because
/// the peer may notice any of them first.
async fn end_together(
    watched: Connection,
    all: Vec<Connection>,
    timeouts: Arc<Timeouts>,
    first_end: Arc<OnceLock<ConnectionError>>,
) {
    let reason = tokio::select! {
        reason = watched.closed() => reason,
        () = timeouts.expired(&watched, watched.stable_id() == all[0].stable_id()) => ConnectionError::TimedOut,
    };
    let code = match first_end.get_or_init(|| reason) {
        ConnectionError::LocallyClosed => return,
        ConnectionError::ApplicationClosed(close) => close.error_code,
        ConnectionError::TimedOut => CloseCode::Stalled.varint(),
        _ => CloseCode::Internal.varint(),
    };
    for other in all {
        other.close(code, b"a connection of this migration has ended");
    }
}
