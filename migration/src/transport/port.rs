//! One UDP port of a target, which its listener shares with the loops of connections for bulk (MIG-97).
//!
//! ```text
//!   first packet with a valid tag --> listener's socket --> starts a loop, and passes the packet on
//!   the rest of that connection ----> loop's socket, which is bound to the same port and connected to the source
//! ```
//!
//! The kernel tells the sockets apart by the source's address as it arrives here, so firewalls and address translation see
//! one port. Where the kernel is wrong, because translation changed its mind or a relay gives several connections one
//! address, a socket passes the datagram to the one that its tag names. A connection that gets no loop is the listener's.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, ServerConfig, UdpPoller};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::sync::mpsc;

use super::bulk_loop::BulkLoop;
use super::config::Tuning;
use super::error::TransportError;
use super::socket;
use super::tag::{Tag, TagKey};
use crate::locked;

/// The most loops of a port: for a link, and for the one before it, which may still be ending.
pub(super) fn max_loops(tuning: &Tuning) -> usize {
    2 * usize::from(tuning.connections_to(super::Addresses::MAX))
}

/// The most datagrams that wait for another socket's endpoint. Further ones are lost, as in a full socket.
const MAX_PASSED: usize = 256;
const MAX_PASSED_BYTES: usize = 1 << 20;

/// A datagram that arrived at another socket than its own.
type Passed = (RecvMeta, Vec<u8>);

/// The sockets of one port.
#[derive(Debug)]
pub(super) struct Port {
    address: SocketAddr,
    tuning: Tuning,
    server: ServerConfig,
    key: TagKey,
    /// Takes new loops; closed when no further connections are wanted.
    started: mpsc::UnboundedSender<BulkLoop>,
    listener: mpsc::Sender<Passed>,
    loops: Mutex<Vec<(Tag, mpsc::Sender<Passed>)>>,
}

impl Port {
    /// Listens at `address`. Returns the listener's endpoint, and the loops as they are started: each has one incoming
    /// connection.
    ///
    /// # Errors
    /// [`TransportError::Bind`], [`TransportError::Tuning`].
    pub(super) fn listen(
        address: SocketAddr,
        tuning: &Tuning,
        server: ServerConfig,
        key: TagKey,
    ) -> Result<(Endpoint, mpsc::UnboundedReceiver<BulkLoop>), TransportError> {
        let failed = |source| TransportError::Bind { address, source };
        let bound = UdpSocket::bind(address).map_err(failed)?;
        // Only after it is bound, so that a second target is still told that the port is taken.
        if let Err(error) = sockopt::set_socket_reuseport(&bound, true) {
            tracing::debug!(%error, "the port cannot be shared with loops");
        }
        let (started, loops) = mpsc::unbounded_channel();
        let (listener, passed) = mpsc::channel(MAX_PASSED);
        let port = Arc::new(Self {
            address: bound.local_addr().map_err(failed)?,
            tuning: tuning.clone(),
            server,
            key,
            started,
            listener,
            loops: Mutex::default(),
        });
        Ok((port.endpoint(bound, None, passed)?, loops))
    }

    fn endpoint(
        self: &Arc<Self>,
        bound: UdpSocket,
        tag: Option<Tag>,
        passed: mpsc::Receiver<Passed>,
    ) -> Result<Endpoint, TransportError> {
        let mut config = self.tuning.endpoint()?;
        if let Some(tag) = tag {
            config.cid_generator(move || Box::new(tag));
        }
        let made = socket::wrap(bound, &self.tuning, None).and_then(|inner| {
            let socket = Arc::new(Sharing {
                inner,
                port: self.clone(),
                tag,
                passed: Mutex::new(passed),
            });
            socket::serve(socket, config, Some(self.server.clone()))
        });
        let address = self.address;
        made.map_err(|source| TransportError::Bind { address, source })
    }

    /// Whether `datagram` is for the listener, and begins no loop.
    fn is_the_listeners(&self, datagram: &[u8]) -> bool {
        let tag = Tag::of(datagram);
        !locked(&self.loops).iter().any(|(of, _)| Some(*of) == tag) && !self.key.made(datagram)
    }

    /// Gives `datagram` to the endpoint that it is for, and starts that if it is the first of a loop.
    fn pass(self: &Arc<Self>, meta: RecvMeta, datagram: &[u8]) {
        let mut loops = locked(&self.loops);
        loops.retain(|(_, inbox)| !inbox.is_closed());
        let tag = Tag::of(datagram);
        let known = loops.iter().position(|(of, _)| Some(*of) == tag);
        let inbox = match (known, tag) {
            (Some(at), _) => &loops[at].1,
            (None, Some(tag))
                if loops.len() < max_loops(&self.tuning)
                    && !self.started.is_closed()
                    && self.key.made(datagram) =>
            {
                match self.start_loop(tag, &meta) {
                    Ok(inbox) => &loops.push_mut((tag, inbox)).1,
                    Err(error) => {
                        tracing::debug!(%error, "a connection for bulk gets no loop");
                        &self.listener
                    }
                }
            }
            (None, _) => &self.listener,
        };
        // Large packets may fill only a part of the queue, which bounds its bytes.
        let waiting = MAX_PASSED - inbox.capacity();
        if waiting * datagram.len() <= MAX_PASSED_BYTES {
            let _ = inbox.try_send((meta, datagram.to_vec()));
        }
    }

    fn start_loop(
        self: &Arc<Self>,
        tag: Tag,
        first: &RecvMeta,
    ) -> Result<mpsc::Sender<Passed>, TransportError> {
        let mut address = self.address;
        // At a wildcard, `connect` would choose an address by the way back, which need not be the one that the source sends to.
        if let Some(ip) = first.dst_ip
            && address.ip().is_unspecified()
            && ip.is_ipv4() == address.is_ipv4()
        {
            address.set_ip(ip);
        }
        let bound = join(address, first.addr);
        let bound = bound.map_err(|source| TransportError::Bind { address, source })?;
        let (inbox, passed) = mpsc::channel(MAX_PASSED);
        let started = BulkLoop::start(&self.tuning, || self.endpoint(bound, Some(tag), passed))?;
        self.started
            .send(started)
            .map_err(|_| TransportError::ClosedHere)?;
        Ok(inbox)
    }
}

/// A further socket at `address` that gets what comes from `source`. The kernel allows that to the listener's user only.
fn join(address: SocketAddr, source: SocketAddr) -> io::Result<UdpSocket> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let socket = net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    net::bind(&socket, &address)?;
    net::connect(&socket, &source)?;
    Ok(socket.into())
}

/// One of the sockets of a port.
#[derive(Debug)]
struct Sharing {
    inner: Arc<dyn AsyncUdpSocket>,
    port: Arc<Port>,
    /// `None` for the listener.
    tag: Option<Tag>,
    passed: Mutex<mpsc::Receiver<Passed>>,
}

impl Sharing {
    fn is_own(&self, datagram: &[u8]) -> bool {
        match self.tag {
            Some(_) => Tag::of(datagram) == self.tag,
            None => self.port.is_the_listeners(datagram),
        }
    }

    /// Fills buffers with what other sockets passed on; returns how many.
    fn take_passed(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> usize {
        let mut passed = locked(&self.passed);
        let mut taken = 0;
        for (buf, meta) in bufs.iter_mut().zip(metas) {
            let Poll::Ready(Some((came, datagram))) = passed.poll_recv(cx) else {
                break;
            };
            let len = datagram.len().min(buf.len());
            buf[..len].copy_from_slice(&datagram[..len]);
            *meta = RecvMeta {
                len,
                stride: len,
                ..came
            };
            taken += 1;
        }
        taken
    }
}

impl AsyncUdpSocket for Sharing {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if let taken @ 1.. = self.take_passed(cx, bufs, metas) {
            return Poll::Ready(Ok(taken));
        }
        let received = std::task::ready!(self.inner.poll_recv(cx, bufs, metas))?;
        for (buf, meta) in bufs.iter().zip(metas).take(received) {
            // The kernel joins datagrams by their addresses, whatever their connections.
            let datagrams = buf[..meta.len].chunks(meta.stride.max(1));
            if !datagrams.clone().all(|datagram| self.is_own(datagram)) {
                datagrams.for_each(|datagram| self.port.pass(*meta, datagram));
                meta.len = 0;
            }
        }
        Poll::Ready(Ok(received))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
