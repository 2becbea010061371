//! Idle guests whose memory is full of random bytes leave a node over a link of 1 Gb/s.

use std::time::Instant;

use serde_json::Value;

use super::super::nodes::{Cluster, LONG, SHORT};
use super::super::{Aim, Bench, BenchError, Row, Samples, rounds};

const GUESTS: usize = 20;
/// Memory that each has written.
const WRITTEN: u64 = 64 << 20;
/// Bytes a second: 1 Gb/s.
const LINK: f64 = 125e6;
/// The buffer of the link: 10 ms, as a switch with a shallow one.
pub(super) const SHAPE: &str = "rate 1gbit burst 64kb latency 10ms";

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let cluster = Cluster::on(bench, "auto")?;
    for host in &cluster.nodes {
        host.shape("wan", SHAPE)?;
    }
    let settings = ["cluster", "settings", "--cpu-overcommit", "16"];
    cluster.godwit(&settings, SHORT)?;
    let (mut ratio, mut blackout, mut stopped) = (Samples::new(), Samples::new(), Samples::new());
    rounds(bench.repeats(1, 5), LONG, || {
        fill(&cluster)?;
        let before = cluster.nodes[0].shaped_bytes("wan")?;
        let began = Instant::now();
        cluster.godwit(&["node", "drain", "a", "--retain", "0"], LONG)?;
        let took = began.elapsed().as_secs_f64();
        let sent = (cluster.nodes[0].shaped_bytes("wan")? - before) as f64;
        eprintln!("bench: {sent:.0} bytes in {took:.1} s");
        ratio.push(took / (sent / LINK));
        let guests = cluster.godwit(&["vm", "list", "--node", "b"], SHORT)?;
        let running = |guest: &&Value| guest["state"] == "running";
        let there = items(&guests).iter().filter(running).count();
        stopped.push((GUESTS - there) as f64);
        let moves = cluster.godwit(&["migration", "list"], SHORT)?;
        let longest = items(&moves)
            .iter()
            .filter_map(|one| one["blackout_ms"].as_f64());
        blackout.extend(longest.reduce(f64::max));
        for name in cluster.guests()? {
            cluster.godwit(&["vm", "stop", "--force", &name], SHORT)?;
            cluster.godwit(&["vm", "delete", &name], SHORT)?;
        }
        cluster.godwit(&["node", "uncordon", "a"], SHORT)?;
        Ok(())
    })?;
    let what = format!("drain of {GUESTS} idle VMs over 1 Gb/s");
    Ok(vec![
        Row::new(
            format!("{what}, time / (wire bytes / 1 Gb/s)"),
            "x",
            &ratio,
            Aim::AtMost(1.3),
        ),
        Row::new("same drain, VMs stopped", "", &stopped, Aim::AtMost(0.0)),
        Row::new(
            "same drain, maximum downtime",
            "ms",
            &blackout,
            Aim::Nothing,
        ),
    ])
}

/// Starts the guests on the first node, and waits until each has written its memory.
fn fill(cluster: &Cluster) -> Result<(), BenchError> {
    // An idle guest of the built-in kind would wake a thousand times a second.
    let words = format!("heartbeat=1000 tick=100000 dirty={WRITTEN},entropy:100,rate:1 every=1000");
    for number in 0..GUESTS {
        let name = format!("guest-{number}");
        let create = ["vm", "create", &name, "--memory", "128M", "--node", "a"];
        cluster.godwit(&[&create[..], &["--cmdline", &words]].concat(), SHORT)?;
    }
    cluster.until("all guests have written their memory", |cluster| {
        (0..GUESTS)
            .all(|number| {
                let guest = cluster.godwit(&["vm", "show", &format!("guest-{number}")], SHORT);
                guest.is_ok_and(|guest| guest["usage"]["resident_bytes"].as_u64() >= Some(WRITTEN))
            })
            .then_some(())
    })
}

pub(super) fn items(list: &Value) -> &[Value] {
    list["items"].as_array().map_or(&[], Vec::as_slice)
}
