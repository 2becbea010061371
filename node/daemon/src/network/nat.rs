//! The NAT network of the cluster, as far as this node has a part in it: each node makes the same bridge and answers its
//! own guests, so a guest that moves keeps its address and its gateway.
//!
//! A node has the bridge only while it has a use for it. [`NatActivation`] is how a guest that comes waits for it.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_network::mesh::Places;
use godwit_network::{
    BRIDGE, Config, FirewallWatch, Impairment, NatNetwork, NetworkError, Range, Servers, address,
};
use godwit_peers::peers::Peers;
use godwit_proto::cluster::{Guest, Network};
use godwit_proto::codes::CodedError;
use godwit_proto::id::ClusterId;
use godwit_raft::Replica;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::connection_limit::{self, Limited};
use super::names::GuestNames;
use super::ports::NodePorts;
use crate::network::mesh::Forwarding;
use crate::network::nat_activation::NatActivation;
use crate::vms::processes::{Guests, net};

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
    peers: Peers,
    guests: Arc<Guests>,
) {
    mesh.adopt().await;
    let mut nat = Nat {
        config: Config::new(cluster.to_string()),
        leases: Arc::new(GuestNames::new(
            replica.clone(),
            peers.clone(),
            guests.clone(),
        )),
        replica: replica.clone(),
        mesh,
        presence,
        network: None,
        servers: None,
        ports: None,
        limited: None,
        firewall: None,
        told: BTreeSet::new(),
    };
    let mut next_check = None;
    // An earlier daemon may have left the network.
    let mut may_exist = net::has_bridge(BRIDGE);
    if !may_exist {
        nat.leave().await;
    }
    let (mut last_use, mut last_count) = (Instant::now(), Instant::now());
    let (mut places, mut last_repair) = (nat.mesh.places(), Instant::now());
    loop {
        tokio::select! {
            _ = timeout(LOOK_EVERY, nat.presence.called()) => {}
            true = takeover(nat.mesh.watch_places(), &places) => {}
        }
        let now = Instant::now();
        let exists = replica.with_state(|state| state.networks().any(is_nat));
        places = nat.mesh.places();
        let is_awaited = nat.presence.is_awaited();
        let is_host = replica.with_state(|state| {
            places
                .here()
                .iter()
                .any(|node| state.check_not_witness(*node).is_ok())
        });
        let is_used = exists && (is_awaited || is_host && places.has_use());
        if is_used {
            last_use = now;
        }
        let config = places.config(cluster.to_string());
        if config != nat.config {
            (nat.config, next_check) = (config, None);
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
        // An uplink that was created again has lost its settings, and the interfaces of the LAN addresses.
        if now >= last_repair + 3 * LOOK_EVERY
            && nat.network.is_some()
            && nat.presence.faults.lacks_link(&places.lan_addresses())
        {
            (last_repair, next_check) = (now, None);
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
            let ports = replica
                .with_state(|state| NodePorts::of(state, places.here(), peers.resolver(), &guests));
            nat.publish(ports).await;
            // Counting can take a while, which a VM that starts should not wait for.
            if !is_awaited || now >= last_count + 5 * LOOK_EVERY {
                last_count = now;
                nat.limit_connections().await;
            }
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
    leases: Arc<GuestNames>,
    replica: Replica,
    mesh: Arc<Forwarding>,
    presence: Arc<NatActivation>,
    /// The network as it was found last, if it is up.
    network: Option<Arc<NatNetwork>>,
    servers: Option<Servers>,
    /// The ports of this node that lead to guests, if that is known.
    ports: Option<NodePorts>,
    /// The VMs whose new connections the firewall drops, if that is known.
    limited: Option<Limited>,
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
                self.presence.faults.set_unavailable(Some(&error));
                return self.lack(error.coded());
            }
            Err(error) => return self.tell(format!("cannot check the NAT network: {error}")),
        };
        if network.has_new_table() {
            self.forget_table();
        }
        // The host's services and addresses come and go.
        self.ports.take_if(|ports| !ports.is_empty());
        let is_served = |servers: &Servers| network.is_served_by(servers);
        if !self.servers.as_ref().is_some_and(is_served) {
            // The old ones have the ports until they are dropped.
            self.servers = None;
            self.servers = Some(network.serve(self.leases.clone()));
        }
        self.mesh.plug(network.router()).await;
        let failures = self.servers.iter().flat_map(Servers::failures);
        let failures = Vec::from_iter(failures.map(|error| Impairment {
            range: None,
            is_down: false,
            text: error.coded().to_string(),
        }));
        let impairments = [network.impairments(), &failures].concat();
        for text in network
            .warnings()
            .iter()
            .chain(impairments.iter().map(|one| &one.text))
        {
            self.tell(text.clone());
        }
        self.presence.faults.set_impairments(impairments);
        let separate = self.config.separate.iter().map(|one| one.range);
        self.presence
            .set_ranges(separate.chain([self.config.range]).collect());
        self.presence.came(network.can_isolate());
        self.network = Some(network);
    }

    /// Has the published ports and the VMs that have arrived written to the firewall table again.
    fn forget_table(&mut self) {
        (self.ports, self.limited) = (None, None);
        self.presence.table_replaced();
    }

    async fn limit_connections(&mut self) {
        let Some(network) = self.network.clone() else {
            return;
        };
        match connection_limit::update(network, &self.replica, self.limited.as_ref()).await {
            Ok(limited) => {
                self.presence.faults.set_limited(limited.clone());
                self.limited = Some(limited);
            }
            Err(error) => self.tell(format!("cannot limit the connections of VMs: {error}")),
        }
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
    async fn publish(&mut self, ports: NodePorts) {
        let Some(network) = &self.network else {
            return;
        };
        if self.ports.as_ref() == Some(&ports) {
            return;
        }
        let (network, wanted) = (network.clone(), ports.clone());
        match spawn_blocking(move || wanted.apply(&network)).await {
            Ok(Ok(faults)) => {
                faults.values().for_each(|text| self.tell(text.clone()));
                self.presence.faults.set_ports(faults);
                self.ports = Some(ports);
            }
            Ok(Err(error)) => {
                self.presence.faults.set_ports(ports.all_failed(&error));
                self.tell(format!("cannot forward ports: {}", error.coded()));
            }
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
        self.presence.faults.set_unavailable(None);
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

/// The addresses of a guest's cards on the NAT network, with those of the cards.
pub(crate) fn addresses(state: &State, guest: &Guest) -> Vec<([u8; 6], Ipv4Addr)> {
    let cards = guest.template.networks.iter();
    let cards = cards.filter_map(|card| {
        let network = state.network(card.network).filter(|found| is_nat(found))?;
        Some((card.mac, address(Range::of_network(network), card.mac)?))
    });
    cards.collect()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use godwit_proto::id::NodeId;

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
