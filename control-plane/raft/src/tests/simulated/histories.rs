//! Clients read and write while machines die, lose power all at once, or are cut off. The recorded
//! histories must be linearizable.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_control_plane::history::{Violation, check};
use godwit_control_plane::workload::Random;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::clients::{Clients, History, PLACES};
use super::{Machines, on_virtual_time, variable};

/// The number of seeds in an ordinary run.
const SEEDS: u64 = 8;
/// In virtual time: how long faults occur, and how long recovery may take.
const FAULTS: Duration = Duration::from_secs(20);
const HEALING: Duration = Duration::from_secs(60);

/// Events that must occur in at least one run.
const WHAT_HAPPENS: [&str; 7] = [
    "busy disks",
    "calls",
    "calls without an answer",
    "losses",
    "machines cut off",
    "machines killed",
    "power lost everywhere",
];

/// Which rule to break on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Broken {
    Nothing,
    /// Machines answer reads from their own state, however old it is.
    StaleReads,
    /// Disks acknowledge writes that they have not made durable.
    ForgetfulDisks,
}

type Seen = BTreeMap<&'static str, u64>;

/// Injects a fault that ends some time later.
async fn fault(machines: &Machines, voters: u8, seen: &mut Seen) {
    let length = machines.between(50, 3000);
    let some = 1 + machines.below(voters.into()) as u8;
    let victim = match machines.below(2) {
        0 => machines.leads().unwrap_or(some),
        _ => some,
    };
    let mut count = |what| *seen.entry(what).or_insert(0) += 1;
    match machines.below(12) {
        0..4 => {
            count("machines killed");
            machines.kill(victim);
            sleep(length).await;
            machines.start(victim).await;
        }
        4 => {
            count("power lost everywhere");
            for number in machines.running() {
                machines.kill(number);
            }
            sleep(length).await;
            for number in 1..=voters {
                machines.start(number).await;
            }
        }
        5..9 => {
            count("machines cut off");
            let (inwards, outwards) =
                [(true, true), (true, false), (false, true)][machines.below(3) as usize];
            machines.cut_off(victim, inwards, outwards);
            sleep(length).await;
            machines.mend();
        }
        10.. => {
            count("busy disks");
            machines.occupy_disks(machines.between(50, 1000));
            sleep(length).await;
            machines.mend();
        }
        9 => {
            count("losses");
            machines.lose(20 + machines.below(200));
            sleep(length).await;
            machines.mend();
        }
    }
}

/// Runs one seed and returns what the clients saw.
async fn run(seed: u64, broken: Broken) -> ([History; PLACES], Seen) {
    let voters = if seed.is_multiple_of(3) { 5 } else { 3 };
    let machines = Machines::of(voters, seed).await;
    let clients = Clients::of(&machines, broken != Broken::StaleReads).await;
    if broken == Broken::ForgetfulDisks {
        for number in 1..=voters {
            machines.caught_up(number).await;
        }
        machines.forget();
    }
    let began = machines.now();
    let mut tasks = JoinSet::new();
    for client in 0..5 {
        let random = Random::new(seed ^ ((client as u64 + 1) << 32));
        tasks.spawn(clients.clone().run(client, random, began + FAULTS));
    }
    let mut seen = Seen::new();
    while machines.now() < began + FAULTS {
        sleep(machines.between(0, 2000)).await;
        fault(&machines, voters, &mut seen).await;
    }
    timeout(HEALING, tasks.join_all())
        .await
        .unwrap_or_else(|_| panic!("seed {seed}: clients hang"));
    // At the end clients read the final values at all machines.
    let until = machines.now() + Duration::from_secs(3);
    for number in 1..=voters {
        timeout(HEALING, machines.caught_up(number))
            .await
            .unwrap_or_else(|_| panic!("seed {seed}: machine {number} lags"));
    }
    for client in 5..8 {
        let random = Random::new(seed ^ ((client as u64 + 1) << 32));
        clients.clone().run(client, random, until).await;
    }
    (clients.seen(), seen)
}

fn decide(histories: &[History; PLACES], seen: &mut Seen) -> Result<(), (usize, Violation)> {
    for (place, history) in histories.iter().enumerate() {
        let checked = check(&Clients::initial(place), history).map_err(|error| (place, error))?;
        for (what, count) in [
            ("calls", checked.calls),
            ("calls without an answer", checked.unanswered),
        ] {
            if count > 0 {
                *seen.entry(what).or_insert(0) += count as u64;
            }
        }
    }
    Ok(())
}

#[test]
fn what_clients_see_while_machines_die_is_linearizable() {
    let first = variable("GODWIT_HISTORY_FIRST").unwrap_or(0);
    let count = variable("GODWIT_HISTORY_SEEDS").unwrap_or(SEEDS);
    let mut all = Seen::new();
    let everything_was = |all: &Seen| WHAT_HAPPENS.iter().all(|what| all.contains_key(what));
    let mut seeds = 0;
    // Faults are random: sometimes eight seeds do not cover all of them.
    while seeds < count || count >= SEEDS && !everything_was(&all) && seeds < 4 * count {
        let seed = first + seeds;
        let (histories, mut seen) = on_virtual_time(run(seed, Broken::Nothing));
        if let Err((place, violation)) = decide(&histories, &mut seen) {
            panic!(
                "seed {seed}, place {place}: {violation}\n\
                 GODWIT_HISTORY_FIRST={seed} GODWIT_HISTORY_SEEDS=1 has the same plan"
            );
        }
        for (what, count) in seen {
            *all.entry(what).or_insert(0) += count;
        }
        seeds += 1;
    }
    println!("{seeds} seeds: {all:#?}");
    assert!(count < SEEDS || everything_was(&all), "{all:#?}");
}

/// Runs seeds until the broken rule is detected, and returns the explanation.
fn found(broken: Broken) -> String {
    for seed in 0..20 {
        // A broken rule may also abort the run: machines panic or never catch up.
        let ran = std::panic::catch_unwind(|| on_virtual_time(run(seed, broken)));
        let Ok((histories, mut seen)) = ran else {
            continue;
        };
        if let Err((place, violation)) = decide(&histories, &mut seen) {
            return format!("{broken:?}, seed {seed}, place {place}: {violation}");
        }
    }
    panic!("nobody sees {broken:?}");
}

#[test]
fn reads_that_ask_nobody_are_found() {
    let said = found(Broken::StaleReads);
    println!("{said}");
    assert!(said.contains("not linearizable"), "{said}");
}

#[test]
fn disks_that_forget_what_was_synced_are_found() {
    let said = found(Broken::ForgetfulDisks);
    println!("{said}");
    assert!(said.contains("not linearizable"), "{said}");
}
