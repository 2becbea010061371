//! Who is a node of a cluster and who is not any more, with real nodes.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use godwit_client::EventFilter;
use godwit_control_plane::voters::{MAX_VOTERS, SPARES};
use godwit_peers::identity::Credentials;
use godwit_peers::peers::Peers;
use godwit_proto::cluster::{
    Command, Entry, EntryHeader, GuestCommand, GuestReport, Heartbeat, NodeCommand, ObservedState,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{
    ClusterId, Epoch, Generation, GuestId, Incarnation, MigrationId, NodeId, Revision, Timestamp,
};
use godwit_proto::peer::{Peer, PeerRequest, PeerResponse};
use godwit_proto::process::{ConsoleKind, GuestState};
use godwit_proto::raft::{
    AppendRequest, FetchRequest, LogEntry, LogId, LogPayload, Member, Membership, RaftCall,
    RaftRequest, Vote, VoteRequest,
};
use godwit_proto::record::{Record, RecordWriter};
use godwit_testkit::{observed, stays_true};
use rustix::process::Signal;
use serde_json::Value;

use super::sites::Site;
use super::{Cluster, HEARTBEAT, NAMES, Node, create_command, index_of};
use crate::support::{Ran, assert_contains_all, cli, free_address, ran, succeed, words};

/// The number by which commands end that a node gives which is no member.
const NOT_MEMBER: Option<i32> = Some(77);

/// The names of the objects in an array, which may be missing.
fn names_in(array: &Value) -> BTreeSet<String> {
    let all = array.as_array().into_iter().flatten();
    all.filter_map(|one| Some(one["name"].as_str()?.into()))
        .collect()
}

impl Cluster {
    /// Who leads, as a node says.
    pub(super) fn leader(&self, ask: usize) -> usize {
        self.until("somebody leads", |cluster| {
            index_of(&cluster.status(ask)["leader"]["name"])
        })
    }

    /// Who votes, as a node says.
    pub(super) fn voters(&self, ask: usize) -> BTreeSet<String> {
        names_in(&self.status(ask)["voters"])
    }

    /// What the daemon of a node has logged.
    pub(super) fn log(&self, index: usize) -> String {
        std::fs::read_to_string(self.lab.log(index)).unwrap_or_default()
    }

    fn remove(&self, ask: usize, index: usize, how: &str) {
        self.run(ask, &format!("node remove {} {how}", NAMES[index]));
    }
}

#[test]
fn a_node_that_was_removed_while_it_stood_still_gives_up_its_guests_and_does_not_come_back() {
    let mut cluster = Cluster::with_short_leases(3);
    // Nothing but its node's word ends it.
    cluster.create(0, "stays", "never");
    let old = cluster.until_running(0, "stays");
    let ask = (old + 1) % 3;
    cluster.signal(old, Signal::STOP);
    cluster.until_lost(ask, old);
    cluster.remove(ask, old, "--force");
    cluster.until_running_on(ask, "stays", |node| node != old);
    assert_eq!(cluster.processes(old), [GuestState::Running]);
    cluster.signal(old, Signal::CONT);
    cluster.until_no_guest_on(old);
    for line in ["vm list", &format!("node cordon {}", NAMES[ask])] {
        let said = cluster.ask(old, line);
        assert_eq!(said.code, NOT_MEMBER, "{}", said.stderr);
        assert!(said.stderr.contains("cluster join"), "{}", said.stderr);
    }
    assert_eq!(cluster.ask(old, "vm list --stale").code, Some(0));
    for is_restarted in [false, true] {
        if is_restarted {
            cluster.kill(old);
            std::fs::write(cluster.lab.log(old), "").unwrap();
            cluster.start(old);
        }
        let told = |cluster: &Cluster| {
            let log = cluster.log(old);
            log.matches("this node was removed from the cluster")
                .count()
        };
        cluster.until("it says so", |cluster| told(cluster) > 0);
        stays_true(Duration::from_secs(3), "it says so once", || {
            observed(told(&cluster) == 1, cluster.log(old))
        });
        let nodes = cluster.answered(ask, "node list").document;
        assert_eq!(nodes["items"].as_array().unwrap().len(), 2, "{nodes:#}");
    }
    cluster.until("one of the two that are left votes", |cluster| {
        cluster.voters(ask).len() == 1
    });
}

#[test]
fn a_leader_that_is_removed_has_another_one_lead() {
    let cluster = Cluster::of(3);
    let leader = cluster.leader(0);
    let ask = (leader + 1) % 3;
    cluster.remove(ask, leader, "");
    cluster.until("another one leads and votes", |cluster| {
        let status = cluster.status(ask);
        let name = status["leader"]["name"].as_str()?;
        let voters = cluster.voters(ask);
        let is_out = name != NAMES[leader] && !voters.contains(NAMES[leader]);
        (is_out && voters.len() == 1).then_some(())
    });
    cluster.run(ask, &format!("node cordon {}", NAMES[ask]));
    // The other two go down to the last, which stays.
    let other = (leader + 2) % 3;
    cluster.remove(ask, other, "");
    cluster.refuses(ask, &format!("node remove {}", NAMES[ask]), 24, "last node");
}

/// A node's certificate in hands that do as they please.
struct Stolen {
    runtime: tokio::runtime::Runtime,
    peers: Peers,
    me: NodeId,
    cluster: ClusterId,
    at: Peer,
}

impl Stolen {
    fn new(cluster: &Cluster, from: usize, at: usize) -> Self {
        Self::of(cluster, &cluster.nodes[from].dir, at)
    }

    /// That of the node in `dir`, which needs no place in the cluster.
    fn of(cluster: &Cluster, dir: &Path, at: usize) -> Self {
        let (credentials, _) = Credentials::load(&dir.join("identity")).unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let peers = runtime.block_on(async { Peers::bind(any, &credentials) });
        let hash = ring::digest::digest(&ring::digest::SHA256, &credentials.authority);
        Self {
            runtime,
            peers: peers.unwrap(),
            me: credentials.node,
            cluster: ClusterId::from_bytes(*hash.as_ref().first_chunk().unwrap()),
            at: Peer {
                id: cluster.credentials_of(at).node,
                address: cluster.nodes[at].site.address.clone(),
            },
        }
    }

    fn ask(&self, request: &PeerRequest) -> PeerResponse {
        let asked = self.peers.call(&self.at, request, Duration::from_secs(20));
        self.runtime.block_on(asked).unwrap()
    }

    fn raft(&self, call: RaftCall) -> PeerRequest {
        let request = RaftRequest {
            cluster: self.cluster,
            from: self.me,
            to: self.at.id,
            call,
        };
        PeerRequest::Raft(request.encode().unwrap())
    }

    fn refused(&self, request: &PeerRequest) -> CodedError {
        match self.ask(request) {
            PeerResponse::Error(error) => error,
            other => panic!("{request:?}: {other:?}"),
        }
    }
}

/// What was proposed says that it is the year 2200.
fn the_time_of_what_happens_is_the_leaders(cluster: &Cluster, ask: usize) {
    let events = cluster.api(ask).events(EventFilter::default());
    let events = events.raw().wait().unwrap().to_string();
    assert!(events.contains("was cordoned"), "{events}");
    assert!(!events.contains("\"2200-"), "{events}");
    let log = cluster.log(ask);
    assert_eq!(log.matches("another node's clock is").count(), 1, "{log}");
}

fn propose(command: Command) -> PeerRequest {
    let entry = Entry {
        header: EntryHeader {
            now: Timestamp::from_millis(7_262_000_000_000),
            actor: "root".into(),
            request: None,
            identity: None,
        },
        command,
    };
    PeerRequest::Propose(
        entry
            .encode_proposal(godwit_proto::cluster::FeatureLevel::SUPPORTED)
            .unwrap(),
    )
}

#[test]
fn the_place_of_a_voter_that_is_lost_is_taken_by_a_node_that_is_there() {
    let mut cluster = Cluster::with_short_leases(4);
    // An even number never votes.
    let voters = cluster.voters(0);
    assert_eq!(voters.len(), 3, "{voters:?}");
    let lost = (1..4).find(|index| voters.contains(NAMES[*index])).unwrap();
    cluster.kill(lost);
    cluster.until("another one votes in its place", |cluster| {
        let now = cluster.voters(0);
        now.len() == 3 && !now.contains(NAMES[lost])
    });
    cluster.run(0, "node cordon a");
}

#[test]
fn a_node_speaks_for_nobody_but_itself() {
    // Only one of two nodes votes, so the leader cannot change.
    let cluster = Cluster::of(2);
    let home = cluster.leader(0);
    cluster.create_with("web", HEARTBEAT, &format!("--node {}", NAMES[home]));
    cluster.until_running(0, "web");
    let stolen = Stolen::new(&cluster, 1 - home, home);
    let victim = cluster.credentials_of(home);
    let guest = cluster.vm(0, "web");
    let id = guest["id"].as_str().unwrap();

    let mut heartbeat = RecordWriter::new();
    let of_victim = Heartbeat {
        node: victim.node,
        sequence: 1 << 40,
        incarnation: Incarnation::new(1),
        seen: Revision::new(0),
        extended: None,
    };
    heartbeat.push(&of_victim).unwrap();
    let report = GuestReport {
        guest: id.parse().unwrap(),
        node: victim.node,
        epoch: Epoch::new(guest["epoch"].as_u64().unwrap()),
        state: ObservedState::Stopped,
        generation: Generation::new(guest["generation"].as_u64().unwrap()),
        note: None,
    };
    let lapse = NodeCommand::LapseLease {
        node: victim.node,
        incarnation: Incarnation::new(1),
        reign: Revision::new(1),
    };
    for request in [
        PeerRequest::Heartbeat(heartbeat.finish().unwrap()),
        propose(Command::Guest(GuestCommand::Report(report))),
        propose(Command::Node(lapse)),
    ] {
        let refused = stolen.refused(&request);
        assert_eq!(refused.code(), ErrorCode::RequestInvalid, "{refused}");
    }
    assert_eq!(cluster.runs_on(0, "web"), Some(home));
}

#[test]
fn a_machine_that_was_admitted_and_never_joined_neither_leads_nor_reads_the_log() {
    let cluster = Cluster::of(3);
    let dir = tempfile::tempdir().unwrap();
    let (token, listen) = (cluster.token(), free_address());
    let join = format!("cluster join {token} --name x --listen {listen} --data-dir");
    succeed(cli(&join).arg(dir.path()));
    let before = cluster.voters(0);
    for at in 0..3 {
        let stolen = Stolen::of(&cluster, dir.path(), at);
        let first = LogId {
            term: 1 << 30,
            leader: stolen.me,
            index: 0,
        };
        let me = Member {
            id: stolen.me,
            address: "127.0.0.1:1".into(),
        };
        let alone = LogPayload::Membership(Membership {
            configs: vec![vec![stolen.me]],
            members: vec![me],
        });
        let leads = RaftCall::Append(AppendRequest {
            vote: Vote {
                term: 1 << 30,
                node: stolen.me,
                committed: true,
            },
            previous: None,
            entries: vec![LogEntry {
                id: first,
                payload: alone,
            }],
            committed: Some(first),
        });
        let reads = RaftCall::Fetch(FetchRequest {
            after: None,
            piece: 0,
        });
        for call in [leads, reads] {
            let refused = stolen.refused(&stolen.raft(call));
            assert_eq!(refused.code(), ErrorCode::NotMember, "{refused}");
        }
    }
    cluster.run(0, "node cordon b");
    assert_eq!(cluster.voters(0), before);
}

#[test]
fn the_certificate_of_a_node_that_was_removed_opens_nothing() {
    // Proposals go to the leader, which cannot change while it is the only voter.
    let mut cluster = Cluster::of(2);
    let (first, gone) = (0, 1);
    let stolen = Stolen::new(&cluster, gone, first);
    // As a member it may.
    let cordon = propose(Command::Node(NodeCommand::Cordon {
        node: cluster.credentials_of(first).node,
        reason: "stolen".into(),
        use_reserve: false,
    }));
    let done = stolen.ask(&cordon);
    assert!(matches!(done, PeerResponse::Proposed(_)), "{done:?}");
    the_time_of_what_happens_is_the_leaders(&cluster, first);
    drop(stolen);
    let third = cluster.add(Site::shared());
    cluster.lab.join(third).unwrap();
    cluster.kill(gone);
    cluster.remove(first, gone, "--force");
    let (leader, other) = cluster.until("another node votes and leads alone", |cluster| {
        let statuses = [first, third].map(|ask| cluster.status(ask));
        let mut roles = [(first, third), (third, first)].into_iter();
        roles.find(|&(leader, _)| {
            statuses.iter().all(|status| {
                status["leader"]["name"] == NAMES[leader]
                    && names_in(&status["voters"]).iter().eq([NAMES[leader]])
            })
        })
    });
    // A read makes the follower apply the removal.
    cluster.until_quorum(other);
    for at in [leader, other] {
        let stolen = Stolen::new(&cluster, gone, at);
        let vote = |committed| Vote {
            term: 1 << 30,
            node: stolen.me,
            committed,
        };
        let stands = VoteRequest {
            vote: vote(false),
            last: Some(LogId {
                term: 1 << 29,
                leader: stolen.me,
                index: 1 << 29,
            }),
            transfer: true,
        };
        let raft = |call| stolen.raft(call);
        let guest = GuestId::from_bytes([1; 16]);
        let which = ConsoleKind::Serial;
        let migration = MigrationId::from_bytes([1; 16]);
        let mut requests = vec![
            raft(RaftCall::Vote(stands)),
            raft(RaftCall::PreVote(stands)),
            raft(RaftCall::Fetch(FetchRequest {
                after: None,
                piece: 0,
            })),
            PeerRequest::Progress { migration },
            PeerRequest::Cancel { migration },
            PeerRequest::AwaitForecast { guest },
            PeerRequest::Forecast {
                guest,
                target: stolen.at.id,
            },
            PeerRequest::Console { guest, which },
            PeerRequest::Wake,
        ];
        if at == leader {
            requests.extend([cordon.clone(), PeerRequest::ReadRevision]);
        }
        for request in requests {
            let refused = stolen.refused(&request);
            assert_eq!(
                refused.code(),
                ErrorCode::NotMember,
                "{request:?}: {refused}"
            );
        }
        // Only who leads can tell what is allowed.
        if at == other {
            let answer = stolen.ask(&cordon);
            assert!(matches!(answer, PeerResponse::NotLeader(_)), "{answer:?}");
        }
    }
    cluster.run(leader, &format!("node uncordon {}", NAMES[first]));
    let status = cluster.status(leader);
    assert!(status["term"].as_u64().unwrap() < 1 << 20, "{status:#}");
}

impl Cluster {
    /// A token of a node, if it has the authority's key.
    fn token_of(&self, index: usize) -> Option<String> {
        let token = ran(cli("cluster token --data-dir").arg(&self.nodes[index].dir));
        (token.code == 0).then(|| token.stdout.trim().to_owned())
    }

    /// Makes a node of an empty directory, or of that of a node that has left.
    pub(super) fn join(&self, index: usize, token: &str) -> Ran {
        let Node { dir, site } = &self.nodes[index];
        let options = format!(
            "--name {} --listen {} --data-dir",
            NAMES[index], site.address
        );
        let mut join = site.godwit();
        ran(join
            .args(["cluster", "join", token])
            .args(words(&options))
            .arg(dir))
    }

    fn leave(&mut self, index: usize) {
        let said = self.ask(index, "cluster leave");
        assert_eq!(said.code, Some(0), "{}", said.stderr);
        assert_eq!(self.ended(index), Some(0), "{}", self.log(index));
    }

    /// Who is listed, as a node says.
    pub(super) fn listed(&self, ask: usize) -> BTreeSet<String> {
        names_in(&self.answered(ask, "node list").document["items"])
    }
}

#[test]
fn nodes_leave_with_their_guests_moved_and_their_votes_given_up_until_the_last_which_stays() {
    let mut cluster = Cluster::of(3);
    cluster.create(0, "stays", "never");
    let first = cluster.until_running(0, "stays");
    cluster.leave(first);
    let ask = (first + 1) % 3;
    // It was moved, not started again.
    let now = cluster.runs_on(ask, "stays").unwrap();
    assert_ne!(now, first);
    assert_eq!(cluster.processes(now), [GuestState::Running]);
    assert_eq!(cluster.processes(first), []);
    assert_eq!(cluster.listed(ask).len(), 2);
    cluster.until("one of the two votes", |cluster| {
        cluster.voters(ask).len() == 1
    });
    // What it left says what became of it, and how to come back.
    let dir = cluster.nodes[first].dir.clone();
    let mut node = cli("node --data-dir");
    let again = ran(node.arg(&dir).arg("--socket").arg(cluster.socket(first)));
    assert_eq!(Some(again.code), NOT_MEMBER, "{again:?}");
    assert_contains_all(&again.stderr, &["has left", "cluster join"]);
    // Who leads and votes alone leaves both to the other.
    let leader = cluster.leader(ask);
    cluster.leave(leader);
    let last = 3 - first - leader;
    cluster.until("the last one leads alone", |cluster| {
        let voters = cluster.voters(last);
        voters.len() == 1 && voters.contains(NAMES[last])
    });
    cluster.run(last, &format!("node cordon {}", NAMES[last]));
    assert_eq!(cluster.runs_on(last, "stays"), Some(last));
    cluster.refuses(last, "cluster leave", 24, "the last node");
    assert_eq!(cluster.run(last, "cluster status")["standing"], "member");
}

#[test]
fn a_daemon_that_is_killed_while_its_node_leaves_goes_on_and_one_that_is_uncordoned_stays() {
    let mut cluster = Cluster::of(3);
    // A guest that fits nowhere else holds its node up.
    cluster.create(0, "held", "never");
    let home = cluster.until_running(0, "held");
    let others = [(home + 1) % 3, (home + 2) % 3];
    for other in others {
        cluster.run(home, &format!("node cordon {}", NAMES[other]));
    }
    let standing = |cluster: &Cluster| cluster.status(home)["standing"].clone();
    let leave = |cluster: &Cluster| {
        cluster.run(home, "cluster leave --no-wait");
        cluster.until("it is being emptied", |cluster| {
            cluster.node(home, home)["scheduling"] != "enabled"
        });
    };
    leave(&cluster);
    cluster.until("it is told what holds it up", |cluster| {
        let status = cluster.status(home);
        status["held_up"].is_string() && status["standing"] == "leaving"
    });
    cluster.run(others[0], &format!("node uncordon {}", NAMES[home]));
    cluster.until("it stays", |cluster| standing(cluster) == "member");
    assert_eq!(cluster.processes(home), [GuestState::Running]);
    // Once more, and its daemon is killed in the middle.
    leave(&cluster);
    cluster.restart(home);
    let goes_on = |cluster: &Cluster| (standing(cluster) == "leaving").then_some(());
    cluster.until("it goes on", goes_on);
    assert_eq!(cluster.processes(home), [GuestState::Running]);
    cluster.run(others[0], &format!("node uncordon {}", NAMES[others[0]]));
    assert_eq!(cluster.ended(home), Some(0), "{}", cluster.log(home));
    let listed = cluster.until("it is gone", |cluster| {
        let listed = cluster.listed(others[0]);
        (listed.len() == 2).then_some(listed)
    });
    assert!(!listed.contains(NAMES[home]));
    assert_eq!(cluster.runs_on(others[0], "held"), Some(others[0]));
    // The directory of a node that has left is good for a new one, of the same name.
    let token = cluster.token_of(others[0]).unwrap();
    cluster.join(home, &token).assert_success();
    cluster.start(home);
    cluster.until("all three vote", |cluster| {
        cluster.voters(others[0]).len() == 3
    });
}

#[test]
fn every_voter_lets_machines_in_also_one_that_lost_its_files_once_its_old_node_is_removed() {
    use std::os::unix::fs::PermissionsExt;
    let mut cluster = Cluster::of(3);
    let key = |cluster: &Cluster, index: usize| {
        let dir = cluster.nodes[index].dir.join("identity");
        std::fs::metadata(dir.join("authority.key")).ok()
    };
    cluster.until("every voter has the authority's key", |cluster| {
        (0..3).all(|index| key(cluster, index).is_some())
    });
    for index in 0..3 {
        let mode = key(&cluster, index).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
    // The machine on which the cluster was made is lost, and comes back empty.
    cluster.kill(0);
    let dir = cluster.nodes[0].dir.clone();
    std::fs::remove_dir_all(&dir).unwrap();
    let token = cluster.token_of(1).unwrap();
    cluster.until_quorum(1);
    let refused = cluster.join(0, &token);
    refused.assert_ended(61, "node remove --force");
    cluster.remove(2, 0, "--force");
    cluster.until("the old node has lost its vote", |cluster| {
        cluster.voters(1).len() == 1
    });
    cluster.until_quorum(1);
    // The token was not used up.
    cluster.join(0, &token).assert_success();
    cluster.start(0);
    cluster.until("all vote again", |cluster| cluster.voters(1).len() == 3);
    cluster.until("it has the key again", |cluster| key(cluster, 0));
    assert!(cluster.token_of(0).is_some());
}

#[test]
fn a_node_to_which_the_leader_does_not_write_reads_writes_and_runs_guests_like_any_other() {
    let mut cluster = Cluster::of(NAMES.len());
    let members = cluster.until("the leader has added all learners", |cluster| {
        let status = cluster.status(0);
        let members = &names_in(&status["voters"]) | &names_in(&status["learners"]);
        (members.len() == MAX_VOTERS + SPARES).then_some(members)
    });
    let reader = NAMES.iter().position(|name| !members.contains(*name));
    let reader = reader.unwrap();
    // What was written is read at once, there and elsewhere.
    cluster.run(reader, &format!("node cordon {}", NAMES[0]));
    for ask in [0, reader] {
        let node = cluster.node(ask, 0);
        assert!(node["scheduling"]["cordoned"].is_object(), "{node}");
    }
    let there = format!("--node {}", NAMES[reader]);
    cluster.run(reader, &create_command("there", HEARTBEAT, &there));
    cluster.until_running_on(reader, "there", |node| node == reader);
    // Also when another node leads, and when it was started again.
    let leader = cluster.leader(reader);
    cluster.kill(leader);
    cluster.run(reader, &format!("node cordon {}", NAMES[reader]));
    cluster.restart(reader);
    cluster.until_ready(reader);
    cluster.run(reader, &format!("node uncordon {}", NAMES[reader]));
    assert_eq!(cluster.runs_on(reader, "there"), Some(reader));
    // It knows how a guest is to leave it, though it is told to send it before it hears of the migration.
    // The scheduler could choose the killed leader, which still holds its lease.
    let target = (1..NAMES.len()).find(|node| ![leader, reader].contains(node));
    let migrate = format!(
        "vm migrate there --mode post-copy --to {}",
        NAMES[target.unwrap()]
    );
    let away = cluster.run(reader, &migrate);
    let list = cluster.run(reader, "migration list");
    let receipt = cluster.receipt(reader, &list["items"][0]);
    assert_eq!(receipt["mode"], "post-copy", "{away:#} {receipt:#}");
}
