//! VM traffic between two nodes: its throughput, and its longest gap when a daemon crashes, restarts or is upgraded.
//!
//! Each contender has a cluster of its own, and they take turns.

mod gap;
mod pair;

use std::time::Duration;

use super::nat::rate;
use super::{Aim, Bench, BenchError, Row, Samples, godwit, rounds};
use gap::Event;
use pair::{BY_HAND, Pair};

const LIMIT: Duration = Duration::from_secs(600);

pub(super) fn throughput(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let program = godwit::program()?;
    let mut tunnels = vec![("vxlan", "VXLAN")];
    match pair::has_wireguard()? {
        true => tunnels.push(("wireguard", "VXLAN over WireGuard")),
        false => eprintln!("bench: skipping WireGuard, which needs its kernel module and wg"),
    }
    let what = |path| format!("one TCP connection between VMs on different nodes, {path}");
    let mut rows = Vec::new();
    for (setting, name) in tunnels {
        let pair = Pair::new(bench, &program, Some(setting))?;
        pair.add_tunnel_by_hand(setting == "wireguard")?;
        let (mut ours, mut theirs) = (Samples::new(), Samples::new());
        rounds(bench.repeats(3, 9), LIMIT, || {
            let first = ours.count() % 2;
            let mut turns = [(&mut ours, &*pair.server), (&mut theirs, BY_HAND)];
            turns.rotate_left(first);
            for (samples, address) in turns {
                samples.push(rate(&pair.vms[0], &pair.vms[1], address)?);
            }
            Ok(())
        })?;
        rows.push(
            Row::new(what(name), "MB/s", &ours, Aim::AtLeastOfPeer(0.9))
                .beside("the same tunnel by hand", &theirs),
        );
    }
    let pair = Pair::new(bench, &program, Some("off"))?;
    let baseline = bench
        .baseline
        .as_ref()
        .map(|program| Pair::new(bench, program, None))
        .transpose()?;
    let (mut ours, mut theirs) = (Samples::new(), Samples::new());
    rounds(bench.repeats(3, 9), LIMIT, || {
        ours.push(pair.rate()?);
        theirs.extend(baseline.as_ref().map(Pair::rate).transpose()?);
        Ok(())
    })?;
    rows.push(
        Row::new(what("forwarder"), "MB/s", &ours, Aim::AtLeastOfPeer(2.0))
            .beside("--baseline", &theirs),
    );
    Ok(rows)
}

pub(super) fn gaps(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let program = godwit::program()?;
    let mut rows = Vec::new();
    for (setting, path) in [("vxlan", "VXLAN"), ("off", "forwarder")] {
        let mut pair = Pair::new(bench, &program, Some(setting))?;
        let mut events = [
            (Event::Crash, "crash"),
            (Event::Restart, "restart"),
            (Event::Upgrade, "upgrade"),
        ]
        .map(|(event, name)| (event, name, Samples::new()));
        let mut undisturbed = Samples::new();
        rounds(bench.repeats(3, 9), LIMIT, || {
            undisturbed.push_ms(gap::measure(&mut pair, Event::Nothing)?);
            for (event, _, gaps) in &mut events {
                gaps.push_ms(gap::measure(&mut pair, *event)?);
            }
            Ok(())
        })?;
        let usual = undisturbed.median().unwrap_or_default();
        for (_, name, gaps) in events {
            let beyond = Samples::from_iter(gaps.values().map(|gap| (gap - usual).max(0.0)));
            let what =
                format!("longest gap in a daemon's {name}, beyond an undisturbed run, {path}");
            rows.push(
                Row::new(what, "ms", &beyond, Aim::AtMost(10.0))
                    .note(format!("undisturbed: {usual:.1} ms")),
            );
        }
    }
    Ok(rows)
}
