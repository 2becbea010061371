//! The socket that fragments large packets, reassembles them, and answers probes.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use super::fragment::{self, Fragment, Reassembly};
use super::{LargePackets, probe};
use crate::locked;

/// A socket whose endpoint has receive buffers for the largest UDP payload.
#[derive(Debug)]
pub(in crate::transport) struct Fragmenting {
    inner: Arc<dyn AsyncUdpSocket>,
    mtu_limit: usize,
    /// `None` if the socket sends only ordinary packets.
    large: Option<Arc<LargePackets>>,
    /// The number of the last packet, and its fragments.
    sending: Mutex<(u32, Vec<u8>)>,
    receiving: Mutex<Receiving>,
}

#[derive(Debug, Default)]
struct Receiving {
    reassembly: Reassembly,
    /// Packets from the last read of the socket that the endpoint has yet to get.
    ready: VecDeque<(RecvMeta, Vec<u8>)>,
}

impl Fragmenting {
    pub(in crate::transport) fn over(
        inner: Arc<dyn AsyncUdpSocket>,
        mtu_limit: u16,
        large: Option<Arc<LargePackets>>,
    ) -> Arc<Self> {
        // Unpredictable, so that nobody off the path can add a fragment to a packet.
        let number = RandomState::new().hash_one(0) as u32;
        Arc::new(Self {
            inner,
            mtu_limit: mtu_limit.into(),
            large,
            sending: Mutex::new((number, Vec::new())),
            receiving: Mutex::default(),
        })
    }

    fn send_fragments(&self, packet: &Transmit<'_>, datagram_bytes: usize) -> io::Result<()> {
        let (number, fragments) = &mut *locked(&self.sending);
        *number = number.wrapping_add(1);
        fragment::split(packet.contents, *number, datagram_bytes, fragments);
        self.inner.try_send(&Transmit {
            contents: fragments,
            segment_size: Some(datagram_bytes),
            ..*packet
        })
    }

    /// Leaves only QUIC packets in `batch`, or moves them to the queue.
    fn unpack(&self, receiving: &mut Receiving, batch: &mut [u8], meta: &mut RecvMeta) {
        let stride = meta.stride.max(1);
        // Nothing may overtake the queue: QUIC takes reordering for loss.
        if receiving.ready.is_empty() {
            if let Some(length) = fragment::join_in_place(batch, stride) {
                (meta.len, meta.stride) = (length, length);
                return;
            }
            let is_ordinary = |datagram| {
                Fragment::parse(datagram).is_none() && probe::reply_to(datagram).is_none()
            };
            if batch.chunks(stride).all(is_ordinary) {
                return;
            }
        }
        for datagram in batch.chunks(stride) {
            if let Some(fragment) = Fragment::parse(datagram) {
                let packet = receiving.reassembly.add(meta.addr, &fragment);
                receiving.ready.extend(packet.map(|packet| (*meta, packet)));
            } else if let Some(reply) = probe::reply_to(datagram) {
                // Without a reply the source uses ordinary packets.
                let _ = self.inner.try_send(&Transmit {
                    destination: meta.addr,
                    ecn: None,
                    contents: &reply,
                    segment_size: None,
                    src_ip: meta.dst_ip,
                });
            } else {
                receiving.ready.push_back((*meta, datagram.to_vec()));
            }
        }
        meta.len = 0;
    }
}

impl AsyncUdpSocket for Fragmenting {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let packet_bytes = transmit.segment_size.unwrap_or(transmit.contents.len());
        match &self.large {
            Some(large) if large.is_enabled() && packet_bytes > large.datagram_bytes.into() => {
                self.send_fragments(transmit, large.datagram_bytes.into())
            }
            // See `LargePackets::disable`.
            Some(_) if packet_bytes > self.mtu_limit => Ok(()),
            _ => self.inner.try_send(transmit),
        }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut receiving = locked(&self.receiving);
        if let Some((meta, packet)) = receiving.ready.pop_front() {
            let len = packet.len().min(bufs[0].len());
            bufs[0][..len].copy_from_slice(&packet[..len]);
            metas[0] = RecvMeta {
                len,
                stride: len,
                ..meta
            };
            return Poll::Ready(Ok(1));
        }
        let received = ready!(self.inner.poll_recv(cx, bufs, metas))?;
        for (buf, meta) in bufs.iter_mut().zip(metas).take(received) {
            self.unpack(&mut receiving, &mut buf[..meta.len], meta);
        }
        Poll::Ready(Ok(received))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        let segments = self.inner.max_transmit_segments();
        match &self.large {
            Some(large) if segments == 1 => {
                large.disable("the interface has no segmentation offload");
            }
            Some(large) if large.is_enabled() => return 1,
            _ => {}
        }
        segments
    }

    /// One buffer of the endpoint holds whatever the kernel joins.
    fn max_receive_segments(&self) -> usize {
        1
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
