//! Keeps the [kernel tunnel](godwit_network::tunnel) as the cluster's setting says, and reports the path to each node.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use godwit_network::mesh::Places;
use godwit_network::tunnel::{
    self, MAX_NODES, Offer, Tunnel, VXLAN_PORT, WIREGUARD, WIREGUARD_PORT,
};
use godwit_peers::peers::Peers;
use godwit_proto::api::NatPath;
use godwit_proto::cluster::NatTunnel;
use godwit_proto::id::{ClusterId, NodeId, Revision};
use godwit_proto::peer::{PeerRequest, PeerResponse};
use godwit_raft::Replica;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::mesh::PORT;
use crate::rpc::peer::{ask, peer_of};

const PROBE_EVERY: Duration = Duration::from_secs(1);
const ASK_WITHIN: Duration = Duration::from_secs(1);
/// After this many rounds without a path, a node is asked only once in as many.
const EAGER_ROUNDS: u32 = 10;
/// The pause after the tunnel could not be set up.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// How long a tunnel that is no longer wanted still accepts frames. Peers notice it sooner.
const DRAIN: Duration = Duration::from_secs(3);

type Placement = watch::Receiver<Arc<Places>>;
/// For each peer, why its path is not in use, and for how many rounds.
type Health = BTreeMap<NodeId, Result<(), (String, u32)>>;

/// The response to [`PeerRequest::KernelTunnel`].
#[derive(serde::Serialize, serde::Deserialize)]
pub(super) struct Status {
    #[serde(flatten)]
    offer: Option<Offer>,
    /// The revision that all tap filters of the node have reached.
    pub(super) filters: Revision,
}

pub(crate) struct KernelTunnel {
    me: NodeId,
    /// The directory of the node's keys.
    identity: PathBuf,
    replica: Replica,
    peers: Peers,
    /// See [`Status::filters`].
    filters: watch::Receiver<Revision>,
    open: watch::Sender<Option<Arc<Tunnel>>>,
    paths: watch::Sender<Vec<NatPath>>,
}

impl KernelTunnel {
    pub(crate) fn new(
        me: NodeId,
        identity: PathBuf,
        replica: Replica,
        peers: Peers,
        filters: watch::Receiver<Revision>,
    ) -> Arc<Self> {
        Arc::new(Self {
            me,
            identity,
            replica,
            peers,
            filters,
            open: watch::Sender::default(),
            paths: watch::Sender::default(),
        })
    }

    pub(crate) fn paths(&self) -> Vec<NatPath> {
        self.paths.borrow().clone()
    }

    /// Responds to the [`PeerRequest::KernelTunnel`] of a member.
    pub(crate) fn respond(&self, from: NodeId) -> PeerResponse {
        let offer = self.open.borrow().as_ref().map(|tunnel| tunnel.offer(from));
        let status = Status {
            offer,
            filters: *self.filters.borrow(),
        };
        PeerResponse::Text(serde_json::to_string(&status).ok())
    }

    pub(crate) async fn run(self: Arc<Self>, cluster: ClusterId, mut placement: Placement) {
        // An earlier daemon may have left a tunnel.
        let mut may_exist = true;
        let mut filters = self.filters.clone();
        let mut failure: Option<(NatTunnel, Instant)> = None;
        loop {
            let places = placement.borrow_and_update().clone();
            let wanted = self.wanted(&places);
            // A restarted daemon replays old settings, and none of those may turn encryption off.
            let is_current = *filters.borrow_and_update() != Revision::default();
            if wanted == Ok(NatTunnel::Vxlan) && !is_current {
                self.report_unused("waiting for the cluster's current settings".into());
                if let Ok(Err(_)) = timeout(PROBE_EVERY, filters.changed()).await {
                    return;
                }
                continue;
            }
            let has_network = !places.here().is_empty()
                && (may_exist || wanted.is_ok())
                && has_network(cluster).await;
            match wanted {
                Ok(kind)
                    if failure.is_some_and(|(failed, at)| {
                        failed == kind && at.elapsed() < RETRY_AFTER
                    }) => {}
                Ok(kind) if has_network => {
                    may_exist = true;
                    let served = self.serve(kind, &placement).await;
                    let was_open = self.open.send_replace(None).is_some();
                    if let Err(reason) = served {
                        remove().await;
                        self.report_unused(reason);
                        failure = (!was_open).then(|| (kind, Instant::now()));
                    }
                }
                Ok(_) => self.report(Vec::new()),
                Err(reason) => {
                    failure = None;
                    if has_network {
                        remove().await;
                        may_exist = false;
                    }
                    let is_idle = reason.is_none();
                    self.report(Vec::from_iter(
                        reason.map(|reason| by_forwarder(Vec::new(), reason)),
                    ));
                    if is_idle && placement.changed().await.is_ok() {
                        continue;
                    }
                }
            }
            sleep(PROBE_EVERY).await;
        }
    }

    /// The tunnel that this node should have, or why it has none. There is no reason if it exchanges no VM traffic.
    fn wanted(&self, places: &Places) -> Result<NatTunnel, Option<String>> {
        let active = tunnel::active_nodes(places);
        if !active.contains(&self.me) || active.is_subset(places.here()) {
            return Err(None);
        }
        let setting = self
            .replica
            .with_state(|state| state.has_level_4().then(|| state.settings().nat_tunnel));
        Err(Some(match setting {
            // After a downgrade, nobody would update or remove the tunnel.
            None => "a kernel tunnel requires feature level 4".into(),
            Some(NatTunnel::Off) => "the cluster's NAT tunnel is off".into(),
            _ if places.here().len() > 1 => "several nodes share this host".into(),
            _ if tunnel::peers(places, self.me).is_empty() => too_many(),
            Some(kind) => return Ok(kind),
        }))
    }

    /// Opens a tunnel, and keeps it up to date while it is wanted and intact.
    async fn serve(&self, kind: NatTunnel, placement: &Placement) -> Result<(), String> {
        let (me, identity, places) = (self.me, self.identity.clone(), placement.borrow().clone());
        let opened = blocking(move || {
            let secret = secret(&identity)
                .map_err(|error| format!("cannot keep a key in {}: {error}", identity.display()))?;
            Tunnel::open(me, PORT, &secret, kind == NatTunnel::Wireguard, &places)
                .map_err(|error| error.to_string())
        });
        let tunnel = Arc::new(opened.await?);
        self.open.send_replace(Some(tunnel.clone()));
        tokio::select! {
            ended = follow(&tunnel, placement.clone()) => ended,
            ended = self.monitor(kind, &tunnel, placement) => ended,
        }
    }

    async fn monitor(
        &self,
        kind: NatTunnel,
        tunnel: &Arc<Tunnel>,
        placement: &Placement,
    ) -> Result<(), String> {
        let mut health = Health::new();
        loop {
            let places = placement.borrow().clone();
            if self.wanted(&places) != Ok(kind) {
                tunnel.disconnect().map_err(|error| error.to_string())?;
                let reason = "the kernel tunnel is closing".into();
                self.report_unused(reason);
                sleep(DRAIN).await;
                return Ok(());
            }
            let peers = tunnel::peers(&places, self.me);
            let reasons = join_all(peers.iter().map(|node| async {
                let rounds = match health.get(node) {
                    Some(Ok(())) => return (blocked(kind), 0),
                    Some(Err((reason, rounds)))
                        if *rounds > EAGER_ROUNDS && !rounds.is_multiple_of(EAGER_ROUNDS) =>
                    {
                        return (reason.clone(), rounds + 1);
                    }
                    Some(Err((_, rounds))) => *rounds,
                    None => 0,
                };
                let error = self.connect(tunnel, *node).await.err();
                (error.unwrap_or_else(|| blocked(kind)), rounds + 1)
            }))
            .await;
            let working = probe(tunnel.clone()).await?;
            health = peers
                .into_iter()
                .zip(reasons)
                .map(|(node, reason)| (node, working.contains(&node).then_some(()).ok_or(reason)))
                .collect();
            self.report(self.describe(kind, &health, &places));
            sleep(PROBE_EVERY).await;
        }
    }

    async fn connect(&self, tunnel: &Arc<Tunnel>, node: NodeId) -> Result<(), String> {
        let asked = timeout(ASK_WITHIN, self.ask_for_offer(node))
            .await
            .unwrap_or(None);
        let (host, offer) = asked.ok_or("the daemon there does not respond")?;
        let offer = offer
            .ok_or("no kernel tunnel there; `godwit node show` for that node gives the reason")?;
        let tunnel = tunnel.clone();
        let connect = move || tunnel.connect(node, host, offer);
        blocking(move || connect().map_err(|error| error.to_string())).await
    }

    async fn ask_for_offer(&self, node: NodeId) -> Option<(IpAddr, Option<Offer>)> {
        let peer = self.replica.with_state(|state| peer_of(state, node)).ok()?;
        let Ok(PeerResponse::Text(offer)) =
            ask(&self.peers, &peer, &PeerRequest::KernelTunnel, ASK_WITHIN).await
        else {
            return None;
        };
        let addresses = self.peers.resolver().resolve(&peer.address).await;
        let addresses = addresses.ok()?.into_iter();
        // IPv4 sorts first, and has the shorter header.
        let host = addresses.map(|address| address.ip().to_canonical()).min()?;
        let offer = offer.and_then(|offer| serde_json::from_str(&offer).ok());
        Some((host, offer))
    }

    fn describe(&self, kind: NatTunnel, health: &Health, places: &Places) -> Vec<NatPath> {
        let mut groups: BTreeMap<Option<String>, Vec<String>> = BTreeMap::new();
        self.replica.with_state(|state| {
            for (node, health) in health {
                if let Some(node) = state.node(*node) {
                    let reason = health.as_ref().err().map(|(reason, _)| reason.clone());
                    groups
                        .entry(reason)
                        .or_default()
                        .push(node.meta.name.clone());
                }
            }
        });
        if tunnel::active_nodes(places).len() > MAX_NODES {
            groups.insert(Some(too_many()), Vec::new());
        }
        groups
            .into_iter()
            .map(|(reason, mut nodes)| {
                nodes.sort();
                match reason {
                    Some(reason) => by_forwarder(nodes, reason),
                    None => NatPath {
                        nodes,
                        tunnel: kind,
                        reason: None,
                    },
                }
            })
            .collect()
    }

    /// Reports that the traffic to all nodes uses the forwarder.
    fn report_unused(&self, reason: String) {
        self.report(vec![by_forwarder(Vec::new(), reason)]);
    }

    fn report(&self, paths: Vec<NatPath>) {
        for path in paths
            .iter()
            .filter(|path| !self.paths.borrow().contains(path))
        {
            let nodes = if path.nodes.is_empty() {
                "other nodes".into()
            } else {
                path.nodes.join(", ")
            };
            match &path.reason {
                Some(reason) => {
                    tracing::info!("VM traffic to {nodes} uses the forwarder: {reason}");
                }
                None => {
                    tracing::info!(tunnel = ?path.tunnel, "VM traffic to {nodes} uses the kernel tunnel");
                }
            }
        }
        self.paths.send_replace(paths);
    }
}

/// Applies each change at once, whatever the probes wait for: a migration's gap depends on it.
async fn follow(tunnel: &Tunnel, mut placement: Placement) -> Result<(), String> {
    loop {
        let places = placement.borrow_and_update().clone();
        tunnel.learn(&places).map_err(|error| error.to_string())?;
        if placement.changed().await.is_err() {
            return Ok(());
        }
    }
}

async fn probe(tunnel: Arc<Tunnel>) -> Result<BTreeSet<NodeId>, String> {
    blocking(move || match tunnel.is_intact() {
        true => tunnel.probe().map_err(|error| error.to_string()),
        false => Err("an interface of the kernel tunnel was changed; creating it again".into()),
    })
    .await
}

/// Removes the tunnel of a node that is no longer a member, with its ports and keys. The forwarder must still be running.
pub(crate) async fn leave(cluster: ClusterId) {
    if has_network(cluster).await {
        remove().await;
    }
}

async fn has_network(cluster: ClusterId) -> bool {
    let look = spawn_blocking(move || tunnel::has_network(&cluster.to_string(), PORT));
    look.await.unwrap_or(false)
}

async fn remove() {
    if let Ok(Err(error)) = spawn_blocking(|| tunnel::remove(PORT)).await {
        tracing::warn!(%error, "cannot remove the kernel tunnel");
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    spawn_blocking(work)
        .await
        .map_err(|error| error.to_string())?
}

/// The secret behind the cookies. It has to outlast only the daemon, not a power cut.
fn secret(identity: &Path) -> io::Result<[u8; 32]> {
    let path = identity.join("tunnel.key");
    if let Ok(Ok(secret)) = std::fs::read(&path).map(<[u8; 32]>::try_from) {
        return Ok(secret);
    }
    let secret: [u8; 32] = godwit_system::random::bytes().map_err(io::Error::other)?;
    let mut file = tempfile::NamedTempFile::new_in(identity)?;
    file.write_all(&secret)?;
    file.persist(path)?;
    Ok(secret)
}

fn by_forwarder(nodes: Vec<String>, reason: String) -> NatPath {
    NatPath {
        nodes,
        tunnel: NatTunnel::Off,
        reason: Some(reason),
    }
}

fn too_many() -> String {
    format!("only {MAX_NODES} nodes can have kernel tunnels")
}

fn blocked(kind: NatTunnel) -> String {
    let ports = match kind {
        NatTunnel::Wireguard => format!("{WIREGUARD_PORT}, input on {WIREGUARD},"),
        _ => VXLAN_PORT.to_string(),
    };
    format!(
        "full-size probes get no reply; allow UDP port {ports} and IP fragments between the nodes"
    )
}
