//! The kernel's shortcut for frames between VMs on different nodes (`docs/spec/tunnel.md`).
//!
//! ```text
//!  VM ── bridge ── port ─┬─ forwarder ~~~~~~~~~~~~~~~~~~~~~~~~~~~ forwarder ─┬─ port ── bridge ── VM
//!                        └─ VXLAN ── (WireGuard) ~~~~ (WireGuard) ── VXLAN ──┘
//! ```
//!
//! The bridge sees only the port, so traffic can change paths at any moment. A node's frames take the shortcut only while
//! it has a lease, which a probe renews.

mod devices;
mod entries;
pub(crate) mod netlink;
mod programs;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Mutex;
use std::time::Duration;

use godwit_proto::id::NodeId;
use godwit_system::ebpf::{Map, load_classifier};
use godwit_system::udp::path_mtu;
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::mesh::{Places, lock};
use crate::tap_filter::netlink::{Link, Stage};
use crate::{BRIDGE, NetworkError, table};
use devices::{Device, inner_address};
pub(crate) use devices::{
    firewall_rules, listens_on, remove_devices, vxlan_match, wireguard_match,
};
pub use entries::{active_nodes, peers};
use entries::{guest, route};
use programs::Wiring;
use wireguard::Wireguard;

/// The name of the WireGuard interface.
pub const WIREGUARD: &str = "godwit-wg";
/// Its UDP port.
pub const WIREGUARD_PORT: u16 = 7398;
/// The name of the VXLAN interface.
pub const VXLAN: &str = "godwit-vxlan";
/// Its UDP port. This kind of interface cannot share the standard port with the host's other VXLANs.
pub const VXLAN_PORT: u16 = 7399;
/// The most nodes with tunnels, since each probes all others.
pub const MAX_NODES: usize = 256;

const VNI: u32 = 0x67_7774;
/// The start of the nodes' addresses inside WireGuard, next to the prefix of the VMs.
const INNER_PREFIX: [u16; 2] = [0xfd67, 0x6f65];
/// How long a path stays in use after its last probe. It outlasts a restart of the daemon.
const LEASE: Duration = Duration::from_secs(10);
/// The wait after each attempt of a probe.
const PROBE_WAITS_MS: [u64; 3] = [20, 180, 400];

/// Why the tunnel cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    /// An interface cannot be set up.
    #[error(transparent)]
    Setup(#[from] NetworkError),
    /// A system call has failed.
    #[error("cannot {operation}: {error}")]
    Kernel {
        /// The operation.
        operation: &'static str,
        /// The kernel's error.
        error: io::Error,
    },
    /// One node encrypts and the other does not.
    #[error("waiting for both nodes to apply the same setting")]
    Mismatch,
}

/// What one other node needs to send through this node's tunnel. It is a secret between the two.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Offer {
    /// Identifies the other node in each of its frames.
    pub cookie: u64,
    /// The public WireGuard key; `None` for plain VXLAN.
    pub key: Option<[u8; 32]>,
}

/// This node's end of the tunnels. The kernel keeps forwarding when this is dropped.
pub struct Tunnel {
    me: NodeId,
    port: String,
    secret: hmac::Key,
    wiring: Wiring,
    guests: Map<4, { guest::BYTES }>,
    routes: Map<8, { route::BYTES }>,
    to_tunnel: OwnedFd,
    /// Locked separately, because its changes can be slow and [`Self::learn`] must not wait.
    wireguard: Option<Mutex<Wireguard>>,
    public_key: Option<[u8; 32]>,
    known: Mutex<Known>,
}

/// What the kernel has been told.
#[derive(Default)]
struct Known {
    guests: entries::Guests,
    /// The cookie that this node has given each peer.
    cookies: HashMap<NodeId, u64>,
    routes: BTreeMap<NodeId, [u8; route::BYTES]>,
    is_sending: bool,
    /// See [`Places::largest_mtu`].
    largest_mtu: u16,
}

/// Whether this host has the bridge of `owner`, and the forwarder's `port`.
#[must_use]
pub fn has_network(owner: &str, port: &str) -> bool {
    Device::find(BRIDGE).is_some_and(|bridge| bridge.alias == table::mark(owner))
        && Device::find(port).is_some()
}

/// Removes what this host has of a tunnel.
///
/// # Errors
/// This process lacks the privilege.
pub fn remove(port: &str) -> Result<(), TunnelError> {
    if let Ok(port) = Link::open(port) {
        port.set(Stage::TO_TUNNEL, &[])
            .map_err(failed("remove a tc filter"))?;
    }
    remove_devices().map_err(failed("remove the tunnel's interfaces"))
}

impl Tunnel {
    /// Creates the tunnel beside the forwarder's `port`, or takes it over. With the same `secret`, earlier offers stay valid.
    ///
    /// # Errors
    /// The kernel lacks a feature, a UDP port is in use, or this process lacks the privilege. Call [`remove`] then.
    pub fn open(
        me: NodeId,
        port: &str,
        secret: &[u8],
        is_encrypted: bool,
        places: &Places,
    ) -> Result<Self, TunnelError> {
        let wireguard = is_encrypted
            .then(|| devices::start_wireguard(me))
            .transpose()?;
        devices::add_vxlan()?;
        let guests = Map::new(1 << 16).map_err(failed("create an eBPF map"))?;
        let routes = Map::new(MAX_NODES as u32).map_err(failed("create an eBPF map"))?;
        let wiring = Wiring {
            guests: guests.descriptor(),
            routes: routes.descriptor(),
            port: device(port)?.index,
            vxlan: device(VXLAN)?.index,
            is_encrypted,
        };
        let load = |code: &[[u8; 8]]| {
            load_classifier(code).map_err(failed("load an eBPF program, which needs Linux 5.8"))
        };
        let tunnel = Self {
            me,
            port: port.into(),
            secret: hmac::Key::new(hmac::HMAC_SHA256, secret),
            wiring,
            guests,
            routes,
            to_tunnel: load(&programs::to_tunnel(wiring))?,
            public_key: wireguard.as_ref().and_then(|device| device.public_key),
            wireguard: wireguard.map(Mutex::new),
            known: Mutex::default(),
        };
        tunnel
            .update(places)
            .map_err(failed("update an eBPF map"))?;
        let from_tunnel = load(&programs::from_tunnel(wiring))?;
        attach(VXLAN, Stage::FROM_TUNNEL, &from_tunnel)?;
        devices::start_vxlan()?;
        // The program of an earlier daemon does not know the holds.
        if !places.holds.asked.is_empty() {
            tunnel.take_over_sending()?;
        }
        if !is_encrypted && Device::find(WIREGUARD).is_some() {
            tunnel.take_over_sending()?;
            devices::remove_wireguard().map_err(failed("remove the WireGuard interface"))?;
        }
        Ok(tunnel)
    }

    /// Whether the tunnel uses WireGuard.
    #[must_use]
    pub const fn is_encrypted(&self) -> bool {
        self.wiring.is_encrypted
    }

    /// Whether the interfaces are as they were. If not, open the tunnel again.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        let index = |name| {
            Device::find(name)
                .filter(|device| device.is_up)
                .map(|device| device.index)
        };
        index(self.port.as_str()) == Some(self.wiring.port)
            && index(VXLAN) == Some(self.wiring.vxlan)
            && (!self.is_encrypted() || index(WIREGUARD).is_some())
    }

    /// Takes over where the VMs are, and which nodes are members.
    ///
    /// # Errors
    /// The kernel is out of memory. The tunnel is then outdated, and must be removed.
    pub fn learn(&self, places: &Places) -> Result<(), TunnelError> {
        if self.update(places).map_err(failed("update an eBPF map"))? {
            self.take_over_sending()?;
        }
        Ok(())
    }

    /// The offer for an authenticated node.
    #[must_use]
    pub fn offer(&self, node: NodeId) -> Offer {
        Offer {
            cookie: self.cookie(node),
            key: self.public_key,
        }
    }

    /// Accepts the offer of a peer at the address `host`. The path is used once it has passed a probe.
    ///
    /// # Errors
    /// The offer is of another kind, or there is no route to `host`.
    pub fn connect(&self, node: NodeId, host: IpAddr, offer: Offer) -> Result<(), TunnelError> {
        let mtu =
            path_mtu((host, VXLAN_PORT).into()).map_err(failed("find a route to the node"))?;
        let remote = match (&self.wireguard, offer.key) {
            (None, None) => host,
            (Some(wireguard), Some(key)) => {
                lock(wireguard)
                    .add(key, inner_address(node), host)
                    .map_err(failed("add a WireGuard peer"))?;
                inner_address(node).into()
            }
            _ => return Err(TunnelError::Mismatch),
        };
        let mtu = entries::inner_mtu(host, mtu, self.is_encrypted());
        let entry = entries::route(offer.cookie, remote, mtu);
        let mut known = lock(&self.known);
        if let Some(cookie) = known.cookies.get(&node)
            && known.routes.get(&node) != Some(&entry)
        {
            self.routes
                .insert(&cookie.to_le_bytes(), entry)
                .map_err(failed("update an eBPF map"))?;
            known.routes.insert(node, entry);
        }
        Ok(())
    }

    /// Stops sending and answering probes, but still accepts frames, so that peers can leave the path without loss.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn disconnect(&self) -> Result<(), TunnelError> {
        self.retain_routes(&mut lock(&self.known), |_| false)
            .map_err(failed("update an eBPF map"))?;
        self.take_over_sending()
    }

    /// Sends a full-size frame to each peer and back, and returns those whose paths are now in use. Blocks for up to 0.6 s.
    ///
    /// # Errors
    /// The bridge is gone, or the probes cannot be sent.
    pub fn probe(&self) -> Result<BTreeSet<NodeId>, TunnelError> {
        if let Some(wireguard) = &self.wireguard {
            let wanted =
                BTreeSet::from_iter(lock(&self.known).cookies.keys().copied().map(inner_address));
            lock(wireguard)
                .retain(|inner| wanted.contains(&inner))
                .map_err(failed("remove a WireGuard peer"))?;
        }
        let largest_mtu = lock(&self.known).largest_mtu.into();
        let working = self
            .renew_leases(device(BRIDGE)?.mtu.max(largest_mtu))
            .map_err(failed("send a probe"))?;
        self.take_over_sending()?;
        Ok(working)
    }

    fn renew_leases(&self, mtu: u32) -> io::Result<BTreeSet<NodeId>> {
        let expiry = |cookie: u64| {
            let entry = self.routes.read(&cookie.to_le_bytes()).ok()?;
            entry.first_chunk().copied().map(u64::from_le_bytes)
        };
        let mut working: BTreeSet<_> = lock(&self.known).routes.keys().copied().collect();
        let cookies = working.iter().map(|node| (*node, self.cookie(*node)));
        let mut pending: Vec<_> = cookies
            .map(|(node, cookie)| (node, cookie, expiry(cookie)))
            .collect();
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        for wait in PROBE_WAITS_MS {
            if pending.is_empty() {
                break;
            }
            for (_, cookie, _) in &pending {
                let probe = programs::probe(*cookie, mtu);
                socket.send_to(&probe, (Ipv4Addr::LOCALHOST, VXLAN_PORT))?;
            }
            std::thread::sleep(Duration::from_millis(wait));
            pending.retain(|(_, cookie, before)| expiry(*cookie) <= *before);
        }
        let known = lock(&self.known);
        for (node, cookie, _) in pending {
            working.remove(&node);
            if let Some(without_lease) = known.routes.get(&node) {
                self.routes.insert(&cookie.to_le_bytes(), *without_lease)?;
            }
        }
        Ok(working)
    }

    /// Returns whether a VM has changed.
    fn update(&self, places: &Places) -> io::Result<bool> {
        let mut known = lock(&self.known);
        known.largest_mtu = places.largest_mtu();
        let mut peers = peers(places, self.me);
        peers.retain(|node| !entries::is_suspended(places, *node));
        self.retain_routes(&mut known, |node| peers.contains(&node))?;
        known.cookies = peers
            .into_iter()
            .map(|node| (node, self.cookie(node)))
            .collect();
        let wanted = entries::guests(places, &known.cookies);
        if wanted == known.guests {
            return Ok(false);
        }
        for key in known.guests.keys().filter(|key| !wanted.contains_key(*key)) {
            self.guests.remove(key)?;
        }
        for (key, entry) in &wanted {
            if known.guests.get(key) != Some(entry) {
                self.guests.insert(key, *entry)?;
            }
        }
        known.guests = wanted;
        Ok(true)
    }

    fn retain_routes(
        &self,
        known: &mut Known,
        is_wanted: impl Fn(NodeId) -> bool,
    ) -> io::Result<()> {
        for (node, _) in known.routes.extract_if(.., |node, _| !is_wanted(*node)) {
            self.routes.remove(&self.cookie(node).to_le_bytes())?;
        }
        Ok(())
    }

    /// Replaces the sending program of an earlier daemon. That one serves until this one has leases, or a VM changes.
    fn take_over_sending(&self) -> Result<(), TunnelError> {
        let mut known = lock(&self.known);
        if !known.is_sending {
            attach(&self.port, Stage::TO_TUNNEL, &self.to_tunnel)?;
            known.is_sending = true;
        }
        Ok(())
    }

    /// Never 0. One that has traveled unencrypted is worthless with WireGuard.
    fn cookie(&self, node: NodeId) -> u64 {
        let tag = hmac::sign(
            &self.secret,
            &[&node.as_bytes()[..], &[u8::from(self.is_encrypted())]].concat(),
        );
        let start = tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
        u64::from_le_bytes(*start).max(1)
    }
}

fn attach(interface: &str, stage: Stage, program: &OwnedFd) -> Result<(), TunnelError> {
    let attached = Link::open(interface).and_then(|link| {
        link.add_qdisc()?;
        link.set_loaded(stage, program)
    });
    attached.map_err(failed(
        "add a tc filter, which needs the kernel modules sch_ingress and cls_bpf",
    ))
}

fn device(name: &str) -> Result<Device, TunnelError> {
    Device::find(name).ok_or_else(|| failed("find an interface")(io::Error::other(name)))
}

fn failed(operation: &'static str) -> impl Fn(io::Error) -> TunnelError {
    move |error| TunnelError::Kernel { operation, error }
}
