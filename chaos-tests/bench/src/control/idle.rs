//! How often the leader of an idle cluster wakes up.

use std::time::Duration;

use super::etcd::Members;
use super::nodes::{Leases, Nodes};
use crate::{Aim, Bench, BenchError, Row, Samples, godwit, wakeups};

/// One lease renewal interval, so that every sample covers the same periodic work.
const PERIOD: Duration = Duration::from_secs(2);

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let nodes = Nodes::start(&godwit::program()?, 3, Leases::Default)?;
    let leader = nodes.wait("a leader", |nodes| nodes.daemon(nodes.leader()?))?;
    let pid = leader.as_raw_nonzero().get().unsigned_abs();
    let etcd = Members::start(&bench.file("idle"))
        .inspect_err(|why| eprintln!("bench: NO ETCD: its columns will be empty: {why}"))
        .ok();
    let etcd_pid = etcd.as_ref().map(Members::leader_pid).transpose()?;
    // The work that follows the last join is not idle behavior.
    std::thread::sleep(PERIOD);
    let (mut rates, mut etcd_rates) = (Samples::new(), Samples::new());
    for _ in 0..bench.runs() {
        rates.push(wakeups::per_second(pid, PERIOD)?);
        if let Some(pid) = etcd_pid {
            etcd_rates.push(wakeups::per_second(pid, PERIOD)?);
        }
    }
    let row = Row::new("leader daemon, idle wakeups", "1/s", &rates, Aim::Nothing);
    Ok(vec![
        row.beside("etcd", &etcd_rates).note("three nodes, no VMs"),
    ])
}
