//! The parts of a node, put together once when the daemon starts. Each part uses only parts that are made before it.

use std::path::PathBuf;
use std::sync::Arc;

use godwit_control_plane::raft::Replica;
use godwit_network::mesh::Mesh;
use godwit_proto::id::NodeId;

use super::admission::Admission;
use super::agent::AgentLoop;
use super::answer::Answers;
use super::cluster_log::ClusterLog;
use super::config::NodeConfig;
use super::feature_level::LevelGate;
use super::following::Following;
use super::guest_answers::GuestAnswers;
use super::guest_files::GuestFiles;
use super::guest_requests::GuestRequests;
use super::guests::Guests;
use super::images::{Images, Store};
use super::joining::Joining;
use super::key_holder::KeyHolder;
use super::leader::Leadership;
use super::leader_client::LeaderClient;
use super::leaving::Leaving;
use super::membership::Membership;
use super::mesh::Links;
use super::peer_clocks::PeerClocks;
use super::pools::Pools;
use super::presence::Presence;
use super::report::Reporter;
use super::volumes::Volumes;
use super::vouching::Vouching;
use godwit_peers::identity::{Authority, Credentials, IssuedTokens};
use godwit_peers::peers::Peers;

/// What the daemon has opened at its start: files, sockets, guest processes.
pub(super) struct Opened<'a> {
    pub(super) config: NodeConfig,
    pub(super) credentials: &'a Credentials,
    /// The directory of the credentials.
    pub(super) identity: PathBuf,
    /// The cluster's authority, if its key is on this node.
    pub(super) authority: Option<Authority>,
    pub(super) tokens: IssuedTokens,
    pub(super) membership: Membership,
    pub(super) files: Arc<GuestFiles>,
    pub(super) guests: Arc<Guests>,
    pub(super) agent: Arc<AgentLoop>,
    pub(super) peers: Peers,
    pub(super) replica: Replica,
    /// The directory of disk images.
    pub(super) images: Store,
    /// Whether the NAT network is here.
    pub(super) presence: Arc<Presence>,
}

/// The parts of this node that the daemon runs, or that the API uses.
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) replica: Replica,
    pub(super) levels: Arc<LevelGate>,
    pub(super) leadership: Arc<Leadership>,
    pub(super) membership: Arc<Membership>,
    pub(super) following: Arc<Following>,
    pub(super) log: Arc<ClusterLog>,
    pub(super) pools: Arc<Pools>,
    pub(super) reporter: Arc<Reporter>,
    pub(super) joining: Arc<Joining>,
    pub(super) key: Arc<KeyHolder>,
    pub(super) admission: Arc<Admission>,
    pub(super) leaving: Arc<Leaving>,
    pub(super) guest_answers: Arc<GuestAnswers>,
    pub(super) guest_requests: Arc<GuestRequests>,
    pub(super) images: Arc<Images>,
    pub(super) volumes: Arc<Volumes>,
    pub(super) answers: Arc<Answers>,
    /// The way to guests on other nodes.
    pub(super) mesh: Arc<Mesh>,
}

impl Node {
    pub(super) fn new(opened: Opened<'_>) -> Arc<Self> {
        let Opened {
            credentials,
            peers,
            replica,
            ..
        } = opened;
        let id = credentials.node;
        let config = Arc::new(opened.config);
        let name = config.name.clone();
        let membership = Arc::new(opened.membership);
        let levels = LevelGate::new(id, replica.clone(), peers.clone());
        let leadership = Leadership::new(
            id,
            replica.clone(),
            levels.clone(),
            config.makes_cluster.clone(),
        );
        let leader_client = Arc::new(LeaderClient::new(
            id,
            peers.clone(),
            replica.clone(),
            credentials.peers.clone(),
        ));
        let following = Following::new(
            id,
            replica.clone(),
            leader_client.clone(),
            membership.clone(),
        );
        let log = Arc::new(ClusterLog::new(
            id,
            &name,
            replica.clone(),
            leader_client,
            leadership.clone(),
            membership.clone(),
            following.clone(),
        ));
        let authority = credentials.authority.clone();
        let pools = Pools::new(id, replica.clone(), authority, opened.files);
        let reporter = Reporter::new(
            id,
            config.clone(),
            credentials.fingerprint(),
            log.clone(),
            membership.clone(),
            pools.clone(),
            opened.presence,
        );
        let joining = Joining::new(membership.clone(), replica.clone(), reporter.clone());
        let key = KeyHolder::new(
            opened.identity,
            credentials,
            opened.authority,
            replica.clone(),
            peers.clone(),
        );
        let admission = Admission::new(
            credentials,
            config,
            key.clone(),
            opened.tokens,
            log.clone(),
            reporter.clone(),
        );
        let leaving = Leaving::new(
            id,
            name.clone(),
            replica.clone(),
            log.clone(),
            membership.clone(),
            key.clone(),
        );
        let images = Images::new(
            id,
            opened.images,
            replica.clone(),
            log.clone(),
            peers.clone(),
            pools.clone(),
        );
        let volumes = Volumes::new(id, log.clone(), pools.clone());
        let links = Links::new(peers.clone(), replica.clone());
        let mesh = Mesh::new(links.clone());
        let guest_answers =
            GuestAnswers::new(opened.guests, pools.clone(), replica.clone(), peers.clone());
        let guest_requests = Arc::new(GuestRequests::new(
            id,
            replica.clone(),
            peers,
            guest_answers.clone(),
        ));
        let answers = Arc::new(Answers {
            me: id,
            replica: replica.clone(),
            log: log.clone(),
            vouching: Vouching::new(replica.clone(), log.clone()),
            clocks: PeerClocks::default(),
            agent: opened.agent,
            guests: guest_answers.clone(),
            key: key.clone(),
            admission: admission.clone(),
            images: images.clone(),
            mesh: mesh.clone(),
            links,
        });
        Arc::new(Self {
            id,
            name,
            replica,
            levels,
            leadership,
            membership,
            following,
            log,
            pools,
            reporter,
            joining,
            key,
            admission,
            leaving,
            guest_answers,
            guest_requests,
            images,
            volumes,
            answers,
            mesh,
        })
    }
}
