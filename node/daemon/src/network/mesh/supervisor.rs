//! Keeps one forwarder running while the node has the NAT network. Everything here blocks.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_guest::guest_process::spawn::GuestProgram;
use godwit_migration::transport::enlarge_buffers;
use godwit_network::BRIDGE;
use godwit_network::forwarder::control::{Connection, Settings};
use godwit_network::forwarder::{Files, Handover, LANES, Relay, Tunnel};
use godwit_network::mesh::{Places, Router};
use godwit_network::tap_filter::allow_any_mtu;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Revision;
use godwit_vmm::devices::virtio::net::{make_port_queues, mtu_of, replug_tap};

use super::process::Process;
use super::{Links, PORT};

const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// The pause after a failed handover.
const HANDOVER_RETRY: Duration = Duration::from_secs(60);

pub(super) struct Supervisor {
    dir: PathBuf,
    program: GuestProgram,
    address: IpAddr,
    links: Arc<Links>,
    is_wanted: bool,
    process: Option<Process>,
    /// The daemon holds them too, so the tap and the ports survive a crash of either process.
    files: Option<Files>,
    places: Arc<Places>,
    settings: Settings,
    router: Option<Router>,
    /// When to replace a process of another version.
    handover_at: Option<Instant>,
    /// The lasting failure that is in the log already.
    failure: Option<String>,
}

impl Supervisor {
    pub(super) fn new(
        dir: PathBuf,
        program: GuestProgram,
        address: IpAddr,
        links: Arc<Links>,
    ) -> Self {
        Self {
            dir,
            program,
            address,
            links,
            is_wanted: false,
            process: None,
            files: None,
            places: Arc::default(),
            settings: Settings::default(),
            router: None,
            handover_at: None,
            failure: None,
        }
    }

    /// Takes over the process of an earlier daemon, and returns the revision that it knows.
    pub(super) fn adopt(&mut self) -> Revision {
        for process in Process::find_all(&self.dir) {
            if self.process.is_some() {
                process.stop();
            } else if let Err(error) = self.attach(&process) {
                tracing::info!(%error, "cannot take over the running forwarder; stopping it");
                process.stop();
            } else {
                self.handover_at = process.is_outdated().then(Instant::now);
                (self.process, self.is_wanted) = (Some(process), true);
            }
        }
        self.settings.revision
    }

    fn attach(&mut self, process: &Process) -> io::Result<()> {
        let (own, other) = Relay::pair()?;
        let (files, settings) = process.connection.attach(&other)?;
        if files.sockets[0].local_addr()?.ip() != self.address {
            return Err(io::Error::other("the node's address has changed"));
        }
        self.links.attach(own)?;
        (self.files, self.settings) = (Some(files), settings);
        Ok(())
    }

    /// The bridge is up.
    pub(super) fn plug(&mut self, router: Option<Router>) {
        (self.is_wanted, self.router) = (true, router);
        // The bridge may have been created again.
        let _ = replug_tap(PORT, BRIDGE);
        self.call(|connection| connection.advertise(router));
        self.repair();
        let _ = allow_any_mtu(PORT);
    }

    /// Stops the forwarder, and removes its tap.
    pub(super) fn unplug(&mut self) {
        if let Some(process) = self.process.take() {
            process.stop();
        }
        (self.is_wanted, self.files, self.failure) = (false, None, None);
    }

    /// The daemon exits.
    pub(super) fn detach(&mut self, is_member: bool) {
        if is_member && self.settings.outlives_daemon {
            self.process = None;
        }
        self.unplug();
    }

    pub(super) fn learn(&mut self, places: &Arc<Places>, settings: Settings) {
        let known = std::mem::replace(&mut self.places, places.clone());
        self.settings = settings;
        self.call(|connection| connection.update(places.update_from(&known), settings));
    }

    /// The ports of the forwarder, if it runs.
    pub(super) fn ports(&self) -> Option<[u16; LANES]> {
        self.process.as_ref().and(self.files.as_ref())?.ports().ok()
    }

    /// Returns this end's ports, if the forwarder has taken the tunnel.
    pub(super) fn open(&mut self, tunnel: Tunnel) -> Option<[u16; LANES]> {
        self.call(|connection| connection.open(tunnel))?;
        self.ports()
    }

    /// Sends a request, if a forwarder runs. One that does not respond is stopped, and [`Self::repair`] replaces it.
    pub(super) fn call<T>(
        &mut self,
        request: impl FnOnce(&Connection) -> io::Result<T>,
    ) -> Option<T> {
        match request(&self.process.as_ref()?.connection) {
            Ok(response) => Some(response),
            Err(error) => {
                tracing::warn!(%error, "the forwarder has exited or does not respond; restarting it");
                self.process.take()?.stop();
                None
            }
        }
    }

    /// Starts a forwarder if there is none, or if it is of another version.
    pub(super) fn repair(&mut self) {
        let is_due = match self.process {
            Some(_) => self.handover_at.is_some_and(|at| at <= Instant::now()),
            None => self.is_wanted,
        };
        if !is_due {
            return;
        }
        match self.start() {
            Ok(()) => (self.handover_at, self.failure) = (None, None),
            Err(error) if self.process.is_some() => {
                tracing::warn!(%error, "cannot upgrade the forwarder; the old one keeps running");
                self.handover_at = Some(Instant::now() + HANDOVER_RETRY);
            }
            // Another daemon of this host has the tap.
            Err(_) if self.files.is_none() && self.places.here().len() > 1 => {}
            Err(error) => {
                if self.failure.replace(error.to_string()) != self.failure {
                    tracing::warn!("VMs on this node cannot reach VMs on other nodes: {error}");
                }
            }
        }
    }

    fn start(&mut self) -> io::Result<()> {
        if self.process.is_none() && (self.files.is_none() || mtu_of(PORT).is_none()) {
            self.files = None;
            self.files = Some(self.open_files()?);
        }
        let new = Process::spawn(&self.dir, &self.program)?;
        if let Err(error) = self.initialize(&new.connection) {
            new.stop();
            return Err(error);
        }
        if let Some(old) = self.process.replace(new) {
            old.stop();
            // The old one has passed on only what its version knows of them.
            if !self.places.here().is_empty() {
                let (places, settings) =
                    (self.places.update_from(&Places::default()), self.settings);
                self.call(|connection| connection.update(places, settings));
            }
            tracing::info!("the forwarder has been upgraded");
        }
        self.links.changed.notify_one();
        Ok(())
    }

    fn initialize(&mut self, new: &Connection) -> io::Result<()> {
        let handover = self
            .call(Connection::export)
            .unwrap_or_else(|| Handover::first(&self.places, self.router));
        let files = self.files.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let (own, other) = Relay::pair()?;
        new.start(files, &other, handover, self.settings)?;
        self.links.attach(own)
    }

    fn open_files(&self) -> io::Result<Files> {
        let queues = make_port_queues(PORT, BRIDGE, LANES as u16);
        let queues = queues
            .map_err(|error| io::Error::other(CodedError::from_error(ErrorCode::Tap, &error)))?;
        allow_any_mtu(PORT)?;
        let bind = |_| {
            UdpSocket::bind((self.address, 0))
                .inspect(|socket| enlarge_buffers(socket, SOCKET_BUFFER_BYTES))
        };
        Ok(Files {
            queues,
            sockets: (0..LANES).map(bind).collect::<io::Result<_>>()?,
        })
    }
}
