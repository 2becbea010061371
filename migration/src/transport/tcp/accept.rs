//! Admits the connections at the target, which listens only during the exchange.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;

use quinn::{RecvStream, SendStream};
use rustls::ServerConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet, yield_now};
use tokio::time::timeout;

use super::reader::Reader;
use super::records::Records;
use super::socket::Socket;
use super::{ALPN, Binding, binding, handshake, setup_limit};
use crate::transport::config::server_tls;
use crate::transport::connections::Shared;
use crate::transport::{Fingerprint, Identity, Tuning};

/// The most handshakes in progress. A further connection displaces the oldest, so silent ones block nobody.
const MAX_PENDING: usize = 64;

pub(in crate::transport) fn server_config(
    identity: &Identity,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let mut tls = server_tls(identity, ALPN)?;
    // For `Records`.
    tls.enable_secret_extraction = true;
    Ok(Arc::new(tls))
}

/// A reader for each stream, or none if the link is to use QUIC. An error is that of the fault stream.
pub(in crate::transport) async fn accept(
    (send, receive): (&mut SendStream, &mut RecvStream),
    streams: u8,
    shared: &Shared,
    tuning: &Tuning,
    config: &Arc<ServerConfig>,
    source: Fingerprint,
) -> io::Result<Vec<Reader>> {
    let fall_back = |error: io::Error| {
        tracing::warn!(%error, "cannot receive pages over TCP; using QUIC");
        Vec::new()
    };
    let (listeners, reply) = match listen(streams, shared).await {
        Ok(listening) => listening,
        Err(error) => return send.write_u8(0).await.map(|()| fall_back(error)),
    };
    send.write_all(&reply).await?;
    let admitted = async {
        let bindings: io::Result<Vec<_>> =
            (0..streams).map(|index| binding(shared, index)).collect();
        let mut readers = Vec::new();
        for (index, (stream, records)) in admit(listeners, &bindings?, config, source).await? {
            let socket = Socket::new(stream, index, shared, tuning)?;
            readers.push(Reader::new(socket, records));
        }
        Ok(readers)
    };
    let mut admitted = Box::pin(admitted);
    let (early, connected) = tokio::select! {
        result = &mut admitted => (Some(result), receive.read_u8().await?),
        connected = receive.read_u8() => (None, connected?),
    };
    let result = match early {
        _ if connected != 1 => return Ok(Vec::new()),
        Some(result) => result,
        None => timeout(setup_limit(tuning), admitted)
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())),
    };
    send.write_u8(result.is_ok().into()).await?;
    let readers = result.unwrap_or_else(fall_back);
    for reader in &readers {
        reader.socket.watch();
    }
    Ok(readers)
}

/// Listens wherever QUIC receives bulk streams, and returns the reply that tells the source the ports.
async fn listen(streams: u8, shared: &Shared) -> io::Result<(Vec<TcpListener>, Vec<u8>)> {
    let (mut listeners, mut reply) = (BTreeMap::<SocketAddr, TcpListener>::new(), vec![1]);
    for index in 0..streams {
        let bulk_loop = shared.loops[shared.carrying(index.into())].as_ref();
        let udp = bulk_loop
            .map_or(&shared.endpoints[0], |of| &of.endpoint)
            .local_addr()?;
        let listener = match listeners.remove(&udp) {
            Some(listener) => listener,
            None => bind(udp).await?,
        };
        let port = listener.local_addr()?.port();
        reply.extend(u16::to_le_bytes(if port == udp.port() { 0 } else { port }));
        listeners.insert(udp, listener);
    }
    Ok((listeners.into_values().collect(), reply))
}

async fn bind(mut address: SocketAddr) -> io::Result<TcpListener> {
    if let Ok(listener) = TcpListener::bind(address).await {
        return Ok(listener);
    }
    address.set_port(0);
    TcpListener::bind(address).await
}

/// Accepts connections until `source` has made one for each binding. The caller bounds the time.
async fn admit(
    listeners: Vec<TcpListener>,
    bindings: &[Binding],
    config: &Arc<ServerConfig>,
    source: Fingerprint,
) -> io::Result<BTreeMap<usize, (TcpStream, Records)>> {
    let mut admitted = BTreeMap::new();
    let mut handshakes = JoinSet::<io::Result<(TcpStream, (Records, Binding))>>::new();
    let mut pending = VecDeque::<AbortHandle>::new();
    while admitted.len() < bindings.len() {
        let incoming = poll_fn(|cx| {
            listeners
                .iter()
                .map(|listener| listener.poll_accept(cx))
                .find(Poll::is_ready)
                .unwrap_or(Poll::Pending)
        });
        let (mut stream, _) = tokio::select! {
            biased;
            Some(done) = handshakes.join_next() => {
                if let Ok(Ok((stream, (records, claimed)))) = done
                    && let Some(index) = bindings.iter().position(|binding| *binding == claimed)
                {
                    admitted.entry(index).or_insert((stream, records));
                }
                continue;
            }
            incoming = incoming => incoming?,
        };
        pending.retain(|handshake| !handshake.is_finished());
        if pending.len() == MAX_PENDING
            && let Some(oldest) = pending.pop_front()
        {
            oldest.abort();
        }
        let config = Arc::clone(config);
        pending.push_back(handshakes.spawn(async move {
            stream.set_nodelay(true)?;
            let accepted = handshake::accept(&mut stream, config, source).await?;
            Ok((stream, accepted))
        }));
        // Lets handshakes advance during a burst of connections.
        yield_now().await;
    }
    Ok(admitted)
}

#[cfg(test)]
mod tests {
    use super::super::connect;
    use super::*;
    use crate::transport::config::{client_tls, provider};
    use crate::transport::verify::PinnedTarget;

    #[tokio::test]
    async fn only_the_source_of_this_link_is_admitted_and_silent_peers_block_nobody() {
        let [source, target, other] = [(); 3].map(|()| Identity::generate().unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connect = |own: &Identity, expected: &Identity, binding| {
            let pin = Arc::new(PinnedTarget::new(provider(), expected.fingerprint()));
            connect::handshake(
                address,
                Arc::new(client_tls(own, pin, ALPN).unwrap()),
                binding,
            )
        };
        let clients = async {
            let mut silent = Vec::new();
            for _ in 0..=MAX_PENDING {
                silent.push(TcpStream::connect(address).await.unwrap());
            }
            silent[0].read_u8().await.unwrap_err();
            connect(&source, &other, [1; 32]).await.unwrap_err();
            for (own, binding) in [(&other, [1; 32]), (&source, [2; 32])] {
                let (mut rejected, _) = connect(own, &target, binding).await.unwrap();
                rejected.read_u8().await.unwrap_err();
            }
            connect(&source, &target, [1; 32]).await.unwrap().0
        };
        let config = server_config(&target).unwrap();
        let server = admit(vec![listener], &[[1; 32]], &config, source.fingerprint());
        let both = Box::pin(async { tokio::join!(server, clients) });
        let (admitted, client) = timeout(std::time::Duration::from_secs(30), both)
            .await
            .unwrap();
        assert_eq!(
            admitted.unwrap()[&0].0.peer_addr().unwrap(),
            client.local_addr().unwrap()
        );
    }
}
