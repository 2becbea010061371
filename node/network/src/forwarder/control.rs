//! The protocol between the daemon and the forwarder's process, on a Unix socket.
//!
//! A message is its length (u32, little-endian), which carries the descriptors, and then JSON. Each request has one
//! response. The process outlives upgrades, so a new field must have a default.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use godwit_proto::id::Revision;
use godwit_system::signals::Signals;
use godwit_system::wait::{self, Watched};
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Files, Forwarder, Handover, LANES, Relay, Tunnel, TunnelStatus};
use crate::mesh::{PlacesUpdate, Router};

/// The name of the socket in the process's directory.
pub const SOCKET: &str = "control.sock";
const TIMEOUT: Duration = Duration::from_secs(5);
/// How often the process checks that its directory exists, and refreshes what the bridge and the VMs know.
const TICK: Duration = Duration::from_secs(2);
const MAX_MESSAGE_BYTES: usize = 128 << 20;
const ANCILLARY_BYTES: usize = rustix::cmsg_space!(ScmRights(2 * LANES + 1));

/// What the daemon has decided, besides places and tunnels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// The revision of the state that the places come from. The next daemon must not go back behind it.
    pub revision: Revision,
    /// Whether the process continues without a daemon.
    pub outlives_daemon: bool,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Start(Box<Handover>, Settings),
    Attach,
    Update(PlacesUpdate, Settings),
    Advertise(Option<Router>),
    Open(Tunnel),
    Close(u64),
    Status,
    Export,
}

/// A connection to a forwarder's process. After an error, it is of no further use.
pub struct Connection(UnixStream);

impl Connection {
    /// Takes a stream that is connected to [`SOCKET`].
    pub fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Self(stream))
    }

    /// The first request to a new process: see [`Forwarder::start`].
    pub fn start(
        &self,
        files: &Files,
        relay: &Relay,
        handover: Handover,
        settings: Settings,
    ) -> io::Result<()> {
        let descriptors = [files.descriptors(), vec![relay.0.as_fd()]].concat();
        self.send(&Request::Start(Box::new(handover), settings), &descriptors)?;
        self.receive::<()>().map(drop)
    }

    /// The first request to a process that an earlier daemon has started.
    pub fn attach(&self, relay: &Relay) -> io::Result<(Files, Settings)> {
        self.send(&Request::Attach, &[relay.0.as_fd()])?;
        let (settings, descriptors) = self.receive()?;
        Ok((Files::from_descriptors(descriptors)?, settings))
    }

    /// Tells where VMs are.
    pub fn update(&self, places: PlacesUpdate, settings: Settings) -> io::Result<()> {
        self.call(&Request::Update(places, settings))
    }

    /// See [`Mesh::advertise`](crate::mesh::Mesh::advertise).
    pub fn advertise(&self, router: Option<Router>) -> io::Result<()> {
        self.call(&Request::Advertise(router))
    }

    /// See [`Forwarder::open`].
    pub fn open(&self, tunnel: Tunnel) -> io::Result<()> {
        self.call(&Request::Open(tunnel))
    }

    /// See [`Forwarder::close`].
    pub fn close(&self, id: u64) -> io::Result<()> {
        self.call(&Request::Close(id))
    }

    /// See [`Forwarder::status`].
    pub fn status(&self) -> io::Result<Vec<TunnelStatus>> {
        self.call(&Request::Status)
    }

    /// See [`Forwarder::export`].
    pub fn export(&self) -> io::Result<Handover> {
        self.call(&Request::Export)
    }

    fn call<T: DeserializeOwned>(&self, request: &Request) -> io::Result<T> {
        self.send(request, &[])?;
        Ok(self.receive()?.0)
    }

    fn send(&self, message: &impl Serialize, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let json = serde_json::to_vec(message)?;
        let bytes = [&(json.len() as u32).to_le_bytes()[..], &json].concat();
        let mut space = [MaybeUninit::uninit(); ANCILLARY_BYTES];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(descriptors));
        let sent = retry_on_intr(|| {
            sendmsg(
                &self.0,
                &[IoSlice::new(&bytes)],
                &mut ancillary,
                SendFlags::NOSIGNAL,
            )
        })?;
        (&self.0).write_all(&bytes[sent..])
    }

    fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Vec<OwnedFd>)> {
        let (json, descriptors) = self.receive_bytes()?;
        Ok((serde_json::from_slice(&json)?, descriptors))
    }

    fn receive_bytes(&self) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
        let (mut length, mut space) = ([0; 4], [MaybeUninit::uninit(); ANCILLARY_BYTES]);
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let first = retry_on_intr(|| {
            recvmsg(
                &self.0,
                &mut [IoSliceMut::new(&mut length)],
                &mut ancillary,
                RecvFlags::CMSG_CLOEXEC,
            )
        })?;
        (&self.0).read_exact(&mut length[first.bytes..])?;
        let descriptors = ancillary.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors.collect()),
            _ => None,
        });
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_MESSAGE_BYTES {
            return Err(unexpected());
        }
        let (mut json, mut filled, began) = (vec![0; length], 0, Instant::now());
        while filled < length {
            match retry_on_intr(|| rustix::io::read(&self.0, &mut json[filled..]))? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                _ if began.elapsed() > TIMEOUT => return Err(io::ErrorKind::TimedOut.into()),
                count => filled += count,
            }
        }
        Ok((json, descriptors.unwrap_or_default()))
    }
}

/// Runs a forwarder until a signal arrives, `marker` is deleted, or the daemon exits and the process must not outlive it.
///
/// # Errors
/// No daemon starts the forwarder, or it has stopped.
pub fn serve(listener: &UnixListener, signals: &Signals, marker: &File) -> io::Result<()> {
    wait::ready(
        [Watched::readable(listener)],
        Some(Instant::now() + TIMEOUT),
    )?;
    let first = Connection::new(listener.accept()?.0)?;
    let (Request::Start(handover, mut settings), mut descriptors) = first.receive()? else {
        return Err(unexpected());
    };
    let relay = Relay(descriptors.pop().ok_or_else(unexpected)?);
    let mut forwarder = Forwarder::start(Files::from_descriptors(descriptors)?, relay, *handover)?;
    first.send(&(), &[])?;
    let (mut daemon, mut next_tick) = (Some(first), Instant::now());
    while daemon.is_some() || settings.outlives_daemon {
        let source = daemon
            .as_ref()
            .map_or(listener.as_fd(), |daemon| daemon.0.as_fd());
        let [is_called, is_signaled] = wait::ready(
            [Watched::readable(&source), Watched::readable(signals)],
            Some(next_tick),
        )?;
        if is_signaled || marker.metadata()?.nlink() == 0 {
            break;
        }
        if is_called {
            daemon = match daemon {
                Some(daemon) => respond(&daemon, &mut forwarder, &mut settings)?.then_some(daemon),
                None => listener
                    .accept()
                    .and_then(|(stream, _)| Connection::new(stream))
                    .ok(),
            };
        }
        if Instant::now() >= next_tick {
            forwarder.mesh.refresh();
            next_tick = Instant::now() + TICK;
        }
    }
    Ok(())
}

/// Responds to one request. Returns whether the daemon is still connected.
fn respond(
    daemon: &Connection,
    forwarder: &mut Forwarder,
    settings: &mut Settings,
) -> io::Result<bool> {
    let Ok((request, mut descriptors)) = daemon.receive() else {
        return Ok(false);
    };
    match request {
        Request::Start(..) => return Ok(false),
        Request::Attach => {
            forwarder.attach(Relay(descriptors.pop().ok_or_else(unexpected)?))?;
            return Ok(daemon
                .send(settings, &forwarder.files.descriptors())
                .is_ok());
        }
        Request::Status => return Ok(daemon.send(&forwarder.status()?, &[]).is_ok()),
        Request::Export => return Ok(daemon.send(&forwarder.export()?, &[]).is_ok()),
        Request::Update(places, new) => {
            forwarder
                .mesh
                .learn(forwarder.mesh.places().updated(places));
            *settings = new;
        }
        Request::Advertise(router) => forwarder.mesh.advertise(router),
        Request::Open(tunnel) => forwarder.open(tunnel)?,
        Request::Close(id) => forwarder.close(id)?,
    }
    Ok(daemon.send(&(), &[]).is_ok())
}

impl Files {
    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.queues
            .iter()
            .map(AsFd::as_fd)
            .chain(self.sockets.iter().map(AsFd::as_fd))
            .collect()
    }

    fn from_descriptors(mut descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        if descriptors.len() != 2 * LANES {
            return Err(unexpected());
        }
        Ok(Self {
            queues: descriptors.drain(..LANES).map(Into::into).collect(),
            sockets: descriptors.into_iter().map(Into::into).collect(),
        })
    }
}

fn unexpected() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "unexpected message between the daemon and the forwarder",
    )
}
