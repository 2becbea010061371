//! A long, lossy path between two TUN devices. It runs in user space, because not every kernel has netem.
//!
//! The devices have no offloads, so each datagram or TCP segment is queued, delayed and lost on its own.

use std::collections::VecDeque;
use std::fs::File;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{Read, Write};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

/// Packets are forwarded in batches, as by a network card that coalesces interrupts.
const TICK: Duration = Duration::from_micros(150);
/// The most packets that are read from one device before the other has its turn.
const BATCH: usize = 256;

/// The properties of a path, which are the same in both directions.
#[derive(Clone, Copy, Debug)]
pub(super) struct Path {
    /// Including IP headers.
    pub(super) bytes_per_second: f64,
    pub(super) round_trip: Duration,
    /// A packet that would wait longer is dropped.
    pub(super) buffer: Duration,
    /// The probability that a packet is lost after it has used the link.
    pub(super) loss: f64,
}

/// The packets in flight in one direction. Pure.
struct Direction {
    path: Path,
    /// A counter whose hash decides which packets are lost.
    seed: u64,
    idle_at: Instant,
    packets: VecDeque<(Instant, Vec<u8>)>,
}

impl Direction {
    fn new(path: Path, seed: u64, now: Instant) -> Self {
        Self {
            path,
            seed,
            idle_at: now,
            packets: VecDeque::new(),
        }
    }

    fn push(&mut self, now: Instant, packet: &[u8]) {
        if self.idle_at > now + self.path.buffer {
            return;
        }
        let sending = Duration::from_secs_f64(packet.len() as f64 / self.path.bytes_per_second);
        self.idle_at = self.idle_at.max(now) + sending;
        self.seed += 1;
        let draw = BuildHasherDefault::<DefaultHasher>::default().hash_one(self.seed);
        if draw as f64 >= self.path.loss * u64::MAX as f64 {
            let due = self.idle_at + self.path.round_trip / 2;
            self.packets.push_back((due, packet.to_vec()));
        }
    }

    fn pop(&mut self, now: Instant) -> Option<Vec<u8>> {
        self.packets.front().filter(|(due, _)| *due <= now)?;
        self.packets.pop_front().map(|(_, packet)| packet)
    }
}

/// Forwards packets until it is dropped.
#[derive(Debug)]
pub(super) struct Relay {
    _running: mpsc::Sender<()>,
}

impl Relay {
    /// Joins two non-blocking `devices`.
    pub(super) fn start(mut devices: [File; 2], path: Path) -> Self {
        let (running, stopped) = mpsc::channel();
        thread::spawn(move || {
            // A relay that waits for a CPU would add delay.
            let _ = rustix::process::setpriority_process(None, -20);
            let mut directions =
                [0, 1 << 48].map(|seed| Direction::new(path, seed, Instant::now()));
            let mut buffer = vec![0; 1 << 16];
            while stopped.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                for (from, direction) in directions.iter_mut().enumerate() {
                    let now = Instant::now();
                    for _ in 0..BATCH {
                        let Ok(length) = devices[from].read(&mut buffer) else {
                            break;
                        };
                        direction.push(now, &buffer[..length]);
                    }
                    while let Some(packet) = direction.pop(now) {
                        // A packet that cannot be delivered is lost, as on any network.
                        let _ = devices[1 - from].write_all(&packet);
                    }
                }
            }
        });
        Self { _running: running }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_its_delay_rate_buffer_and_loss() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let path = Path {
            bytes_per_second: 1e6,
            round_trip: ms(20),
            buffer: ms(10),
            loss: 0.1,
        };
        let mut direction = Direction::new(path, 0, start);
        (0..20_000).for_each(|_| direction.push(start, b"x"));
        for (time, expected) in [(10, 0..1), (15, 4400..4600), (100, 4400..4600)] {
            let arrived = std::iter::from_fn(|| direction.pop(start + ms(time))).count();
            assert!(expected.contains(&arrived), "{arrived} at {time} ms");
        }
    }
}
