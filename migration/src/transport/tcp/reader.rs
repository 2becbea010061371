//! The target's end of a connection. It uses the unbuffered API of rustls, because the other reads 4 KiB at a time.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use rustls::ServerConfig;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::ConnectionState;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;

use super::Binding;
use super::socket::Socket;
use crate::transport::{Fingerprint, TransportError};

/// The sizes of a read and of the plaintext that is passed on at once. Both fit an L2 cache beside a batch.
const READ_BYTES: usize = 128 << 10;
const CHUNK_BYTES: usize = 32 << 10;
/// The buffer size in each direction for a peer that is not yet authenticated.
const HANDSHAKE_BYTES: usize = 8 << 10;

/// A TLS session and its buffers.
pub(super) struct Session {
    tls: UnbufferedServerConnection,
    incoming: Vec<u8>,
    unprocessed: Range<usize>,
    plaintext: BytesMut,
    closed: bool,
}

impl Session {
    /// Authenticates the peer as `source`, and reads the binding that it claims.
    pub(super) async fn accept(
        stream: &mut TcpStream,
        config: Arc<ServerConfig>,
        source: Fingerprint,
    ) -> io::Result<(Self, Binding)> {
        let mut session = Self {
            tls: UnbufferedServerConnection::new(config).map_err(io::Error::other)?,
            incoming: vec![0; HANDSHAKE_BYTES],
            unprocessed: 0..0,
            plaintext: BytesMut::new(),
            closed: false,
        };
        let (mut binding, mut reply) = (Binding::default(), vec![0; HANDSHAKE_BYTES]);
        while session.plaintext.len() < binding.len() {
            session.unprocessed.end += nonzero(stream.read(session.free_space()).await?)?;
            let length = session.process(&mut reply)?;
            stream.write_all(&reply[..length]).await?;
        }
        let certificate = session.tls.peer_certificates().and_then(<[_]>::first);
        if certificate.map(|der| Fingerprint::of(der)) != Some(source) {
            return Err(io::Error::other("the certificate is not the source's"));
        }
        session.plaintext.copy_to_slice(&mut binding);
        session.incoming.resize(READ_BYTES, 0);
        Ok((session, binding))
    }

    fn free_space(&mut self) -> &mut [u8] {
        self.incoming.copy_within(self.unprocessed.clone(), 0);
        self.unprocessed = 0..self.unprocessed.len();
        &mut self.incoming[self.unprocessed.end..]
    }

    /// Decrypts about one chunk, and returns the length of the handshake messages that it put in `reply`.
    fn process(&mut self, reply: &mut [u8]) -> io::Result<usize> {
        let (mut length, mut needs_input) = (0, false);
        while !needs_input && !self.closed && self.plaintext.len() < CHUNK_BYTES {
            let status = self
                .tls
                .process_tls_records(&mut self.incoming[self.unprocessed.clone()]);
            self.unprocessed.start += status.discard;
            match status.state.map_err(io::Error::other)? {
                ConnectionState::ReadTraffic(mut traffic) => {
                    while let Some(record) = traffic.next_record() {
                        let record = record.map_err(io::Error::other)?;
                        self.unprocessed.start += record.discard;
                        self.plaintext.extend_from_slice(record.payload);
                    }
                }
                ConnectionState::EncodeTlsData(mut data) => {
                    length += data
                        .encode(&mut reply[length..])
                        .map_err(io::Error::other)?;
                }
                ConnectionState::TransmitTlsData(data) => data.done(),
                ConnectionState::PeerClosed | ConnectionState::Closed => self.closed = true,
                _ => needs_input = true,
            }
        }
        Ok(length)
    }
}

/// Only TLS can end a stream in order: anyone on the path can end a TCP connection.
fn nonzero(read: usize) -> io::Result<usize> {
    match read {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(read),
    }
}

pub(in crate::transport) struct Reader {
    pub(super) socket: Arc<Socket>,
    pub(super) session: Session,
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.socket.fmt(f)
    }
}

impl Reader {
    /// Up to `limit` bytes, or `None` at the end of the stream. Dropping the future loses nothing.
    pub(in crate::transport) async fn read(
        &mut self,
        limit: usize,
    ) -> Result<Option<Bytes>, TransportError> {
        let Self { socket, session } = self;
        loop {
            socket.cable_intact().await;
            socket.check_link()?;
            if session.plaintext.is_empty() {
                // Reuses the allocation if the previous chunk has been dropped.
                session.plaintext.reserve(2 * CHUNK_BYTES);
                // The source reads nothing after the handshake, so a reply to a key update is discarded.
                if let Err(error) = session.process(&mut [0; 64]) {
                    return Err(socket.fail(error).await);
                }
            }
            if !session.plaintext.is_empty() {
                let length = limit.min(session.plaintext.len());
                return Ok(Some(session.plaintext.split_to(length).freeze()));
            }
            if session.closed {
                return Ok(None);
            }
            let free = session.free_space();
            let read = socket
                .io(Interest::READABLE, |mut socket| nonzero(socket.read(free)?))
                .await?;
            session.unprocessed.end += read;
        }
    }
}
