//! Agents by the thousand, in this process: admitted, heard and told like those of real nodes, over the same
//! protocol with a certificate and a socket each. They fetch the log and keep none of it; they learn what
//! they are to do, and do nothing. They find the leader with the daemon's own code.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use godwit_control_plane::agent::Agent;
use godwit_control_plane::lease::ClockBound;
use godwit_daemon::config::{DataDir, NodeConfig};
use godwit_daemon::{Backoff, LeaderClient};
use godwit_peers::identity::{Authority, Credentials, KeyPair};
use godwit_peers::peers::{BoxFuture, Handler, PeerServer, Peers, Reply};
use godwit_proto::cluster::{
    Capacity, Command, Entry, EntryHeader, HeartbeatAnswer, Labels, LeaseAnswer, LeaseProfile,
    Ledger, NodeCommand, NodeCpu, NodeReport,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{ClusterId, NodeId, Timestamp};
use godwit_proto::peer::{Joined, LeaderRequest, Peer, PeerRequest, PeerResponse};
use godwit_proto::raft::{
    AppendReply, FetchReply, FetchRequest, RaftCall, RaftReply, RaftRequest, SnapshotReply,
    VoteReply,
};
use godwit_proto::record::{Record, RecordReader, RecordWriter};
use godwit_raft::{Member, Role};
use godwit_vmm::cpu::node_cpu;
use godwit_vmm::processor::{Hypervisor, ProcessorChoice};
use tokio::runtime::Runtime;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::nodes::Nodes;
use crate::{BenchError, failed};

/// What a request may take.
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// When an agent asks again that learned something.
const SOON: Duration = Duration::from_millis(5);
/// When an agent that was not heard tries again.
const UNHEARD: Duration = Duration::from_millis(200);
/// When an agent that is not admitted, or has no lease, tries again at the latest.
const AGAIN: Duration = Duration::from_millis(500);
/// How often an agent's node fetches the log.
const FETCH_EVERY: Duration = Duration::from_secs(2);
/// Agents that ask to be admitted at a time.
const JOINING: usize = 16;
/// Memory that each says to have; nobody uses it.
const MEMORY_BYTES: u64 = 64 << 30;

/// All agents; they end with this.
pub(crate) struct Swarm {
    shared: Arc<Shared>,
    _runtime: Runtime,
}

/// What the agents tell the measurement.
#[derive(Default)]
struct Shared {
    /// Those that hold a lease.
    ready: AtomicUsize,
    heartbeats: AtomicU64,
    /// The latest renewal of each agent's lease.
    leases: Mutex<HashMap<NodeId, Lease>>,
    /// When the node of each guest learned of it, by the guest's name.
    learned: Mutex<HashMap<String, Instant>>,
}

struct Lease {
    until: Instant,
    /// The least time that was left at a renewal.
    least_left: Duration,
}

impl Shared {
    fn leases(&self) -> MutexGuard<'_, HashMap<NodeId, Lease>> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn renewed(&self, node: NodeId, until: Instant) {
        let mut leases = self.leases();
        let least_left = leases.get(&node).map_or(Duration::MAX, |lease| {
            lease.least_left.min(lease.until - Instant::now())
        });
        leases.insert(node, Lease { until, least_left });
    }

    fn learned(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        self.learned.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Swarm {
    /// `count` agents, called `agent-0` and so on, that ask the first `voters` of `nodes` to be admitted, some at a time.
    pub(crate) fn start(nodes: &Nodes, voters: usize, count: usize) -> Result<Self, BenchError> {
        let (authority, voters) = cluster(nodes, voters)
            .map_err(|error| failed("admit agents")(std::io::Error::other(error.to_string())))?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .map_err(failed("start a runtime"))?;
        let cpu = cpu()?;
        let shared = Arc::new(Shared::default());
        let beginning = Arc::new(Beginning {
            authority,
            voters,
            cpu,
            backoff: match std::env::var_os("GODWIT_BENCH_NO_BACKOFF") {
                Some(_) => Backoff::default(),
                None => Backoff::new(count, LeaseProfile::DEFAULT),
            },
            next: AtomicUsize::new(0),
            shared: shared.clone(),
        });
        for _ in 0..JOINING {
            let beginning = beginning.clone();
            runtime.spawn(async move {
                loop {
                    let number = beginning.next.fetch_add(1, Ordering::Relaxed);
                    if number >= count {
                        return;
                    }
                    if let Err(error) = beginning.begin(number).await {
                        eprintln!("bench: agent {number} of {count} is missing: {error}");
                    }
                }
            });
        }
        Ok(Self {
            shared,
            _runtime: runtime,
        })
    }

    /// How many hold a lease.
    pub(crate) fn ready(&self) -> usize {
        self.shared.ready.load(Ordering::Relaxed)
    }

    /// Heartbeats that were answered since the beginning.
    pub(crate) fn heartbeats(&self) -> u64 {
        self.shared.heartbeats.load(Ordering::Relaxed)
    }

    /// For each agent, the least time that was left of its lease since the last call; zero if the lease expired.
    pub(crate) fn take_lease_margins(&self) -> Vec<Duration> {
        let (mut leases, now) = (self.shared.leases(), Instant::now());
        let margin = |lease: &mut Lease| {
            std::mem::replace(&mut lease.least_left, Duration::MAX).min(lease.until - now)
        };
        leases.values_mut().map(margin).collect()
    }

    /// When its node learned of a guest.
    pub(crate) fn learned(&self, guest: &str) -> Option<Instant> {
        self.shared.learned().get(guest).copied()
    }
}

/// One agent.
struct Simulated {
    id: NodeId,
    peers: Peers,
    role: watch::Sender<Role>,
    leader_client: LeaderClient,
    agent: Mutex<Agent>,
    /// The leader has something new.
    woken: Notify,
    shared: Arc<Shared>,
}

/// What it takes to make agents.
struct Beginning {
    authority: Authority,
    voters: Vec<Peer>,
    cpu: NodeCpu,
    backoff: Backoff,
    next: AtomicUsize,
    shared: Arc<Shared>,
}

impl Beginning {
    /// Makes one, and has it admitted.
    async fn begin(&self, number: usize) -> Result<(), CodedError> {
        let mut id = [0x5a; 16];
        // Real IDs are random, and their first bytes select a NAT address and a voter.
        id[..8].copy_from_slice(
            &BuildHasherDefault::<DefaultHasher>::default()
                .hash_one(number)
                .to_be_bytes(),
        );
        id[8..].copy_from_slice(&number.to_be_bytes());
        let id = NodeId::from_bytes(id);
        let key = KeyPair::generate().map_err(|error| error.coded())?;
        let certificate = self.authority.admit(id, key.public());
        let joined = Joined {
            node: id,
            authority: self.authority.certificate().to_vec(),
            certificate: certificate.map_err(|error| error.coded())?,
            peers: self.voters.clone(),
            witness: false,
            issuer: None,
        };
        let credentials = Credentials::joined(joined, key);
        let peers = Peers::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), &credentials)?;
        let address = peers.address();
        let address = address.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        let member = |voter: &Peer| Member {
            id: voter.id,
            address: voter.address.clone(),
        };
        let role = watch::Sender::new(Role {
            voters: self.voters.iter().map(|voter| voter.id).collect(),
            members: self.voters.iter().map(member).collect(),
            ..Role::default()
        });
        let backoff = self.backoff;
        let agent = Arc::new(Simulated {
            id,
            leader_client: LeaderClient::new(
                id,
                peers.clone(),
                role.subscribe(),
                Box::new(move || backoff),
                self.voters.clone(),
            ),
            role,
            peers,
            agent: Mutex::new(Agent::new(id, ClockBound::DEFAULT, &Ledger::default())),
            woken: Notify::new(),
            shared: self.shared.clone(),
        });
        let server = agent.peers.serve(agent.clone());
        let join = NodeCommand::Join {
            report: Box::new(NodeReport {
                id,
                name: format!("agent-{number}"),
                labels: Labels::default(),
                address: address.to_string(),
                certificate: credentials.fingerprint(),
                capacity: Capacity {
                    memory_bytes: MEMORY_BYTES,
                    reserved_bytes: 1 << 30,
                    cpus: 16,
                },
                cpu: self.cpu.clone(),
                failure_domain: String::new(),
                pools: Vec::new(),
                networks: Vec::new(),
            }),
            lower_baseline: false,
        };
        let leader = agent.join(self.voters[0].clone(), join).await?;
        agent.set_leader(leader.id);
        tokio::spawn(agent.clone().follow(credentials.cluster()));
        tokio::spawn(agent.live(server));
        Ok(())
    }
}

impl Simulated {
    /// Asks to be a member. Answers who leads.
    async fn join(&self, mut leader: Peer, join: NodeCommand) -> Result<Peer, CodedError> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let entry = Entry {
            header: EntryHeader {
                now: Timestamp::from_millis(u64::try_from(now.as_millis()).unwrap_or(0)),
                actor: "bench".into(),
                request: None,
                identity: None,
            },
            command: Command::Node(join),
        };
        let entry = entry.encode_proposal(godwit_proto::cluster::FeatureLevel::SUPPORTED);
        let entry = entry.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        let request = PeerRequest::Propose(entry);
        let mut last = CodedError::new(ErrorCode::NoQuorum, "no leader");
        for _ in 0..20 {
            match self.peers.call(&leader, &request, ANSWER_TIME).await {
                Ok(PeerResponse::Proposed(_)) => return Ok(leader),
                Ok(PeerResponse::NotLeader(Some(other))) => leader = other,
                Ok(PeerResponse::Error(error)) => last = error,
                Ok(_) => sleep(AGAIN).await,
                Err(error) => last = error.coded(),
            }
        }
        Err(last)
    }

    fn set_leader(&self, leader: NodeId) {
        self.role.send_modify(|role| {
            role.leader = role
                .members
                .iter()
                .find(|member| member.id == leader)
                .cloned();
        });
    }

    /// Fetches what was committed, as a node does that is no member of the Raft group.
    async fn follow(self: Arc<Self>, cluster: ClusterId) {
        let (mut after, mut turn, mut has_failed) = (None, 0, false);
        loop {
            sleep(FETCH_EVERY).await;
            let Some(Member { id, address }) = self.leader_client.replica_to_ask(!has_failed, turn)
            else {
                continue;
            };
            let voter = Peer { id, address };
            turn += usize::from(has_failed);
            has_failed = true;
            let request = RaftRequest {
                cluster,
                from: self.id,
                to: voter.id,
                call: RaftCall::Fetch(FetchRequest { after, piece: 0 }),
            };
            let request = PeerRequest::Raft(encoded(&request));
            if let Ok(PeerResponse::Raft(bytes)) =
                self.peers.call(&voter, &request, ANSWER_TIME).await
                && let Some(RaftReply::Fetch(reply)) = decoded(&bytes)
            {
                let (vote, last) = match *reply {
                    FetchReply::Entries(found) => (found.vote, found.entries.last().map(|e| e.id)),
                    // The rest of the snapshot is spared both.
                    FetchReply::Snapshot(piece) => (piece.vote, piece.last),
                    FetchReply::Leaderless => continue,
                };
                self.set_leader(vote.node);
                (after, has_failed) = (last.or(after), false);
            }
        }
    }

    /// Tells the leader that it lives, as an agent does.
    async fn live(self: Arc<Self>, _server: PeerServer) {
        let began = Instant::now();
        let mut sequence = 0;
        let mut is_ready = false;
        let mut leaseless = SOON;
        loop {
            sequence += 1;
            let heartbeat = self.agent().heartbeat(sequence);
            let request = LeaderRequest::Heartbeat(encoded(&heartbeat));
            let asked = began.elapsed();
            let never_leads = || async { PeerResponse::NotLeader(None) };
            let answered = self.leader_client.heartbeat(&request, never_leads).await;
            let answer = match answered {
                Ok(PeerResponse::Heartbeat(bytes)) => decoded::<HeartbeatAnswer>(&bytes),
                _ => None,
            };
            let Some(answer) = answer else {
                sleep(UNHEARD).await;
                continue;
            };
            self.shared.heartbeats.fetch_add(1, Ordering::Relaxed);
            let _ = self.agent().answered(asked, &answer);
            if let Some(desired) = &answer.desired {
                let mut learned = self.shared.learned();
                for guest in &desired.guests {
                    learned
                        .entry(guest.name.clone())
                        .or_insert_with(Instant::now);
                }
            }
            if let LeaseAnswer::Renewed { valid_for_ms, .. } = answer.lease {
                self.shared.renewed(
                    self.id,
                    began + asked + Duration::from_millis(valid_for_ms.into()),
                );
            }
            let holds = matches!(answer.lease, LeaseAnswer::Renewed { .. });
            if holds != is_ready {
                is_ready = holds;
                match holds {
                    true => self.shared.ready.fetch_add(1, Ordering::Relaxed),
                    false => self.shared.ready.fetch_sub(1, Ordering::Relaxed),
                };
            }
            leaseless = if holds {
                SOON
            } else {
                (leaseless * 2).min(AGAIN)
            };
            let pause = match answer.desired.is_some() {
                true => SOON,
                false if !holds => leaseless,
                false => Duration::from_millis(answer.renew_ms.into()),
            };
            let _ = timeout(pause, self.woken.notified()).await;
        }
    }

    fn agent(&self) -> MutexGuard<'_, Agent> {
        self.agent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn answer(&self, request: PeerRequest) -> PeerResponse {
        match request {
            PeerRequest::Wake => {
                self.woken.notify_one();
                PeerResponse::Done
            }
            PeerRequest::Raft(bytes) => match decoded::<RaftRequest>(&bytes).and_then(follow) {
                Some(reply) => PeerResponse::Raft(encoded(&reply)),
                None => refused(self.id),
            },
            _ => refused(self.id),
        }
    }
}

impl Handler for Simulated {
    fn handle(
        self: Arc<Self>,
        _from: Option<NodeId>,
        request: PeerRequest,
    ) -> BoxFuture<'static, Reply> {
        Box::pin(async move { self.answer(request).into() })
    }

    fn knows(&self, _peer: NodeId) -> bool {
        true
    }
}

/// What a follower answers that has everything. It votes for nobody: real nodes vote.
fn follow(request: RaftRequest) -> Option<RaftReply> {
    Some(match request.call {
        RaftCall::Append(_) => RaftReply::Append(AppendReply::Stored),
        RaftCall::Vote(asked) | RaftCall::PreVote(asked) => RaftReply::Vote(VoteReply {
            vote: asked.vote,
            granted: false,
            last: None,
        }),
        RaftCall::Snapshot(piece) => RaftReply::Snapshot(match piece.ends {
            true => SnapshotReply::Done(piece.vote),
            false => SnapshotReply::Taken {
                next: piece.number + 1,
            },
        }),
        RaftCall::Transfer(_) | RaftCall::Fetch(_) => return None,
    })
}

fn refused(node: NodeId) -> PeerResponse {
    let text = format!("{node} is simulated and does not support this operation");
    PeerResponse::Error(CodedError::new(ErrorCode::RequestInvalid, text))
}

/// The processors of this machine, as its nodes tell them.
fn cpu() -> Result<NodeCpu, BenchError> {
    let told = || -> Result<NodeCpu, Box<dyn std::error::Error + Send + Sync>> {
        let hypervisor = Hypervisor::open(ProcessorChoice::Auto)?;
        Ok(node_cpu(
            &hypervisor.host_cpu()?,
            hypervisor.node_processor(),
        )?)
    };
    told().map_err(|error| failed("detect CPU features")(std::io::Error::other(error)))
}

fn encoded(record: &impl Record) -> Vec<u8> {
    let mut writer = RecordWriter::new();
    let written = writer.push(record).and_then(|()| writer.finish());
    written.expect("a record of the protocol is short")
}

fn decoded<R: Record>(bytes: &[u8]) -> Option<R> {
    RecordReader::new(bytes)
        .and_then(|mut reader| reader.one())
        .ok()
}

/// What admits machines to the cluster, and where its nodes are.
fn cluster(nodes: &Nodes, voters: usize) -> Result<(Authority, Vec<Peer>), CodedError> {
    let mut found = None;
    let mut peers = Vec::new();
    for index in 0..voters {
        let data = DataDir::open(nodes.dir(index))?;
        let loaded = Credentials::load(&data.identity()).map_err(|error| error.coded())?;
        let (credentials, authority) = loaded;
        found = found.or(authority);
        peers.push(Peer {
            id: credentials.node,
            address: NodeConfig::load(&data)?.address(),
        });
    }
    let missing = || CodedError::new(ErrorCode::Other, "no node has the CA key");
    Ok((found.ok_or_else(missing)?, peers))
}
