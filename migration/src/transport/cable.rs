//! A link that can be cut for fault injection: all packets are dropped in both directions, and neither
//! side is notified. That is how a dead network looks; no way of closing a connection does the same.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::locked;

/// Received batches that are dropped before other tasks get a turn.
const DISCARDED_AT_ONCE: usize = 64;

/// The switch through which the sockets of a link send and receive. Clones share one state.
#[derive(Clone, Debug, Default)]
pub struct Cable(Arc<Mutex<State>>);

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Whole,
    Cut,
    CutUntil(Instant),
}

impl Cable {
    /// Cuts the cable, for `time` or for good.
    pub fn cut(&self, time: Option<Duration>) {
        let until = time.and_then(|time| Instant::now().checked_add(time));
        *locked(&self.0) = match until {
            Some(until) => State::CutUntil(until),
            None => State::Cut,
        };
    }

    pub(super) fn is_cut(&self) -> bool {
        let state = *locked(&self.0);
        match state {
            State::Whole => false,
            State::Cut => true,
            State::CutUntil(until) => Instant::now() < until,
        }
    }

    /// Makes `socket` send and receive over this cable.
    pub(super) fn over(self, socket: Arc<dyn AsyncUdpSocket>) -> Arc<dyn AsyncUdpSocket> {
        Arc::new(Wired {
            socket,
            cable: self,
        })
    }
}

#[derive(Debug)]
struct Wired {
    socket: Arc<dyn AsyncUdpSocket>,
    cable: Cable,
}

impl AsyncUdpSocket for Wired {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.cable.is_cut() {
            return Ok(());
        }
        self.socket.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        for _ in 0..DISCARDED_AT_ONCE {
            let received = self.socket.poll_recv(cx, bufs, meta);
            if !matches!(received, Poll::Ready(Ok(_))) || !self.cable.is_cut() {
                return received;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::frame::FrameKind;

    use super::*;
    use crate::transport::tests::{PATIENCE, ended, link_with, tuned};
    use crate::transport::{SourceLink, TargetLink, TransportError, Tuning};

    async fn link(cable: &Cable) -> (SourceLink, TargetLink) {
        let wired = tuned(|tuning| tuning.cable = Some(cable.clone()));
        let (source, target, ..) = link_with(wired, Tuning::default()).await;
        (source, target)
    }

    #[tokio::test]
    async fn both_sides_of_a_cut_cable_take_the_other_for_dead() {
        let cable = Cable::default();
        let (source, target) = link(&cable).await;
        cable.cut(None);
        for peer in [&source.peer, &target.peer] {
            let ended = ended(peer).await;
            assert!(matches!(ended, TransportError::DeadPeer), "{ended:?}");
        }
    }

    #[tokio::test]
    async fn what_was_said_during_a_short_cut_arrives_after_it() {
        let cable = Cable::default();
        let (mut source, mut target) = link(&cable).await;
        cable.cut(Some(Duration::from_millis(400)));
        let sent = source.control.sender.send(FrameKind::Request, 1, b"late");
        sent.await.unwrap();
        let frame = target.control.receiver.receive(PATIENCE).await.unwrap();
        assert_eq!(frame.payload, b"late");
        assert!(!cable.is_cut());
    }
}
