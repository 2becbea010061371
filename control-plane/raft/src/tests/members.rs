//! Tests of membership changes: members join, vote, hand over the lead and leave.

use super::hub::{
    Hub, entry, eventually, joins, leader_of, member, networks, node, others, removal, role_where,
};
use crate::{ChangeError, Member, ProposeError, Role};
use std::assert_matches;

#[tokio::test(flavor = "multi_thread")]
async fn a_member_learns_first_and_then_votes() {
    let hub = Hub::of_one().await;
    hub.propose(1).await;
    hub.join(2).await;
    let leader = hub.leader().await;
    let role = role_where(&leader, |role| role.learners.contains(&node(2))).await;
    assert_eq!(role.voters, [node(1)].into());
    assert_eq!(networks(&hub.replica(2)), ["net-1"]);
    // The absence of a learner does not matter.
    hub.stop(2).await;
    leader.propose(entry(2)).await.unwrap();
    hub.open(2).await;
    hub.join(3).await;
    hub.set_voters(&[1, 2, 3]).await;
    let is_done = |role: &Role| role.voters.len() == 3 && role.becoming.is_none();
    let role = role_where(&hub.replica(3), is_done).await;
    assert!(role.learners.is_empty());
    // Two of three voters are enough.
    hub.stop(1).await;
    hub.propose(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_was_not_told_of_the_others_votes_for_them() {
    let hub = Hub::of_one().await;
    hub.join(2).await;
    hub.join(3).await;
    role_where(&hub.replica(2), |role| role.members.contains(&member(3))).await;
    let leader = hub.leader().await;
    role_where(&leader, |role| role.progress[&node(2)] == role.last_log).await;
    // From here on replica 2 receives nothing: neither that 3 votes, nor that it votes itself.
    hub.part(&[2]);
    hub.set_voters(&[1, 2, 3]).await;
    let is_done = |role: &Role| role.voters.len() == 3 && role.becoming.is_none();
    role_where(&hub.replica(3), is_done).await;
    hub.stop(1).await;
    assert!(!hub.replica(2).role().borrow().voters.contains(&node(3)));
    hub.heal();
    hub.propose(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_does_not_know_the_other_members_does_not_vote_yet() {
    let hub = Hub::of_one().await;
    hub.join(2).await;
    hub.part(&[2]);
    hub.join(3).await;
    let leader = hub.leader().await;
    let early = leader.set_voters([1, 2, 3].map(node).into()).await;
    assert_matches!(early, Err(ChangeError::Lagging { node: id, .. }) if id == node(2));
    hub.heal();
    hub.set_voters(&[1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_voters_whose_leader_is_lost_is_ended_by_the_next() {
    let hub = Hub::of_three().await;
    hub.join(4).await;
    hub.leader().await.transfer_leader(node(1)).await.unwrap();
    let old = hub.leader_among(&[1]).await;
    hub.caught_up(4).await;
    // The change has two steps. The first cannot commit without 3 or 4, so its leader is lost before the second.
    hub.part(&[1, 2]);
    let second = hub.replica(2);
    tokio::select! {
        ended = old.set_voters([node(2), node(3), node(4)].into()) => panic!("{ended:?}"),
        _ = role_where(&second, |role| role.becoming.is_some()) => {}
    }
    hub.stop(1).await;
    hub.heal();
    let new = hub.leader().await;
    let half = role_where(&new, |role| role.becoming.is_some()).await;
    new.set_voters(half.becoming.unwrap()).await.unwrap();
    let role = role_where(&new, |role| role.becoming.is_none()).await;
    assert_eq!(role.voters, [node(2), node(3), node(4)].into());
    new.propose(entry(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_unknown_or_lacks_the_log_cannot_vote() {
    let hub = Hub::of_one().await;
    let leader = hub.leader().await;
    let unknown = leader.set_voters([node(1), node(2)].into()).await;
    assert_matches!(unknown, Err(ChangeError::NotMember(id)) if id == node(2));
    // Node 2 is a member, but was never reached.
    leader.add_learners(vec![member(2)]).await.unwrap();
    let lagging = leader.set_voters([node(1), node(2)].into()).await;
    assert_matches!(lagging, Err(ChangeError::Lagging { .. }));
    let nobody = leader.set_voters([].into()).await;
    assert_matches!(nobody, Err(ChangeError::LastVoter));
    assert_eq!(leader.role().borrow().voters, [node(1)].into());
    leader.propose(entry(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_removed_and_the_last_voter_is_not() {
    let hub = Hub::of_three().await;
    hub.join(4).await;
    let leader = hub.leader().await;
    leader.remove(node(4)).await.unwrap();
    let gone = leader.remove(node(4)).await;
    assert_matches!(gone, Err(ChangeError::NotMember(_)));
    hub.stop(4).await;

    let role = leader.role().borrow().clone();
    let me = role.leader.unwrap().id;
    for other in role.voters.iter().filter(|id| **id != me) {
        leader.remove(*other).await.unwrap();
        hub.stop(other.as_bytes()[0]).await;
    }
    leader.propose(entry(1)).await.unwrap();
    let role = role_where(&leader, |role| role.members.len() == 1).await;
    assert_eq!(role.voters, [me].into());
    let last = leader.remove(me).await;
    assert_matches!(last, Err(ChangeError::LastVoter));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_removed_leaves_the_lead_to_another() {
    let hub = Hub::of_three().await;
    let old = hub.leader().await;
    let gone = leader_of(&old);
    let me = node(gone);
    old.remove(me).await.unwrap();
    role_where(&old, |role| !role.am_leader).await;
    let new = hub.leader_among(&others(gone)).await;
    new.propose(entry(1)).await.unwrap();
    assert!(!new.role().borrow().voters.contains(&me));
    let refused = old.propose(entry(2)).await;
    assert_matches!(refused, Err(ProposeError::NotLeader { .. }));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_removed_while_nobody_heard_it_learns_that_another_leads() {
    let hub = Hub::of_three().await;
    let old = hub.leader().await;
    let gone = leader_of(&old);
    let me = node(gone);
    for number in hub.numbers() {
        old.propose(joins(number)).await.unwrap();
    }
    hub.part(&[gone]);
    let rest = others(gone);
    let new = hub.leader_among(&rest).await;
    new.propose(removal(gone)).await.unwrap();
    new.remove(me).await.unwrap();
    for number in rest {
        // No replica is left that considers this one a voter.
        role_where(&hub.replica(number), |role| !role.voters.contains(&me)).await;
        hub.caught_up(number).await;
    }
    assert!(old.role().borrow().am_leader);
    hub.heal();
    let leader = new.role().borrow().leader.clone();
    role_where(&old, |role| !role.am_leader && role.leader == leader).await;
    assert!(new.role().borrow().am_leader);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lead_is_handed_over_to_whom_it_is_meant_for() {
    let hub = Hub::of_three().await;
    for number in [2, 3, 1, 2] {
        let leader = hub.leader().await;
        leader.transfer_leader(node(number)).await.unwrap();
        hub.leader_among(&[number]).await;
    }
    let leader = hub.replica(2);
    let nobody = leader.transfer_leader(node(9)).await;
    assert_matches!(nobody, Err(ChangeError::NotMember(_)));
    let follower = hub.replica(1).transfer_leader(node(3)).await;
    assert_matches!(follower, Err(ChangeError::NotLeader { .. }));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_can_move_to_another_address() {
    let hub = Hub::of_three().await;
    let leader = hub.leader().await;
    let moved = Member {
        address: "elsewhere".into(),
        ..member(2)
    };
    leader.add_learners(vec![moved.clone()]).await.unwrap();
    for number in [1, 2, 3] {
        let replica = hub.replica(number);
        eventually(async || {
            let role = replica.role().borrow().clone();
            (role.members.contains(&moved) && role.voters.len() == 3).then_some(())
        })
        .await;
    }
}
