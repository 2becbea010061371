//! A thread that serves one queue of the tap and one UDP socket, in both directions. It talks to the lanes with the same
//! number on other nodes, so lanes share no keys and no counters.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Read, Write};
use std::net::UdpSocket;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use godwit_proto::id::NodeId;
use godwit_system::wait::{self, Watched};

use super::cipher::Header;
use super::link::{Link, Socket};
use super::relay::Relay;
use crate::mesh::{MAX_FRAME_BYTES, Mesh};

/// How often a path is probed while it is new, in use or in doubt.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How often an idle path is probed. Stateful firewalls forget UDP flows after 30 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The most reads in one direction before the other has its turn.
const BURST: usize = 16;

type Task = Box<dyn FnOnce(&mut Lane) + Send>;

pub(super) struct Lane {
    pub(super) number: usize,
    pub(super) links: BTreeMap<u64, Link>,
    pub(super) relay: Arc<Relay>,
    /// The tunnels to each node, the newest first.
    by_node: HashMap<NodeId, Vec<u64>>,
    mesh: Arc<Mesh>,
    socket: Socket,
    next_probes: Option<Instant>,
    next_keepalive: Instant,
}

/// A running lane. Dropping it lets the lane finish the frames that it has read.
pub(super) struct LaneThread {
    tasks: mpsc::Sender<Task>,
    doorbell: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl LaneThread {
    /// Runs `task` on the lane's thread. The result never arrives if that has ended.
    pub(super) fn submit<T: Send + 'static>(
        &self,
        task: impl FnOnce(&mut Lane) -> T + Send + 'static,
    ) -> mpsc::Receiver<T> {
        let (sender, result) = mpsc::channel();
        let _ = self
            .tasks
            .send(Box::new(move |lane| drop(sender.send(task(lane)))));
        let _ = (&self.doorbell).write(&[0]);
        result
    }
}

impl Drop for LaneThread {
    fn drop(&mut self) {
        let _ = self.doorbell.shutdown(std::net::Shutdown::Both);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Lane {
    pub(super) fn new(
        number: usize,
        mesh: Arc<Mesh>,
        udp: UdpSocket,
        relay: Arc<Relay>,
    ) -> io::Result<Self> {
        Ok(Self {
            number,
            links: BTreeMap::new(),
            relay,
            by_node: HashMap::new(),
            mesh,
            socket: Socket::new(udp)?,
            next_probes: None,
            next_keepalive: Instant::now() + KEEPALIVE_INTERVAL,
        })
    }

    pub(super) fn spawn(mut self) -> io::Result<LaneThread> {
        let ((tasks, submitted), (doorbell, bell)) = (mpsc::channel(), UnixStream::pair()?);
        let thread = thread::Builder::new()
            .name(format!("lane{}", self.number))
            .spawn(move || {
                if let Err(error) = self.run(&bell, &submitted) {
                    tracing::error!(%error, "cannot read from the bridge");
                }
            })?;
        Ok(LaneThread {
            tasks,
            doorbell,
            thread: Some(thread),
        })
    }

    pub(super) fn open(&mut self, id: u64, mut link: Link) {
        link.probe(&mut self.socket);
        self.by_node.entry(link.node).or_default().insert(0, id);
        self.links.insert(id, link);
        self.schedule_probes();
    }

    pub(super) fn close(&mut self, id: u64) {
        self.links.remove(&id);
        self.by_node.retain(|_, tunnels| {
            tunnels.retain(|tunnel| *tunnel != id);
            !tunnels.is_empty()
        });
    }

    fn run(&mut self, mut bell: &UnixStream, tasks: &mpsc::Receiver<Task>) -> io::Result<()> {
        let mut buffer = vec![0; MAX_FRAME_BYTES];
        loop {
            let deadline = self.next_probes.unwrap_or(self.next_keepalive);
            let watched = [
                Watched::readable(&self.socket.udp),
                Watched::readable(self.mesh.queue(self.number)),
                Watched::readable(bell),
            ];
            let [has_datagrams, has_frames, has_tasks] = wait::ready(watched, Some(deadline))?;
            if has_datagrams {
                self.receive(&mut buffer);
            }
            if has_frames {
                self.forward(&mut buffer)?;
            }
            if has_tasks {
                if bell.read(&mut buffer)? == 0 {
                    return Ok(());
                }
                tasks.try_iter().for_each(|task| task(self));
            }
            if Instant::now() >= deadline {
                self.probe();
            }
        }
    }

    fn receive(&mut self, buffer: &mut [u8]) {
        for _ in 0..BURST {
            let Some(datagrams) = self.socket.receive(buffer) else {
                return;
            };
            for datagram in datagrams {
                if let Some(header) = Header::parse(datagram)
                    && let Some(link) = self.links.get_mut(&header.tunnel)
                {
                    link.receive(&mut self.socket, header, datagram, &self.mesh);
                }
            }
        }
    }

    fn forward(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        for _ in 0..BURST {
            let length = match self.mesh.queue(self.number).read(buffer) {
                Ok(length) => length,
                // The kernel drops a frame that no virtio-net header can describe, and reports that as invalid.
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::InvalidInput
                    ) =>
                {
                    break;
                }
                Err(error) => return Err(error),
            };
            for node in self.mesh.route(&mut buffer[..length]) {
                self.send(node, &buffer[..length]);
            }
        }
        Ok(())
    }

    fn send(&mut self, node: NodeId, frame: &[u8]) {
        let mut is_sent = false;
        for id in self.by_node.get(&node).into_iter().flatten() {
            let Some(link) = self.links.get_mut(id) else {
                continue;
            };
            // All are probed, so that they fail together and not one after the other.
            link.path.note_traffic();
            if !is_sent && let Some(size) = link.path.size() {
                link.send(&mut self.socket, frame, size);
                is_sent = true;
            }
        }
        if !is_sent {
            self.relay.send(node, frame);
        }
        self.schedule_probes();
    }

    fn schedule_probes(&mut self) {
        self.next_probes
            .get_or_insert_with(|| Instant::now() + PROBE_INTERVAL);
    }

    fn probe(&mut self) {
        let now = Instant::now();
        let includes_idle = now >= self.next_keepalive;
        if includes_idle {
            self.next_keepalive = now + KEEPALIVE_INTERVAL;
        }
        self.next_probes = None;
        for link in self.links.values_mut() {
            if includes_idle || link.path.needs_probes() {
                link.probe(&mut self.socket);
                self.next_probes = Some(now + PROBE_INTERVAL);
            }
        }
    }
}
