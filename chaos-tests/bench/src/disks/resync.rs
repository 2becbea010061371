//! The bytes of a resync, as the network interface counts them in both directions.

use godwit_chaos_tests::nested::external;
use serde_json::Value;

use super::super::nodes::SHORT;
use super::super::program::number;
use super::super::{Aim, Bench, BenchError, Row, Samples};
use super::IDLE;
use super::cluster::Nodes;

/// Changes every hundredth block while a replica is down. That marks all regions, which is the worst case.
pub(super) fn bytes(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let (mut nodes, mib) = (Nodes::new(bench)?, bench.repeats(256, 1024) as u64);
    let (mut full, mut partial) = (Samples::new(), Samples::new());
    let before = wire_mb(&nodes)?;
    nodes.create_volume("data", mib, 2)?;
    full.push(wire_mb(&nodes)? - before);

    nodes.0.lab.kill_node(1);
    let vm = nodes.start(
        "writer",
        Some("data"),
        &format!("{IDLE} every=100 blk=stride:400K,flush:256"),
    )?;
    let blocks = number(&vm.last_line("blk-verify")?, "blocks")?;
    nodes.until("the guest has written each of its blocks", || {
        (number(&vm.last_line("blk ").ok()?, "durable").ok()? >= blocks).then_some(())
    })?;
    vm.delete()?;
    let before = wire_mb(&nodes)?;
    nodes.0.lab.start(1)?;
    nodes.until_in_sync("data", 2)?;
    partial.push(wire_mb(&nodes)? - before);

    let what = format!("resync after 1% of {mib} MiB changed, in scattered 4 KiB blocks");
    Ok(vec![
        Row::new(what, "MB", &partial, Aim::AtMostOfPeer(0.05)).beside("full copy", &full),
    ])
}

fn wire_mb(nodes: &Nodes) -> Result<f64, BenchError> {
    let mut command = nodes.0.nodes[1].command("ip");
    let line = external::run(command.args(["-s", "-j", "link", "show", "wan"]), SHORT)?;
    let links: Value = serde_json::from_str(&line).unwrap_or_default();
    let counts = ["rx", "tx"].map(|direction| links[0]["stats64"][direction]["bytes"].as_f64());
    let (total, key) = (counts.into_iter().sum::<Option<f64>>(), "bytes".into());
    Ok(total.ok_or(BenchError::Report { line, key })? / 1e6)
}
