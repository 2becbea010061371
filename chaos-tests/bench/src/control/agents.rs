//! What a leader takes that leads thousands of agents: first they only live, then guests are placed on them. Finally
//! the leader fails.

use std::io::ErrorKind;
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::api::CreateGuest;
use rustix::process::Pid;

use super::nodes::{Leases, Nodes};
use super::process::{busy, resident_mib};
use super::swarm::Swarm;
use crate::{Aim, Bench, BenchError, Row, Samples, failed, godwit};

/// Real nodes. All of them vote, so that no simulated one has to.
const VOTERS: usize = 5;
/// For how long is measured.
const ROUND: Duration = Duration::from_secs(10);
/// Guests that are placed in a second.
const GUESTS_PER_SECOND: usize = 5;

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let count = agent_count(bench.repeats(500, 5000))?;
    let mut nodes = start_voters()?;
    let alone = taken(&nodes, ROUND)?;
    let swarm = join(&nodes, count)?;
    // Until the last of them lives like the others.
    thread::sleep(ROUND);
    let heartbeats = swarm.heartbeats();
    let (mut idle, mut memory) = (Samples::new(), Samples::new());
    for _ in 0..bench.repeats(2, 5) {
        let taken = taken(&nodes, ROUND)?;
        idle.push(taken.share);
        memory.push(taken.memory);
    }
    let rounds = idle.count() as f64 * ROUND.as_secs_f64();
    let rate = (swarm.heartbeats() - heartbeats) as f64 / rounds;
    let mut placed = Placed::default();
    // What was measured before is told all the same.
    if let Err(error) = place(&nodes, &swarm, count, bench.repeats(2, 5), &mut placed) {
        eprintln!("bench: VM placement did not complete: {error}");
    }
    let lost = count - swarm.ready().min(count);
    let (leases, least_left) = fail_leader(&mut nodes, &swarm)?;
    let expired = Samples::from_iter([leases as f64]);
    let margin = Samples::from_iter([least_left.as_secs_f64()]);
    let what = |doing: &str| format!("leader of {count} agents, {doing}");
    let each = |samples: &Samples| samples.median().unwrap_or(0.0) - alone.memory;
    let per_node = Samples::from_iter([each(&memory) * 1024.0 / count as f64]);
    let cpu = |doing: &str, share| Row::new(what(doing), "% of a core", share, Aim::AtMost(100.0));
    let notified = "VM create request to agent notification, p50";
    let killed = |figure: &str| what(&format!("killed: {figure}"));
    let (expiries, least) = (
        killed("expired leases"),
        killed("least time left of a lease"),
    );
    Ok(vec![
        cpu("heartbeats only", &idle).note(format!(
            "{rate:.0} heartbeats/s; {:.1} % without them",
            alone.share
        )),
        cpu(&format!("placing {GUESTS_PER_SECOND} VMs/s"), &placed.share)
            .note(format!("{lost} agents without a lease at the end")),
        Row::new(notified, "ms", &placed.told, Aim::Nothing),
        Row::new(what("memory"), "MiB resident", &memory, Aim::Nothing),
        Row::new("leader memory per agent", "KiB", &per_node, Aim::Nothing),
        Row::new(expiries, "leases", &expired, Aim::AtMost(0.0)),
        Row::new(least, "s", &margin, Aim::Nothing),
    ])
}

fn agent_count(default: usize) -> Result<usize, BenchError> {
    let Ok(text) = std::env::var("GODWIT_BENCH_AGENTS") else {
        return Ok(default);
    };
    let invalid = failed("parse GODWIT_BENCH_AGENTS as a number of agents");
    text.parse()
        .ok()
        .filter(|count| *count > 0)
        .ok_or_else(|| invalid(ErrorKind::InvalidInput.into()))
}

fn start_voters() -> Result<Nodes, BenchError> {
    let nodes = Nodes::start(&godwit::program()?, VOTERS, Leases::Default)?;
    nodes.wait("all nodes are voters", |nodes| {
        let status = nodes.ask(0, &["cluster", "status"]).ok()?;
        let voters = status["voters"].as_array()?.len();
        (voters == VOTERS).then_some(())
    })?;
    Ok(nodes)
}

fn join(nodes: &Nodes, count: usize) -> Result<Swarm, BenchError> {
    let began = Instant::now();
    let swarm = Swarm::start(nodes, VOTERS, count)?;
    nodes.wait_for(Duration::from_secs(600), "all agents ready", |_| {
        (swarm.ready() >= count).then_some(())
    })?;
    eprintln!("bench: {count} agents in {:.0?}", began.elapsed());
    Ok(swarm)
}

/// Kills the leader. Returns how many agents' leases expire, and the least time that is left of any lease.
fn fail_leader(nodes: &mut Nodes, swarm: &Swarm) -> Result<(usize, Duration), BenchError> {
    let leader = nodes.wait("a leader is elected", Nodes::leader)?;
    swarm.take_lease_margins();
    nodes.kill(leader);
    // Two leases long: the first renewal is relayed, and the agents connect to the new leader afterwards.
    thread::sleep(2 * ROUND);
    let margins = swarm.take_lease_margins();
    let expired = margins.iter().filter(|left| left.is_zero()).count();
    Ok((expired, margins.into_iter().min().unwrap_or_default()))
}

/// What the leader's daemon takes.
struct Taken {
    /// Percent of a processor.
    share: f64,
    /// MiB.
    memory: f64,
}

fn taken(nodes: &Nodes, time: Duration) -> Result<Taken, BenchError> {
    let daemon = leader(nodes)?;
    let before = busy(daemon)?;
    let begin = Instant::now();
    thread::sleep(time);
    let spent = (busy(daemon)? - before).as_secs_f64();
    Ok(Taken {
        share: spent * 100.0 / begin.elapsed().as_secs_f64(),
        memory: resident_mib(daemon)?,
    })
}

fn leader(nodes: &Nodes) -> Result<Pid, BenchError> {
    let at = nodes.wait("a leader is elected", Nodes::leader)?;
    let gone = || failed("find the leader's daemon")(ErrorKind::NotFound.into());
    nodes.daemon(at).ok_or_else(gone)
}

#[derive(Default)]
struct Placed {
    share: Samples,
    /// From the request to the agent that knows of the guest.
    told: Samples,
}

/// Guests, one after the other, each on a node that is named.
fn place(
    nodes: &Nodes,
    swarm: &Swarm,
    count: usize,
    rounds: usize,
    placed: &mut Placed,
) -> Result<(), BenchError> {
    let at = nodes.wait("a leader is elected", Nodes::leader)?;
    let client = nodes.client(at);
    let daemon = leader(nodes)?;
    let mut asked = Vec::new();
    for _ in 0..rounds {
        let (before, begin) = (busy(daemon)?, Instant::now());
        for number in 0..GUESTS_PER_SECOND * ROUND.as_secs() as usize {
            let due = begin + Duration::from_secs(1) * number as u32 / GUESTS_PER_SECOND as u32;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let name = format!("guest-{}", asked.len());
            let node = asked.len() * 7919 % count;
            let guest = CreateGuest {
                node: Some(format!("agent-{node}")),
                ..CreateGuest::new(&name)
            };
            let at = Instant::now();
            client.create(&guest).idempotency_key(None).wait()?;
            asked.push((name, at));
        }
        let spent = (busy(daemon)? - before).as_secs_f64();
        placed
            .share
            .push(spent * 100.0 / begin.elapsed().as_secs_f64());
    }
    for (name, at) in &asked {
        let told = nodes.wait("an agent is notified of its VM", |_| swarm.learned(name))?;
        placed.told.push_ms(told.saturating_duration_since(*at));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs a release build and an idle host"]
    fn no_lease_expires_when_the_leader_of_many_agents_fails() {
        let mut nodes = start_voters().unwrap();
        let swarm = join(&nodes, agent_count(5000).unwrap()).unwrap();
        thread::sleep(ROUND);
        let (expired, least_left) = fail_leader(&mut nodes, &swarm).unwrap();
        eprintln!("least time left of a lease: {least_left:.1?}");
        assert_eq!(expired, 0);
    }
}
