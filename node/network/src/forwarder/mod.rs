//! The data path of the NAT network between nodes. It runs in a process of its own, which outlives the daemon.
//!
//! ```text
//!  bridge ── tap queue ── lane ~~~~~~ tunnel: encrypted UDP ~~~~~~ lane ── tap queue ── bridge
//!                           └─ relay ─ daemon ~~ QUIC ~~ daemon ─ relay ─┘    while no tunnel works
//! ```
//!
//! The daemon supplies the files, the places of VMs and the secrets of tunnels through [`control`]. The rules are in
//! `docs/spec/forwarder.md`.

mod cipher;
pub mod control;
mod lane;
mod link;
mod message;
mod path;
mod reassembly;
mod relay;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::id::NodeId;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::mesh::{Mesh, Places, PlacesUpdate, Router};
use lane::{Lane, LaneThread};
use link::{Link, LinkState};
pub use relay::Relay;

/// The number of threads, tap queues and UDP ports. It is part of the protocol between nodes.
pub const LANES: usize = 4;
/// The tunnel in use, and a new one from each end.
const TUNNELS_PER_NODE: usize = 3;
/// A lane that takes longer to respond is stuck.
const LANE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a forwarder cannot open in its jail, [`LANES`] of each. The files pass from one process to the next.
pub struct Files {
    /// The queues of the tap on the bridge.
    pub queues: Vec<File>,
    /// The sockets for tunnels.
    pub sockets: Vec<UdpSocket>,
}

impl Files {
    /// The port of each lane.
    ///
    /// # Errors
    /// A file is not a socket.
    pub fn ports(&self) -> io::Result<[u16; LANES]> {
        let mut ports = [0; LANES];
        for (port, socket) in ports.iter_mut().zip(&self.sockets) {
            *port = socket.local_addr()?.port();
        }
        Ok(ports)
    }
}

/// What two daemons have agreed on, as one of them sees it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Tunnel {
    /// The node at the other end.
    pub node: NodeId,
    /// Its address.
    pub address: IpAddr,
    /// The ports of its lanes.
    pub ports: [u16; LANES],
    /// The source of all keys.
    pub secret: [u8; 32],
    /// Whether this node chose the secret.
    pub is_initiator: bool,
    /// The generations of both nodes' certificates at that time.
    pub generations: [u32; 2],
}

/// An open tunnel.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TunnelStatus {
    /// Its ID.
    pub id: u64,
    /// The node at the other end.
    pub node: NodeId,
    /// See [`Tunnel::generations`].
    pub generations: [u32; 2],
    /// The time since it was opened.
    pub age: Duration,
    /// Whether the probes of all lanes get replies.
    pub is_up: bool,
}

/// What a forwarder starts with. A successor that has this needs nothing from other nodes.
#[derive(Default, Serialize, Deserialize)]
pub struct Handover {
    places: PlacesUpdate,
    router: Option<Router>,
    tunnels: Vec<(Opened, [LinkState; LANES])>,
}

impl Handover {
    /// The state of a forwarder without a predecessor.
    #[must_use]
    pub fn first(places: &Places, router: Option<Router>) -> Self {
        Self {
            places: places.update_from(&Places::default()),
            router,
            tunnels: Vec::new(),
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Opened {
    id: u64,
    tunnel: Tunnel,
    /// See [`uptime`].
    at: Duration,
}

/// Forwards frames until it is dropped. Its methods fail if a lane has stopped; it must be replaced then.
pub struct Forwarder {
    mesh: Arc<Mesh>,
    files: Files,
    lanes: Vec<LaneThread>,
    /// The oldest first.
    tunnels: Vec<Opened>,
}

impl Forwarder {
    /// Starts to forward. A predecessor may still be using the same files.
    pub fn start(files: Files, relay: Relay, handover: Handover) -> io::Result<Self> {
        let queues = files.queues.iter().map(File::try_clone);
        let mesh = Arc::new(Mesh::new(queues.collect::<io::Result<_>>()?));
        mesh.learn(Places::default().updated(handover.places));
        mesh.advertise(handover.router);
        let relay = receive_relayed(relay, &mesh)?;
        let mut lanes = Vec::new();
        for (number, socket) in files.sockets.iter().enumerate() {
            let mut lane = Lane::new(number, mesh.clone(), socket.try_clone()?, relay.clone())?;
            for (Opened { id, tunnel, .. }, states) in &handover.tunnels {
                lane.open(*id, Link::new(*id, tunnel, number, &states[number]));
            }
            lanes.push(lane.spawn()?);
        }
        let (tunnels, _): (_, Vec<_>) = handover.tunnels.into_iter().unzip();
        Ok(Self {
            mesh,
            files,
            lanes,
            tunnels,
        })
    }

    /// What decides about each frame.
    #[must_use]
    pub fn mesh(&self) -> &Arc<Mesh> {
        &self.mesh
    }

    /// The files in use.
    #[must_use]
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// Adds a tunnel. It carries the frames for its node as soon as its probes get replies.
    pub fn open(&mut self, tunnel: Tunnel) -> io::Result<()> {
        let id = cipher::tunnel_id(&tunnel.secret);
        if self.tunnels.iter().any(|opened| opened.id == id) {
            return Ok(());
        }
        let mut same_node = self
            .tunnels
            .iter()
            .filter(|opened| opened.tunnel.node == tunnel.node);
        if let Some(oldest) = same_node.nth_back(TUNNELS_PER_NODE - 1) {
            self.close(oldest.id)?;
        }
        self.tunnels.push(Opened {
            id,
            tunnel: tunnel.clone(),
            at: uptime(),
        });
        self.on_lanes(move |lane| {
            let link = Link::new(id, &tunnel, lane.number, &LinkState::default());
            lane.open(id, link);
        })
        .map(drop)
    }

    /// Forgets a tunnel and its keys.
    pub fn close(&mut self, id: u64) -> io::Result<()> {
        self.tunnels.retain(|opened| opened.id != id);
        self.on_lanes(move |lane| lane.close(id)).map(drop)
    }

    /// The open tunnels, the oldest first.
    pub fn status(&self) -> io::Result<Vec<TunnelStatus>> {
        let down = self.on_lanes(|lane| {
            let down = lane
                .links
                .iter()
                .filter(|(_, link)| link.path.size().is_none());
            down.map(|(id, _)| *id).collect::<BTreeSet<_>>()
        })?;
        let status = |opened: &Opened| TunnelStatus {
            id: opened.id,
            node: opened.tunnel.node,
            generations: opened.tunnel.generations,
            age: uptime().saturating_sub(opened.at),
            is_up: !down.iter().any(|lane| lane.contains(&opened.id)),
        };
        Ok(self.tunnels.iter().map(status).collect())
    }

    /// The state for a successor. This forwarder continues, so a successor that fails does no harm.
    pub fn export(&self) -> io::Result<Handover> {
        let places = self.mesh.places().update_from(&Places::default());
        let ids: Vec<_> = self.tunnels.iter().map(|opened| opened.id).collect();
        let lanes = self.on_lanes(move |lane| {
            ids.iter()
                .map(|id| lane.links[id].state())
                .collect::<Vec<_>>()
        })?;
        let states =
            (0..).map(|index: usize| std::array::from_fn(|lane| lanes[lane][index].clone()));
        Ok(Handover {
            places,
            router: self.mesh.router(),
            tunnels: self.tunnels.iter().cloned().zip(states).collect(),
        })
    }

    /// Relays through a new daemon.
    fn attach(&self, relay: Relay) -> io::Result<()> {
        let relay = receive_relayed(relay, &self.mesh)?;
        self.on_lanes(move |lane| lane.relay = relay).map(drop)
    }

    fn on_lanes<T: Send + 'static>(
        &self,
        task: impl FnOnce(&mut Lane) -> T + Clone + Send + 'static,
    ) -> io::Result<Vec<T>> {
        let pending: Vec<_> = self
            .lanes
            .iter()
            .map(|lane| lane.submit(task.clone()))
            .collect();
        let results = pending
            .iter()
            .map(|result| result.recv_timeout(LANE_TIMEOUT));
        results
            .collect::<Result<_, _>>()
            .map_err(|_| io::Error::other("a forwarding thread has stopped"))
    }
}

/// Starts a thread that ends with the daemon.
fn receive_relayed(relay: Relay, mesh: &Arc<Mesh>) -> io::Result<Arc<Relay>> {
    let relay = Arc::new(relay);
    let (reader, mesh) = (relay.clone(), mesh.clone());
    let read = move || reader.read(&mut |from, frame| mesh.receive(from, frame));
    std::thread::Builder::new()
        .name("relay".into())
        .spawn(read)?;
    Ok(relay)
}

/// A monotonic time that, unlike an `Instant`, can be passed to another process.
fn uptime() -> Duration {
    clock_gettime(ClockId::Monotonic)
        .try_into()
        .unwrap_or_default()
}
