//! The parts of a node, put together once when the daemon starts. Each part uses only parts that are made before it.

use std::path::PathBuf;
use std::sync::Arc;

use godwit_proto::id::NodeId;
use godwit_raft::Replica;
use godwit_storage::Storage;
use tokio::sync::watch;

use crate::audit::AuditLog;
use crate::config::NodeConfig;
use crate::consensus::cluster_log::ClusterLog;
use crate::consensus::disk_leases::DiskLeases;
use crate::consensus::feature_level::LevelGate;
use crate::consensus::leader::Leadership;
use crate::consensus::leader_client::LeaderClient;
use crate::consensus::log_fetch::Following;
use crate::consensus::round_trips::RoundTrips;
use crate::host::restart::Restarter;
use crate::jobs::Jobs;
use crate::membership::admission::Admission;
use crate::membership::ca_key::CaKey;
use crate::membership::joining::Joining;
use crate::membership::leaving::Leaving;
use crate::membership::report::Reporter;
use crate::membership::rotation::Rotation;
use crate::membership::status::Membership;
use crate::network::kernel_tunnel::KernelTunnel;
use crate::network::mesh::Forwarding;
use crate::network::nat_activation::NatActivation;
use crate::notify::Notifier;
use crate::rpc::peer_clocks::PeerClocks;
use crate::rpc::peer_rpc::PeerRpc;
use crate::rpc::peer_trust::PeerTrust;
use crate::rpc::vm_handlers::VmHandlers;
use crate::rpc::vm_requests::VmRequests;
use crate::storage::images::Images;
use crate::storage::pools::Pools;
use crate::storage::rbd::RbdPools;
use crate::storage::volumes::Volumes;
use crate::vms::agent::AgentLoop;
use crate::vms::history::LoadHistory;
use crate::vms::processes::Guests;
use crate::vms::standby_arbiter::StandbyArbiter;
use godwit_peers::identity::{Authority, Credentials, IssuedTokens};
use godwit_peers::peers::Peers;

/// What the daemon has opened at its start: files, sockets, guest processes.
pub(crate) struct Opened<'a> {
    pub(crate) config: NodeConfig,
    pub(crate) credentials: &'a Credentials,
    /// The directory of the credentials.
    pub(crate) identity: PathBuf,
    /// The cluster's authority, if its key is on this node.
    pub(crate) authority: Option<Authority>,
    pub(crate) tokens: IssuedTokens,
    pub(crate) membership: Membership,
    pub(crate) storage: Arc<Storage>,
    pub(crate) guests: Arc<Guests>,
    pub(crate) agent: Arc<AgentLoop>,
    pub(crate) peers: Peers,
    pub(crate) replica: Replica,
    /// Whether the NAT network is here.
    pub(crate) nat_activation: Arc<NatActivation>,
    pub(crate) restarter: Arc<Restarter>,
    pub(crate) host_reporter: crate::host::report::HostReporter,
    pub(crate) audit: Arc<AuditLog>,
}

/// The parts of this node that the daemon runs, or that the API uses.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) rotation: Arc<Rotation>,
    pub(crate) audit: Arc<AuditLog>,
    /// A fault of the data directory that the log does not get, because the other voters cannot write either.
    pub(crate) unlogged_fault: watch::Sender<Option<String>>,
    pub(crate) replica: Replica,
    pub(crate) levels: Arc<LevelGate>,
    pub(crate) round_trips: Arc<RoundTrips>,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) following: Arc<Following>,
    pub(crate) log: Arc<ClusterLog>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) joining: Arc<Joining>,
    pub(crate) key: Arc<CaKey>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) leaving: Arc<Leaving>,
    pub(crate) vm_handlers: Arc<VmHandlers>,
    pub(crate) history: Arc<LoadHistory>,
    pub(crate) vm_requests: Arc<VmRequests>,
    pub(crate) images: Arc<Images>,
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) notifier: Arc<Notifier>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) disk_leases: Arc<DiskLeases>,
    pub(crate) peer_rpc: Arc<PeerRpc>,
    /// The way to guests on other nodes.
    pub(crate) mesh: Arc<Forwarding>,
}

impl Node {
    pub(crate) fn new(opened: Opened<'_>) -> Arc<Self> {
        let Opened {
            credentials,
            peers,
            replica,
            storage,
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
        let leader_client = Arc::new(LeaderClient::of_replica(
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
        let pools = Pools::new(id, replica.clone(), storage.clone());
        let reporter = Reporter::new(
            id,
            config.clone(),
            credentials,
            log.clone(),
            membership.clone(),
            pools.clone(),
            opened.nat_activation.clone(),
        );
        let joining = Arc::new(Joining {
            membership: membership.clone(),
            replica: replica.clone(),
            reporter: reporter.clone(),
        });
        let key = CaKey::new(
            opened.identity.clone(),
            credentials,
            opened.authority,
            replica.clone(),
            peers.clone(),
        );
        let rotation = Arc::new(Rotation {
            me: id,
            dir: opened.identity.clone(),
            first_ca: credentials.authority.clone(),
            certificates: tokio::sync::watch::Sender::new(credentials.certificates.clone()),
            key: key.clone(),
            log: log.clone(),
            replica: replica.clone(),
            peers: peers.clone(),
        });
        let filter_revision = opened.guests.filter_revision();
        let mesh = Forwarding::new(
            id,
            config.listen.ip(),
            replica.clone(),
            peers.clone(),
            crate::config::DataDir::untouched(storage.data_dir()).forwarder(),
            opened.guests.program.clone(),
        );
        let admission = Arc::new(Admission {
            me: id,
            config,
            certificate: credentials.authority.clone(),
            key: key.clone(),
            tokens: opened.tokens,
            log: log.clone(),
        });
        let images = Images::new(
            id,
            replica.clone(),
            log.clone(),
            peers.clone(),
            storage.clone(),
        );
        let volumes = Arc::new(Volumes {
            me: id,
            log: log.clone(),
            storage: storage.clone(),
            changes: opened.guests.change_records(),
            jobs: Default::default(),
        });
        let disk_leases = DiskLeases::new(id, replica.clone(), peers.clone(), storage.clone());
        let history = Arc::new(LoadHistory::default());
        let vm_handlers = Arc::new(VmHandlers {
            nat: opened.nat_activation,
            guests: opened.guests.clone(),
            pools: pools.clone(),
            replica: replica.clone(),
            peers: peers.clone(),
            history: history.clone(),
            restarter: opened.restarter,
            host_reporter: opened.host_reporter,
            tunnel: KernelTunnel::new(
                id,
                opened.identity,
                replica.clone(),
                peers.clone(),
                filter_revision,
            ),
        });
        let vm_requests = Arc::new(VmRequests {
            me: id,
            replica: replica.clone(),
            peers: peers.clone(),
            own: vm_handlers.clone(),
        });
        let arbiter =
            StandbyArbiter::new(id, replica.clone(), peers.clone(), opened.guests.clone());
        let arbiter = Arc::clone(opened.agent.arbiter.get_or_init(|| Arc::new(arbiter)));
        let notifier = Notifier::new(id, &name, log.clone(), peers.clone(), storage.clone());
        let jobs = Arc::new(Jobs {
            cluster: credentials.cluster(),
            me: id,
            replica: replica.clone(),
            log: log.clone(),
            peers: peers.clone(),
            storage: storage.clone(),
            changes: opened.guests.change_records(),
            dir: crate::config::DataDir::untouched(storage.data_dir()).jobs(),
            guests: opened.guests,
            vm_requests: vm_requests.clone(),
            audit: opened.audit.clone(),
            notifier: notifier.clone(),
            active: Default::default(),
            equal_replicas: Default::default(),
            requests: Arc::new(tokio::sync::Semaphore::new(Jobs::MAX_REQUESTS)),
        });
        volumes.jobs.get_or_init(|| Arc::downgrade(&jobs));
        let rbd = Arc::new(RbdPools {
            me: id,
            log: log.clone(),
            peers: peers.clone(),
            storage: storage.clone(),
            pools: pools.clone(),
        });
        let prepared_memory = crate::vms::prepared_memory::PreparedMemory::new(
            id,
            log.clone(),
            vm_handlers.guests.clone(),
            peers.clone(),
            membership.clone(),
        );
        let archive = crate::history::Archive::new(
            id,
            vm_handlers.guests.history_dir(),
            log.clone(),
            peers.clone(),
        );
        let leaving = Arc::new(Leaving {
            me: id,
            name: name.clone(),
            replica: replica.clone(),
            log: log.clone(),
            membership: membership.clone(),
            key: key.clone(),
            archive: archive.clone(),
        });
        let peer_rpc = Arc::new(PeerRpc {
            archive,
            prepared_memory,
            me: id,
            rbd,
            peers,
            replica: replica.clone(),
            log: log.clone(),
            trust: PeerTrust::new(replica.clone(), log.clone()),
            clocks: PeerClocks::default(),
            agent: opened.agent,
            arbiter,
            guests: vm_handlers.clone(),
            key: key.clone(),
            admission: admission.clone(),
            rotation: rotation.clone(),
            images: images.clone(),
            jobs: jobs.clone(),
            disk_leases: disk_leases.clone(),
            mesh: mesh.clone(),
        });
        Arc::new(Self {
            id,
            unlogged_fault: watch::Sender::new(None),
            name,
            rotation,
            audit: opened.audit,
            replica,
            levels,
            round_trips: Arc::default(),
            leadership,
            membership,
            following,
            log,
            storage,
            pools,
            reporter,
            joining,
            key,
            admission,
            leaving,
            vm_handlers,
            history,
            vm_requests,
            images,
            jobs,
            notifier,
            volumes,
            disk_leases,
            peer_rpc,
            mesh,
        })
    }
}
