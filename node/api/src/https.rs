//! A TLS socket for browsers. The handshake proves nothing about them, so it is limited as that of the API is.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::connection::{Caller, Proof};
use super::serve::Accept;
use super::serve::connection_limit::ConnectionLimit;
use super::tls::network_of;

/// The most handshakes at a time. A new one takes the slot of another.
const MAX_HANDSHAKES: usize = 128;
const PLAIN: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    This port accepts only TLS: use https://\n";

type Accepted = (TlsStream<TcpStream>, Caller);

/// A TCP socket for browsers.
pub struct HttpsSocket {
    listener: TcpListener,
    acceptor: TlsAcceptor,
    handshakes: ConnectionLimit,
}

impl HttpsSocket {
    /// Listens at `address`. Must be called within a runtime.
    ///
    /// # Errors
    /// The address is in use, or not of this machine.
    pub fn bind(address: SocketAddr, config: rustls::ServerConfig) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        Ok(Self {
            listener: TcpListener::from_std(listener)?,
            acceptor: TlsAcceptor::from(Arc::new(config)),
            handshakes: ConnectionLimit::new(MAX_HANDSHAKES),
        })
    }
}

impl Accept for HttpsSocket {
    type Stream = TlsStream<TcpStream>;
    type Handshake = Pin<Box<dyn Future<Output = io::Result<Accepted>> + Send>>;

    async fn accept(&mut self) -> io::Result<Self::Handshake> {
        let (stream, address) = self.listener.accept().await?;
        let acceptor = self.acceptor.clone();
        let slot = self.handshakes.take(network_of(address.ip()));
        let slot = slot.expect("a slot for a handshake is never settled");
        Ok(Box::pin(async move {
            tokio::select! {
                biased;
                accepted = handshake(acceptor, stream, address) => accepted,
                () = slot.lost() => Err(io::Error::other("handshake dropped in favor of another connection")),
            }
        }))
    }
}

async fn handshake(
    acceptor: TlsAcceptor,
    mut stream: TcpStream,
    address: SocketAddr,
) -> io::Result<Accepted> {
    stream.set_nodelay(true)?;
    let mut first = [0_u8];
    // An HTTP method begins with a letter, and a TLS record does not.
    if stream.peek(&mut first).await? == 1 && first[0].is_ascii_uppercase() {
        // Closing with unread data would reset the connection before the browser shows the text.
        let mut request = vec![0; 8 << 10];
        let _unused = stream.read(&mut request).await?;
        stream.write_all(PLAIN).await?;
        return Err(io::Error::other("the client does not use TLS"));
    }
    let caller = Caller {
        name: format!("address {}", network_of(address.ip())),
        source: address.to_string(),
        proof: Proof::Nothing,
    };
    Ok((acceptor.accept(stream).await?, caller))
}
