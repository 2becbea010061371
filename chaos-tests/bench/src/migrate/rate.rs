//! The speed and CPU time of an encrypted migration that only the machine limits.

use std::fs;
use std::time::Duration;

use super::super::guests::BenchGuest;
use super::super::{Aim, Bench, BenchError, Row, Samples, failed, image};
use super::corpus::Kind;
use super::link::{Link, Speed};
use super::qemu::{Channels, Tuning};
use super::results::{Results, movers};
use super::trip::{Asked, Mover, once};
use super::{heartbeat, one_copy};

const CONTENT_MIB: u64 = 768;
/// Small, because Cloud Hypervisor also sends unused memory, which the rates do not count.
const OTHER_MIB: u64 = 16;
const MULTIFD: Tuning = Tuning::of(Channels::Multi(2)).with_tls();
const CONNECTIONS: [u8; 3] = [1, 2, 4];
const COPY: &str = "one-copy limit";

#[derive(Clone, Copy)]
enum Turn<'a> {
    Migration(Mover<'a>),
    OverTcp,
    Limit,
}

pub(super) fn random_1500(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let (speed, kind) = (Speed::UnshapedOrdinary, Kind::Random);
    let link = Link::new(speed)?;
    let mut guest = BenchGuest::new(&image::payload(bench)?, &heartbeat::calm_words());
    guest.memory_mib = CONTENT_MIB + OTHER_MIB;
    let content = kind.content(bench, CONTENT_MIB)?;
    let bytes = fs::read(&content.file).map_err(failed("read the guest's content"))?;
    guest.content = Some(content);
    let rate = |time: Duration| bytes.len() as f64 / 1e6 / time.as_secs_f64();
    let gib = CONTENT_MIB as f64 / 1024.0;
    let cost = |[source, target]: [f64; 2]| (source + target) / gib;
    let (mut rates, mut costs) = (Results::of_speed(), Results::default());
    let [mut tcp_rates, mut tcp_costs, mut copy_rates, mut copy_costs] =
        [(); 4].map(|()| Samples::new());
    let over_tcp = Asked {
        transport: Some("tcp"),
        ..Asked::without_downtime()
    };
    let mut turns: Vec<_> = movers(bench, &[MULTIFD], &CONNECTIONS)
        .into_iter()
        .map(Turn::Migration)
        .chain([Turn::OverTcp, Turn::Limit])
        .collect();
    for _ in 0..bench.runs() {
        for &turn in &turns {
            match turn {
                Turn::Migration(mover) => {
                    let trip = once(bench, &link, &guest, mover, &Asked::without_downtime())?;
                    rates.push(mover, rate(trip.total));
                    costs.push(mover, cost(trip.processor_seconds));
                }
                Turn::OverTcp => {
                    let trip = once(bench, &link, &guest, Mover::Godwit, &over_tcp)?;
                    tcp_rates.push(rate(trip.total));
                    tcp_costs.push(cost(trip.processor_seconds));
                }
                Turn::Limit => {
                    let (time, seconds) = one_copy::copy(&link, &bytes)?;
                    copy_rates.push(rate(time));
                    copy_costs.push(cost(seconds));
                }
            }
        }
        // Each run inherits the free memory of the one before, so none may always follow the same.
        turns.reverse();
    }
    let quic = (
        std::mem::take(&mut rates.godwit),
        std::mem::take(&mut costs.godwit),
    );
    let mut rows = Vec::new();
    for (transport, samples, lead, excess) in [
        ("QUIC", quic, 1.05, 1.25),
        ("TCP", (tcp_rates, tcp_costs), 1.2, 1.1),
    ] {
        (rates.godwit, costs.godwit) = samples;
        let what = format!(
            "{transport}, unshaped, MTU {}, {}",
            speed.mtu(),
            kind.name()
        );
        rows.extend(rates.rows(&what, "MB/s", [2.0, lead].map(Aim::AtLeastOfPeer)));
        rows.push(Row::new(&what, "MB/s", &rates.godwit, Aim::Nothing).beside(COPY, &copy_rates));
        let what = format!("{what}, CPU time of both ends");
        rows.push(
            Row::new(&what, "s/GiB", &costs.godwit, Aim::AtMostOfPeer(excess))
                .beside(COPY, &copy_costs),
        );
        rows.extend(costs.rows(&what, "s/GiB", [Aim::Nothing; 2]));
    }
    Ok(rows)
}
