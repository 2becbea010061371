//! The writer's end of a connection to a replica.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use bytes::{BufMut, BytesMut};
use godwit_migration::transport::{Fingerprint, Identity, pinned};
use godwit_proto::cluster::ReplicaServer;
use quinn::{RecvStream, SendStream};
use tokio::runtime::{Builder, Handle};
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::locked;
use crate::rules::{HEARTBEAT_INTERVAL, LinkEvent, PROBE, Request, Response, Weight};
use crate::silence::until_silent;
use crate::watched::Watch;
use crate::wire::{Frame, tuning};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Smaller payloads are copied into one buffer, and larger ones are passed to QUIC as they are.
const BATCH_BYTES: usize = 64 << 10;
/// After this many writes in a row, a batch that is not full waits for more. A message for each takes more CPU time than the write.
const BURST_WRITES: u32 = 4;
/// How long it waits, unless another kind of request follows. Nothing waits for the replica to receive a write.
const BATCH_DELAY: Duration = Duration::from_millis(1);
/// Repairs are compressed while a byte waits longer than this for the link, which is about 2 Gb/s.
const SLOW_NANOS_PER_BYTE: u128 = 4;
/// The amount of repairs over which that is measured; larger than QUIC's window.
const SAMPLE_BYTES: u128 = 6 << 20;

/// The thread and the certificate that all connections of this process use. A VM without replicas needs neither.
pub(crate) struct Network {
    pub(crate) runtime: Handle,
    pub(crate) identity: Identity,
}

impl Network {
    pub(crate) fn get() -> io::Result<&'static Self> {
        static NETWORK: OnceLock<Network> = OnceLock::new();
        static STARTING: Mutex<()> = Mutex::new(());
        let _starting = locked(&STARTING);
        if let Some(network) = NETWORK.get() {
            return Ok(network);
        }
        let runtime = Builder::new_current_thread()
            .enable_all()
            .thread_name("mirror-sync")
            .build()?;
        let network = Self {
            runtime: runtime.handle().clone(),
            identity: Identity::generate().map_err(io::Error::other)?,
        };
        std::thread::Builder::new()
            .name("mirror-net".into())
            .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        Ok(NETWORK.get_or_init(|| network))
    }

    pub(crate) const fn certificate(&self) -> [u8; 32] {
        *self.identity.fingerprint().as_bytes()
    }
}

type Report = Arc<dyn Fn(LinkEvent) + Send + Sync>;

/// A connection. Dropping it closes the connection.
pub(crate) struct Link {
    /// The writer limits what is in it.
    queue: Queue,
    task: JoinHandle<()>,
    is_needed: Arc<AtomicBool>,
}

enum Item {
    Request(Request),
    Probe,
}

#[derive(Clone)]
struct Queue {
    items: UnboundedSender<Item>,
    /// Ends the wait of a batch.
    urgent: Arc<Notify>,
}

impl Queue {
    fn push(&self, item: Item) {
        let is_urgent = !matches!(item, Item::Request(Request::Change(_)));
        // If the task has ended, it has reported why.
        let _ = self.items.send(item);
        if is_urgent {
            self.urgent.notify_one();
        }
    }
}

/// Tests the disk at the other end of a connection, without the writer.
pub(crate) struct Prober(Queue);

impl Prober {
    /// Makes the replica store its flush record again and sync. It responds with the ticket [`PROBE`].
    pub(crate) fn probe(&self) {
        self.0.push(Item::Probe);
    }
}

impl Link {
    /// Connects to `server` for the writer with `term`, whose calls to the primary are in `watch`. `report` must not block.
    pub(crate) fn open(
        network: &'static Network,
        server: ReplicaServer,
        term: u64,
        watch: Arc<Watch>,
        report: Report,
    ) -> Self {
        let ((items, requests), urgent) = (unbounded_channel(), Arc::<Notify>::default());
        let requests = (requests, urgent.clone());
        let queue = Queue { items, urgent };
        let is_needed = Arc::<AtomicBool>::default();
        let flag = is_needed.clone();
        // The writer cannot set the flag while it is stuck.
        let needed = move || flag.load(Ordering::Relaxed) || watch.is_stalled();
        let task = network.runtime.spawn(async move {
            if let Err(error) = run(network, &server, term, requests, &report, needed).await {
                report(LinkEvent::Broken(format!(
                    "no connection to UDP address {}: {error}",
                    server.address
                )));
            }
        });
        Self {
            queue,
            task,
            is_needed,
        }
    }

    /// Sets whether the connection must outlast a silence.
    pub(crate) fn set_needed(&self, is_needed: bool) {
        self.is_needed.store(is_needed, Ordering::Relaxed);
    }

    pub(crate) fn send(&self, request: Request) {
        self.queue.push(Item::Request(request));
    }

    pub(crate) fn prober(&self) -> Prober {
        Prober(self.queue.clone())
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.task.is_finished()
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(
    network: &Network,
    server: &ReplicaServer,
    term: u64,
    requests: (UnboundedReceiver<Item>, Arc<Notify>),
    report: &Report,
    is_needed: impl Fn() -> bool,
) -> io::Result<()> {
    let address = server.address.parse().map_err(io::Error::other)?;
    let (certificate, tuning) = (Fingerprint::from_bytes(server.certificate), tuning());
    let connecting = pinned::connect(address, certificate, &network.identity, &tuning);
    let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "timed out");
    let connection = timeout(CONNECT_TIMEOUT, connecting)
        .await
        .map_err(|_| timed_out())??;
    let (mut sending, receiving) = connection.open_bi().await?;
    sending.write_chunk(Frame::open(term).to_bytes()).await?;
    // The first response, and a failure.
    let expected = AtomicU64::new(2);
    tokio::select! {
        biased;
        result = receive(receiving, &expected, report) => result,
        result = send(sending, requests, &expected, report) => result,
        () = until_silent(&connection, is_needed) => Err(timed_out()),
    }
}

/// Accepts only the `expected` number of responses, and few heartbeats, because they queue up while the writer waits for its disk.
async fn receive(mut stream: RecvStream, expected: &AtomicU64, report: &Report) -> io::Result<()> {
    let (mut buffer, mut heartbeat_at) = (BytesMut::new(), Instant::now());
    loop {
        let response = Frame::read(&mut stream, &mut buffer).await?.try_into()?;
        if matches!(response, Response::Working(_)) {
            if Instant::now() < heartbeat_at {
                continue;
            }
            heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL / 2;
        } else if expected.fetch_sub(1, Ordering::Relaxed) == 0 {
            return Err(io::Error::other("it sent too many responses"));
        }
        report(LinkEvent::Received(response));
    }
}

async fn send(
    mut stream: SendStream,
    (mut requests, urgent): (UnboundedReceiver<Item>, Arc<Notify>),
    expected: &AtomicU64,
    report: &Report,
) -> io::Result<()> {
    let (mut batch, mut weight) = (BytesMut::new(), Weight::default());
    let (mut is_slow, mut waited, mut sampled) = (false, Duration::ZERO, 0);
    let (mut record, mut writes) = (None, 0_u32);
    while let Some(item) = requests.recv().await {
        let request = match item {
            Item::Request(request) => {
                weight.add(&request);
                request
            }
            // A sync alone would succeed on a disk that accepts no writes.
            Item::Probe => {
                let again = record.clone().map(Request::Flushes);
                batch.extend(again.map(|again| Frame::from(again).to_bytes()));
                Request::Flush(PROBE)
            }
        };
        if let Request::Flushes(latest) = &request {
            record = Some(latest.clone());
        }
        if request.has_response() {
            expected.fetch_add(1, Ordering::Relaxed);
        }
        writes = match request {
            Request::Change(_) => writes.saturating_add(1),
            _ => 0,
        };
        let mut frame = Frame::from(request);
        if is_slow {
            frame.compress();
        }
        frame.put_header(&mut batch);
        if frame.payload.len() < BATCH_BYTES {
            batch.put(&mut frame.payload);
            if batch.len() < BATCH_BYTES && requests.is_empty() && writes >= BURST_WRITES {
                let _ = timeout(BATCH_DELAY, urgent.notified()).await;
            }
            if batch.len() < BATCH_BYTES && !requests.is_empty() {
                continue;
            }
        }
        let began = Instant::now();
        sampled += (batch.len() + frame.payload.len()) as u128;
        stream.write_chunk(batch.split().freeze()).await?;
        if !frame.payload.is_empty() {
            stream.write_chunk(frame.payload).await?;
        }
        report(LinkEvent::Sent(std::mem::take(&mut weight)));
        waited += began.elapsed();
        if sampled >= SAMPLE_BYTES {
            (is_slow, waited, sampled) = (
                waited.as_nanos() > SLOW_NANOS_PER_BYTE * sampled,
                Duration::ZERO,
                0,
            );
        }
    }
    Ok(())
}
