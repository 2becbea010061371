//! A network between two processes that can be taken away: UDP, forwarded both ways until it is cut.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crate::support::Background;

/// How soon a relay notices that it is dropped.
const LOOK: Duration = Duration::from_millis(50);
/// The most sources.
const MAX_SOURCES: usize = 64;

/// Forwards what comes to its address, and the answers. Ends when dropped.
pub(crate) struct Relay {
    address: SocketAddr,
    /// The bytes that still pass, in both directions together. At 0 it drops all packets.
    allowance: Arc<AtomicUsize>,
    _thread: Background,
}

impl Relay {
    /// A relay to `target`.
    pub(crate) fn start(target: &str) -> Self {
        Self::cut_after(target, usize::MAX)
    }

    /// A relay that drops all packets after `bytes`, so that the fault cannot come too late for a larger transfer.
    pub(crate) fn cut_after(target: &str, bytes: usize) -> Self {
        let target: SocketAddr = target.parse().unwrap();
        let socket = bind();
        let address = socket.local_addr().unwrap();
        let allowance = Arc::new(AtomicUsize::new(bytes));
        let left = allowance.clone();
        let _thread = Background::start(move |is_over| forward(&socket, target, &left, is_over));
        Self {
            address,
            allowance,
            _thread,
        }
    }

    pub(crate) fn address(&self) -> String {
        self.address.to_string()
    }

    /// Loses all that is sent from now on.
    pub(crate) fn cut(&self) {
        self.allowance.store(0, Ordering::SeqCst);
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.allowance.load(Ordering::SeqCst) == 0
    }

    /// Forwards again.
    pub(crate) fn reconnect(&self) {
        self.allowance.store(usize::MAX, Ordering::SeqCst);
    }
}

fn bind() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(LOOK)).unwrap();
    socket
}

fn forward(socket: &UdpSocket, target: SocketAddr, allowance: &AtomicUsize, is_over: &AtomicBool) {
    let passes = |length| {
        let spend = |left: usize| (left > 0).then_some(left.saturating_sub(length));
        let before = allowance.try_update(Ordering::SeqCst, Ordering::SeqCst, spend);
        before.is_ok()
    };
    // The next datagram; `None` when the relay is over.
    let next = &|socket: &UdpSocket, buffer: &mut [u8]| {
        while !is_over.load(Ordering::SeqCst) {
            match socket.recv_from(buffer) {
                Ok((length, _)) if !passes(length) => {}
                Ok(received) => return Some(received),
                // Nothing came, the process was stopped, or an earlier datagram found nobody.
                Err(error) => match error.kind() {
                    ErrorKind::WouldBlock
                    | ErrorKind::TimedOut
                    | ErrorKind::Interrupted
                    | ErrorKind::ConnectionRefused => {}
                    _ => panic!("{error}"),
                },
            }
        }
        None
    };
    thread::scope(|scope| {
        let mut ways = HashMap::new();
        let mut buffer = vec![0; 65536];
        while let Some((length, source)) = next(socket, &mut buffer) {
            assert!(ways.len() < MAX_SOURCES);
            let way = ways.entry(source).or_insert_with(|| {
                let way = bind();
                let back = way.try_clone().unwrap();
                scope.spawn(move || {
                    let mut buffer = vec![0; 65536];
                    while let Some((length, _)) = next(&back, &mut buffer) {
                        let _ = socket.send_to(&buffer[..length], source);
                    }
                });
                way
            });
            let _ = way.send_to(&buffer[..length], target);
        }
    });
}
