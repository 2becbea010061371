//! Tests a node's answers, by request and by peer.

mod certificates;
mod migration_tokens;
mod rows;
mod senders;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use godwit_control_plane::state::TIME_TO_JOIN;
use godwit_proto::cluster::{AdmittedMachine, FeatureLevel, NodeReport, limits};
use godwit_proto::id::{
    Epoch, GuestId, ImageId, Incarnation, JobId, MigrationId, PoolId, ReceiverId, Revision,
    TargetId, Timestamp, VolumeId,
};
use godwit_proto::peer::{
    CloneRequest, CloneStep, DataRequest, JoinRequest, NewVolume, Peer, StandbyQuery, VolumeSource,
};
use godwit_proto::peer::{HistoryRequest, SeriesId};
use godwit_proto::process::ConsoleKind;
use godwit_proto::raft::{
    AppendRequest, FetchRequest, LogId, RaftCall, RaftRequest, SnapshotPiece, StoredMembership,
    TransferRequest, Vote, VoteRequest,
};
use godwit_proto::record::{Record, RecordWriter};
use godwit_raft::{Limits, Member, Replica, ReplicaConfig, Timing};
use serde_json::json;

use self::rows::names;
use self::senders::{ALL, Who, outcome};
use super::*;
use crate::config::{DataDir, NodeConfig};
use crate::consensus::cluster_log::new_entry;
use crate::consensus::raft_link::RaftLink;
use crate::fixtures::{self, cordon, empty_cluster};
use crate::host::{clock::now_millis, restart::Restarter};
use crate::membership::status::Membership;
use crate::node::{Node, Opened};
use crate::vms::agent::AgentLoop;
use crate::vms::ledger::LedgerFile;
use crate::vms::processes::Guests;
use godwit_guest::guest_process::spawn::GuestProgram;
use godwit_peers::identity::{Authority, ClientIdentity, Credentials, IssuedTokens, KeyPair};
use godwit_peers::peers::{PeerServer, Peers, ask_as_stranger};
use godwit_storage::Storage;

const LONG: Duration = Duration::from_secs(20);

fn id(number: u8) -> NodeId {
    let id = NodeId::from_bytes([number; 16]);
    if number == Who::Worker as u8 {
        id.for_worker()
    } else {
        id
    }
}

fn same(authority: &Authority) -> Authority {
    Authority::from_sent(authority.certificate(), &authority.key().to_der()).unwrap()
}

/// A node in the test's process. The agent's tasks do not run.
struct TestNode {
    dir: tempfile::TempDir,
    node: Arc<Node>,
    here: Peer,
    _server: PeerServer,
}

impl TestNode {
    async fn start(number: u8, authority: &Authority, first: Vec<Peer>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let credentials = Credentials::first(id(number), authority).unwrap();
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let peers = Peers::bind(any, &credentials).unwrap();
        let config = ReplicaConfig {
            node: id(number),
            cluster: credentials.cluster(),
            directory: dir.path().join("replica"),
            first: first.iter().map(crate::rpc::peer::member).collect(),
            timing: Timing::default(),
            limits: Limits::default(),
        };
        let replica = Replica::open(config, Arc::new(RaftLink(peers.clone())));
        let replica = replica.await.unwrap();
        let listen = peers.address().unwrap();
        let config = json!({"name": format!("node-{number}"), "listen": listen});
        let config: NodeConfig = serde_json::from_value(config).unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let storage = Storage::open(
            id(number),
            &credentials.authority,
            data.storage_layout(),
            None,
        );
        let storage = Arc::new(storage.unwrap());
        let program = GuestProgram {
            allows_tcp: false,
            chaos: false,
            path: "godwit".into(),
            processor: Default::default(),
            jail: false,
        };
        let guests = Guests::open(
            program,
            id(number),
            &data,
            listen.ip(),
            storage.clone(),
            Arc::default(),
        );
        let guests = guests.unwrap();
        let agent = AgentLoop::new(id(number), LedgerFile::new(data.ledger()), guests.clone());
        credentials.save(dir.path(), None).unwrap();
        let key = (number == 1).then(|| same(authority));
        let node = Node::new(Opened {
            config,
            credentials: &credentials,
            identity: dir.path().to_owned(),
            authority: key,
            tokens: IssuedTokens::open(&dir.path().join("tokens")).unwrap(),
            membership: Membership::load(dir.path().join("standing"), false).unwrap(),
            storage,
            guests,
            agent: agent.unwrap(),
            peers: peers.clone(),
            replica,
            nat_activation: Arc::default(),
            audit: crate::audit::AuditLog::open(&data.audit_log(), "node").unwrap(),
            // No such program exists, so every restart is refused.
            restarter: Arc::new(Restarter::new(dir.path().join("godwit"), &data)),
            host_reporter: crate::host::report::HostReporter::new(
                dir.path().join("godwit"),
                &data,
                dir.path(),
            ),
        });
        let server = peers.serve(node.peer_rpc.clone());
        Self {
            here: Peer {
                id: id(number),
                address: listen.to_string(),
            },
            dir,
            node,
            _server: server,
        }
    }

    fn member(&self) -> Member {
        crate::rpc::peer::member(&self.here)
    }

    /// Starts node 1 as the only voter. The leader's tasks do not run, so only the test changes the state.
    async fn alone(authority: &Authority) -> Self {
        let one = Self::start(1, authority, Vec::new()).await;
        one.node.replica.initialize(one.member()).await.unwrap();
        eventually(async || one.node.log.linearize().await.ok()).await;
        one
    }

    async fn commit(&self, command: Command) {
        let committed = self.node.replica.propose(entry(command)).await;
        committed.unwrap().response.into_result().unwrap();
    }

    /// The command with which this node admits a machine.
    fn admission(&self, id: NodeId) -> Command {
        let machine = AdmittedMachine {
            id,
            name: "new".into(),
            since: now_millis(),
        };
        let admission = |state: &State| state.admission(self.here.id, machine);
        self.node.replica.with_state(admission).unwrap()
    }

    fn has_the_key(&self) -> bool {
        self.dir.path().join("authority.key").exists()
    }
}

/// Repeats `ask` until it returns an answer.
async fn eventually<T>(mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let asking = async {
        loop {
            if let Some(answer) = ask().await {
                return answer;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LONG, asking)
        .await
        .expect("it never came to be")
}

fn entry(command: Command) -> Entry {
    new_entry("test".into(), command)
}

fn join(number: u8, address: &str) -> Command {
    let report = NodeReport {
        id: id(number),
        address: address.into(),
        pools: Vec::new(),
        networks: Vec::new(),
        ..empty_cluster().node(number.into())
    };
    fixtures::join(report, !id(number).is_worker())
}

fn remove(node: NodeId, force: bool) -> Command {
    Command::Node(NodeCommand::Remove { node, force })
}

fn join_request(secret: [u8; 16]) -> JoinRequest {
    JoinRequest {
        secret,
        public_key: KeyPair::generate().unwrap().public().to_vec(),
        program: "0.1.0".into(),
        name: "new".into(),
        level: Some(FeatureLevel::SUPPORTED),
        witness: false,
    }
}

/// The requests, and the outcome for each sender, in the order of [`ALL`].
const TABLE: [(&str, &str); 67] = [
    ("join", "xxxxx-+d"),
    ("raft append", "+vvmm-nv"),
    ("raft vote", "+vvmm-nv"),
    ("raft pre-vote", "+vvmm-nv"),
    ("raft snapshot", "+vvmm-nv"),
    ("raft transfer", "+vvmm-nv"),
    ("raft fetch", "+++mm-n+"),
    ("propose", "+++mm-nd"),
    ("read-revision", "+++mm-n+"),
    // Any node that sends a heartbeat learns whether it is a member.
    ("heartbeat", "+++++-n+"),
    ("relay own", "+++mm-n+"),
    ("relay for another", "+vvvv-nd"),
    // Only nodes that could lead may wake others.
    ("wake", "++mmm-nd"),
    ("progress", "+++mm-n+"),
    ("watch-progress", "+++mm-n+"),
    ("cancel", "+++mm-nd"),
    ("forecast", "+++mm-nd"),
    ("await-forecast", "+++mm-nd"),
    ("await-memory", "+++mm-nd"),
    ("guest-usage", "+++mm-n+"),
    ("node-usage", "+++mm-n+"),
    ("history", "+++mm-n+"),
    ("restart", "+++mm-nd"),
    ("host-report", "+++mm-nd"),
    ("image-bytes", "+++mm-nd"),
    ("console", "+++mm-nd"),
    ("console-session", "+++mm-nd"),
    ("connect", "+++mm-nd"),
    ("end-guest", "+++mm-nd"),
    ("reset-guest", "+++mm-nd"),
    ("serial-log", "+++mm-nd"),
    ("ended-serial-log", "+++mm-nd"),
    ("agent-command", "+++mm-nd"),
    ("history record", "+++mm-n+"),
    ("history merge", "+++mm-nd"),
    ("history handover", "+++mm-nd"),
    ("read-image", "+++mm-n+"),
    ("read-volume", "+++mm-nd"),
    ("read-disk-lease", "+++mm-nd"),
    ("make-volume", "+++mm-nd"),
    ("kernel-tunnel", "+++mm-n+"),
    ("read-ceph-key", "+++mm-nd"),
    ("settle-volume", "+++mm-nd"),
    ("take-frames", "+++mm-n+"),
    ("open-tunnel", "+++mm-n+"),
    ("standby", "+++mm-nd"),
    ("data revision", "+++mm-n+"),
    ("data secret", "+++mm-nd"),
    ("data changes", "+++mm-nd"),
    ("data progress", "+++mm-n+"),
    ("data guest-agent", "+++mm-nd"),
    ("data export", "+++mm-nd"),
    ("data prepare-growth", "+++mm-nd"),
    ("data clone", "+++mm-n+"),
    ("data audit", "+++mm-nd"),
    ("data receiver-key", "+++mm-nd"),
    ("data quorum-alert", "+++mm-nd"),
    ("data notify", "+++mm-nd"),
    ("data region", "+++mm-nd"),
    ("data pool-usage", "+++mm-nd"),
    ("data data-usage", "+++mm-nd"),
    ("data flows", "+++mm-nd"),
    ("migration-token", "+++mm-n+"),
    ("renew-certificate", "+++mm-n+"),
    // A node that a recovery has removed must be able to learn that.
    ("was-recovered", "+++++-n+"),
    // A node that leaves passes the key on after it was removed.
    ("keep-authority-key", "++++m-nd"),
    // Must be last: it makes the admitted machine a member.
    ("propose join", "+++m+-n+"),
];

/// The request of a row in [`TABLE`].
fn request(
    name: &str,
    who: Who,
    cluster: godwit_proto::id::ClusterId,
    address: &str,
) -> PeerRequest {
    let from = id(who as u8);
    // The node trusts a voter, so the requests must not change who leads.
    let term = if who == Who::Voter { 0 } else { 1 << 40 };
    let vote = |committed| Vote {
        term,
        node: from,
        committed,
    };
    let last = Some(LogId {
        term,
        leader: from,
        index: term,
    });
    let stands = VoteRequest {
        vote: vote(false),
        last,
        transfer: true,
    };
    let raft = |call| {
        let request = RaftRequest {
            cluster,
            from,
            to: id(1),
            call,
        };
        PeerRequest::Raft(request.encode().unwrap())
    };
    let propose = |command| {
        let bytes = entry(command).encode_proposal(FeatureLevel::INITIAL);
        PeerRequest::Propose(bytes.unwrap())
    };
    let data = |request| PeerRequest::Data(Box::new(request));
    let receiver = ReceiverId::from_bytes([1; 16]);
    let guest = GuestId::from_bytes([1; 16]);
    let migration = MigrationId::from_bytes([1; 16]);
    let image = ImageId::from_bytes([1; 16]);
    let volume = VolumeId::from_bytes([1; 16]);
    match name {
        "join" => PeerRequest::Join(join_request([0; 16])),
        "raft append" => raft(RaftCall::Append(AppendRequest {
            vote: vote(true),
            previous: None,
            entries: Vec::new(),
            committed: None,
        })),
        "raft vote" => raft(RaftCall::Vote(stands)),
        "raft pre-vote" => raft(RaftCall::PreVote(stands)),
        "raft snapshot" => raft(RaftCall::Snapshot(SnapshotPiece {
            vote: vote(true),
            last,
            membership: StoredMembership::default(),
            number: 0,
            ends_chunk: false,
            ends: false,
            bytes: vec![1],
        })),
        "raft transfer" => raft(RaftCall::Transfer(TransferRequest {
            vote: vote(true),
            to: id(1),
            last: None,
        })),
        "raft fetch" => raft(RaftCall::Fetch(FetchRequest {
            after: None,
            piece: 0,
        })),
        "propose" => propose(cordon(id(Who::Member as u8), "")),
        "propose join" => propose(join(who as u8, address)),
        "read-revision" => PeerRequest::ReadRevision,
        "heartbeat" => {
            let mut writer = RecordWriter::new();
            let heartbeat = Heartbeat {
                node: from,
                sequence: 1,
                incarnation: Incarnation::new(0),
                seen: Revision::new(0),
                extended: None,
            };
            writer.push(&heartbeat).unwrap();
            PeerRequest::Heartbeat(writer.finish().unwrap())
        }
        "relay own" | "relay for another" => PeerRequest::Relay(Box::new(Relayed {
            origin: if name == "relay own" { from } else { id(1) },
            request: godwit_proto::peer::LeaderRequest::ReadRevision,
        })),
        "wake" => PeerRequest::Wake,
        "progress" => PeerRequest::Progress { migration },
        "watch-progress" => PeerRequest::WatchProgress { migration },
        "cancel" => PeerRequest::Cancel { migration },
        "forecast" => PeerRequest::Forecast {
            guest,
            target: id(99),
        },
        "await-forecast" => PeerRequest::AwaitForecast { guest },
        "await-memory" => PeerRequest::AwaitMemory(Box::new(godwit_proto::cluster::MemoryCopy {
            guest,
            epoch: Epoch::new(1),
            id: migration,
        })),
        "guest-usage" => PeerRequest::GuestUsage { guest },
        "node-usage" => PeerRequest::NodeUsage,
        "history" => PeerRequest::History { guest: None },
        "history record" => {
            PeerRequest::StoredHistory(Box::new(HistoryRequest::Record(Vec::new())))
        }
        "history handover" => PeerRequest::StoredHistory(Box::new(HistoryRequest::HandOver)),
        "history merge" => {
            let merge = HistoryRequest::Merge(SeriesId::Guest(guest), Vec::new());
            PeerRequest::StoredHistory(Box::new(merge))
        }
        "ended-serial-log" => PeerRequest::EndedSerialLog(guest),
        "agent-command" => PeerRequest::AgentCommand(Box::new((guest, "{}".into()))),
        "restart" => PeerRequest::Restart,
        "host-report" => PeerRequest::HostReport,
        "image-bytes" => PeerRequest::ImageBytes(Vec::new()),
        "connect" => PeerRequest::Connect { guest, port: 22 },
        "console-session" => PeerRequest::ConsoleSession(Box::new((
            guest,
            godwit_proto::process::ConsoleSession {
                id: 7,
                which: ConsoleKind::Screen,
                state: vec![1, 2],
            },
        ))),
        "console" => PeerRequest::Console {
            guest,
            which: ConsoleKind::Serial,
        },
        "end-guest" => PeerRequest::EndGuest { guest },
        "reset-guest" => PeerRequest::ResetGuest { guest },
        "serial-log" => PeerRequest::SerialLog { guest, after: None },
        "read-volume" => PeerRequest::ReadVolume { migration, volume },
        "read-disk-lease" => PeerRequest::ReadDiskLease { guest },
        "read-image" => PeerRequest::ReadImage { image },
        "kernel-tunnel" => PeerRequest::KernelTunnel,
        "read-ceph-key" => PeerRequest::ReadCephKey {
            pool: PoolId::from_bytes([8; 16]),
        },
        "make-volume" => PeerRequest::MakeVolume(Box::new(NewVolume {
            id: volume,
            pool: PoolId::from_bytes([1; 16]),
            size_bytes: 512,
            source: VolumeSource::Image(image),
        })),
        "settle-volume" => PeerRequest::SettleVolume {
            volume,
            created: false,
        },
        "take-frames" => PeerRequest::TakeFrames,
        "open-tunnel" => PeerRequest::OpenTunnel(Box::default()),
        "standby" => PeerRequest::Standby(Box::new(StandbyQuery::Primary(guest, Epoch::new(1)))),
        "data revision" => data(DataRequest::Revision),
        "data secret" => data(DataRequest::Secret(TargetId::from_bytes([1; 16]))),
        "data changes" => data(DataRequest::Changes {
            guest,
            epoch: Epoch::new(1),
            since: 0,
        }),
        "data progress" => data(DataRequest::Progress(JobId::from_bytes([1; 16]))),
        "data guest-agent" => data(DataRequest::GuestAgent(guest)),
        "data export" => data(DataRequest::Export(volume)),
        "data region" => data(DataRequest::Region(volume, 0)),
        "data pool-usage" => data(DataRequest::PoolUsage(
            godwit_proto::id::PoolId::from_bytes([1; 16]),
        )),
        "data flows" => data(DataRequest::Flows(Box::new(
            godwit_proto::peer::FlowQuery {
                guest,
                epoch: Epoch::new(1),
                mac: [2; 6],
                active_within_ms: 1,
            },
        ))),
        "data data-usage" => data(DataRequest::DataUsage(vec![volume])),
        "data prepare-growth" => data(DataRequest::PrepareGrowth(volume, 512)),
        "data clone" => data(DataRequest::Clone(Box::new(CloneRequest {
            volume,
            step: CloneStep::Finish,
        }))),
        "data audit" => data(DataRequest::Audit("{}".into())),
        "data receiver-key" => data(DataRequest::ReceiverKey(receiver)),
        "data quorum-alert" => data(DataRequest::QuorumAlert(receiver)),
        "data notify" => data(DataRequest::Notify(Box::new(
            godwit_proto::peer::RelayedNotification {
                receiver,
                message: String::new(),
            },
        ))),
        "migration-token" => PeerRequest::MigrationToken(Box::new((migration, String::new()))),
        "renew-certificate" => PeerRequest::RenewCertificate(Vec::new()),
        "was-recovered" => PeerRequest::WasRecovered,
        "keep-authority-key" => PeerRequest::KeepAuthorityKey(b"no key".to_vec()),
        name => panic!("{name} is no request"),
    }
}

/// A cluster led by node 1, with one node of each kind.
async fn cluster(authority: &Authority) -> (TestNode, TestNode) {
    let one = TestNode::start(1, authority, Vec::new()).await;
    let replica = &one.node.replica;
    replica.initialize(one.member()).await.unwrap();
    tokio::spawn(one.node.leadership.clone().run(|_| {}));
    eventually(async || replica.linearize().await.ok()).await;
    let two = TestNode::start(2, authority, vec![one.here.clone()]).await;
    let nowhere = "127.0.0.1:1";
    for (number, address) in [
        (1, one.here.address.as_str()),
        (2, &two.here.address),
        (3, nowhere),
        (4, nowhere),
        (5, nowhere),
    ] {
        one.commit(join(number, address)).await;
    }
    one.commit(remove(id(Who::Removed as u8), true)).await;
    let learner = Member {
        id: id(Who::Learner as u8),
        address: nowhere.into(),
    };
    replica
        .add_learners(vec![two.member(), learner])
        .await
        .unwrap();
    let voters: BTreeSet<NodeId> = [id(1), id(2)].into();
    eventually(async || replica.set_voters(voters.clone()).await.ok()).await;
    (one, two)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_peer_is_answered_what_it_may_ask_and_nothing_else() {
    let authority = Authority::generate().unwrap();
    let (one, two) = cluster(&authority).await;
    one.commit(join(Who::Worker as u8, "127.0.0.1:1")).await;
    let hash = godwit_peers::identity::sha256(authority.certificate());
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let client = ClientIdentity::issue(&authority, "eve", LONG).unwrap();
    let mut callers = BTreeMap::new();
    let mut cluster_id = None;
    for who in ALL {
        let credentials = match who {
            Who::Client => client.pose_as(id(who as u8)),
            _ => Credentials::first(id(who as u8), &authority).unwrap(),
        };
        cluster_id = Some(credentials.cluster());
        callers.insert(who as u8, Peers::bind(any, &credentials).unwrap());
    }
    let mut asked = BTreeSet::new();
    let mut wrong = Vec::new();
    for (name, expected) in TABLE {
        assert_eq!(expected.len(), ALL.len(), "{name}");
        for (who, expected) in ALL.into_iter().zip(expected.chars()) {
            let request = request(name, who, cluster_id.unwrap(), "127.0.0.1:1");
            asked.extend(names(&request));
            let answer = match who {
                Who::Stranger => ask_as_stranger(hash, &one.here.address, &request).await,
                _ => {
                    let asked = callers[&(who as u8)].call(&one.here, &request, LONG);
                    asked.await.map_err(|error| error.to_string())
                }
            };
            let found = outcome(who, &answer);
            if found != expected {
                wrong.push(format!(
                    "{name} by {who:?}: {found}, not {expected}: {answer:?}"
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(asked, TABLE.iter().map(|(name, _)| *name).collect());
    // None of the requests has changed the leader or the voters.
    let role = one.node.replica.role().borrow().clone();
    assert!(
        role.am_leader && role.voters == [id(1), id(2)].into(),
        "{role:?}"
    );
    drop(two);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_authoritys_key_goes_to_voters_that_are_members_and_to_nobody_else() {
    let authority = Authority::generate().unwrap();
    let (one, two) = cluster(&authority).await;
    let given = || Vec::from_iter(one.node.key.other_voters().iter().map(|peer| peer.id));
    assert_eq!(given(), [id(2)]);
    tokio::spawn(one.node.key.clone().run());
    eventually(async || two.has_the_key().then_some(())).await;
    // A removed node votes until its vote is taken.
    one.commit(remove(id(2), true)).await;
    assert!(one.node.replica.role().borrow().voters.contains(&id(2)));
    assert_eq!(given(), []);
}

/// The request to join of a machine with a token of `one`.
fn with_token(one: &TestNode) -> JoinRequest {
    let tokens = IssuedTokens::open(&one.dir.path().join("tokens")).unwrap();
    let token = tokens.issue(NodeId::from_bytes([1; 16]), b"authority", LONG, Vec::new());
    join_request(token.unwrap().secret)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_early_admission_does_not_give_a_new_cluster_a_member_before_its_defaults() {
    let one = TestNode::alone(&Authority::generate().unwrap()).await;
    let request = with_token(&one);
    let mut admitted = std::pin::pin!(one.node.admission.admit(&request));
    let early = tokio::time::timeout(Duration::from_secs(1), &mut admitted).await;
    assert_eq!(one.node.replica.with_state(|state| state.nodes().len()), 0);
    assert!(early.is_err(), "it waits for the first member");
    one.commit(join(1, &one.here.address)).await;
    admitted.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn who_does_not_join_in_time_is_removed() {
    let authority = Authority::generate().unwrap();
    let (one, two) = cluster(&authority).await;
    let joined = one.node.admission.admit(&with_token(&one)).await.unwrap();
    let waits = |state: &State| state.admitted_machine(joined.node).is_some();
    assert!(one.node.replica.with_state(waits));
    let now = now_millis().as_millis();
    let day = u64::try_from(TIME_TO_JOIN.as_millis()).unwrap();
    let early = Timestamp::from_millis(now + day / 2);
    one.node.admission.remove_overdue(early).await;
    assert!(one.node.replica.with_state(waits));
    let late = Timestamp::from_millis(now + day);
    one.node.admission.remove_overdue(late).await;
    assert!(!one.node.replica.with_state(waits));
    let trust = &one.node.peer_rpc.trust;
    let refused = trust.check_member(joined.node).await.unwrap_err();
    assert_eq!(refused.code(), ErrorCode::NotMember);
    drop(two);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_machine_is_admitted_beyond_those_that_may_be_waited_for() {
    let authority = Authority::generate().unwrap();
    let (one, two) = cluster(&authority).await;
    let replica = &one.node.replica;
    let admissions = (0..limits::MAX_ADMITTED as u128)
        .map(|number| NodeId::from_bytes((number + 1000).to_be_bytes()))
        .map(|machine| entry(one.admission(machine)));
    // Both nodes share this thread, so one large batch would delay their heartbeats until the leader lost its quorum.
    for batch in admissions.collect::<Vec<_>>().chunks(16) {
        for done in replica.propose_all(batch.to_vec()).await {
            done.unwrap().response.into_result().unwrap();
        }
    }
    let request = with_token(&one);
    let refused = one.node.admission.admit(&request).await.unwrap_err();
    assert_eq!(refused.code(), ErrorCode::LimitReached, "{refused}");
    // With one machine less, the same token is accepted.
    let waits = |state: &State| state.admitted().next().map(|machine| machine.id);
    let node = replica.with_state(waits).unwrap();
    let removed = one.node.log.commit_here(entry(remove(node, false))).await;
    assert!(matches!(removed, PeerResponse::Proposed(_)), "{removed:?}");
    one.node.admission.admit(&request).await.unwrap();
    drop(two);
}
