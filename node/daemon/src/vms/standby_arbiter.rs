//! Sends and answers the queries that decide between the ends of a broken checkpoint stream (SBY-14).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered, StreamExt};
use godwit_control_plane::agent::primary_finding;
use godwit_control_plane::ownership::arbitration::{FINDING_TIMEOUT, LinkProbe};
use godwit_control_plane::state::State;
use godwit_peers::peers::Peers;
use godwit_proto::cluster::Standby;
use godwit_proto::id::{GuestId, NodeId};
use godwit_proto::peer::{PeerRequest, PeerResponse, StandbyFinding, StandbyQuery};
use godwit_raft::Replica;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

use crate::rpc::peer::peer_of;
use crate::threads::locked;
use crate::vms::processes::Guests;

/// How long the primary's node may take to respond, in a cluster without an arbiter.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(200);

type SharedProbe = OnceCell<Option<StandbyFinding>>;

/// This node's part in arbitrations, as an end and as an arbiter.
pub(crate) struct StandbyArbiter {
    me: NodeId,
    replica: Replica,
    peers: Peers,
    guests: Arc<Guests>,
    /// The probes in progress, by primary and standby. All VMs of a failed host ask at the same time.
    probes: Mutex<BTreeMap<(NodeId, NodeId), Weak<SharedProbe>>>,
}

impl StandbyArbiter {
    pub(crate) fn new(me: NodeId, replica: Replica, peers: Peers, guests: Arc<Guests>) -> Self {
        Self {
            me,
            replica,
            peers,
            guests,
            probes: Mutex::default(),
        }
    }

    /// Asks once for this end of `standby`, and reports each finding as it arrives.
    pub(crate) async fn ask(
        &self,
        guest: GuestId,
        standby: &Standby,
        report: impl Fn(StandbyFinding),
    ) {
        let (primary, is_primary) = (standby.primary, standby.primary == self.me);
        let mut arbiters = Vec::from_iter(self.replica.role().borrow().voters.iter().copied());
        arbiters.retain(|voter| ![primary, standby.node].contains(voter));
        let is_contested = |state: &State| state.has_level_5() && state.holds_lease(primary);
        let is_contested = self.replica.with_state(is_contested);
        let process = StandbyQuery::Primary(guest, standby.primary_epoch);
        match (is_primary, is_contested, arbiters.is_empty()) {
            (true, false, _) | (true, _, true) => report(StandbyFinding::Equal),
            (false, false, _) => report(StandbyFinding::PrimaryGone),
            (false, true, true) => match self.query(primary, process, DIRECT_TIMEOUT).await {
                Some(finding) => finding
                    .into_iter()
                    .chain([StandbyFinding::Equal])
                    .for_each(report),
                None => report(StandbyFinding::StandbyBetter),
            },
            (_, true, false) => {
                let links = async {
                    let finding = self.first_comparison(&arbiters, standby).await;
                    finding.into_iter().for_each(&report);
                };
                let process = async {
                    if !is_primary {
                        let finding = self.query(primary, process, FINDING_TIMEOUT).await;
                        finding.flatten().into_iter().for_each(&report);
                    }
                };
                tokio::join!(links, process);
            }
        }
    }

    /// Answers the query of another node.
    pub(crate) async fn respond(&self, query: StandbyQuery) -> PeerResponse {
        PeerResponse::Standby(match query {
            StandbyQuery::Primary(guest, epoch) => {
                primary_finding(&self.guests.found(), guest, epoch)
            }
            StandbyQuery::Links { primary, standby } => {
                let probe = self.shared_probe(primary, standby);
                *probe.get_or_init(|| self.probe(primary, standby)).await
            }
        })
    }

    /// An arbiter that loses packets itself is unlikely to be the first.
    async fn first_comparison(
        &self,
        arbiters: &[NodeId],
        standby: &Standby,
    ) -> Option<StandbyFinding> {
        let query = StandbyQuery::Links {
            primary: standby.primary,
            standby: standby.node,
        };
        let mut responses = FuturesUnordered::new();
        for arbiter in arbiters {
            responses.push(self.query(*arbiter, query, FINDING_TIMEOUT));
        }
        loop {
            if let Some(finding) = responses.next().await?.flatten() {
                return Some(finding);
            }
        }
    }

    /// `None` if the node does not respond.
    async fn query(
        &self,
        node: NodeId,
        query: StandbyQuery,
        timeout: Duration,
    ) -> Option<Option<StandbyFinding>> {
        let request = PeerRequest::Standby(Box::new(query));
        match self.call(node, &request, timeout).await? {
            PeerResponse::Standby(finding) => Some(finding),
            _ => None,
        }
    }

    fn shared_probe(&self, primary: NodeId, standby: NodeId) -> Arc<SharedProbe> {
        let mut probes = locked(&self.probes);
        probes.retain(|_, probe| probe.upgrade().is_some_and(|probe| !probe.initialized()));
        let entry = probes.entry((primary, standby)).or_default();
        let probe = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&probe);
        probe
    }

    async fn probe(&self, primary: NodeId, standby: NodeId) -> Option<StandbyFinding> {
        let pings = |node: NodeId| {
            Box::pin(stream::unfold(LinkProbe::PINGS, move |left| async move {
                let left = left.checked_sub(1)?;
                // Every node rejects an empty Raft message at once.
                let ping = PeerRequest::Raft(Vec::new());
                self.call(node, &ping, LinkProbe::MAX_TIME).await?;
                Some((node == primary, left))
            }))
        };
        let mut replies = stream::select(pings(primary), pings(standby));
        let (mut probe, began) = (LinkProbe::default(), Instant::now());
        while let Ok(Some(is_primary)) = timeout_at(began + probe.deadline(), replies.next()).await
        {
            probe.reply(is_primary, began.elapsed());
        }
        tracing::debug!(%primary, %standby, ?probe, "compared the links to both ends of a standby");
        probe.finding()
    }

    async fn call(
        &self,
        node: NodeId,
        request: &PeerRequest,
        timeout: Duration,
    ) -> Option<PeerResponse> {
        let peer = self.replica.with_state(|state| peer_of(state, node)).ok()?;
        self.peers.call(&peer, request, timeout).await.ok()
    }
}
