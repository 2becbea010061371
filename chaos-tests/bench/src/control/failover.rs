//! A node that is killed with its guests, and its guest running elsewhere.

use std::time::{Duration, Instant};

use super::nodes::{Leases, Nodes};
use crate::{Aim, Bench, BenchError, Row, Samples, godwit, rounds};

/// What a guest does: it tells that it lives, and writes memory.
const WORDS: &str = "heartbeat=20 check=8M,rate:2000,verify:20000";

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let program = godwit::program()?;
    let mut rows = Vec::new();
    for (leases, name, aim_s, repeats) in [
        (Leases::Fast, "3 s", 4.0, bench.repeats(3, 10)),
        (Leases::Default, "10 s", 11.0, bench.repeats(1, 5)),
    ] {
        let mut nodes = Nodes::start(&program, 3, leases)?;
        let line = "vm create ha --memory 64M --failover restart --cmdline";
        let guest = Vec::from_iter(line.split(' ').chain([WORDS]));
        nodes.ask(0, &guest)?;
        let mut times = Samples::new();
        let mut at = nodes.wait("the VM is running", |nodes| nodes.runs_on(0, "ha"))?;
        rounds(repeats, Duration::from_secs(300), || {
            let ask = (at + 1) % 3;
            let begin = Instant::now();
            nodes.kill(at);
            let to = nodes.wait("the VM is running on another node", |nodes| {
                nodes.runs_on(ask, "ha").filter(|node| *node != at)
            })?;
            times.push(begin.elapsed().as_secs_f64());
            nodes.spawn(at)?;
            nodes.wait("the killed node is back", |nodes| {
                let status = nodes.ask(ask, &["cluster", "status"]).ok()?;
                (status["nodes"]["ready"] == 3).then_some(())
            })?;
            at = to;
            Ok(())
        })?;
        let what = format!("node failure to VM restart on another node, leases of {name}");
        rows.push(
            Row::new(what, "s", &times, Aim::AtMost(aim_s))
                .note("SIGKILL to the daemon and VM processes"),
        );
    }
    Ok(rows)
}
