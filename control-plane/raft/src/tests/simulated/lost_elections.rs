//! Voters that lost an election of which the leader, which cannot reach them, knows nothing.

use std::time::Duration;

use godwit_proto::raft::{RaftCall, RaftRequest, TransferRequest};
use godwit_proto::record::Record;
use tokio::time::sleep;

use super::super::hub::{CLUSTER, entry, member, networks, node, vote};
use super::{Machines, on_virtual_time};

const SECOND: Duration = Duration::from_secs(1);

/// Makes a follower of `leader` stand for election, as if a late heartbeat had let it win the pre-vote.
async fn stand(machines: &Machines, candidate: u8, leader: u8) {
    let replica = machines.replica(candidate).unwrap();
    let vote = vote(replica.role().borrow().term, leader, true);
    let to = node(candidate);
    let request = RaftRequest {
        cluster: CLUSTER,
        from: vote.node,
        to,
        call: RaftCall::Transfer(TransferRequest {
            vote,
            to,
            last: None,
        }),
    };
    let request = request.encode().unwrap();
    replica.handle(vote.node, &request).await.unwrap();
}

/// Cuts the links between the leader and a minority. Its first node fetches from a third node, and its last node may
/// have lost an election before.
async fn fetch_while_cut_off(voters: u8, loses_election: bool) {
    let machines = Machines::of(voters, 1).await;
    machines.inner().is_punctual = true;
    sleep(SECOND).await;
    let leader = machines.leads().unwrap();
    let others: Vec<u8> = (1..=voters).filter(|at| *at != leader).collect();
    let (cut_off, relays) = others.split_at(others.len() / 2);
    for at in cut_off {
        let links = [(node(leader), node(*at)), (node(*at), node(leader))];
        machines.inner().cut.extend(links);
    }
    // The minority lacks this entry, so it cannot win.
    machines.leader().await.propose(entry(1)).await.unwrap();
    let term = |at| machines.replica(at).unwrap().role().borrow().term;
    let before = term(leader);
    if loses_election {
        stand(&machines, *cut_off.last().unwrap(), leader).await;
    }
    sleep(SECOND).await;
    assert_eq!(term(leader), before);
    assert_eq!(term(cut_off[0]) > before, loses_election);

    let reader = machines.replica(cut_off[0]).unwrap();
    let relay = member(relays[0]);
    let first = reader.catch_up(&relay).await;
    if loses_election {
        for _ in 0..4 {
            sleep(SECOND).await;
            // Fails while there is no leader.
            let _ = reader.catch_up(&relay).await;
        }
    }
    machines.leader().await.propose(entry(2)).await.unwrap();
    sleep(SECOND).await;
    assert!(networks(&reader).contains(&"net-1".into()), "{first:?}");
    assert_eq!(first.is_err(), loses_election, "{first:?}");
    assert_eq!(term(relays[0]) > before, loses_election);
}

#[test]
fn a_cut_off_voter_catches_up_after_it_lost_an_election() {
    on_virtual_time(fetch_while_cut_off(3, true));
}

#[test]
fn a_cut_off_voter_catches_up_after_it_voted_for_a_loser() {
    on_virtual_time(fetch_while_cut_off(5, true));
}

#[test]
fn a_cut_off_voter_in_the_leaders_term_catches_up_without_an_election() {
    on_virtual_time(fetch_while_cut_off(3, false));
}
