//! A console shared by any number of clients on Unix sockets.
//!
//! ```text
//! HubSink --> outbox (bounded) --> history, and per client: backlog (bounded) --> socket
//! InputPort <-- held <------------------------------------------------------------ socket
//! ```
//!
//! Writing output never blocks. Output first goes to the outbox; what does not fit there, or into
//! the backlog of a slow client, is dropped and counted. A new client first gets the last 64 KiB of
//! output. All clients can send input. While the port is full, the hub reads from no client.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::ops::ControlFlow;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use crate::devices::virtio::worker::{Handler, Poller, Source, Worker};

use super::{InputPort, Sink};

/// Size of the outbox, which holds output for the hub's thread, bytes.
const OUTBOX: usize = 64 << 10;
/// Output that is kept for new clients, bytes.
const HISTORY: usize = 64 << 10;
/// Size of a client's backlog, bytes.
const BACKLOG: usize = 256 << 10;
/// Most clients at a time; others are disconnected.
const MAX_CLIENTS: usize = 16;
/// Input that is read at a time, bytes.
const CHUNK: usize = 256;
/// How long the hub waits for the rest of a line. A serial port writes single bytes, and each would wake the hub.
const LINE_WAIT: Duration = Duration::from_millis(2);
/// The output that ends this wait even without a newline, bytes.
const LINE_BYTES: usize = 256;
/// The output that wakes a hub without clients, bytes. Less stays in the outbox until a client connects.
const UNWATCHED_BYTES: usize = 1 << 10;

const WAKE: u64 = 0;
const LISTENER: u64 = 1;
const SPACE: u64 = 2;
/// Tokens from here on are for clients. Each has two, for reading and for writing.
const FIRST_CLIENT: u64 = 16;

/// The state that the sink, the hub's owner and its thread share.
struct Outbox {
    waiting: Mutex<Waiting>,
    wake: EventFd,
    line_complete: Condvar,
    lost: AtomicU64,
}

#[derive(Default)]
struct Waiting {
    output: VecDeque<u8>,
    clients: Vec<UnixStream>,
    /// Whether `output` has a newline or [`LINE_BYTES`].
    has_line: bool,
    /// Whether the hub had no client when it last emptied the outbox.
    is_unwatched: bool,
}

impl Outbox {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_for_line(&self) {
        let is_partial = |waiting: &mut Waiting| !waiting.has_line;
        drop(
            self.line_complete
                .wait_timeout_while(self.waiting(), LINE_WAIT, is_partial),
        );
    }

    fn wake(&self) {
        // A write fails only when the counter is full, and then the thread is awake already.
        let _ = self.wake.write(1);
    }
}

/// The output side: every client gets the bytes that are written here.
#[derive(Clone)]
pub struct HubSink(Arc<Outbox>);

impl HubSink {
    /// A sink without clients; [`Hub::spawn`] connects it to some. Until then it keeps up to 64 KiB.
    ///
    /// # Errors
    /// The kernel's error when no eventfd can be created.
    pub fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(Outbox {
            waiting: Mutex::default(),
            wake: EventFd::new(EFD_NONBLOCK)?,
            line_complete: Condvar::new(),
            lost: AtomicU64::new(0),
        })))
    }

    /// The number of bytes that were dropped, counted once for each client that missed them.
    pub fn lost(&self) -> u64 {
        self.0.lost.load(Ordering::Relaxed)
    }
}

impl Sink for HubSink {
    fn write(&mut self, bytes: &[u8]) {
        let mut waiting = self.0.waiting();
        let before = waiting.output.len();
        let lost = append(&mut waiting.output, bytes, OUTBOX);
        let completes_line =
            !waiting.has_line && (waiting.output.len() >= LINE_BYTES || bytes.contains(&b'\n'));
        waiting.has_line |= completes_line;
        let threshold = if waiting.is_unwatched {
            UNWATCHED_BYTES
        } else {
            1
        };
        let wakes = before < threshold && waiting.output.len() >= threshold;
        drop(waiting);
        if completes_line {
            self.0.line_complete.notify_one();
        }
        self.0.lost.fetch_add(lost, Ordering::Relaxed);
        if wakes {
            self.0.wake();
        }
    }
}

/// Appends as many bytes as fit below `limit`, and returns how many did not fit.
fn append(queue: &mut VecDeque<u8>, bytes: &[u8], limit: usize) -> u64 {
    let fits = (limit - queue.len()).min(bytes.len());
    queue.extend(&bytes[..fits]);
    (bytes.len() - fits) as u64
}

/// The thread that serves the clients. Dropping it disconnects them.
pub struct Hub {
    outbox: Arc<Outbox>,
    _worker: Worker<Clients>,
}

impl Hub {
    /// Serves the clients of `listener`, if there is one. They get the output of `sink`, and their
    /// input goes to `port`; without a port it is dropped.
    ///
    /// # Errors
    /// The kernel's error when no thread or file descriptor can be created.
    pub fn spawn(
        sink: &HubSink,
        listener: Option<UnixListener>,
        port: Option<Arc<dyn InputPort>>,
    ) -> io::Result<Self> {
        if let Some(listener) = &listener {
            listener.set_nonblocking(true)?;
        }
        let space = match &port {
            Some(port) => Some(port.space().try_clone()?),
            None => None,
        };
        let clients = Clients {
            outbox: sink.0.clone(),
            listener,
            port,
            space,
            clients: Vec::new(),
            next: FIRST_CLIENT,
            history: VecDeque::new(),
            held: Vec::with_capacity(CHUNK),
        };
        Ok(Self {
            outbox: sink.0.clone(),
            _worker: Worker::spawn("console-hub", clients)?,
        })
    }

    /// Adds a client that is connected already.
    pub fn attach(&self, client: UnixStream) {
        let mut waiting = self.outbox.waiting();
        if waiting.clients.len() < MAX_CLIENTS {
            waiting.clients.push(client);
        }
        drop(waiting);
        self.outbox.wake();
    }
}

struct Client {
    /// Its token for reading; the next one is for writing.
    token: u64,
    reader: UnixStream,
    /// A duplicate of the socket's descriptor. The hub waits for it only while there is a backlog.
    writer: UnixStream,
    backlog: VecDeque<u8>,
    /// Whether the hub waits for the writer.
    stuck: bool,
}

impl Client {
    fn new(token: u64, stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self {
            token,
            writer: stream.try_clone()?,
            reader: stream,
            backlog: VecDeque::new(),
            stuck: false,
        })
    }

    /// Writes the backlog until it is empty or the socket is full.
    fn flush(&mut self, poller: &mut Poller) -> io::Result<()> {
        while !self.backlog.is_empty() {
            let (front, _) = self.backlog.as_slices();
            match self.writer.write(front) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => drop(self.backlog.drain(..written)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        let token = self.token + 1;
        match (self.backlog.is_empty(), self.stuck) {
            (false, false) => poller.add(Source::writable(&self.writer, token))?,
            (true, true) => poller.remove(token),
            _ => {}
        }
        self.stuck = !self.backlog.is_empty();
        Ok(())
    }
}

struct Clients {
    outbox: Arc<Outbox>,
    listener: Option<UnixListener>,
    port: Option<Arc<dyn InputPort>>,
    space: Option<EventFd>,
    clients: Vec<Client>,
    next: u64,
    history: VecDeque<u8>,
    /// Input that the port has not accepted; meanwhile no client is read.
    held: Vec<u8>,
}

impl Clients {
    /// Distributes the output in the outbox, and admits the clients that were attached. Returns whether the output was
    /// only part of a line.
    fn take_outbox(&mut self, poller: &mut Poller) -> bool {
        let mut waiting = self.outbox.waiting();
        let Waiting {
            output,
            clients,
            has_line,
            ..
        } = std::mem::take(&mut *waiting);
        waiting.is_unwatched = self.clients.is_empty() && clients.is_empty();
        drop(waiting);
        let (front, back) = output.as_slices();
        for bytes in [front, back] {
            for client in &mut self.clients {
                let lost = append(&mut client.backlog, bytes, BACKLOG);
                self.outbox.lost.fetch_add(lost, Ordering::Relaxed);
            }
            self.history.extend(bytes);
        }
        let excess = self.history.len().saturating_sub(HISTORY);
        self.history.drain(..excess);
        self.each_client(Client::flush, poller);
        for client in clients {
            self.admit(client, poller);
        }
        !output.is_empty() && !has_line
    }

    fn admit(&mut self, stream: UnixStream, poller: &mut Poller) {
        if self.clients.len() >= MAX_CLIENTS {
            return;
        }
        let token = self.next;
        self.next += 2;
        let admitted = Client::new(token, stream).and_then(|mut client| {
            client.backlog.extend(&self.history);
            poller.add(Source::readable(&client.reader, token))?;
            self.clients.push(client);
            Ok(())
        });
        match admitted {
            Ok(()) if !self.held.is_empty() => self.on_client(token, |_, p| p.pause(token), poller),
            Ok(()) => {}
            Err(error) => return tracing::warn!(%error, "cannot serve a console client"),
        }
        self.on_client(token, Client::flush, poller);
    }

    /// Calls a function for one client, and removes the client if that fails.
    fn on_client(
        &mut self,
        token: u64,
        action: impl FnOnce(&mut Client, &mut Poller) -> io::Result<()>,
        poller: &mut Poller,
    ) {
        let Some(at) = self.clients.iter().position(|c| c.token == token) else {
            return;
        };
        if let Err(error) = action(&mut self.clients[at], poller) {
            tracing::debug!(%error, "console client left");
            poller.remove(token);
            poller.remove(token + 1);
            self.clients.swap_remove(at);
        }
    }

    fn each_client(
        &mut self,
        action: impl Fn(&mut Client, &mut Poller) -> io::Result<()>,
        poller: &mut Poller,
    ) {
        let tokens: Vec<u64> = self.clients.iter().map(|c| c.token).collect();
        for token in tokens {
            self.on_client(token, &action, poller);
        }
    }

    fn accept(&mut self, poller: &mut Poller) {
        // The loop is bounded. If connections remain, the edge of the next one reports them again.
        for _ in 0..MAX_CLIENTS {
            match self.listener.as_ref().map(UnixListener::accept) {
                Some(Ok((stream, _))) => self.admit(stream, poller),
                Some(Err(error)) if error.kind() != ErrorKind::WouldBlock => {
                    tracing::warn!(%error, "cannot accept a console client");
                    return;
                }
                _ => return,
            }
        }
        poller.again(LISTENER);
    }

    /// Reads a chunk from a client and offers it to the port.
    fn read(&mut self, token: u64, poller: &mut Poller) {
        let mut chunk = [0; CHUNK];
        let mut read = 0;
        self.on_client(
            token,
            |client, _| match client.reader.read(&mut chunk) {
                Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
                Ok(count) => {
                    read = count;
                    Ok(())
                }
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
                {
                    Ok(())
                }
                Err(error) => Err(error),
            },
            poller,
        );
        self.held.extend_from_slice(&chunk[..read]);
        if !self.deliver() {
            self.each_client(|client, poller| poller.pause(client.token), poller);
        }
    }

    /// Offers the held input to the port; returns true when it accepted everything.
    fn deliver(&mut self) -> bool {
        let taken = match &self.port {
            Some(port) => port.offer(&self.held),
            None => self.held.len(),
        };
        self.held.drain(..taken);
        self.held.is_empty()
    }
}

impl Handler for Clients {
    fn sources(&self) -> Vec<Source> {
        let mut sources = vec![Source::kick(&self.outbox.wake, WAKE)];
        if let Some(listener) = &self.listener {
            sources.push(Source::readable_edge(listener, LISTENER));
        }
        if let Some(space) = &self.space {
            sources.push(Source::kick(space, SPACE));
        }
        sources
    }

    fn handle(&mut self, token: u64, poller: &mut Poller) -> ControlFlow<()> {
        match token {
            WAKE => {
                // The first bytes never wait, so a keystroke is echoed immediately. Nor does input that is held.
                if self.take_outbox(poller) && self.held.is_empty() {
                    self.outbox.wait_for_line();
                    self.take_outbox(poller);
                }
            }
            LISTENER => {
                self.accept(poller);
                // The first client gets what has stayed in the outbox.
                self.take_outbox(poller);
            }
            SPACE => {
                if !self.held.is_empty() && self.deliver() {
                    self.each_client(|client, poller| poller.unpause(client.token), poller);
                }
            }
            // Another client's chunk is held already; this client stays readable and is read later.
            _ if token.is_multiple_of(2) && !self.held.is_empty() => {}
            _ if token.is_multiple_of(2) => self.read(token, poller),
            _ => self.on_client(token - 1, Client::flush, poller),
        }
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::serial::test_port as port;
    use std::time::Instant;

    const PATIENCE: Duration = Duration::from_secs(20);

    fn client(hub: &Hub) -> UnixStream {
        let (near, far) = UnixStream::pair().unwrap();
        far.set_read_timeout(Some(PATIENCE)).unwrap();
        hub.attach(near);
        far
    }

    /// Whether the hub closes the connection before it sends anything more.
    fn is_over(mut client: UnixStream) -> bool {
        match client.read_exact(&mut [0]) {
            Ok(()) => false,
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => true,
            Err(error) => panic!("{error}"),
        }
    }

    fn expect(client: &mut UnixStream, bytes: &[u8]) {
        let mut got = vec![0; bytes.len()];
        client.read_exact(&mut got).unwrap();
        assert_eq!(got, bytes);
    }

    #[test]
    fn output_that_woke_nobody_reaches_the_first_client() {
        for is_attached in [false, true] {
            let mut sink = HubSink::new().unwrap();
            sink.0.waiting().is_unwatched = true;
            sink.write(b"early\n");
            assert!(sink.0.wake.read().is_err());
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("console");
            let hub = Hub::spawn(&sink, Some(UnixListener::bind(&path).unwrap()), None).unwrap();
            let mut first = if is_attached {
                client(&hub)
            } else {
                UnixStream::connect(&path).unwrap()
            };
            first.set_read_timeout(Some(PATIENCE)).unwrap();
            expect(&mut first, b"early\n");
            sink.write(b"$");
            expect(&mut first, b"$");
        }
    }

    #[test]
    fn every_client_gets_the_output_and_a_new_one_what_was_before_it() {
        let mut sink = HubSink::new().unwrap();
        sink.write(b"early ");
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("console");
        let listener = UnixListener::bind(&path).unwrap();
        let hub = Hub::spawn(&sink, Some(listener), None).unwrap();
        let mut first = UnixStream::connect(&path).unwrap();
        first.set_read_timeout(Some(PATIENCE)).unwrap();
        expect(&mut first, b"early ");
        let mut second = client(&hub);
        expect(&mut second, b"early ");
        sink.write(b"both");
        expect(&mut first, b"both");
        expect(&mut second, b"both");
        drop(first);
        for n in 0..100u8 {
            sink.write(&[n]);
            expect(&mut second, &[n]);
        }
        assert_eq!(sink.lost(), 0);
        drop(hub);
        assert!(is_over(second), "the hub hangs up");
    }

    #[test]
    fn a_client_that_does_not_read_loses_output_and_stalls_nobody() {
        let mut sink = HubSink::new().unwrap();
        let hub = Hub::spawn(&sink, None, None).unwrap();
        let mut slow = client(&hub);
        let mut good = client(&hub);
        let line = [b'x'; 1024];
        let start = Instant::now();
        // Far more than a socket and a backlog can hold, at the speed of the client that reads.
        for _ in 0..2048 {
            sink.write(&line);
            expect(&mut good, &line);
            assert!(start.elapsed() < PATIENCE);
        }
        assert!(sink.lost() > 0);
        let mut rest = vec![0; BACKLOG];
        slow.read_exact(&mut rest).unwrap();
        assert!(rest.iter().all(|b| *b == b'x'));
    }

    #[test]
    fn input_of_clients_reaches_a_full_port_in_order() {
        let (serial, pio, ..) = port();
        let sink = HubSink::new().unwrap();
        let hub = Hub::spawn(&sink, None, Some(serial.clone())).unwrap();
        let mut typist = client(&hub);
        let sent: Vec<u8> = (0..3000u32).map(|n| (n % 251) as u8).collect();
        typist.write_all(&sent).unwrap();
        let mut got = Vec::new();
        let start = Instant::now();
        while got.len() < sent.len() {
            assert!(start.elapsed() < PATIENCE, "only {} bytes came", got.len());
            let mut status = [0];
            pio.read(0x3fd, &mut status);
            if status[0] & 1 == 0 {
                std::thread::yield_now();
                continue;
            }
            let mut byte = [0];
            pio.read(0x3f8, &mut byte);
            got.push(byte[0]);
        }
        assert_eq!(got, sent);
    }

    #[test]
    fn output_without_a_hub_is_bounded() {
        let mut sink = HubSink::new().unwrap();
        sink.write(&vec![0; OUTBOX + 5]);
        assert_eq!(sink.lost(), 5);
    }

    #[test]
    fn too_many_clients_are_turned_away() {
        let mut sink = HubSink::new().unwrap();
        sink.write(b"!");
        let hub = Hub::spawn(&sink, None, None).unwrap();
        let mut admitted: Vec<UnixStream> = (0..MAX_CLIENTS)
            .map(|_| {
                let mut one = client(&hub);
                expect(&mut one, b"!");
                one
            })
            .collect();
        assert!(is_over(client(&hub)));
        admitted.pop();
        let start = Instant::now();
        // The hub notices only after a moment that a client has left.
        loop {
            if !is_over(client(&hub)) {
                break;
            }
            assert!(start.elapsed() < PATIENCE);
        }
    }
}
