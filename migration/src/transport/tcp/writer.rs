//! The source's end of a connection.
//!
//! It uses the buffered API of rustls, which copies plaintext once, encrypts it in place and passes all records to one
//! `writev`. The unbuffered API would copy each record again.

use std::io::{IoSlice, Write};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use rustls::ClientConnection;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::time::timeout;

use super::socket::Socket;
use crate::transport::timeouts::Timeouts;
use crate::transport::{ByteCount, Phase, StallDetector, TransportError};

/// The most bytes of one system call: three records, which fit one segment with offload. Larger writes leave the cache, and make a
/// sender that paces (BBR) set a timer for each segment.
pub(super) const WRITE_BYTES: usize = 48 << 10;

#[derive(Debug)]
pub(in crate::transport) struct Writer {
    pub(super) socket: Arc<Socket>,
    pub(super) tls: ClientConnection,
    /// Shared by the streams of one loop.
    pub(super) sent: ByteCount,
    pub(super) timeouts: Arc<Timeouts>,
}

impl Writer {
    /// Returns when the kernel has all of `parts`.
    pub(in crate::transport) async fn write(
        &mut self,
        parts: &[Bytes],
        written: &ByteCount,
    ) -> Result<(), TransportError> {
        let parts = parts.iter().filter(|part| !part.is_empty());
        let mut slices: Vec<_> = parts.map(|part| IoSlice::new(part)).collect();
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            let taken = self
                .tls
                .writer()
                .write_vectored(rest)
                .map_err(TransportError::Tcp)?;
            if !self.tls.wants_write() {
                return Err(TransportError::Broken { phase: Phase::Bulk });
            }
            IoSlice::advance_slices(&mut rest, taken);
            written.add(taken);
            self.flush().await?;
        }
        Ok(())
    }

    pub(in crate::transport) async fn finish(&mut self) -> Result<(), TransportError> {
        self.tls.send_close_notify();
        self.flush().await
    }

    async fn flush(&mut self) -> Result<(), TransportError> {
        let limit = self.timeouts.stall();
        let mut detector = StallDetector::new(Instant::now(), limit, self.sent.bytes());
        while self.tls.wants_write() {
            let send = self.socket.io(Interest::WRITABLE, |stream| {
                self.tls.write_tls(&mut &*SockRef::from(stream))
            });
            if let Ok(sent) = timeout(detector.interval(), send).await {
                self.sent.add(sent?);
            }
            let phase = Phase::Bulk;
            let observed = detector.observe(Instant::now(), self.sent.bytes());
            observed.map_err(|waited| TransportError::Stalled { phase, waited })?;
        }
        Ok(())
    }
}
