//! Tests of messages that no correct peer sends, and of messages that the network damages.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use godwit_proto::id::ClusterId;
use godwit_proto::raft::{
    AppendRequest, LogEntry, LogId, LogPayload, MAX_MESSAGE_BYTES, RaftCall, RaftReply,
    RaftRequest, SnapshotPiece, SnapshotReply, StoredMembership, Vote, VoteRequest,
};
use godwit_proto::record::Record;

use super::hub::{
    CLUSTER, Hub, entry, joins, leader_of, member, networks, node, removal, role_where, vote,
};
use crate::{BoxFuture, HandleError, LinkError, Member, MessageError, PeerLink, Replica};

const HIGH_TERM: u64 = 1 << 40;

/// A vote higher than any that was granted.
fn high_vote() -> Vote {
    vote(HIGH_TERM, 2, true)
}

fn request(call: RaftCall) -> RaftRequest {
    RaftRequest {
        cluster: CLUSTER,
        from: node(2),
        to: node(1),
        call,
    }
}

fn append(entries: Vec<LogEntry>) -> RaftCall {
    RaftCall::Append(AppendRequest {
        vote: high_vote(),
        previous: None,
        entries,
        committed: None,
    })
}

fn blank(term: u64, index: u64) -> LogEntry {
    LogEntry {
        id: LogId {
            term,
            leader: node(2),
            index,
        },
        payload: LogPayload::Blank,
    }
}

fn piece(number: u32, ends: bool, bytes: &[u8]) -> RaftCall {
    RaftCall::Snapshot(SnapshotPiece {
        vote: high_vote(),
        last: Some(blank(1, 1000).id),
        membership: StoredMembership::default(),
        number,
        ends_chunk: true,
        ends,
        bytes: bytes.to_vec(),
    })
}

/// A replica that leads alone, with an unreachable learner 2.
async fn lone_leader() -> (Hub, Replica) {
    let hub = Hub::of_one().await;
    hub.propose(1).await;
    let replica = hub.replica(1);
    replica.add_learners(vec![member(2)]).await.unwrap();
    role_where(&replica, |role| role.learners.contains(&node(2))).await;
    (hub, replica)
}

async fn is_unharmed(replica: &Replica) {
    replica.linearize().await.unwrap();
    assert!(replica.role().borrow().am_leader);
    assert!(networks(replica).contains(&"net-1".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_speaks_only_for_itself_and_only_to_this_node_of_this_cluster() {
    let (_hub, replica) = lone_leader().await;
    let right = request(append(vec![]));
    let other_candidate = VoteRequest {
        vote: vote(HIGH_TERM, 3, true),
        last: None,
        transfer: true,
    };
    let not_leading = AppendRequest {
        vote: vote(HIGH_TERM, 2, false),
        previous: None,
        entries: vec![],
        committed: None,
    };
    let wrong = [
        RaftRequest {
            cluster: ClusterId::from_bytes([9; 16]),
            ..right.clone()
        },
        RaftRequest {
            to: node(3),
            ..right.clone()
        },
        RaftRequest {
            from: node(3),
            ..right.clone()
        },
        request(RaftCall::Vote(other_candidate)),
        request(RaftCall::PreVote(other_candidate)),
        request(RaftCall::Append(not_leading)),
        request(append(vec![blank(1, 1)])),
        request(append(vec![blank(1, 0), blank(1, 2)])),
        request(append(vec![blank(2, 0), blank(1, 1)])),
        request(append(vec![blank(1 << 41, 0)])),
    ];
    for request in wrong {
        let answer = replica.handle(node(2), &request.encode().unwrap()).await;
        assert!(
            matches!(answer, Err(HandleError::Message(_))),
            "{request:?}: {answer:?}"
        );
    }
    let answer = replica.handle(node(3), &right.encode().unwrap()).await;
    assert_matches!(
        answer,
        Err(HandleError::Message(MessageError::Sender { .. }))
    );
    is_unharmed(&replica).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_is_listened_to_who_was_removed() {
    let hub = Hub::of_three().await;
    let stands = VoteRequest {
        vote: vote(HIGH_TERM, 2, false),
        last: Some(blank(1 << 39, 1 << 39).id),
        transfer: true,
    };
    let calls = [
        append(vec![]),
        piece(0, false, b"first"),
        RaftCall::Vote(stands),
        RaftCall::PreVote(stands),
    ];
    let send = async |to: u8, call: RaftCall| hub.say(2, to, call).await;
    let refused = |answer| matches!(answer, Err(HandleError::NotMember(id)) if id == node(2));
    // The replica may be the leader itself.
    let leader = hub.leader_among(&[1, 2, 3]).await;
    if leader_of(&leader) == 2 {
        leader.transfer_leader(node(1)).await.unwrap();
    }
    let leader = hub.leader_among(&[1, 3]).await;
    for number in [1, 2] {
        leader.propose(joins(number)).await.unwrap();
    }
    leader.propose(removal(2)).await.unwrap();
    leader.set_voters([node(1), node(3)].into()).await.unwrap();
    leader.remove(node(2)).await.unwrap();
    for to in [1, 3] {
        role_where(&hub.replica(to), |role| role.members.len() == 2).await;
        hub.caught_up(to).await;
        for call in &calls {
            assert!(refused(send(to, call.clone()).await), "{to}: {call:?}");
        }
    }
    hub.propose(1).await;
    // A replica that does not know the sender asks the nodes that it knows.
    hub.open(9).await;
    assert!(refused(send(9, append(vec![])).await));
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_is_an_error_whatever_its_length() {
    let (_hub, replica) = lone_leader().await;
    let right = request(append(vec![])).encode().unwrap();
    for cut in 0..right.len() {
        assert!(replica.handle(node(2), &right[..cut]).await.is_err());
        let mut flipped = right.clone();
        flipped[cut] ^= 1 << (cut % 8);
        assert!(replica.handle(node(2), &flipped).await.is_err());
    }
    let long = vec![0; MAX_MESSAGE_BYTES + 1];
    let answer = replica.handle(node(2), &long).await;
    assert_matches!(
        answer,
        Err(HandleError::Message(MessageError::TooLong { .. }))
    );
    is_unharmed(&replica).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_is_none_is_refused_and_one_out_of_order_begins_anew() {
    let hub = Hub::of_three().await;
    hub.propose(1).await;
    hub.leader().await.transfer_leader(node(1)).await.unwrap();
    let replica = hub.leader_among(&[1]).await;
    let send = async |call| hub.say(2, 1, call).await;
    let taken = |next| RaftReply::Snapshot(SnapshotReply::Taken { next });
    assert_eq!(send(piece(3, false, b"late")).await.unwrap(), taken(0));
    assert_eq!(send(piece(0, false, b"first")).await.unwrap(), taken(1));
    assert_eq!(send(piece(2, false, b"third")).await.unwrap(), taken(0));
    assert_eq!(send(piece(1, false, b"second")).await.unwrap(), taken(2));
    assert_eq!(send(piece(0, false, b"first")).await.unwrap(), taken(1));
    let garbage = send(piece(1, true, b"last")).await;
    assert_matches!(garbage, Err(HandleError::Snapshot(_)));
    assert_eq!(send(piece(2, true, b"after")).await.unwrap(), taken(0));
    let no_entry = LogEntry {
        payload: LogPayload::Command(b"no entry".to_vec()),
        ..blank(1, 0)
    };
    let garbage = send(append(vec![no_entry])).await;
    assert_matches!(garbage, Err(HandleError::Message(_)));
    is_unharmed(&replica).await;
}

/// A peer whose replies no replica would send.
struct Liar {
    asked: AtomicUsize,
    answers: Vec<Vec<u8>>,
}

impl PeerLink for Liar {
    fn call(
        &self,
        _: &Member,
        _: Vec<u8>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, LinkError>> {
        let asked = self.asked.fetch_add(1, Ordering::Relaxed);
        let answer = self.answers[asked % self.answers.len()].clone();
        Box::pin(async { Ok(answer) })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_that_are_none_cost_a_leader_nothing() {
    let hub = Hub::new();
    let other = RaftReply::Snapshot(SnapshotReply::Taken { next: 7 });
    let liar = Arc::new(Liar {
        asked: AtomicUsize::new(0),
        answers: vec![
            Vec::new(),
            b"garbage".to_vec(),
            other.encode().unwrap(),
            vec![0; MAX_MESSAGE_BYTES + 1],
        ],
    });
    let link: Arc<dyn PeerLink> = Arc::<Liar>::clone(&liar);
    let replica = Replica::open(hub.config(1), link).await.unwrap();
    replica.initialize(member(1)).await.unwrap();
    let led = async || replica.propose(entry(1)).await.ok();
    super::hub::eventually(led).await;
    replica.add_learners(vec![member(2)]).await.unwrap();
    let asked = async || (liar.asked.load(Ordering::Relaxed) > 20).then_some(());
    super::hub::eventually(asked).await;
    is_unharmed(&replica).await;
    replica.shutdown().await;
}
