//! The daemon's side of the forwarder: supervises it, and agrees on its tunnels with other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_guest::guest_process::spawn::GuestProgram;
use godwit_network::forwarder::control::{Connection, Settings};
use godwit_network::forwarder::{LANES, Tunnel};
use godwit_network::mesh::{Places, Router};
use godwit_peers::peers::Peers;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{Peer, PeerRequest, PeerResponse};
use godwit_raft::Replica;
use tokio::sync::{OnceCell, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::Links;
use super::confirmations::Confirmations;
use super::supervisor::Supervisor;
use super::tunnel_plan::{self, TunnelPlan};
use crate::host::poll::next_poll;
use crate::network::address_owners::Owners;
use crate::network::nat_activation::NatActivation;
use crate::rpc::peer::{ask, peer_of};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Limits the rate of restarts.
const PAUSE: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a node is offered another tunnel. A node whose forwarder starts makes its own offers.
const OFFER_INTERVAL: Duration = Duration::from_secs(10);
const MAX_OFFERS: usize = 64;
/// How long a restarted daemon waits for the state that the forwarder knows. After a recovery, that never comes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// This node's connection to the VMs of the NAT network on other nodes.
pub(crate) struct Forwarding {
    pub(crate) links: Arc<Links>,
    me: NodeId,
    address: IpAddr,
    replica: Replica,
    peers: Peers,
    dir: PathBuf,
    supervisor: Arc<Mutex<Supervisor>>,
    places: watch::Sender<Arc<Places>>,
    adopted: OnceCell<()>,
}

impl Forwarding {
    /// Call this in a Tokio runtime. The forwarder listens on `address`.
    pub(crate) fn new(
        me: NodeId,
        address: IpAddr,
        replica: Replica,
        peers: Peers,
        dir: PathBuf,
        program: GuestProgram,
    ) -> Arc<Self> {
        let links = Links::new(peers.clone(), replica.clone());
        let supervisor = Arc::new(Mutex::new(Supervisor::new(
            dir.clone(),
            program,
            address,
            links.clone(),
        )));
        Arc::new(Self {
            links,
            me,
            address,
            replica,
            peers,
            dir,
            supervisor,
            places: watch::Sender::default(),
            adopted: OnceCell::new(),
        })
    }

    /// Where the VMs are. No node is `here` until that is known.
    pub(crate) fn places(&self) -> Arc<Places> {
        self.watch_places().borrow().clone()
    }

    pub(crate) fn watch_places(&self) -> watch::Receiver<Arc<Places>> {
        self.places.subscribe()
    }

    pub(super) fn load_confirmations(&self) -> Confirmations {
        Confirmations::load(self.dir.clone(), self.replica.clone(), self.peers.clone())
    }

    /// Takes over the forwarder of an earlier daemon, and waits until the state is as recent as the forwarder's.
    pub(crate) async fn adopt(&self) {
        let adopt = || async {
            let known = self.supervise(Supervisor::adopt).await;
            let mut changes = self.replica.changes();
            let caught_up = async {
                while self.replica.with_state(State::revision) < known
                    && changes.changed().await.is_ok()
                {}
            };
            let _ = timeout(CATCH_UP_TIMEOUT, caught_up).await;
        };
        self.adopted.get_or_init(adopt).await;
    }

    /// Connects the bridge, which is up, to those of other nodes.
    pub(crate) async fn plug(&self, router: Option<Router>) {
        self.supervise(move |supervisor| supervisor.plug(router))
            .await;
    }

    pub(crate) async fn unplug(&self) {
        self.supervise(Supervisor::unplug).await;
    }

    /// Leaves the forwarder to the next daemon, if there will be one.
    pub(crate) async fn detach(&self, is_member: bool) {
        self.supervise(move |supervisor| supervisor.detach(is_member))
            .await;
    }

    /// Returns the function that publishes new places. It does not wait for the forwarder, because one that hangs would keep
    /// later holds from the kernel tunnel (TUN-07).
    pub(super) fn publisher(
        self: Arc<Self>,
        nat: Arc<NatActivation>,
    ) -> impl Fn(Places, Settings, Owners) + Send + Sync {
        let (latest, mut pending) =
            watch::channel((self.places(), Settings::default(), Owners::new()));
        let this = self.clone();
        tokio::spawn(async move {
            while pending.changed().await.is_ok() {
                let (places, settings, owners) = pending.borrow_and_update().clone();
                this.supervise(move |supervisor| supervisor.learn(&places, settings))
                    .await;
                nat.owners.set(owners);
            }
        });
        move |places: Places, settings: Settings, owners: Owners| {
            let places = Arc::new(places);
            self.places.send_replace(places.clone());
            latest.send_replace((places, settings, owners));
        }
    }

    /// Responds to the [`PeerRequest::OpenTunnel`] of a member.
    pub(crate) async fn accept(
        &self,
        node: NodeId,
        (secret, ports): ([u8; 32], [u16; LANES]),
    ) -> PeerResponse {
        let Ok((_, address, generations)) = self.locate(node).await else {
            return PeerResponse::Text(None);
        };
        let tunnel = Tunnel {
            node,
            address,
            ports,
            secret,
            is_initiator: false,
            generations,
        };
        let ports = self.supervise(|supervisor| supervisor.open(tunnel)).await;
        PeerResponse::Text(ports.and_then(|ports| serde_json::to_string(&ports).ok()))
    }

    /// Keeps the forwarder and its tunnels up for as long as the daemon runs.
    pub(crate) async fn run(self: Arc<Self>) {
        self.adopt().await;
        let (mut offers, mut offered, mut reported) = (
            JoinSet::new(),
            BTreeMap::<NodeId, Instant>::new(),
            BTreeSet::new(),
        );
        loop {
            let plan = self.plan().await;
            for id in plan.close {
                self.supervise(move |supervisor| {
                    supervisor.call(|connection| connection.close(id))
                })
                .await;
            }
            while offers.try_join_next().is_some() {}
            offered.retain(|_, at| at.elapsed() < OFFER_INTERVAL);
            for node in plan.open {
                if offers.len() < MAX_OFFERS && !offered.contains_key(&node) {
                    offered.insert(node, Instant::now());
                    let this = self.clone();
                    offers.spawn(async move {
                        if let Err(error) = this.offer(node).await {
                            tracing::debug!(%node, %error, "cannot open a tunnel to a node");
                        }
                    });
                }
            }
            for node in plan
                .blocked
                .into_iter()
                .filter(|node| reported.insert(*node))
            {
                tracing::warn!(
                    node = self.name_of(node),
                    "cannot reach a node's forwarder, so VM traffic passes through the daemons, which is slower and stops \
                     while they restart; allow UDP on the ephemeral ports (32768 to 60999) between the nodes' addresses"
                );
            }
            for node in plan.direct.into_iter().filter(|node| reported.remove(node)) {
                tracing::info!(
                    node = self.name_of(node),
                    "a node's forwarder is reachable again"
                );
            }
            sleep(PAUSE).await;
            tokio::select! {
                () = next_poll(POLL_INTERVAL) => {}
                () = self.links.changed.notified() => offered.clear(),
            }
        }
    }

    async fn plan(&self) -> TunnelPlan {
        let status = self.supervise(|supervisor| {
            let status = supervisor.call(Connection::status);
            supervisor.repair();
            status.or_else(|| supervisor.call(Connection::status))
        });
        let (status, places) = (status.await, self.places());
        let Some(tunnels) = status.filter(|_| !places.here().is_empty()) else {
            return TunnelPlan::default();
        };
        let has_use = places.has_use();
        let nodes = places.nodes_in_use();
        let nodes = nodes.difference(places.here()).filter(|_| has_use);
        let peers = self.replica.with_state(|state| {
            let nodes = nodes.filter(|_| state.has_level_4());
            nodes
                .filter_map(|node| Some((*node, self.generations(state, *node)?)))
                .collect()
        });
        tunnel_plan::plan(&tunnels, &peers, &self.links.destinations())
    }

    async fn offer(&self, node: NodeId) -> Result<(), CodedError> {
        let (peer, address, generations) = self.locate(node).await?;
        let Some(own_ports) = self.supervise(|supervisor| supervisor.ports()).await else {
            return Ok(());
        };
        let secret = godwit_system::random::bytes()?;
        let request = PeerRequest::OpenTunnel(Box::new((secret, own_ports)));
        if let PeerResponse::Text(Some(ports)) =
            ask(&self.peers, &peer, &request, REQUEST_TIMEOUT).await?
        {
            let ports = serde_json::from_str(&ports)
                .map_err(|error| CodedError::from_error(ErrorCode::PeerProtocol, &error))?;
            let tunnel = Tunnel {
                node,
                address,
                ports,
                secret,
                is_initiator: true,
                generations,
            };
            self.supervise(|supervisor| supervisor.open(tunnel)).await;
        }
        Ok(())
    }

    /// The address comes from the state, so that an offer cannot direct traffic to another host.
    async fn locate(&self, node: NodeId) -> Result<(Peer, IpAddr, [u32; 2]), CodedError> {
        let (peer, generations) = self
            .replica
            .with_state(|state| (peer_of(state, node), self.generations(state, node)));
        let peer = peer?;
        let resolved = self.peers.resolver().resolve(&peer.address).await;
        let mut resolved = resolved.into_iter().flatten();
        match resolved.find(|address| self.address.is_ipv6() || address.is_ipv4()) {
            Some(address) => Ok((peer, address.ip(), generations.unwrap_or_default())),
            None => Err(CodedError::new(
                ErrorCode::NodeNotReady,
                format!("cannot resolve {}", peer.address),
            )),
        }
    }

    /// The generations of the certificates of this node and `node`, if both are members.
    fn generations(&self, state: &State, node: NodeId) -> Option<[u32; 2]> {
        let of = |id| {
            Some(
                state
                    .node(id)?
                    .rotation
                    .as_ref()
                    .map_or(0, |rotation| rotation.report.generation),
            )
        };
        Some([of(self.me)?, of(node)?])
    }

    fn name_of(&self, node: NodeId) -> Option<String> {
        self.replica
            .with_state(|state| Some(state.node(node)?.meta.name.clone()))
    }

    async fn supervise<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&mut Supervisor) -> T + Send + 'static,
    ) -> T {
        let supervisor = self.supervisor.clone();
        // Boxed, so that Tokio's code is not compiled for each caller.
        let work: Box<dyn FnOnce() -> T + Send> =
            Box::new(move || work(&mut supervisor.lock().unwrap_or_else(PoisonError::into_inner)));
        spawn_blocking(work).await.unwrap_or_default()
    }
}
