//! Makes the connections at the source.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use quinn::{RecvStream, SendStream};
use rustls::{ClientConfig, ClientConnection};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::socket::Socket;
use super::writer::{WRITE_BYTES, Writer};
use super::{ALPN, Binding, binding, setup_limit};
use crate::transport::Identity;
use crate::transport::call::Caller;
use crate::transport::config::{client_tls, provider};
use crate::transport::connections::Shared;
use crate::transport::verify::PinnedTarget;

/// A writer for each stream, or the reason to use QUIC instead. The outer error is that of the fault stream.
pub(in crate::transport) async fn connect(
    (send, receive): &mut (SendStream, RecvStream),
    streams: u8,
    shared: &Shared,
    caller: &Caller,
) -> io::Result<Result<Vec<Writer>, String>> {
    if receive.read_u8().await? != 1 {
        return Ok(Err(
            "the target cannot listen on TCP; in a cluster, its daemon needs --allow-tcp-migration"
                .into(),
        ));
    }
    let mut addresses = Vec::new();
    for index in 0..streams {
        let mut address = shared.connections[shared.carrying(index.into())].remote_address();
        match receive.read_u16_le().await? {
            0 => {}
            port => address.set_port(port),
        }
        addresses.push(address);
    }
    let connected = connect_all(addresses, shared, caller).await;
    send.write_u8(connected.is_ok().into()).await?;
    if let Ok(writers) = &connected {
        if receive.read_u8().await? != 1 {
            return Ok(Err(
                "the target did not admit the TCP connections; see its log".into(),
            ));
        }
        for writer in writers {
            writer.socket.watch();
        }
    }
    Ok(connected.map_err(|error| error.to_string()))
}

async fn connect_all(
    addresses: Vec<SocketAddr>,
    shared: &Shared,
    caller: &Caller,
) -> io::Result<Vec<Writer>> {
    let pin = Arc::new(PinnedTarget::new(provider(), caller.target));
    let config = Arc::new(client_tls(&caller.identity, pin, ALPN).map_err(io::Error::other)?);
    let mut handshakes = JoinSet::new();
    for (index, address) in (0..).zip(addresses) {
        let made = timeout(
            setup_limit(&caller.tuning),
            handshake(address, config.clone(), binding(shared, index)?),
        );
        handshakes.spawn(async move {
            let made = made
                .await
                .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            (usize::from(index), address, made)
        });
    }
    let mut all = handshakes.join_all().await;
    all.sort_by_key(|(index, ..)| *index);
    let mut writers = Vec::new();
    for (index, address, made) in all {
        let (stream, mut tls) = made.map_err(|error| {
            io::Error::other(format!(
                "cannot connect to {address}: {error}; check firewalls and, in a cluster, that the VM process started under --allow-tcp-migration"
            ))
        })?;
        tls.set_buffer_limit(Some(WRITE_BYTES));
        writers.push(Writer {
            socket: Socket::new(stream, index, shared, &caller.tuning)?,
            tls,
            sent: shared.tcp_sent[shared.carrying(index)].clone(),
            timeouts: Arc::clone(&shared.timeouts),
        });
    }
    Ok(writers)
}

pub(super) async fn handshake(
    address: SocketAddr,
    config: Arc<ClientConfig>,
    binding: Binding,
) -> io::Result<(TcpStream, ClientConnection)> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let name = Identity::NAME.try_into().map_err(io::Error::other)?;
    let mut stream = TlsConnector::from(config).connect(name, stream).await?;
    stream.write_all(&binding).await?;
    stream.flush().await?;
    Ok(stream.into_inner())
}
