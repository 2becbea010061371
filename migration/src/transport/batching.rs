//! A UDP socket that gives the kernel as many datagrams at once as it accepts.
//!
//! The kernel sends a batch of equal datagrams in one call (GSO), of at most 65,507 bytes. quinn makes batches of a fixed
//! number of datagrams. Ten jumbo frames would be too much: the send fails with EMSGSIZE, and quinn falls back to 1,200 bytes
//! for good. So the socket tells it how many of the largest fit. As many ordinary frames are a sixth of what fits, and would
//! take six times the calls. So the socket joins quinn's batches while they follow each other.

use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker, ready};

use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::locked;

/// The most bytes of a datagram, and of a batch, over IPv4: 65,535 less both headers.
const MAX_BATCH_BYTES: usize = 65_507;
/// The most datagrams of a batch that quinn makes.
const QUINN_BATCH: usize = 10;
/// The most bytes that the kernel coalesces on receipt.
const MAX_RECEIVE_BYTES: usize = 65_536;
/// The most buffers of that size to fill in one call. quinn copies what they hold, which costs less
/// while it is in the processor's cache.
const RECEIVED_AT_ONCE: usize = 4;

/// A socket for datagrams of at most `mtu` bytes.
#[derive(Debug)]
pub(super) struct Batching {
    inner: Arc<dyn AsyncUdpSocket>,
    mtu: usize,
    held: Mutex<Held>,
}

/// Datagrams that wait for those which quinn makes next.
#[derive(Debug, Default)]
struct Held {
    bytes: Vec<u8>,
    /// `Some` while there are bytes.
    kind: Option<Kind>,
    /// Whether datagrams were added since the task that sends the rest has looked.
    has_grown: bool,
    task: Option<Waker>,
}

/// What the datagrams of a batch have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Kind {
    destination: SocketAddr,
    source: Option<IpAddr>,
    ecn: Option<EcnCodepoint>,
    bytes: usize,
}

impl Kind {
    fn of(transmit: &Transmit<'_>) -> Self {
        Self {
            destination: transmit.destination,
            source: transmit.src_ip,
            ecn: transmit.ecn,
            bytes: transmit.segment_size.unwrap_or(transmit.contents.len()),
        }
    }
}

impl Batching {
    /// Must be called within a tokio runtime.
    pub(super) fn over(inner: Arc<dyn AsyncUdpSocket>, mtu: usize) -> Arc<Self> {
        let poller = inner.clone().create_io_poller();
        let socket = Arc::new(Self {
            inner,
            mtu,
            held: Mutex::default(),
        });
        tokio::spawn(send_the_rest(Arc::downgrade(&socket), poller));
        socket
    }

    /// Sends what is held; it stays if the socket has no room.
    fn send_held(&self, held: &mut Held) -> io::Result<()> {
        let Some(kind) = held.kind else { return Ok(()) };
        self.inner.try_send(&Transmit {
            destination: kind.destination,
            ecn: kind.ecn,
            contents: &held.bytes,
            segment_size: Some(kind.bytes),
            src_ip: kind.source,
        })?;
        held.bytes.clear();
        held.kind = None;
        Ok(())
    }
}

impl Drop for Batching {
    fn drop(&mut self) {
        if let Some(task) = locked(&self.held).task.take() {
            task.wake();
        }
    }
}

/// Sends what is held once quinn has had its turn and added nothing. Ends with the socket.
async fn send_the_rest(socket: Weak<Batching>, mut poller: Pin<Box<dyn UdpPoller>>) {
    let mut send = move |cx: &mut Context<'_>| {
        let Some(socket) = socket.upgrade() else {
            return Poll::Ready(());
        };
        let mut held = locked(&socket.held);
        if std::mem::take(&mut held.has_grown) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        held.task = Some(cx.waker().clone());
        while let Err(error) = socket.send_held(&mut held) {
            let is_full = error.kind() == io::ErrorKind::WouldBlock;
            if !is_full || ready!(poller.as_mut().poll_writable(cx)).is_err() {
                // QUIC sends them again, or meets the same error itself.
                held.bytes.clear();
                held.kind = None;
            }
        }
        Poll::Pending
    };
    poll_fn(&mut send).await;
}

impl AsyncUdpSocket for Batching {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let (kind, length) = (Kind::of(transmit), transmit.contents.len());
        let mut held = locked(&self.held);
        if held.kind != Some(kind) || held.bytes.len() + length > MAX_BATCH_BYTES {
            self.send_held(&mut held)?;
        }
        // After a full batch quinn is likely to have more.
        let is_full =
            transmit.segment_size.is_some() && length == kind.bytes * self.max_transmit_segments();
        let next_fits = held.bytes.len() + 2 * length <= MAX_BATCH_BYTES;
        if held.kind.is_none() && !(is_full && next_fits) {
            return self.inner.try_send(transmit);
        }
        let before = held.bytes.len();
        held.bytes.extend_from_slice(transmit.contents);
        held.kind = Some(kind);
        if !(is_full && next_fits) {
            // quinn tries its own part again.
            return self
                .send_held(&mut held)
                .inspect_err(|_| held.bytes.truncate(before));
        }
        held.has_grown = true;
        if let Some(task) = held.task.take() {
            task.wake();
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let at_once = bufs.len().min(RECEIVED_AT_ONCE);
        self.inner
            .poll_recv(cx, &mut bufs[..at_once], &mut meta[..at_once])
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        let fitting = (MAX_BATCH_BYTES / self.mtu).min(QUINN_BATCH);
        self.inner.max_transmit_segments().min(fitting).max(1)
    }

    /// quinn multiplies this by its largest datagram to size its 32 receive buffers.
    fn max_receive_segments(&self) -> usize {
        let needed = MAX_RECEIVE_BYTES.div_ceil(self.mtu);
        self.inner.max_receive_segments().min(needed)
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// Records the batches that reach it, unless it is full.
    #[derive(Debug, Default)]
    struct Kernel {
        sent: Mutex<Vec<(Option<usize>, Vec<u8>)>>,
        is_full: AtomicBool,
    }

    #[derive(Debug)]
    struct Room(Arc<Kernel>);

    impl UdpPoller for Room {
        fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            if self.0.is_full.load(Ordering::Relaxed) {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncUdpSocket for Kernel {
        fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
            Box::pin(Room(self))
        }

        fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
            if self.is_full.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            let batch = (transmit.segment_size, transmit.contents.to_vec());
            self.sent.lock().unwrap().push(batch);
            Ok(())
        }

        fn poll_recv(
            &self,
            _: &mut Context<'_>,
            _: &mut [IoSliceMut<'_>],
            _: &mut [RecvMeta],
        ) -> Poll<io::Result<usize>> {
            Poll::Pending
        }

        fn local_addr(&self) -> io::Result<SocketAddr> {
            Ok(([127, 0, 0, 1], 1).into())
        }

        fn max_transmit_segments(&self) -> usize {
            64
        }
    }

    fn socket() -> (Arc<Kernel>, Arc<Batching>) {
        let kernel = Arc::new(Kernel::default());
        (kernel.clone(), Batching::over(kernel, 8952))
    }

    /// Sends `length` bytes of `value` in datagrams of `each`.
    fn send(socket: &Batching, each: usize, length: usize, value: u8) -> io::Result<()> {
        socket.try_send(&Transmit {
            destination: ([127, 0, 0, 1], 2).into(),
            ecn: None,
            contents: &vec![value; length],
            segment_size: (length > each).then_some(each),
            src_ip: None,
        })
    }

    /// The lengths of the batches, once the socket's own task has had its turns.
    async fn lengths(kernel: &Kernel) -> Vec<usize> {
        for _ in 0..4 {
            tokio::task::yield_now().await;
        }
        let sent = kernel.sent.lock().unwrap();
        sent.iter().map(|(_, bytes)| bytes.len()).collect()
    }

    #[tokio::test]
    async fn batches_of_ordinary_frames_are_joined_and_the_last_ones_do_not_stay() {
        let (kernel, socket) = socket();
        for value in 0..8 {
            send(&socket, 1452, 7 * 1452, value).unwrap();
        }
        assert_eq!(lengths(&kernel).await, [42 * 1452, 14 * 1452]);
        let sent = kernel.sent.lock().unwrap();
        assert!(sent.iter().all(|(each, _)| *each == Some(1452)));
        assert!(sent.iter().flat_map(|(_, bytes)| bytes).is_sorted());
    }

    #[tokio::test]
    async fn nothing_waits_behind_a_short_batch_and_other_sizes_are_not_mixed_in() {
        let (kernel, socket) = socket();
        send(&socket, 1452, 7 * 1452, 0).unwrap();
        send(&socket, 1452, 2000, 0).unwrap();
        send(&socket, 1452, 7 * 1452, 0).unwrap();
        send(&socket, 1452, 40, 0).unwrap();
        send(&socket, 8952, 7 * 8952, 0).unwrap();
        assert_eq!(kernel.sent.lock().unwrap().len(), 4);
        let expected = [7 * 1452 + 2000, 7 * 1452, 40, 7 * 8952];
        assert_eq!(lengths(&kernel).await, expected);
    }

    #[tokio::test]
    async fn a_full_socket_loses_nothing_and_sends_nothing_twice() {
        let (kernel, socket) = socket();
        kernel.is_full.store(true, Ordering::Relaxed);
        send(&socket, 1452, 7 * 1452, 1).unwrap();
        let refused = send(&socket, 1452, 2000, 2).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        assert!(lengths(&kernel).await.is_empty());
        kernel.is_full.store(false, Ordering::Relaxed);
        assert_eq!(lengths(&kernel).await, [7 * 1452]);
    }
}
