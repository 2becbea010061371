//! A TCP connection that ends with its link, and ends the link if it fails.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use quinn::Connection;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::transport::connections::Shared;
use crate::transport::{Cable, CloseCode, PATIENCE, TransportError, Tuning};

/// The most bytes that wait in the kernel to be sent: a batch of 256 KiB with its headers.
const UNSENT_BYTES: u32 = 272 << 10;
/// How long QUIC has to deliver the peer's reason, which a TCP reset may overtake.
const REASON_WAIT: Duration = Duration::from_millis(250);
const CABLE_POLL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Socket {
    stream: TcpStream,
    /// The QUIC connection on the same loop.
    quic: Connection,
    /// All QUIC connections. Holding [`Shared`] instead would keep a dropped link open.
    link: Vec<Connection>,
    cable: Option<Cable>,
}

impl Socket {
    /// Moves `stream` to the loop of the bulk stream `index`.
    pub(super) fn new(
        stream: TcpStream,
        index: usize,
        shared: &Shared,
        tuning: &Tuning,
    ) -> io::Result<Arc<Self>> {
        let options = SockRef::from(&stream);
        options.set_tcp_notsent_lowat(UNSENT_BYTES)?;
        // Covers data that gets stuck after its write has returned.
        options.set_tcp_user_timeout(Some(tuning.stall_limit * PATIENCE))?;
        // The pages of an ended link must not compete with those of its successor.
        options.set_linger(Some(Duration::ZERO))?;
        let over = shared.carrying(index);
        let _entered = shared.runtime_of(over).enter();
        Ok(Arc::new(Self {
            stream: TcpStream::from_std(stream.into_std()?)?,
            quic: shared.connections[over].clone(),
            link: shared.connections.clone(),
            cable: tuning.cable.clone(),
        }))
    }

    /// Keeps the connection open as long as the link, and notices its failure even while it is idle.
    pub(super) fn watch(self: &Arc<Self>) {
        let socket = Arc::clone(self);
        tokio::spawn(async move {
            tokio::select! {
                _ = socket.quic.closed() => {}
                _ = socket.stream.ready(Interest::ERROR) => {
                    let error = socket.stream.take_error().ok().flatten();
                    socket.fail(error.unwrap_or_else(|| io::ErrorKind::ConnectionReset.into())).await;
                }
            }
        });
    }

    /// Appends at least one byte to `buffer`, within its capacity. Dropping the future loses nothing.
    pub(super) async fn read(&self, buffer: &mut BytesMut) -> Result<(), TransportError> {
        self.io(Interest::READABLE, |stream| {
            match stream.try_read_buf(buffer)? {
                // Only TLS can end a stream in order: anyone on the path can end a TCP connection.
                0 => Err(io::ErrorKind::UnexpectedEof.into()),
                _ => Ok(()),
            }
        })
        .await
    }

    /// Repeats the non-blocking `call` until it succeeds or the link ends.
    pub(super) async fn io<T>(
        &self,
        interest: Interest,
        mut call: impl FnMut(&TcpStream) -> io::Result<T>,
    ) -> Result<T, TransportError> {
        let called = async {
            self.cable_intact().await;
            self.stream.async_io(interest, || call(&self.stream)).await
        };
        let result = tokio::select! {
            biased;
            reason = self.quic.closed() => return Err(TransportError::lost(reason)),
            result = called => result,
        };
        match result {
            Ok(value) => Ok(value),
            Err(error) => Err(self.fail(error).await),
        }
    }

    /// Ends the link, unless it has ended for a reason of its own.
    pub(super) async fn fail(&self, error: io::Error) -> TransportError {
        if let Ok(reason) = timeout(REASON_WAIT, self.quic.closed()).await {
            return TransportError::lost(reason);
        }
        tracing::warn!(%error, "a TCP connection for pages failed");
        let text = format!("a TCP connection for pages failed: {error}");
        for connection in &self.link {
            connection.close(CloseCode::Internal.varint(), text.as_bytes());
        }
        TransportError::Tcp(error)
    }

    /// Waits while the cable is cut and the link is up.
    pub(super) async fn cable_intact(&self) {
        while self.cable.as_ref().is_some_and(Cable::is_cut) && self.quic.close_reason().is_none() {
            sleep(CABLE_POLL).await;
        }
    }

    pub(super) fn check_link(&self) -> Result<(), TransportError> {
        self.quic
            .close_reason()
            .map_or(Ok(()), |reason| Err(TransportError::lost(reason)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::tests::{ended, link_with, tcp::tcp};

    #[tokio::test]
    async fn a_truncated_connection_ends_the_link() {
        let (source, mut target, ..) = link_with(tcp(), tcp()).await;
        let stream = &target.bulk[0].tcp.as_ref().unwrap().socket.stream;
        SockRef::from(stream)
            .shutdown(std::net::Shutdown::Read)
            .unwrap();
        let error = target.bulk[0].read(&mut [0]).await.unwrap_err();
        assert!(matches!(error, TransportError::Tcp(_)), "{error:?}");
        let ended = ended(&source.peer).await;
        assert!(ended.to_string().contains("TCP"), "{ended}");
    }
}
