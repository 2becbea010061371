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
//!
//! The client of a session gets [`ConsoleEvent`]s instead of raw output, so that it can continue in another process.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::ops::ControlFlow;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use godwit_proto::process::ConsoleEvent;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use crate::devices::virtio::worker::{Handler, Poller, Source, Worker};

use super::input::is_transient;
use super::{InputPort, Sink};

/// Size of the outbox, which holds output for the hub's thread, bytes.
const OUTBOX: usize = ConsoleEvent::MAX_BYTES;
/// Output that is kept for new clients, bytes.
const HISTORY: usize = ConsoleEvent::MAX_BYTES;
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
    clients: Vec<(UnixStream, Option<Session>)>,
    /// Whether the sessions are to end, because the VM has left.
    hands_over: bool,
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
    /// Each connected session has a clone.
    sessions: Arc<()>,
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
        let space = port.as_ref().map(|port| port.space().try_clone());
        let space = space.transpose()?;
        let clients = Clients {
            outbox: sink.0.clone(),
            listener,
            port,
            space,
            clients: Vec::new(),
            next: FIRST_CLIENT,
            history: VecDeque::new(),
            held: Vec::with_capacity(CHUNK),
            held_by: 0,
            output_bytes: 0,
            disconnected: VecDeque::new(),
        };
        Ok(Self {
            outbox: sink.0.clone(),
            sessions: Arc::default(),
            _worker: Worker::spawn("console-hub", clients)?,
        })
    }

    /// Adds a client that is connected already.
    pub fn attach(&self, client: UnixStream) {
        self.add(client, None);
    }

    /// Adds the client of the session `id`, in place of an earlier one.
    pub fn attach_session(&self, client: UnixStream, id: u64) {
        let session = Session {
            id,
            accepted: 0,
            reported: 0,
            _connected: self.sessions.clone(),
        };
        self.add(client, Some(session));
    }

    /// Ends all sessions after the remaining output, without waiting for that. The port must be paused.
    pub fn hand_over(&self) {
        if self.has_sessions() {
            self.outbox.waiting().hands_over = true;
            self.outbox.wake();
        }
    }

    /// Whether any session is connected.
    pub fn has_sessions(&self) -> bool {
        Arc::strong_count(&self.sessions) > 1
    }

    fn add(&self, client: UnixStream, session: Option<Session>) {
        let mut waiting = self.outbox.waiting();
        if waiting.clients.len() < MAX_CLIENTS {
            waiting.clients.push((client, session));
        }
        drop(waiting);
        self.outbox.wake();
    }
}

struct Session {
    id: u64,
    /// The bytes of input that the port has accepted, and how many of them the client has been told of.
    accepted: u64,
    reported: u64,
    _connected: Arc<()>,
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
    session: Option<Session>,
    /// Whether the client is disconnected once its backlog is written.
    is_closing: bool,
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
            session: None,
            is_closing: false,
        })
    }

    /// Queues output, and returns how many bytes did not fit.
    fn queue(&mut self, offset: u64, bytes: &[u8]) -> u64 {
        if self.session.is_none() {
            return append(&mut self.backlog, bytes, BACKLOG);
        }
        if self.backlog.len() >= BACKLOG {
            return bytes.len() as u64;
        }
        if !bytes.is_empty() && !self.is_closing {
            self.backlog
                .extend(ConsoleEvent::Output(offset, bytes).encode());
        }
        0
    }

    fn report_input(&mut self) {
        if let Some(session) = self.session.as_mut().filter(|s| s.reported != s.accepted) {
            session.reported = session.accepted;
            self.backlog
                .extend(ConsoleEvent::Accepted(session.accepted).encode());
        }
    }

    fn hand_over(&mut self, poller: &mut Poller) -> io::Result<()> {
        if self.session.is_some() && !self.is_closing {
            self.report_input();
            self.backlog.extend(ConsoleEvent::HandedOver(&[]).encode());
            self.is_closing = true;
            poller.pause(self.token)?;
        }
        self.flush(poller)
    }

    fn resume_input(&mut self, poller: &mut Poller) -> io::Result<()> {
        match self.is_closing {
            true => Ok(()),
            false => poller.unpause(self.token),
        }
    }

    /// Writes the backlog until it is empty or the socket is full.
    fn flush(&mut self, poller: &mut Poller) -> io::Result<()> {
        loop {
            if self.backlog.len() < BACKLOG {
                self.report_input();
            }
            match (self.backlog.is_empty(), self.is_closing) {
                (true, true) => return Err(ErrorKind::ConnectionAborted.into()),
                (true, false) => break,
                (false, _) => {}
            }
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
    /// The token of the client that sent it.
    held_by: u64,
    /// The length of all output so far.
    output_bytes: u64,
    /// The IDs and the accepted input of the last sessions that were disconnected.
    disconnected: VecDeque<(u64, u64)>,
}

impl Clients {
    /// Distributes the output in the outbox, and admits the clients that were attached. Returns whether the output was
    /// only part of a line.
    fn take_outbox(&mut self, poller: &mut Poller) -> bool {
        let mut waiting = self.outbox.waiting();
        let taken = std::mem::take(&mut *waiting);
        waiting.is_unwatched = self.clients.is_empty() && taken.clients.is_empty();
        drop(waiting);
        let (front, back) = taken.output.as_slices();
        for bytes in [front, back] {
            for client in &mut self.clients {
                let lost = client.queue(self.output_bytes, bytes);
                self.outbox.lost.fetch_add(lost, Ordering::Relaxed);
            }
            self.history.extend(bytes);
            self.output_bytes += bytes.len() as u64;
        }
        let excess = self.history.len().saturating_sub(HISTORY);
        self.history.drain(..excess);
        self.each_client(Client::flush, poller);
        for (client, session) in taken.clients {
            self.admit(client, session, poller);
        }
        if taken.hands_over {
            self.discard_session_input(poller);
            self.each_client(Client::hand_over, poller);
        }
        !taken.output.is_empty() && !taken.has_line
    }

    fn client(&self, token: u64) -> Option<&Client> {
        self.clients.iter().find(|client| client.token == token)
    }

    /// Drops held input if it is a session's, whose client sends again what was not accepted.
    fn discard_session_input(&mut self, poller: &mut Poller) {
        let sender = self.client(self.held_by);
        if sender.is_some_and(|client| client.session.is_some()) {
            self.held.clear();
            poller.again(SPACE);
        }
    }

    /// Continues `session` where its earlier connection ended, if it had one. Returns its first event.
    fn resume(&mut self, session: &mut Session, poller: &mut Poller) -> ConsoleEvent<'static> {
        let id = session.id;
        let evict = |client: &mut Client, _: &mut Poller| match &client.session {
            Some(earlier) if earlier.id == id => Err(ErrorKind::ConnectionAborted.into()),
            _ => Ok(()),
        };
        self.each_client(evict, poller);
        let Some(&(_, accepted)) = self.disconnected.iter().find(|(of, _)| *of == id) else {
            return ConsoleEvent::Started;
        };
        (session.accepted, session.reported) = (accepted, accepted);
        ConsoleEvent::Accepted(accepted)
    }

    fn admit(&mut self, stream: UnixStream, mut session: Option<Session>, poller: &mut Poller) {
        let first = session
            .as_mut()
            .map(|session| self.resume(session, poller).encode());
        if self.clients.len() >= MAX_CLIENTS {
            return;
        }
        let token = self.next;
        self.next += 2;
        let admitted = Client::new(token, stream).and_then(|mut client| {
            client.session = session;
            client.backlog.extend(first.unwrap_or_default());
            let offset = self.output_bytes - self.history.len() as u64;
            client.queue(offset, self.history.make_contiguous());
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
            if token == self.held_by {
                self.discard_session_input(poller);
            }
            if let Some(session) = self.clients.swap_remove(at).session {
                self.disconnected.push_front((session.id, session.accepted));
                self.disconnected.truncate(4 * MAX_CLIENTS);
            }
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
                Some(Ok((stream, _))) => self.admit(stream, None, poller),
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
        if self.client(token).is_some_and(|client| client.is_closing) {
            return;
        }
        let mut chunk = [0; CHUNK];
        let mut read = 0;
        let read_chunk = |client: &mut Client, _: &mut Poller| {
            match client.reader.read(&mut chunk) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(count) => read = count,
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
            Ok(())
        };
        self.on_client(token, read_chunk, poller);
        self.held.extend_from_slice(&chunk[..read]);
        self.held_by = token;
        if !self.deliver(poller) {
            self.each_client(|client, poller| poller.pause(client.token), poller);
        }
    }

    /// Offers the held input to the port; returns true when it accepted everything.
    fn deliver(&mut self, poller: &mut Poller) -> bool {
        let taken = match &self.port {
            Some(port) => port.offer(&self.held),
            None => self.held.len(),
        };
        self.held.drain(..taken);
        let count = |client: &mut Client, poller: &mut Poller| {
            if let Some(session) = &mut client.session {
                session.accepted += taken as u64;
            }
            client.flush(poller)
        };
        self.on_client(self.held_by, count, poller);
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
                if self.held.is_empty() || self.deliver(poller) {
                    self.each_client(Client::resume_input, poller);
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
mod tests;
