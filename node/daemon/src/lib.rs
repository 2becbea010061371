//! The daemon of a node: the agent, the replica of the cluster's state, the API, and the leader's tasks
//! while this node leads.
//!
//! ```text
//!  users, API ──> ClusterLog ──> leader (here, or over peers) ──> log ──> State, on every node
//!                                     │ heartbeats, desired state
//!                   guest processes <─┴─ agent (AgentLoop) of each node
//! ```
//!
//! Guests do not need the daemon: it can be stopped, killed and restarted while they run. The daemon writes
//! identity, log and ledger to disk before it acts on them.

mod audit;
pub mod config;
mod consensus;
pub mod dashboard;
#[cfg(test)]
mod fixtures;
mod health;
mod history;
pub mod host;
pub mod jobs;
mod listeners;
mod membership;
mod metrics;
mod network;
mod node;
mod notify;
pub mod recovery;
mod rpc;
mod storage;
mod store_swap;
mod threads;
pub mod vms;

use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::PeerRequest;
use godwit_raft::{InitializeError, Limits, Member, Replica, ReplicaConfig, Timing};
use godwit_storage::Storage;
use tokio::task::JoinSet;

pub use self::consensus::{backoff::Backoff, leader_client::LeaderClient};
pub use godwit_storage::ProbeProcess;

use self::audit::AuditLog;
use self::config::{DataDir, NodeConfig};
use self::consensus::broken_store;
use self::consensus::raft_group;
use self::consensus::raft_link::RaftLink;
use self::host::not_running;
use self::host::restart::{Inherited, Restarter};
use self::host::systemd;
use self::listeners::Listeners;
use self::membership::record::MembershipRecord;
use self::membership::status::Membership;
use self::network::addresses;
use self::network::mesh;
use self::network::nat;
use self::network::nat_activation::NatActivation;
use self::node::{Node, Opened};
use self::rpc::api_backend::ApiBackend;
use self::rpc::peer;
use self::storage::space_guard::SpaceGuard;
use self::storage::{growth, retention, volume_gc};
use self::vms::agent::AgentLoop;
use self::vms::host_shutdown;
use self::vms::ledger::LedgerFile;
use self::vms::processes;
use self::vms::processes::Guests;
use self::vms::stalls;
use godwit_guest::guest_process::spawn::GuestProgram;
use godwit_peers::identity::{Credentials, IssuedTokens};
use godwit_peers::peers::Peers;
use godwit_system::open_files;

/// How long a node may take to confirm that it was woken.
const WAKE_TIME: Duration = Duration::from_secs(1);

/// The options of the daemon.
#[derive(Clone, Debug)]
pub struct Options {
    /// The data directory.
    pub data: DataDir,
    /// The socket of the API.
    pub socket: PathBuf,
    /// The group that may use the socket, besides this user.
    pub socket_group: Option<u32>,
    /// The address of the API over TLS, instead of the configured one.
    pub listen_api: Option<SocketAddr>,
    /// The dashboard, if the node serves it.
    pub dashboard: Option<Arc<dyn dashboard::Server>>,
    /// The directories that guests may use files from, instead of the configured ones.
    pub guest_files: Option<Vec<PathBuf>>,
    /// Whether the node lowers the CPU baseline of the others to its own features.
    pub lower_cpu_baseline: bool,
    /// The program of guest processes.
    pub program: GuestProgram,
}

/// Runs the daemon until `stop` ends. Guests run on.
///
/// # Errors
/// The daemon cannot start: there is no identity, a file is damaged, an address is in use, a guest process
/// cannot be taken over, or another daemon is running. Or its store had failed and can be opened again.
pub fn run<'a>(
    options: Options,
    stop: Pin<&'a mut dyn Future<Output = ()>>,
) -> Pin<Box<dyn Future<Output = Result<(), CodedError>> + 'a>> {
    // Boxed and not generic, or the whole daemon would be compiled again with each change of the caller's crate.
    Box::pin(serve(options, stop))
}

/// The daemon's tasks.
#[derive(Default)]
struct Tasks(JoinSet<()>);

impl Tasks {
    /// Boxes the task, so that Tokio's code for it is compiled once.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
        self.0.spawn(task);
    }
}

async fn serve(
    options: Options,
    mut stop: Pin<&mut dyn Future<Output = ()>>,
) -> Result<(), CodedError> {
    let data = &options.data;
    let _lock = lock(data)?;
    membership::lockout::check(data)?;
    let inherited = Inherited::take();
    let has_restarted = inherited.unix.is_some();
    let restarter = Arc::new(Restarter::new(options.program.path.clone(), data));
    open_files::raise_limit();
    let config = NodeConfig {
        processor: options.program.processor,
        ..NodeConfig::load(data)?
    };
    recovery::forget_restore(data);
    if let Err(error) = config.check_address(data) {
        tracing::warn!("{error}");
    }
    let identity = Credentials::load(&data.identity());
    let (credentials, authority) = identity.map_err(|error| error.coded())?;
    let tokens = IssuedTokens::open(&data.tokens()).map_err(|error| error.coded())?;
    let membership = Membership::load(data.membership(), options.lower_cpu_baseline)?;
    if membership.recorded() == MembershipRecord::Left {
        return Err(has_left(data));
    }
    let me = credentials.node;
    let roots = options.guest_files.as_ref().or(config.guest_files.as_ref());
    let roots = roots.map(Vec::as_slice);
    let storage = Storage::open(me, &credentials.authority, data.storage_layout(), roots)?;
    let storage = Arc::new(storage);
    let nat_activation = Arc::new(NatActivation::default());
    processes::reachable::check(&data.guests())?;
    host_shutdown::end(data);
    let guests = Guests::open(
        options.program.clone(),
        me,
        data,
        config.listen.ip(),
        storage.clone(),
        nat_activation.clone(),
    );
    let guests = guests.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
    let agent = AgentLoop::new(me, LedgerFile::new(data.ledger()), guests.clone())?;
    let peers = Peers::bind(config.listen, &credentials)?;
    let peers = peers.with_addresses(config.renumbered.clone(), data.known_addresses());
    let (address, listen) = (config.address(), config.clone());
    let is_witness = config.witness;
    let replica = replica(&config, data, &credentials, &peers).await?;
    let resolver = peers.resolver().clone();
    let nodes = replica.with_state(addresses::of_nodes);
    guests.set_address(addresses::own(&config, &resolver, &nodes).await);
    let audit = AuditLog::open(&data.audit_log(), &config.name)?;
    let node = Node::new(Opened {
        config,
        credentials: &credentials,
        identity: data.identity(),
        authority,
        tokens,
        membership,
        storage: storage.clone(),
        guests: guests.clone(),
        agent: agent.clone(),
        peers: peers.clone(),
        replica: replica.clone(),
        nat_activation: nat_activation.clone(),
        restarter: restarter.clone(),
        host_reporter: host::report::HostReporter::new(
            options.program.path.clone(),
            data,
            &options.socket,
        ),
        audit: audit.clone(),
    });
    if !is_witness && let Err(error) = processes::net::may_make_taps() {
        tracing::warn!(%error, "the daemon cannot create tap devices, so VMs with a NIC will not be placed on this node");
    }
    let server = peers.serve(node.peer_rpc.clone());
    let socket = options.socket.clone();
    let Listeners {
        unix,
        tls,
        monitoring,
        held,
    } = Listeners::open(&options, &listen, &credentials, inherited).await?;
    let (stopping, stopped) = tokio::sync::watch::channel(false);
    let backend = Arc::new(ApiBackend(node.clone()));
    let router = godwit_api::router(backend.clone(), godwit_api::Options::default());
    let mut tasks = Tasks::default();
    if !is_witness {
        tasks.spawn(storage::local_pools::start(me, node.log.clone(), storage.clone()).await);
    }
    if !me.is_worker() {
        tasks.spawn(node.notifier.clone().fetch_keys(replica.changes()));
        tasks.spawn(node.notifier.clone().dispatch(backend.clone()));
    }
    tasks.spawn(godwit_api::roll_when_leading(backend.clone()));
    tasks.spawn(godwit_api::rebalance_when_leading(backend));
    tasks.spawn(
        node.history
            .clone()
            .run(guests.clone(), node.pools.clone(), replica.clone()),
    );
    let archive = &node.peer_rpc.archive;
    tasks.spawn(archive.clone().send_measurements(node.history.clone()));
    tasks.spawn(archive.clone().mark_operations());
    tasks.spawn(archive.clone().maintain(guests.ended_logs()));
    tasks.spawn(guests.clone().enforce_limits());
    tasks.spawn(guests.clone().follow_overcommit(replica.clone()));
    tasks.spawn(guests.clone().steer_threads());
    if let Some(tls) = tls {
        let tls = tls.following(node.rotation.certificates.subscribe());
        let address = tls.address().ok();
        tracing::info!(
            address = address.map(tracing::field::display),
            "the API is available over TLS"
        );
        tasks.spawn(godwit_api::serve(router.clone(), tls, stopped.clone()));
    }
    match &options.dashboard {
        // Users would give their tokens to the worker.
        Some(_) if me.is_worker() => tracing::warn!(
            "ignoring the dashboard's address: a worker does not serve the dashboard"
        ),
        Some(dashboard) => {
            tasks.spawn(dashboard.start(router.clone(), stopped.clone())?);
        }
        None => {}
    }
    let notifier = node.notifier.clone();
    tasks.spawn(notifier.report_findings(
        node.pools.clone(),
        node.history.clone(),
        options.dashboard.clone(),
    ));
    if let Some(monitoring) = monitoring {
        let router = godwit_api::monitoring(router.clone());
        tasks.spawn(godwit_api::serve(router, monitoring, stopped.clone()));
    }
    tasks.spawn(godwit_api::serve(router, unix, stopped));
    let space = SpaceGuard::new(me, node.log.clone(), node.vm_requests.clone());
    agent.space.get_or_init(|| space.clone());
    agent.tokens.peers.get_or_init(|| peers.clone());
    tasks.spawn(space.clone().watch_arrivals());
    tasks.spawn(node.peer_rpc.prepared_memory.clone().send());
    tasks.spawn(node.peer_rpc.prepared_memory.clone().watch());
    let replicas = Arc::new(storage::replicas::Replicas {
        me,
        log: node.log.clone(),
        storage: storage.clone(),
        guests: guests.clone(),
        program: options.program.clone(),
        images: node.images.clone(),
        dir: data.replica_servers(),
        equal: node.jobs.equal_replicas.clone(),
        recordings: Arc::new(tokio::sync::Semaphore::new(
            storage::replicas::CONCURRENT_RECORDINGS,
        )),
        replaces_servers: has_restarted,
    });
    tasks.spawn(replicas.clone().run(agent.volumes.subscribe()));
    tasks.spawn(replicas.clone().share_blocks());
    tasks.spawn(replicas.adopt_released_volumes());
    tasks.spawn(node.disk_leases.clone().run(node.leadership.clone()));
    tasks.spawn(space.supply_drains(replica.clone(), node.leadership.clone()));
    tasks.spawn(stalls::run(me, node.log.clone(), guests.clone()));
    tasks.spawn(
        guests
            .clone()
            .control(node.log.clone(), node.volumes.clone()),
    );
    tasks.spawn(node.jobs.clone().run());
    tasks.spawn(node.jobs.clone().lead());
    tasks.spawn(node.jobs.clone().maintain());
    tasks.spawn(agent.clone().beat(node.log.clone(), node.joining.clone()));
    tasks.spawn(agent.clone().renew_from_extension());
    if !is_witness {
        tasks.spawn(node.volumes.clone().run(node.pools.clone()));
        tasks.spawn(node.peer_rpc.rbd.clone().run());
    }
    tasks.spawn(processes::firewall::run(
        guests.clone(),
        agent.clone(),
        replica.clone(),
        node.jobs.peers.clone(),
    ));
    tasks.spawn(agent.clone().act(node.log.clone(), node.volumes.clone()));
    tasks.spawn(node.reporter.clone().run());
    tasks.spawn(addresses::follow(
        listen.clone(),
        resolver.clone(),
        replica.clone(),
        guests.clone(),
    ));
    tasks.spawn(health::run(
        node.clone(),
        peers.clone(),
        guests.clone(),
        nat_activation.clone(),
    ));
    tasks.spawn(growth::run(me, node.log.clone(), storage.clone()));
    tasks.spawn(retention::run(me, node.log.clone(), storage.clone()));
    tasks.spawn(volume_gc::run(me, node.log.clone(), storage));
    tasks.spawn(storage::scrub::run(
        node.log.clone(),
        node.jobs.storage.clone(),
        node.images.clone(),
    ));
    tasks.spawn(node.images.clone().run_gc());
    tasks.spawn(node.images.clone().run_replication());
    let cluster = credentials.cluster();
    tasks.spawn(network::bridge_firewall::watch(replica.clone()));
    let tunnel = node.vm_handlers.tunnel.clone();
    tasks.spawn(tunnel.run(cluster, node.mesh.watch_places()));
    tasks.spawn(nat::run(
        cluster,
        replica.clone(),
        node.mesh.clone(),
        nat_activation.clone(),
        peers.clone(),
        guests.clone(),
    ));
    tasks.spawn(network::lan_watch::run(
        cluster,
        node.mesh.clone(),
        nat_activation.clone(),
    ));
    tasks.spawn(node.mesh.clone().run());
    tasks.spawn(mesh::run(
        me,
        cluster,
        replica.clone(),
        node.mesh.clone(),
        nat_activation,
    ));
    tasks.spawn(host_shutdown::restore_node(
        me,
        data.clone(),
        node.log.clone(),
    ));
    let round_trips = node.round_trips.clone();
    tasks.spawn(round_trips.run(me, replica.clone(), peers.clone()));
    tasks.spawn(raft_group::run(me, replica.clone()));
    tasks.spawn(node.admission.clone().run(replica.clone()));
    tasks.spawn(node.levels.clone().run());
    tasks.spawn(node.following.clone().run());
    tasks.spawn(node.leaving.clone().run());
    tasks.spawn(node.key.clone().run());
    tasks.spawn(node.rotation.clone().run());
    let wake = {
        let (replica, peers, agent) = (replica.clone(), peers.clone(), agent.clone());
        move |to| match to == me {
            true => agent.wake(),
            false => wake(to, &replica, &peers),
        }
    };
    tasks.spawn(node.leadership.clone().run(wake));
    systemd::notify("READY=1");
    not_running::forget(&socket);
    tracing::info!(node = %me, %address, socket = %socket.display(), "ready");
    let store = data.replica();
    let mut restarts = false;
    let ended = tokio::select! {
        () = &mut stop => Ok(()),
        () = restarter.requested.notified() => {
            tracing::info!("restarting with the installed binary");
            restarts = true;
            Ok(())
        }
        why = membership::lockout::watch(me, data, (&replica, &node.log), &peers, &guests) => Err(why),
        why = broken_store::until_writable(replica.clone(), &store) => Err(why),
        // The tasks end only when they are told to, except when this node has left its cluster.
        Some(ended) = tasks.0.join_next() => {
            if let Err(error) = ended {
                tracing::error!(%error, "a daemon task crashed; shutting down");
            }
            Ok(())
        }
    };
    systemd::notify(if restarts {
        "RELOADING=1"
    } else {
        "STOPPING=1"
    });
    // Otherwise new clients would wait for a daemon that is not coming back.
    let held = restarts.then_some(held);
    stopping.send_replace(true);
    node.leadership.hand_over().await;
    // Requests in progress get a moment to finish.
    tokio::time::sleep(Duration::from_millis(50)).await;
    tasks.0.shutdown().await;
    let is_member = node.membership.recorded() != MembershipRecord::Left
        && membership::lockout::check(data).is_ok();
    if !is_member {
        network::kernel_tunnel::leave(cluster).await;
    }
    node.mesh.detach(is_member).await;
    drop(server);
    peers.close().await;
    drop(node);
    replica.shutdown().await;
    // Last, because the requests and sessions that were just ended add records.
    audit.sync().await;
    match held {
        // A signal that has arrived meanwhile would be lost in the restart.
        Some(held) if tokio::time::timeout(Duration::ZERO, stop).await.is_err() => {
            Err(restarter.exec(&held.descriptors()))
        }
        _ => ended,
    }
}

fn has_left(data: &DataDir) -> CodedError {
    let text = format!("the node in {} has left its cluster", data.path().display());
    CodedError::new(ErrorCode::NotMember, text).with_fix(
        "to create a new node in its place, run `godwit cluster join - --data-dir ...` and enter a token from a member",
    )
}

/// Locks the data directory, so that only one daemon uses it.
fn lock(data: &DataDir) -> Result<File, CodedError> {
    let path = data.lock();
    let file = File::create(&path).map_err(|error| {
        let text = format!("cannot create {}: {error}", path.display());
        CodedError::new(ErrorCode::Other, text).with_fix("check the data directory")
    })?;
    file.try_lock().map_err(|error| {
        if let std::fs::TryLockError::Error(error) = error {
            let text = format!("cannot lock {}: {error}", path.display());
            return CodedError::new(ErrorCode::Other, text)
                .with_fix("use a data directory on a file system with locks");
        }
        let text = format!(
            "another daemon is using this data directory and has locked {}",
            path.display()
        );
        CodedError::new(ErrorCode::Other, text).with_fix("stop it first")
    })?;
    store_swap::undo_interrupted(&data.replica(), &data.previous_stores()).map_err(|error| {
        CodedError::from_error(ErrorCode::Store, &error)
            .causing("cannot undo an interrupted recovery")
    })?;
    Ok(file)
}

async fn replica(
    config: &NodeConfig,
    data: &DataDir,
    credentials: &Credentials,
    peers: &Peers,
) -> Result<Replica, CodedError> {
    // Tests run dozens of unoptimized daemons on a few cores, where a stall must not start an election.
    let timing = match std::env::var_os("GODWIT_TEST_RELAXED_RAFT") {
        Some(_) => Timing::default().relaxed(),
        None => Timing::default(),
    };
    let replica_config = ReplicaConfig {
        node: credentials.node,
        cluster: credentials.cluster(),
        directory: data.replica(),
        first: credentials.peers.iter().map(peer::member).collect(),
        timing,
        limits: Limits::default(),
    };
    let link = Arc::new(RaftLink(peers.clone()));
    let replica = Replica::open(replica_config, link)
        .await
        .map_err(|error| error.to_coded_error())?;
    if config.makes_cluster.is_some() {
        let me = Member {
            id: credentials.node,
            address: config.address(),
        };
        match replica.initialize(me).await {
            Ok(()) | Err(InitializeError::Exists) => {}
            Err(error) => return Err(CodedError::from_error(ErrorCode::Other, &error)),
        }
    }
    Ok(replica)
}

/// Tells another node that there is a new desired state for it.
fn wake(node: NodeId, replica: &Replica, peers: &Peers) {
    let found = replica.with_state(|state| peer::peer_of(state, node));
    let Ok(peer) = found else { return };
    let peers = peers.clone();
    tokio::spawn(async move {
        if let Err(error) = peers.call(&peer, &PeerRequest::Wake, WAKE_TIME).await {
            tracing::debug!(%error, "cannot wake a node for its new desired state; its next heartbeat gets it");
        }
    });
}
