//! Leaders whose heartbeats arrive, and to which no answer comes.

use std::time::Duration;

use tokio::time::sleep;

use super::super::hub::entry;
use super::{Machines, on_virtual_time};

const SEEDS: u64 = 8;
/// Answers are this late on a host whose processors are all busy.
const A_MOMENT: Duration = Duration::from_millis(500);
/// Shorter than the shortest lease of a node.
const REPLACED_WITHIN: Duration = Duration::from_secs(2);

#[test]
fn a_leader_that_gets_no_answer_for_a_moment_keeps_its_place() {
    for seed in 0..SEEDS {
        on_virtual_time(async {
            let (machines, leader) = Machines::with_leader(seed).await;
            let replica = machines.replica(leader).unwrap();
            let term = replica.role().borrow().term;
            for number in 0..5 {
                machines.cut_off(leader, true, false);
                sleep(A_MOMENT).await;
                machines.mend();
                sleep(A_MOMENT).await;
                let committed = replica.propose(entry(number)).await;
                assert!(committed.is_ok(), "seed {seed}: {committed:?}");
            }
            assert_eq!(replica.role().borrow().term, term, "seed {seed}");
        });
    }
}

#[test]
fn a_leader_that_gets_no_answer_any_more_is_replaced_also_while_it_is_asked_to_read() {
    for seed in 0..SEEDS {
        on_virtual_time(async {
            let (machines, old) = Machines::with_leader(seed).await;
            machines.cut_off(old, true, false);
            // Each read makes it send heartbeats.
            let reader = machines.replica(old).unwrap();
            tokio::spawn(async move {
                loop {
                    let _ = reader.linearize().await;
                    sleep(Duration::from_millis(30)).await;
                }
            });
            sleep(REPLACED_WITHIN).await;
            let others = machines.running().into_iter().filter(|at| *at != old);
            let mut others = others.filter_map(|at| machines.replica(at));
            let new = others.find(|other| other.role().borrow().am_leader);
            let new = new.unwrap_or_else(|| panic!("seed {seed}: no other leads"));
            new.propose(entry(1)).await.unwrap();
        });
    }
}
