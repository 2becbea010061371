//! The target's side of the TLS handshake. Only the unbuffered API of rustls can hand a connection over to [`Records`].

use std::io;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::ConnectionState;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Binding;
use super::records::Records;
use crate::transport::Fingerprint;

/// The buffer size in each direction for a peer that is not yet authenticated.
const HANDSHAKE_BYTES: usize = 8 << 10;

/// Authenticates the peer as `source`, and reads the binding that it claims.
pub(super) async fn accept(
    stream: &mut TcpStream,
    config: Arc<ServerConfig>,
    source: Fingerprint,
) -> io::Result<(Records, Binding)> {
    let mut handshake = Handshake {
        tls: UnbufferedServerConnection::new(config).map_err(io::Error::other)?,
        incoming: vec![0; HANDSHAKE_BYTES],
        filled: 0,
        plaintext: Vec::new(),
    };
    let mut reply = vec![0; HANDSHAKE_BYTES];
    while handshake.plaintext.len() < size_of::<Binding>() {
        let free = &mut handshake.incoming[handshake.filled..];
        handshake.filled += match stream.read(free).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => read,
        };
        let length = handshake.process(&mut reply)?;
        stream.write_all(&reply[..length]).await?;
    }
    let certificate = handshake.tls.peer_certificates().and_then(<[_]>::first);
    if certificate.map(|der| Fingerprint::of(der)) != Some(source) {
        return Err(io::Error::other("the certificate is not the source's"));
    }
    match Binding::try_from(handshake.plaintext) {
        Ok(binding) if handshake.filled == 0 => Ok((Records::new(handshake.tls)?, binding)),
        _ => Err(io::Error::other(
            "the source sent data before its admission",
        )),
    }
}

struct Handshake {
    tls: UnbufferedServerConnection,
    incoming: Vec<u8>,
    filled: usize,
    plaintext: Vec<u8>,
}

impl Handshake {
    /// Processes the complete records, and returns the length of the messages that it put in `reply`.
    fn process(&mut self, reply: &mut [u8]) -> io::Result<usize> {
        let (mut length, mut needs_input) = (0, false);
        while !needs_input {
            let status = self
                .tls
                .process_tls_records(&mut self.incoming[..self.filled]);
            let mut discard = status.discard;
            match status.state.map_err(io::Error::other)? {
                ConnectionState::ReadTraffic(mut traffic) => {
                    while let Some(record) = traffic.next_record() {
                        let record = record.map_err(io::Error::other)?;
                        discard += record.discard;
                        self.plaintext.extend_from_slice(record.payload);
                    }
                }
                ConnectionState::EncodeTlsData(mut data) => {
                    length += data
                        .encode(&mut reply[length..])
                        .map_err(io::Error::other)?;
                }
                ConnectionState::TransmitTlsData(data) => data.done(),
                ConnectionState::PeerClosed | ConnectionState::Closed => {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                _ => needs_input = true,
            }
            self.incoming.copy_within(discard..self.filled, 0);
            self.filled -= discard;
        }
        Ok(length)
    }
}
