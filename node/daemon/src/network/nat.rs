//! The NAT network of the cluster, as far as this node has a part in it: each node makes the same bridge and answers its
//! own guests, so a guest that moves keeps its address and its gateway.
//!
//! A node has the bridge only while it has a use for it. [`NatActivation`] is how a guest that comes waits for it.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_network::mesh::Places;
use godwit_network::tunnel::WIREGUARD_PORT;
use godwit_network::{
    BRIDGE, Config, FirewallWatch, Lease, Leases, NatNetwork, NetworkError, Protocol, Publish,
    Range, Servers, address,
};
use godwit_peers::peers::Resolver;
use godwit_proto::cluster::{Guest, Network, Owner, project_name};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{ClusterId, NodeId};
use godwit_raft::Replica;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use crate::network::mesh::Forwarding;
use crate::network::nat_activation::NatActivation;
use crate::network::policies::{has_projects, project_of};
use crate::vms::processes::net;

/// How often to look whether the node needs the network.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often the network is checked. Uplinks and firewalls of the host change.
const CHECK_EVERY: Duration = Duration::from_secs(30);
/// The pause after a failure. Another daemon of this host may have made the same bridge at the same moment.
const AGAIN: Duration = Duration::from_secs(2);
/// How long the network stays when nobody needs it any more.
const LINGER: Duration = Duration::from_secs(60);

/// Keeps the network on this node as long as it has a use and the daemon runs. Guests keep using the network while no
/// daemon runs.
pub(crate) async fn run(
    cluster: ClusterId,
    replica: Replica,
    mesh: Arc<Forwarding>,
    presence: Arc<NatActivation>,
    resolver: Resolver,
) {
    mesh.adopt().await;
    let mut nat = Nat {
        config: Config::new(cluster.to_string()),
        leases: Arc::new(GuestLeases(replica.clone())),
        mesh,
        presence,
        network: None,
        servers: None,
        ports: None,
        had_port_conflict: false,
        firewall: None,
        told: BTreeSet::new(),
    };
    let mut next_check = None;
    // An earlier daemon may have left the network.
    let mut may_exist = net::has_bridge(BRIDGE);
    if !may_exist {
        nat.leave().await;
    }
    let mut last_use = Instant::now();
    let mut places = nat.mesh.places();
    loop {
        tokio::select! {
            _ = timeout(LOOK_EVERY, nat.presence.called()) => {}
            true = takeover(nat.mesh.watch_places(), &places) => {}
        }
        let now = Instant::now();
        let exists = replica.with_state(|state| state.networks().any(is_nat));
        places = nat.mesh.places();
        let is_awaited = nat.presence.is_awaited();
        let is_used = exists && (is_awaited || places.has_use());
        if is_used {
            last_use = now;
        }
        if places.range() != nat.config.range {
            // No VM uses a network whose subnet changes, and the next check replaces the bridge's addresses.
            (nat.config.range, nat.servers) = (places.range(), None);
            next_check = None;
        }
        if places.own_address() != nat.config.own_address {
            nat.config.own_address = places.own_address();
            next_check = None;
        }
        if nat
            .firewall
            .as_ref()
            .is_some_and(FirewallWatch::saw_deletion)
        {
            // A saved ruleset may have brought back an old copy of the table, so its presence proves nothing.
            nat.forget_table();
            next_check = None;
        }
        let is_due = next_check.is_none_or(|next| now >= next);
        let stays = may_exist && now.duration_since(last_use) < LINGER;
        if !exists {
            if may_exist {
                nat.close().await;
            }
            (may_exist, next_check) = (false, None);
        } else if is_used || stays {
            if is_due || is_used && !may_exist || is_awaited && nat.network.is_none() {
                may_exist = true;
                nat.check().await;
                let pause = match nat.servers {
                    Some(_) => CHECK_EVERY,
                    None => AGAIN,
                };
                next_check = Some(Instant::now() + pause);
            }
        } else if may_exist {
            may_exist = !nat.close_unused().await;
            // A guest's process may need longer to end.
            last_use = Instant::now();
            next_check = None;
        } else if is_due {
            nat.look().await;
            next_check = Some(Instant::now() + CHECK_EVERY);
        }
        // Until it is known where guests are, the ports stay as an earlier daemon left them.
        if nat.network.is_some() && !places.here().is_empty() {
            let ports = replica.with_state(|state| ports(state, places.here(), &resolver));
            nat.publish(ports).await;
        }
    }
}

/// Waits until a VM that had a standby in `before` has changed its node, which its published ports must follow.
async fn takeover(mut placement: watch::Receiver<Arc<Places>>, before: &Places) -> bool {
    let protected = before.guests().filter(|vm| vm.is_next_standby);
    let nodes: HashMap<_, _> = protected.map(|vm| (vm.mac, &vm.at)).collect();
    let has_moved = |now: &Arc<Places>| {
        now.guests()
            .any(|vm| nodes.get(&vm.mac).is_some_and(|at| **at != vm.at))
    };
    !nodes.is_empty() && placement.wait_for(has_moved).await.is_ok()
}

/// The network on this node.
struct Nat {
    config: Config,
    leases: Arc<GuestLeases>,
    mesh: Arc<Forwarding>,
    presence: Arc<NatActivation>,
    /// The network as it was found last, if it is up.
    network: Option<Arc<NatNetwork>>,
    servers: Option<Servers>,
    /// The ports of this node that lead to guests, if that is known.
    ports: Option<Ports>,
    /// Whether a port was ever left out. Each check then probes again, since the host's service may stop and return.
    had_port_conflict: bool,
    /// Without it, a firewall reload is noticed only by the periodic check.
    firewall: Option<FirewallWatch>,
    /// Messages that are in the log already.
    told: BTreeSet<String>,
}

impl Nat {
    /// Brings up what is missing.
    async fn check(&mut self) {
        if self.firewall.is_none() {
            self.firewall = FirewallWatch::open().ok();
        }
        let config = self.config.clone();
        let opened = spawn_blocking(move || NatNetwork::open(config)).await;
        self.network = None;
        let network = match opened {
            Ok(Ok(network)) => Arc::new(network),
            Ok(Err(error)) => {
                self.servers = None;
                return self.lack(error.coded());
            }
            Err(error) => return self.tell(format!("cannot check the NAT network: {error}")),
        };
        if network.has_new_table() {
            self.forget_table();
        }
        if self.had_port_conflict {
            self.ports = None;
        }
        let is_served = |servers: &Servers| network.is_served_by(servers);
        if !self.servers.as_ref().is_some_and(is_served) {
            // The old ones have the ports until they are dropped.
            self.servers = None;
            self.servers = Some(network.serve(self.leases.clone()));
        }
        self.mesh.plug(network.router()).await;
        let failures = self.servers.iter().flat_map(Servers::failures);
        let failures: Vec<String> = failures.map(ToString::to_string).collect();
        for text in network.warnings().iter().cloned().chain(failures) {
            self.tell(text);
        }
        self.presence.came(network.can_isolate());
        self.network = Some(network);
    }

    /// Has the published ports and the VMs that have arrived written to the firewall table again.
    fn forget_table(&mut self) {
        self.ports = None;
        self.presence.table_replaced();
    }

    /// Finds out whether this node can have the network when a guest needs it.
    async fn look(&mut self) {
        let (config, activation) = (self.config.clone(), self.presence.clone());
        match spawn_blocking(move || activation.check_host(&config)).await {
            Ok(Ok(())) => self.presence.can_come(),
            Ok(Err(error)) => self.lack(error),
            Err(error) => self.tell(format!("cannot check the NAT network: {error}")),
        }
    }

    fn lack(&mut self, error: CodedError) {
        self.tell(format!(
            "the NAT network is unavailable on this node: {error}"
        ));
        self.presence.cannot_come(error);
    }

    /// Makes exactly these ports of this node lead to guests.
    async fn publish(&mut self, ports: Ports) {
        let Some(network) = &self.network else {
            return;
        };
        if self.ports.as_ref() == Some(&ports) {
            return;
        }
        let (network, wanted) = (network.clone(), ports.clone());
        match spawn_blocking(move || wanted.apply(&network)).await {
            Ok(Ok(left_out)) => {
                self.had_port_conflict |= !left_out.is_empty();
                for port in left_out {
                    let (protocol, number) = (port.protocol.name(), port.host_port);
                    self.tell(format!(
                        "{protocol} port {number} is already in use on this node and is not forwarded to VM {}",
                        port.guest
                    ));
                }
                self.ports = Some(ports);
            }
            Ok(Err(error)) => self.tell(format!("cannot forward ports: {}", error.coded())),
            Err(error) => self.tell(format!("cannot forward ports: {error}")),
        }
    }

    /// Removes the network because the cluster has none any more.
    async fn close(&mut self) {
        self.presence.goes();
        self.leave().await;
        self.told.clear();
        let config = self.config.clone();
        let closed = spawn_blocking(move || NatNetwork::close(&config)).await;
        // Another cluster's is none of this node's.
        if let Ok(Err(error)) = closed
            && !matches!(error, NetworkError::Taken { .. })
        {
            tracing::warn!(%error, "cannot remove the NAT network from this node");
        }
    }

    /// Removes the network because this node has no use for it. Returns whether it is gone.
    async fn close_unused(&mut self) -> bool {
        // A guest that comes at this moment waits until the network is back.
        if !self.presence.goes() {
            return false;
        }
        self.leave().await;
        let config = self.config.clone();
        match spawn_blocking(move || NatNetwork::close_unused(&config)).await {
            Ok(Ok(is_gone)) => is_gone,
            Ok(Err(error)) => {
                tracing::debug!(%error, "the NAT network stays on this node, which has no use for it");
                true
            }
            Err(_) => true,
        }
    }

    async fn leave(&mut self) {
        self.network = None;
        self.servers = None;
        self.mesh.unplug().await;
        self.ports = None;
        self.firewall = None;
    }

    /// Logs each message once: the next check has the same to say.
    fn tell(&mut self, text: String) {
        if !self.told.contains(&text) {
            tracing::warn!("{text}");
            self.told.insert(text);
        }
    }
}
fn is_nat(network: &Network) -> bool {
    network.bridge == BRIDGE
}

/// The addresses of the cluster's guests, from the state of this node.
struct GuestLeases(Replica);

/// The addresses of a guest's cards on the NAT network, with those of the cards.
pub(crate) fn addresses(state: &State, guest: &Guest) -> Vec<([u8; 6], Ipv4Addr)> {
    let cards = guest.template.networks.iter();
    let cards = cards.filter_map(|card| {
        let network = state.network(card.network).filter(|found| is_nat(found))?;
        Some((card.mac, address(Range::of(Some(network)), card.mac)?))
    });
    cards.collect()
}

/// The ports of this node that lead to guests.
#[derive(Clone, PartialEq, Eq)]
struct Ports {
    published: Vec<Publish>,
    /// The addresses of the nodes, if a guest shares its port with their WireGuard tunnels.
    peers: Option<BTreeSet<IpAddr>>,
}

impl Ports {
    /// Returns the ports that are left out. It blocks.
    fn apply(&self, network: &NatNetwork) -> Result<Vec<Publish>, NetworkError> {
        if let Some(peers) = &self.peers {
            network.set_tunnel_peers(peers)?;
        }
        network.publish(&self.published)
    }
}

/// The published ports of the guests that these nodes run.
fn ports(state: &State, here: &BTreeSet<NodeId>, resolver: &Resolver) -> Ports {
    let is_here = |guest: &&Guest| match guest.ownership.owner {
        Owner::Nobody => false,
        Owner::Node { node, .. } => here.contains(&node),
        Owner::Moving(handoff) => here.contains(&handoff.source),
    };
    // Of two VMs that publish one port, the older one gets it.
    let mut guests: Vec<_> = state.guests().filter(is_here).collect();
    guests.sort_by_key(|guest| guest.meta.created);
    let ports = guests.into_iter().flat_map(|guest| ports_of(state, guest));
    let published: Vec<_> = ports.collect();
    let is_shared =
        |port: &Publish| (port.protocol, port.host_port) == (Protocol::Udp, WIREGUARD_PORT);
    let peers = (state.has_level_4() && published.iter().any(is_shared)).then(|| {
        // A node whose name has never been resolved still has the forwarder.
        let resolved = state
            .nodes()
            .flat_map(|node| resolver.last_result(&node.address));
        resolved.map(|peer| peer.ip().to_canonical()).collect()
    });
    Ports { published, peers }
}

pub(crate) fn ports_of(state: &State, guest: &Guest) -> Vec<Publish> {
    let address = addresses(state, guest).first().map(|(_, address)| *address);
    let ports = guest.published_ports().filter_map(move |port| {
        Some(Publish {
            protocol: port.protocol,
            host_port: port.host_port,
            guest: address?.into(),
            guest_port: port.guest_port,
        })
    });
    ports.collect()
}

impl Leases for GuestLeases {
    fn lease(&self, mac: [u8; 6]) -> Option<Lease> {
        self.0.with_state(|state| {
            state.guests().find_map(|guest| {
                let has_card = guest.template.networks.iter().any(|card| card.mac == mac);
                let cards = has_card.then(|| addresses(state, guest))?;
                let (_, address) = cards.into_iter().find(|(card, _)| *card == mac)?;
                Some(Lease {
                    address,
                    hostname: guest.meta.name.clone(),
                })
            })
        })
    }

    fn resolve(&self, name: &str, asker: IpAddr) -> Vec<IpAddr> {
        self.0.with_state(|state| {
            let guest = state
                .guest_named(name)
                .filter(|guest| project_at(state, asker) == Some(project_of(guest)));
            let cards = guest.map(|guest| addresses(state, guest));
            let cards = cards.unwrap_or_default().into_iter();
            cards.map(|(_, address)| address.into()).collect()
        })
    }
}

/// The project whose names the sender with this address may resolve.
fn project_at(state: &State, sender: IpAddr) -> Option<&str> {
    if matches!(sender, IpAddr::V6(address) if address.is_unicast_link_local()) {
        // Any VM can have such an address.
        return (!has_projects(state)).then_some(project_name::DEFAULT);
    }
    let owner = Range::of(state.networks()).owner(sender);
    let mut projects = state
        .guests()
        .filter(|guest| project_of(guest) != project_name::DEFAULT);
    let found = projects.find(|guest| {
        addresses(state, guest)
            .iter()
            .any(|(_, address)| Some(*address) == owner)
    });
    Some(found.map_or(project_name::DEFAULT, project_of))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_takeover_wakes_the_published_ports() {
        let [primary, me] = [1, 2].map(|byte| NodeId::from_bytes([byte; 16]));
        let places = |at, next: Option<NodeId>| {
            let mut vm = crate::fixtures::placed(at, next);
            vm.is_next_standby = next.is_some();
            let places = Places::new(Range::DEFAULT, [me].into(), [].into(), vec![vm]);
            Arc::new(places)
        };
        let before = places(primary, Some(me));
        let placement = watch::Sender::new(places(primary, None));
        let poll = || takeover(placement.subscribe(), &before).now_or_never();
        assert_eq!(poll(), None);
        placement.send_replace(places(me, None));
        assert_eq!(poll(), Some(true));
    }
}
