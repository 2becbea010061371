//! The server of a guest process: accepts a limited number of clients, and serves each in a thread
//! of its own, so that no client waits for another.

use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use super::guest_slot::GuestSlot;
use super::session;
use crate::locked;
use godwit_system::socket::Socket;
use godwit_system::wait::{self, Flag, Watched};

/// The most clients at a time; more are turned away.
pub const MAX_CLIENTS: usize = 16;
/// How long clients may take to receive the reason of the guest's end.
const FAREWELL: Duration = Duration::from_secs(2);

/// A thread that accepts clients. Dropping it disconnects them and removes the socket.
#[derive(Debug)]
pub struct Server {
    clients: Arc<Clients>,
    closing: Arc<Flag>,
    acceptor: Option<thread::JoinHandle<()>>,
}

impl Server {
    /// Serves `machine` to the clients of `socket`.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn start(socket: Socket, machine: Arc<GuestSlot>) -> io::Result<Self> {
        let clients = Arc::new(Clients::default());
        let closing = Arc::new(Flag::new()?);
        let acceptor = thread::Builder::new().name("accept".into()).spawn({
            let (clients, closing) = (clients.clone(), closing.clone());
            move || accept(&socket, &machine, &clients, &closing)
        })?;
        Ok(Self {
            clients,
            closing,
            acceptor: Some(acceptor),
        })
    }

    /// Whether there has been no client for at least `duration`.
    #[must_use]
    pub fn idle_for(&self, duration: Duration) -> bool {
        let state = locked(&self.clients.state);
        state.connected == 0 && state.since.elapsed() >= duration
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.closing.raise();
        if let Some(acceptor) = self.acceptor.take()
            && acceptor.join().is_err()
        {
            tracing::error!("the listener thread panicked");
        }
        // Sessions end by themselves after the guest. A client that does not read is not waited
        // for.
        let Clients { state, changed } = &*self.clients;
        drop(changed.wait_timeout_while(locked(state), FAREWELL, |state| state.connected > 0));
    }
}

#[derive(Debug, Default)]
struct Clients {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    connected: usize,
    /// When `connected` last changed.
    since: Instant,
}

impl Default for State {
    fn default() -> Self {
        Self {
            connected: 0,
            since: Instant::now(),
        }
    }
}

impl Clients {
    /// Takes a place for a client; `None` if all are taken.
    fn admit(self: &Arc<Self>) -> Option<Place> {
        let mut state = locked(&self.state);
        (state.connected < MAX_CLIENTS).then(|| {
            state.connected += 1;
            state.since = Instant::now();
            Place(self.clone())
        })
    }
}

/// One of the places for clients.
struct Place(Arc<Clients>);

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = locked(&self.0.state);
        state.connected -= 1;
        state.since = Instant::now();
        self.0.changed.notify_all();
    }
}

fn accept(socket: &Socket, machine: &Arc<GuestSlot>, clients: &Arc<Clients>, closing: &Flag) {
    loop {
        let watched = [
            Watched::readable(socket.listener()),
            Watched::readable(closing),
        ];
        match wait::ready(watched, None) {
            Ok([_, false]) => {}
            Ok([_, true]) => return,
            Err(error) => return tracing::error!(%error, "cannot accept any more clients"),
        }
        match socket.listener().accept() {
            Ok((stream, _)) => admit(stream, machine, clients),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => {
                // Most likely there are too many open files. The connection stays in the queue
                // meanwhile.
                tracing::warn!(%error, "cannot accept a client");
                let pause = Some(Instant::now() + Duration::from_millis(100));
                let _ = wait::ready([Watched::readable(closing)], pause);
            }
        }
    }
}

fn admit(stream: UnixStream, machine: &Arc<GuestSlot>, clients: &Arc<Clients>) {
    let Some(place) = clients.admit() else {
        return session::turn_away(stream, MAX_CLIENTS);
    };
    let machine = machine.clone();
    let spawned = thread::Builder::new().name("client".into()).spawn(move || {
        if let Err(error) = session::serve(stream, &machine) {
            tracing::info!(%error, "disconnected a client");
        }
        drop(place);
    });
    if let Err(error) = spawned {
        tracing::warn!(%error, "cannot start a client thread");
    }
}
