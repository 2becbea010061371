//! Disks that are kept busy by other load: everything takes longer, but the leader must not change
//! because of that.

use std::time::Duration;

use tokio::time::sleep;

use super::super::hub::entry;
use super::{Machines, on_virtual_time};

const SEEDS: u64 = 4;
/// The longest commit. A leader that hears from no follower for so long steps back.
const BUSY: Duration = Duration::from_secs(1);
/// The length of a run, in virtual time.
const LENGTH: Duration = Duration::from_secs(20);
/// The time between two proposals.
const PAUSE: Duration = Duration::from_millis(30);

/// Longer than [`Replica::propose`](crate::Replica::propose) waits.
const VERY_BUSY: Duration = Duration::from_secs(6);

async fn run(seed: u64) {
    let (machines, leader) = Machines::with_leader(seed).await;
    let replica = machines.replica(leader).expect("it runs");
    let mut role = replica.role();
    role.mark_unchanged();
    machines.occupy_disks(BUSY);
    let began = machines.now();
    let mut proposals = Vec::new();
    while machines.now() < began + LENGTH {
        let (replica, number) = (replica.clone(), proposals.len() as u64);
        let proposal = async move { replica.propose(entry(number)).await.is_ok() };
        proposals.push(tokio::spawn(proposal));
        sleep(PAUSE).await;
        assert_eq!(
            machines.leads(),
            Some(leader),
            "seed {seed}, after {:?}",
            machines.now() - began
        );
    }
    assert!(
        !role.has_changed().unwrap(),
        "seed {seed}: {:?}",
        role.borrow()
    );
    let mut committed = 0;
    for proposal in &mut proposals {
        committed += usize::from(proposal.await.unwrap());
    }
    println!(
        "seed {seed}: {committed} of {} entries were committed",
        proposals.len()
    );
    assert!(committed > proposals.len() / 2);
}

/// Proposes an entry to a leader while all disks are very busy.
async fn ask_patiently(seed: u64) {
    let machines = Machines::of(3, seed).await;
    let leader = machines.leads().expect("somebody leads");
    let replica = machines.replica(leader).expect("it runs");
    machines.occupy_disks(VERY_BUSY);
    for number in 0..10 {
        let committed = replica.propose_patiently(entry(number)).await;
        assert!(committed.is_ok(), "seed {seed}: {committed:?}");
    }
}

#[test]
fn a_commit_is_waited_for_while_a_majority_is_heard() {
    for seed in 0..SEEDS {
        on_virtual_time(ask_patiently(seed));
    }
}

#[test]
fn busy_disks_take_no_leader_its_place() {
    for seed in 0..SEEDS {
        on_virtual_time(run(seed));
    }
}
