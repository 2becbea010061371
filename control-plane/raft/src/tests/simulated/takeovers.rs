//! Leaders die again and again, and the tests measure how long it takes until a new entry is
//! committed.

use std::time::Duration;

use godwit_proto::cluster::Response;
use tokio::time::{Instant, sleep};

use super::super::hub::{entry, networks};
use super::{Machines, on_virtual_time, variable};

/// In virtual time: a takeover that takes longer hangs. A failed election is retried within 360 ms,
/// so this covers more than twenty failures in a row.
const HUNG: Duration = Duration::from_secs(10);
/// The same for links that lose messages silently: each lost entry costs a wait of two seconds.
/// (Real nodes use QUIC, which retransmits.)
const HUNG_LOSSY: Duration = Duration::from_secs(30);
/// The number of takeovers in an ordinary run.
const TAKEOVERS: u64 = 100;
/// The number of takeovers in one cluster, before a new one is created.
const IN_ONE: u64 = 50;
/// The time between two proposals to machines that do not lead.
const POLL: Duration = Duration::from_millis(4);

/// The durations of takeovers, over a good network and over a lossy one.
#[derive(Default)]
struct Taken {
    good: Vec<Duration>,
    lossy: Vec<Duration>,
}

impl Taken {
    const fn count(&self) -> usize {
        self.good.len() + self.lossy.len()
    }
}

fn show(name: &str, mut taken: Vec<Duration>) {
    taken.sort_unstable();
    let last = taken.len().saturating_sub(1);
    let at = |share: usize| {
        let found = taken.get((taken.len() * share / 1000).min(last));
        found.copied().unwrap_or_default()
    };
    println!(
        "  {} over {name} network: median {:?}, p99 {:?}, p99.9 {:?}, longest {:?}",
        taken.len(),
        at(500),
        at(990),
        at(999),
        at(1000)
    );
}

/// Kills the leader `count` times.
async fn takeovers(seed: u64, count: u64, taken: &mut Taken) {
    let voters = if seed.is_multiple_of(4) { 5 } else { 3 };
    let machines = Machines::of(voters, seed).await;
    let mut next = 0;
    for round in 0..count {
        machines.leader().await;
        let old = machines.leads().expect("somebody leads");
        // Usually the leader dies during a write, and sometimes the network is bad.
        for _ in 0..machines.below(4) {
            let (leader, number) = (machines.replica(old).unwrap(), next);
            next += 1;
            tokio::spawn(async move { leader.propose(entry(number)).await });
        }
        let is_lossy = machines.below(4) == 0;
        machines.lose(if is_lossy { 50 } else { 0 });
        sleep(machines.between(0, 20)).await;
        let acknowledged = networks(&machines.replica(old).unwrap());
        machines.kill(old);
        let begin = Instant::now();
        next += 1;
        while !commits(&machines, next).await {
            let passed = begin.elapsed();
            assert!(
                passed < if is_lossy { HUNG_LOSSY } else { HUNG },
                "seed {seed}, takeover {round}: nothing is committed after {passed:?}"
            );
            sleep(POLL).await;
        }
        match is_lossy {
            true => taken.lossy.push(begin.elapsed()),
            false => taken.good.push(begin.elapsed()),
        }
        machines.lose(0);
        let found = networks(&machines.leader().await);
        let lost = acknowledged.iter().find(|name| !found.contains(name));
        assert_eq!(lost, None, "seed {seed}, takeover {round}: it was applied");
        assert!(found.contains(&format!("net-{next}")));
        machines.start(old).await;
        // Usually the old leader has caught up before the next one dies.
        if machines.below(8) != 0 {
            machines.caught_up(old).await;
        }
    }
}

/// Whether any machine gets an entry committed.
async fn commits(machines: &Machines, number: u64) -> bool {
    for at in machines.running() {
        let Some(replica) = machines.replica(at) else {
            continue;
        };
        if let Ok(committed) = replica.propose(entry(number)).await {
            assert!(matches!(committed.response, Response::Applied(_)));
            return true;
        }
    }
    false
}

#[test]
fn whenever_a_leader_dies_another_one_commits_and_nothing_acknowledged_is_lost() {
    let first = variable("GODWIT_TAKEOVERS_FIRST").unwrap_or(0);
    let wanted = variable("GODWIT_TAKEOVERS").unwrap_or(TAKEOVERS);
    let mut taken = Taken::default();
    let mut seed = first;
    while (taken.count() as u64) < wanted {
        let count = IN_ONE.min(wanted - taken.count() as u64);
        on_virtual_time(takeovers(seed, count, &mut taken));
        seed += 1;
    }
    println!(
        "{} takeovers in {} clusters, none hung; virtual time",
        taken.count(),
        seed - first
    );
    show("a good", taken.good);
    show("a lossy", taken.lossy);
}
