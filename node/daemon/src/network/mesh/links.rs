//! Carries the frames that the forwarder has no tunnel for. Each direction is a stream of the connection between the
//! daemons. [`TakeFrames`](PeerRequest::TakeFrames) describes the format.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use godwit_network::forwarder::Relay;
use godwit_network::mesh::MAX_FRAME_BYTES;
use godwit_peers::peers::{Duplex, Peers};
use godwit_proto::id::NodeId;
use godwit_proto::peer::PeerRequest;
use godwit_raft::Replica;
use godwit_vmm::guest::OutputGate;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader, duplex};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::rpc::peer::peer_of;
use crate::threads::locked;

/// Frames that wait for a node, and their bytes. More are dropped, as by any network that is full. A VM with a standby
/// releases its frames in bursts, which must fit.
const QUEUED: usize = OutputGate::MAX_FRAMES * 4 / 3;
const QUEUED_BYTES: usize = OutputGate::MAX_FRAME_BYTES * 4 / 3;
/// Frames are sent together up to about so many bytes.
const TOGETHER: usize = 128 << 10;
/// How long a node may take to accept a stream, or to take what is sent.
const PATIENCE: Duration = Duration::from_secs(5);
/// The pause before a node that cannot be reached is called again.
const AGAIN: Duration = Duration::from_secs(1);
/// How often a lasting failure is logged.
const LOG_EVERY: Duration = Duration::from_secs(30);
/// A stream without frames ends after this time.
const IDLE: Duration = Duration::from_secs(60);

/// The ways to and from the other nodes.
pub(crate) struct Links {
    /// Signals that a forwarder has started or exited.
    pub(super) changed: Notify,
    relay: Arc<Mutex<Option<Arc<Relay>>>>,
    runtime: Handle,
    peers: Peers,
    replica: Replica,
    sending: Mutex<HashMap<NodeId, Queue>>,
    receiving: Mutex<HashMap<NodeId, AbortHandle>>,
}

/// Frames for a node.
#[derive(Clone)]
struct Queue {
    frames: mpsc::Sender<Arc<[u8]>>,
    waiting: Arc<AtomicUsize>,
}

/// The other end of a [`Queue`].
struct Frames {
    frames: mpsc::Receiver<Arc<[u8]>>,
    waiting: Arc<AtomicUsize>,
}

fn queue() -> (Queue, Frames) {
    let (sender, receiver) = mpsc::channel(QUEUED);
    let waiting = Arc::<AtomicUsize>::default();
    let frames = Frames {
        frames: receiver,
        waiting: waiting.clone(),
    };
    let queue = Queue {
        frames: sender,
        waiting,
    };
    (queue, frames)
}

impl Queue {
    /// Adds a frame, or drops it if the queue is full.
    fn add(&self, frame: Arc<[u8]>) {
        let length = frame.len();
        let waiting = self.waiting.fetch_add(length, Ordering::Relaxed);
        if waiting > QUEUED_BYTES || self.frames.try_send(frame).is_err() {
            self.waiting.fetch_sub(length, Ordering::Relaxed);
        }
    }
}

impl Frames {
    /// Waits for the next frame; `None` if there is none for a while.
    async fn next(&mut self) -> Option<Arc<[u8]>> {
        let frame = timeout(IDLE, self.frames.recv()).await.ok()??;
        self.waiting.fetch_sub(frame.len(), Ordering::Relaxed);
        Some(frame)
    }

    fn try_next(&mut self) -> Option<Arc<[u8]>> {
        let frame = self.frames.try_recv().ok()?;
        self.waiting.fetch_sub(frame.len(), Ordering::Relaxed);
        Some(frame)
    }
}

impl Links {
    /// Call this in a Tokio runtime.
    pub(crate) fn new(peers: Peers, replica: Replica) -> Arc<Self> {
        Arc::new(Self {
            changed: Notify::new(),
            relay: Arc::default(),
            runtime: Handle::current(),
            peers,
            replica,
            sending: Mutex::default(),
            receiving: Mutex::default(),
        })
    }

    /// Exchanges frames with the forwarder at the other end of `relay`, until that exits.
    pub(super) fn attach(self: &Arc<Self>, relay: Relay) -> io::Result<()> {
        let relay = Arc::new(relay);
        let (reader, links) = (relay.clone(), Arc::downgrade(self));
        std::thread::Builder::new()
            .name("relay".into())
            .spawn(move || {
                reader.read(&mut |to, frame| {
                    if let Some(links) = links.upgrade() {
                        links.carry(to, (&*frame).into());
                    }
                });
                if let Some(links) = links.upgrade() {
                    links.changed.notify_one();
                }
            })?;
        *locked(&self.relay) = Some(relay);
        Ok(())
    }

    /// The nodes that frames were carried to lately.
    pub(super) fn destinations(&self) -> BTreeSet<NodeId> {
        let mut sending = locked(&self.sending);
        sending.retain(|_, queue| !queue.frames.is_closed());
        sending.keys().copied().collect()
    }

    /// A stream that takes the frames of a node to the forwarder. It replaces the node's earlier one.
    pub(crate) fn receive(&self, from: NodeId) -> Box<dyn Duplex> {
        let (here, there) = duplex(TOGETHER);
        let relay = self.relay.clone();
        let taking = self.runtime.spawn(async move {
            let pass_on = |frame: &mut [u8]| {
                if let Some(relay) = &*locked(&relay) {
                    relay.send(from, frame);
                }
            };
            let error = take(here, pass_on).await;
            tracing::debug!(%from, %error, "a stream of frames has ended");
        });
        let mut receiving = locked(&self.receiving);
        receiving.retain(|_, taking| !taking.is_finished());
        if let Some(earlier) = receiving.insert(from, taking.abort_handle()) {
            earlier.abort();
        }
        Box::new(there)
    }

    fn carry(&self, to: NodeId, frame: Arc<[u8]>) {
        let mut sending = locked(&self.sending);
        let known = sending.get(&to).filter(|queue| !queue.frames.is_closed());
        let queue = known.cloned().unwrap_or_else(|| {
            let (queue, frames) = queue();
            let (peers, replica) = (self.peers.clone(), self.replica.clone());
            self.runtime.spawn(keep_sending(peers, replica, to, frames));
            sending.retain(|_, queue| !queue.frames.is_closed());
            sending.insert(to, queue.clone());
            queue
        });
        queue.add(frame);
    }
}

/// Sends frames to a node until there are none for a while.
async fn keep_sending(peers: Peers, replica: Replica, to: NodeId, mut frames: Frames) {
    let mut logged = None;
    while let Some(first) = frames.next().await {
        let Ok(peer) = replica.with_state(|state| peer_of(state, to)) else {
            return;
        };
        let stream = peers.stream(&peer, &PeerRequest::TakeFrames, PATIENCE);
        let sent = match stream.await {
            Ok(stream) => send(stream, first, &mut frames).await,
            Err(error) => Err(io::Error::other(error)),
        };
        let Err(error) = sent else { return };
        if logged.is_none_or(|at: Instant| at.elapsed() >= LOG_EVERY) {
            tracing::info!(node = %to, %error, "cannot forward VM traffic to a node; retrying");
            logged = Some(Instant::now());
        }
        sleep(AGAIN).await;
        // They are too old by now.
        while frames.try_next().is_some() {}
    }
}

async fn send(
    mut to: impl tokio::io::AsyncWrite + Unpin,
    first: Arc<[u8]>,
    frames: &mut Frames,
) -> io::Result<()> {
    let mut bytes = Vec::with_capacity(TOGETHER + MAX_FRAME_BYTES);
    let mut next = Some(first);
    while let Some(frame) = next {
        bytes.clear();
        append(&mut bytes, &frame);
        while bytes.len() < TOGETHER
            && let Some(frame) = frames.try_next()
        {
            append(&mut bytes, &frame);
        }
        timeout(PATIENCE, to.write_all(&bytes)).await??;
        next = frames.next().await;
    }
    to.shutdown().await
}

fn append(bytes: &mut Vec<u8>, frame: &[u8]) {
    // Frames of a tap are shorter than `MAX_FRAME_BYTES`.
    bytes.extend((frame.len() as u32).to_le_bytes());
    bytes.extend(frame);
}

/// Takes frames until the sender ends, or sends something else.
async fn take(from: impl AsyncRead + Unpin, mut receive: impl FnMut(&mut [u8])) -> io::Error {
    let mut from = BufReader::with_capacity(TOGETHER, from);
    let mut frame = vec![0; MAX_FRAME_BYTES];
    loop {
        let length = match from.read_u32_le().await {
            Ok(length) => length as usize,
            Err(error) => return error,
        };
        let Some(frame) = frame.get_mut(..length) else {
            let text = format!("invalid frame length: {length} bytes");
            return io::Error::new(io::ErrorKind::InvalidData, text);
        };
        if let Err(error) = from.read_exact(frame).await {
            return error;
        }
        receive(frame);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_arrive_as_they_were_sent() {
        let (here, there) = duplex(1000);
        let (queue, mut frames) = queue();
        let sent: Vec<Arc<[u8]>> = [60, 0, MAX_FRAME_BYTES, 1514]
            .iter()
            .map(|length| vec![7; *length].into())
            .collect();
        for frame in &sent[1..] {
            queue.add(frame.clone());
        }
        drop(queue);
        let mut taken = Vec::new();
        let taking = take(there, |frame| taken.push(Arc::from(&*frame)));
        let (ended, error) = tokio::join!(send(here, sent[0].clone(), &mut frames), taking);
        ended.unwrap();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        assert!(taken == sent);
    }

    #[tokio::test]
    async fn a_full_queue_drops_what_comes_and_then_takes_more() {
        let (queue, mut frames) = queue();
        for (length, expected) in [(60, QUEUED), (60_000, QUEUED_BYTES / 60_000 + 1)] {
            for _ in 0..2 * expected {
                queue.add(vec![0; length].into());
            }
            let taken = std::iter::from_fn(|| frames.try_next()).count();
            assert_eq!(taken, expected, "of {length} bytes");
            assert_eq!(queue.waiting.load(Ordering::Relaxed), 0);
        }
    }

    #[tokio::test]
    async fn what_is_no_frame_ends_the_stream() {
        let long = (MAX_FRAME_BYTES as u32 + 1).to_le_bytes();
        let short = [&9_u32.to_le_bytes()[..], &[0; 8]].concat();
        for (sent, kind) in [
            (&long[..], io::ErrorKind::InvalidData),
            (&short, io::ErrorKind::UnexpectedEof),
            (&[0; 3], io::ErrorKind::UnexpectedEof),
        ] {
            let error = take(sent, |_| panic!("it is no frame")).await;
            assert_eq!(error.kind(), kind);
        }
    }
}
