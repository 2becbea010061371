//! Tests which peers are believed: a peer's claims about itself do not count.

use std::assert_matches;
use std::time::Duration;

use godwit_proto::raft::{
    AppendReply, AppendRequest, LogEntry, LogId, LogPayload, Membership, RaftCall, RaftReply,
    SnapshotPiece, StoredMembership, TransferRequest, Vote, VoteRequest,
};

use super::hub::{Hub, eventually, member, networks, node, role_where, vote};
use crate::{HandleError, Replica, Role};

/// A vote of a node, higher than any that was granted.
fn high(number: u8, committed: bool) -> Vote {
    vote(1 << 40, number, committed)
}

/// All requests with which a node could take over the cluster. The first one makes it the only
/// voter.
fn takeovers(number: u8) -> [RaftCall; 5] {
    let last = LogId {
        term: 1 << 39,
        leader: node(number),
        index: 1 << 39,
    };
    let membership = Membership {
        configs: vec![vec![node(number)]],
        members: vec![member(number)],
    };
    let first = LogId { index: 0, ..last };
    let stands = VoteRequest {
        vote: high(number, false),
        last: Some(last),
        transfer: true,
    };
    [
        RaftCall::Append(AppendRequest {
            vote: high(number, true),
            previous: None,
            entries: vec![LogEntry {
                id: first,
                payload: LogPayload::Membership(membership.clone()),
            }],
            committed: Some(first),
        }),
        RaftCall::Vote(stands),
        RaftCall::PreVote(stands),
        RaftCall::Snapshot(SnapshotPiece {
            vote: high(number, true),
            last: Some(last),
            membership: StoredMembership {
                log: Some(last),
                membership,
            },
            number: 0,
            ends_chunk: true,
            ends: false,
            bytes: vec![1],
        }),
        RaftCall::Transfer(TransferRequest {
            vote: high(number, true),
            to: node(1),
            last: None,
        }),
    ]
}

fn is_refused(answer: &Result<RaftReply, HandleError>) -> bool {
    match answer {
        Err(HandleError::NotMember(_) | HandleError::NotVoter(_)) => true,
        Ok(RaftReply::Vote(reply)) => !reply.granted,
        _ => false,
    }
}

fn names_only_voters(replica: &Replica) -> bool {
    let role = replica.role().borrow().clone();
    role.voters == [1, 2, 3].map(node).into() && role.term < 1 << 30
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_but_a_voter_leads_or_is_voted_for() {
    let hub = Hub::of_three().await;
    hub.join(4).await;
    hub.admit(5).await;
    hub.propose(1).await;
    // Node 4 is a learner, 5 is outside of the Raft group, 6 was admitted and never joined.
    for from in [4, 5, 6] {
        for to in [1, 2, 3, 4] {
            for call in takeovers(from).into_iter().filter(|_| to != from) {
                let answer = hub.say(from, to, call.clone()).await;
                assert!(is_refused(&answer), "{from} to {to}: {call:?}: {answer:?}");
            }
        }
    }
    for number in 1..=4 {
        assert!(names_only_voters(&hub.replica(number)), "{number}");
    }
    hub.propose(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_voter_believes_nobody_else_also_when_it_reaches_nobody() {
    let hub = Hub::of_one().await;
    hub.join(2).await;
    hub.part(&[1]);
    for from in [2, 6] {
        for call in takeovers(from) {
            let answer = hub.say(from, 1, call.clone()).await;
            assert!(is_refused(&answer), "{from}: {call:?}: {answer:?}");
        }
    }
    hub.propose(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_an_empty_log_follows_whom_the_node_that_admitted_it_follows() {
    let hub = Hub::of_three().await;
    let newcomer = hub.open(4).await;
    let alone = hub.open(7).await;
    for call in takeovers(6) {
        for to in [4, 7] {
            let answer = hub.say(6, to, call.clone()).await;
            assert!(is_refused(&answer), "{to}: {call:?}: {answer:?}");
        }
    }
    assert!(newcomer.role().borrow().members.is_empty());
    assert!(alone.role().borrow().members.is_empty());
    let leader = hub.leader().await;
    leader.add_learners(vec![member(4)]).await.unwrap();
    hub.propose(1).await;
    hub.caught_up(4).await;
}

/// Replaces the voters 1, 2 and 3 by 5, 6 and 7 while 4 is cut off.
async fn all_are_replaced_while_one_is_away() -> Hub {
    let hub = Hub::of_three().await;
    hub.join(4).await;
    hub.part(&[4]);
    for number in 5..=7 {
        hub.join(number).await;
    }
    // Cuts 4 off from the new replicas as well.
    hub.part(&[4]);
    // A leader hands over before it loses its vote.
    hub.have_lead(1).await;
    hub.set_voters(&[1, 5, 6]).await;
    hub.have_lead(5).await;
    hub.set_voters(&[5, 6, 7]).await;
    let is_done = |role: &Role| role.voters == [5, 6, 7].map(node).into();
    for number in [1, 2, 3, 5, 6, 7] {
        role_where(&hub.replica(number), is_done).await;
    }
    hub.leader_among(&[5, 6, 7]).await;
    hub.propose(1).await;
    hub
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_away_while_all_voters_were_replaced_follows_the_new_ones() {
    let hub = all_are_replaced_while_one_is_away().await;
    // One node that it knows is enough.
    hub.stop(1).await;
    hub.stop(2).await;
    hub.heal();
    let away = hub.replica(4);
    eventually(async || (networks(&away) == ["net-1"]).then_some(())).await;
    let is_told = |role: &Role| role.voters == [5, 6, 7].map(node).into();
    role_where(&away, is_told).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_comes_back_votes_for_one_that_it_does_not_know() {
    let hub = Hub::of_three().await;
    hub.have_lead(1).await;
    hub.part(&[3]);
    hub.join(4).await;
    hub.join(5).await;
    hub.part(&[3]);
    hub.set_voters(&[1, 2, 3, 4, 5]).await;
    role_where(&hub.replica(4), |role| {
        role.voters.len() == 5 && role.becoming.is_none()
    })
    .await;
    hub.propose(1).await;
    // Three of five voters are left, and replica 3 knows only replica 2 of them.
    hub.stop(1).await;
    hub.stop(5).await;
    hub.heal();
    hub.propose(2).await;
    hub.have_lead(4).await;
    hub.propose(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_make_a_node_ask_a_few_times_a_second_at_most() {
    let hub = std::sync::Arc::new(Hub::of_three().await);
    // Each of these requests could make the replica ask all other nodes.
    let began = tokio::time::Instant::now();
    let asks = (0..200).map(|_| {
        let hub = hub.clone();
        async move {
            let [append, ..] = takeovers(6);
            assert!(is_refused(&hub.say(6, 1, append).await));
        }
    });
    let before = hub.messages();
    futures_util::future::join_all(asks).await;
    let (sent, took) = (hub.messages() - before, began.elapsed());
    // This count includes the leader's heartbeats to two nodes every 80 ms.
    let most = 20 + 2 * took.as_millis() / 10;
    assert!(u128::from(sent) < most.max(100), "{sent} in {took:?}");
    assert!(took < Duration::from_secs(10), "{took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_replaced_while_away_is_told_that_another_leads() {
    let hub = Hub::of_three().await;
    hub.have_lead(1).await;
    let old = hub.leader_among(&[1]).await;
    hub.join(4).await;
    hub.part(&[1]);
    hub.leader_among(&[2, 3]).await;
    hub.set_voters(&[2, 3, 4]).await;
    for number in [2, 3, 4] {
        role_where(&hub.replica(number), |role| !role.voters.contains(&node(1))).await;
    }
    let heartbeat = RaftCall::Append(AppendRequest {
        vote: vote(1, 1, true),
        previous: None,
        entries: vec![],
        committed: None,
    });
    let answer = hub.say(1, 4, heartbeat).await.unwrap();
    assert_matches!(
        answer,
        RaftReply::Append(AppendReply::HigherVote(vote)) if vote.node != node(1)
    );
    hub.heal();
    role_where(&old, |role| !role.am_leader).await;
}
