//! What clients see of the API while leaders die, daemons stand still and wires are cut, at whichever node
//! they ask, is linearizable: as if there were one machine that does one thing after the other.

mod client;

use std::thread;
use std::time::{Duration, Instant};

use godwit_control_plane::history::{Checked, Violation, check};
use godwit_control_plane::workload::Random;
use rustix::process::Signal;

use self::client::{Clients, Line, PLACES, Place, Seen};
use super::sites::Site;
use super::{Cluster, Leases, NAMES};
use crate::reach::in_own_namespaces_with_bridge;

const CLIENTS: usize = 6;
/// How long things go wrong in an ordinary run. `control-plane/raft/src/tests/simulated` checks many more faults in virtual time.
const SECONDS: u64 = 6;
/// A run on a machine that is busy goes on until so much was asked, for a while.
const CALLS: usize = 200;
const AT_MOST: Duration = Duration::from_secs(90);

/// A number that a run is told by the environment.
fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// What goes wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// SIGKILL to a daemon, which is started again.
    Kill,
    /// SIGSTOP to a daemon, which goes on later.
    Stop,
    /// A node's link goes down, and is restored later.
    Cut,
}

/// Who leads, as any node says that can be asked.
fn leader(cluster: &Cluster, random: &mut Random) -> Option<usize> {
    let ask = random.below(cluster.nodes.len() as u64) as usize;
    let status = client::api(&cluster.socket(ask)).cluster_status();
    let leader = status.wait().ok()?.leader?.name;
    NAMES.iter().position(|name| leader == *name)
}

/// Something goes wrong for a while.
fn strike(cluster: &mut Cluster, fault: Fault, random: &mut Random) {
    let some = random.below(cluster.nodes.len() as u64) as usize;
    // Where it hurts, mostly.
    let victim = match random.one_in(3) {
        true => some,
        false => leader(cluster, random).unwrap_or(some),
    };
    let length = Duration::from_millis(300 + random.below(2700));
    match fault {
        Fault::Kill => {
            cluster.kill(victim);
            thread::sleep(length / 2);
            cluster.start(victim);
        }
        Fault::Stop => {
            cluster.signal(victim, Signal::STOP);
            thread::sleep(length);
            cluster.signal(victim, Signal::CONT);
        }
        Fault::Cut => {
            cluster.nodes[victim].site.cut();
            thread::sleep(length);
            cluster.nodes[victim].site.reconnect();
        }
    }
}

/// What clients see while these faults come, one after the other.
fn run(cluster: &mut Cluster, faults: &[Fault], seed: u64) -> [Seen; PLACES.len()] {
    let seconds = variable("GODWIT_HISTORY_SECONDS").unwrap_or(SECONDS);
    println!("GODWIT_HISTORY_SEED={seed} makes the same plan; {seconds} s of {faults:?}");
    let sockets = (0..cluster.nodes.len()).map(|node| cluster.socket(node));
    let clients = Clients::new(sockets.collect(), seed);
    let begin = Instant::now();
    let mut random = Random::new(seed);
    let mut struck = 0;
    thread::scope(|scope| {
        let clients = &clients;
        // Also when this ends because something is wrong.
        let _end = EndOf(clients);
        for client in 0..CLIENTS {
            scope.spawn(move || clients.run(client));
        }
        thread::sleep(Duration::from_millis(500));
        while begin.elapsed() < Duration::from_secs(seconds)
            || struck < faults.len()
            || (clients.calls() < CALLS && begin.elapsed() < AT_MOST)
        {
            strike(cluster, faults[struck % faults.len()], &mut random);
            struck += 1;
            thread::sleep(Duration::from_millis(random.below(1200)));
        }
    });
    clients.read_all(CLIENTS);
    println!("{struck} faults in {:?}", begin.elapsed());
    clients.seen()
}

/// Clients that end with this.
struct EndOf<'a>(&'a Clients);

impl Drop for EndOf<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}

fn decide(place: Place, calls: &[Line]) -> Result<Checked, Violation> {
    check(&place.initial(), calls)
}

/// Asserts that what was seen is linearizable; in how many places it would not be if stale reads counted.
fn assert_linearizable(seed: u64, seen: &[Seen]) -> usize {
    let mut all = Checked::default();
    let (mut stale, mut refused) = (0, 0);
    for (place, seen) in PLACES.into_iter().zip(seen) {
        let checked = match decide(place, &seen.calls) {
            Ok(checked) => checked,
            Err(violation) => {
                // All of it, for who wants to know what came before.
                let mut calls: Vec<_> = seen.calls.iter().collect();
                calls.sort_by_key(|call| call.began);
                for call in calls {
                    eprintln!("{call:?}");
                }
                panic!("GODWIT_HISTORY_SEED={seed}, {place:?}: {violation}")
            }
        };
        all.calls += checked.calls;
        all.unanswered += checked.unanswered;
        all.configurations = all.configurations.max(checked.configurations);
        stale += seen.stale.len();
        let with_stale: Vec<_> = [&seen.calls[..], &seen.stale[..]].concat();
        if let Err(violation) = decide(place, &with_stale) {
            println!("with stale reads, as it should be: {place:?}: {violation}");
            refused += 1;
        }
    }
    println!("{all:?}, {stale} stale reads");
    assert!(all.calls >= CALLS / 2, "hardly anything was asked: {all:?}");
    refused
}

fn seed() -> u64 {
    variable("GODWIT_HISTORY_SEED").unwrap_or(1)
}

#[test]
fn what_clients_see_while_daemons_die_and_stand_still_is_linearizable() {
    let mut cluster = Cluster::with_short_leases(3);
    let seed = seed();
    let seen = run(&mut cluster, &[Fault::Kill, Fault::Stop], seed);
    assert_linearizable(seed, &seen);
}

#[test]
fn what_clients_see_while_nodes_are_cut_off_is_linearizable() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let mut cluster = Cluster::formed(Leases::Short, Site::apart(3));
    let seed = seed();
    let seen = run(&mut cluster, &[Fault::Cut, Fault::Kill], seed);
    let refused = assert_linearizable(seed, &seen);
    println!("stale reads are found out in {refused} places");
}
