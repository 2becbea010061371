//! Packet loss and delay between nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::BorrowedFd;

/// Delayed packets beyond this number are dropped, as by a full queue in a switch.
const MAX_QUEUED: usize = 8192;
/// How soon the forwarding thread notices that the lab is gone.
const IDLE: Duration = Duration::from_millis(100);

/// What happens to the packets from one node to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// The share of packets that are dropped; 100 for a partition.
    pub loss_percent: u8,
    /// The added latency.
    pub delay: Duration,
}

/// The links that are not healthy, by sender and receiver.
pub type Impaired = BTreeMap<(usize, usize), Link>;

/// What a lab shares with its forwarding thread.
#[derive(Debug, Default)]
pub(crate) struct Links {
    impaired: Mutex<Impaired>,
    closed: AtomicBool,
}

impl Links {
    pub(crate) fn set(&self, impaired: Impaired) {
        *self.impaired.lock().unwrap_or_else(PoisonError::into_inner) = impaired;
    }

    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
    }

    fn between(&self, from: usize, to: usize) -> Link {
        let impaired = self.impaired.lock().unwrap_or_else(PoisonError::into_inner);
        impaired.get(&(from, to)).copied().unwrap_or_default()
    }
}

/// A packet between two nodes.
pub(crate) struct Packet {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) bytes: Vec<u8>,
}

/// The packets in flight.
pub(crate) struct Queue {
    links: Arc<Links>,
    packets: BTreeMap<(Instant, u64), Packet>,
    count: u64,
}

/// Gives the calling thread the daemons' priority, if this user may. On a busy machine a forwarder that has to wait for a
/// CPU would be a network fault that nobody asked for.
pub(crate) fn raise_priority() {
    let _ = rustix::process::setpriority_process(None, -10);
}

impl Queue {
    pub(crate) fn new(links: Arc<Links>) -> Self {
        Self {
            links,
            packets: BTreeMap::new(),
            count: 0,
        }
    }

    /// Drops or queues a packet, as its link requires.
    pub(crate) fn push(&mut self, from: usize, to: usize, bytes: &[u8]) {
        let link = self.links.between(from, to);
        self.count += 1;
        // Fibonacci hashing spreads the losses evenly.
        let draw = (self.count.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % 100;
        if draw >= u64::from(link.loss_percent) && self.packets.len() < MAX_QUEUED {
            let (key, bytes) = ((Instant::now() + link.delay, self.count), bytes.to_vec());
            self.packets.insert(key, Packet { from, to, bytes });
        }
    }

    /// The next packet that is due.
    pub(crate) fn pop(&mut self) -> Option<Packet> {
        let first = self.packets.first_entry()?;
        (first.key().0 <= Instant::now()).then(|| first.remove())
    }

    /// Waits until a packet is due or can be read. Returns the indexes of the readable descriptors, or `None` when the
    /// lab is gone.
    pub(crate) fn wait<'a>(&self, fds: impl Iterator<Item = BorrowedFd<'a>>) -> Option<Vec<usize>> {
        let due = self.packets.first_key_value().map(|((at, _), _)| *at);
        let time = due.map_or(IDLE, |at| at.saturating_duration_since(Instant::now()));
        let time = Timespec::try_from(time.min(IDLE)).ok()?;
        let fds = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        let mut fds: Vec<_> = fds.collect();
        // After a signal nothing is marked as readable, and the caller waits again.
        let _ = poll(&mut fds, Some(&time));
        let readable = (0..fds.len()).filter(|index| !fds[*index].revents().is_empty());
        (!self.links.closed.load(Ordering::Relaxed)).then(|| readable.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivered(link: Link, from: usize, to: usize) -> usize {
        let links = Arc::new(Links::default());
        links.set([((0, 1), link)].into());
        let mut queue = Queue::new(links);
        (0..1000).for_each(|_| queue.push(from, to, b"x"));
        std::iter::from_fn(|| queue.pop()).count()
    }

    #[test]
    fn a_link_drops_and_delays_in_one_direction() {
        let loss = |loss_percent| Link {
            loss_percent,
            ..Link::default()
        };
        assert_eq!(delivered(loss(100), 0, 1), 0);
        assert_eq!(delivered(loss(100), 1, 0), 1000);
        assert!((650..750).contains(&delivered(loss(30), 0, 1)));
        let delay = Duration::from_secs(3600);
        assert_eq!(delivered(Link { delay, ..loss(0) }, 0, 1), 0);
    }
}
