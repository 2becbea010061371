//! The bytes of a resync, as the network interface counts them in both directions.

use super::super::program::number;
use super::super::{Aim, Bench, BenchError, Row, Samples};
use super::cluster::Nodes;
use super::{IDLE, Shape};

/// Changes every hundredth block while a replica is down. That marks all regions with data, which is the worst case.
pub(super) fn bytes(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let (mut nodes, mib) = (Nodes::new(bench)?, bench.repeats(256, 1024) as u64);
    let (mut full, mut partial) = (Samples::new(), Samples::new());
    let before = nodes.wire_mb()?;
    nodes.create_volume("data", Shape::large(mib), 2)?;
    full.push(nodes.wire_mb()? - before);

    nodes.0.lab.kill_node(1);
    let vm = nodes.start(
        "writer",
        Some("data"),
        &format!("{IDLE} every=100 blk=size:{mib}M,stride:400K,flush:256"),
    )?;
    let blocks = number(&vm.last_line("blk-verify")?, "blocks")?;
    nodes.until("the guest has written each of its blocks", || {
        (number(&vm.last_line("blk ").ok()?, "durable").ok()? >= blocks).then_some(())
    })?;
    vm.delete()?;
    let before = nodes.wire_mb()?;
    nodes.0.lab.start(1)?;
    nodes.until_in_sync("data", 2)?;
    partial.push(nodes.wire_mb()? - before);

    let what = format!("resync after 1% of {mib} MiB changed, in scattered 4 KiB blocks");
    Ok(vec![
        Row::new(what, "MB", &partial, Aim::AtMostOfPeer(0.05)).beside("full copy", &full),
    ])
}
