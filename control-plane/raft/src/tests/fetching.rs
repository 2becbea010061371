//! Tests replicas outside of the Raft group.

use godwit_control_plane::state::State;
use godwit_proto::raft::{FetchRequest, LogId, RaftCall, VoteRequest};
use std::assert_matches;

use super::hub::{Hub, eventually, member, networks, node, role_where, vote};
use crate::HandleError;

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_is_no_member_fetches_what_was_committed_from_any_voter() {
    let hub = Hub::of_three().await;
    hub.propose(1).await;
    hub.admit(4).await;
    let reader = hub.open(4).await;
    for from in [1, 2, 3] {
        hub.propose(u64::from(from) * 10).await;
        let leader = hub.leader().await;
        // A follower learns with some delay that an entry is committed.
        while networks(&reader) != networks(&leader) {
            reader.catch_up(&member(from)).await.unwrap();
        }
    }
    let role = role_where(&reader, |role| !role.members.is_empty()).await;
    assert!(!role.members.contains(&member(4)), "{role:?}");
    // Catching up also works from a later leader, and after a restart.
    hub.leader().await.transfer_leader(node(2)).await.unwrap();
    hub.propose(50).await;
    hub.stop(4).await;
    let reader = hub.open(4).await;
    let leader = hub.leader().await;
    let led_by = hub
        .numbers()
        .into_iter()
        .find(|n| hub.replica(*n).role().borrow().am_leader);
    reader.catch_up(&member(led_by.unwrap())).await.unwrap();
    eventually(async || (networks(&reader) == networks(&leader)).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_lacks_what_is_gone_from_the_log_fetches_the_snapshot() {
    let hub = Hub::with_a_short_log().await;
    hub.admit(2).await;
    let reader = hub.open(2).await;
    // Node 1 may replace its snapshot meanwhile; the transfer then starts again.
    eventually(async || reader.catch_up(&member(1)).await.ok()).await;
    eventually(async || (networks(&reader).len() == 400).then_some(())).await;
    role_where(&reader, |role| role.snapshot > Some(300)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_no_voter_is_down_or_knows_no_leader_is_an_error_and_nothing_changes() {
    let hub = Hub::of_three().await;
    hub.admit(4).await;
    hub.stop(3).await;
    let reader = hub.open(4).await;
    let error = async |from: u8| {
        reader
            .catch_up(&member(from))
            .await
            .unwrap_err()
            .to_string()
    };
    let unknown = error(9).await;
    assert!(unknown.contains("is not a voter"), "{unknown}");
    hub.stop(2).await;
    let down = error(2).await;
    assert!(down.contains("it is down"), "{down}");
    // The replica votes for a candidate that is gone.
    let stands = VoteRequest {
        vote: vote(1000, 2, false),
        last: Some(LogId {
            term: 999,
            leader: node(2),
            index: 1000,
        }),
        transfer: true,
    };
    hub.say(2, 1, RaftCall::Vote(stands)).await.unwrap();
    let leaderless = error(1).await;
    assert!(leaderless.contains("no leader"), "{leaderless}");
    assert!(reader.role().borrow().members.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_is_read_by_members_only() {
    let hub = Hub::of_three().await;
    for call in [0, 1].map(|piece| RaftCall::Fetch(FetchRequest { after: None, piece })) {
        // Node 4 has a certificate, but never asked to become a member.
        let refused = hub.say(4, 1, call).await;
        assert_matches!(refused, Err(HandleError::NotMember(id)) if id == node(4));
    }
    hub.admit(4).await;
    let call = RaftCall::Fetch(FetchRequest {
        after: None,
        piece: 0,
    });
    hub.say(4, 1, call).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_that_is_ahead_of_its_store_never_goes_back_and_applies_no_entry_twice() {
    let hub = Hub::of_three().await;
    hub.admit(4).await;
    hub.have_lead(1).await;
    let (leader, reader) = (hub.replica(1), hub.open(4).await);
    let revision = |replica: &crate::Replica| replica.with_state(State::revision);
    for round in 1..=3 {
        let stored = reader.role().borrow().last_log;
        let committed = hub.propose(round * 10).await;
        hub.caught_up(1).await;
        reader.read_ahead(&member(1)).await.unwrap();
        assert_eq!(revision(&reader), committed.revision);
        assert_eq!(*reader.changes().borrow(), committed.revision);
        assert!(round > 1 || reader.role().borrow().last_log == stored);

        // The store works again.
        let committed = hub.propose(round * 10 + 1).await;
        hub.caught_up(1).await;
        let mut seen = revision(&reader);
        eventually(async || {
            reader.catch_up(&member(1)).await.unwrap();
            assert!(std::mem::replace(&mut seen, revision(&reader)) <= seen);
            (seen >= committed.revision).then_some(())
        })
        .await;
        assert_eq!(
            (seen, networks(&reader)),
            (committed.revision, networks(&leader))
        );
    }
}
