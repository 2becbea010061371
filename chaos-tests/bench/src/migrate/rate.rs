//! The speed and CPU time of an encrypted migration that only the machine limits.

use std::fs;
use std::time::Duration;

use super::super::guests::BenchGuest;
use super::super::hosts::failed;
use super::super::{Aim, Bench, BenchError, Row, Samples, image};
use super::corpus::Kind;
use super::link::{Link, Speed};
use super::qemu::{Channels, Tuning};
use super::results::{Results, movers};
use super::trip::{Asked, Mover, once};
use super::{heartbeat, tls};

const CONTENT_MIB: u64 = 768;
/// Small, because Cloud Hypervisor also sends unused memory, which the rates do not count.
const OTHER_MIB: u64 = 16;
const MULTIFD: Tuning = Tuning::of(Channels::Multi(2)).with_tls();
const ZSTD: Tuning = Tuning::of(Channels::MultiZstd(2)).with_tls();
const CONNECTIONS: [u8; 3] = [1, 2, 4];
const COPY: &str = "copy over TLS and TCP";

pub(super) fn random_1500(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    measure(bench, Speed::UnshapedOrdinary, Kind::Random, &[MULTIFD])
}

pub(super) fn random_9000(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    measure(bench, Speed::Unshaped, Kind::Random, &[MULTIFD])
}

pub(super) fn files(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    measure(bench, Speed::Unshaped, Kind::Files, &[MULTIFD, ZSTD])
}

fn measure(
    bench: &Bench,
    speed: Speed,
    kind: Kind,
    tunings: &[Tuning],
) -> Result<Vec<Row>, BenchError> {
    let link = Link::new(speed)?;
    let mut guest = BenchGuest::new(&image::payload(bench)?, &heartbeat::calm_words());
    guest.memory_mib = CONTENT_MIB + OTHER_MIB;
    let content = kind.content(bench, CONTENT_MIB)?;
    let bytes = fs::read(&content.file).map_err(failed("read the guest's content"))?;
    guest.content = Some(content);
    let rate = |time: Duration| bytes.len() as f64 / 1e6 / time.as_secs_f64();
    let gib = CONTENT_MIB as f64 / 1024.0;
    let (mut rates, mut copy_rates) = (Results::of_speed(), Samples::new());
    let mut costs: [(Results, Samples); 2] = Default::default();
    let (mut tcp_rates, mut tcp_costs) = (Samples::new(), [Samples::new(), Samples::new()]);
    let over_tcp = Asked {
        transport: Some("tcp"),
        ..Asked::without_downtime()
    };
    for _ in 0..bench.runs() {
        for mover in movers(bench, tunings, &CONNECTIONS) {
            let trip = once(bench, &link, &guest, mover, &Asked::without_downtime())?;
            rates.push(mover, rate(trip.total));
            for ((cost, _), seconds) in costs.iter_mut().zip(trip.processor_seconds) {
                cost.push(mover, seconds / gib);
            }
        }
        let trip = once(bench, &link, &guest, Mover::Godwit, &over_tcp)?;
        tcp_rates.push(rate(trip.total));
        for (cost, seconds) in tcp_costs.iter_mut().zip(trip.processor_seconds) {
            cost.push(seconds / gib);
        }
        let copied = tls::copy(&link, &bytes)?;
        copy_rates.push(rate(copied.total));
        for ((_, cost), seconds) in costs.iter_mut().zip(copied.processor_seconds) {
            cost.push(seconds / gib);
        }
    }
    let what = format!("encrypted, unshaped, MTU {}, {}", speed.mtu(), kind.name());
    let mut rows = rates.rows(&what, "MB/s", [2.0, 1.2].map(Aim::AtLeastOfPeer));
    rows.push(Row::new(&what, "MB/s", &rates.godwit, Aim::Nothing).beside(COPY, &copy_rates));
    for (end, (cost, copy)) in ["source", "target"].into_iter().zip(&costs) {
        let what = format!("{what}, {end} CPU time");
        rows.push(
            Row::new(&what, "s/GiB", &cost.godwit, Aim::AtMostOfPeer(1.2)).beside(COPY, copy),
        );
        rows.extend(cost.rows(&what, "s/GiB", [Aim::Nothing; 2]));
    }
    let what = format!("{what}, --transport tcp");
    rows.push(Row::new(&what, "MB/s", &tcp_rates, Aim::Nothing).beside("QUIC", &rates.godwit));
    for ((end, tcp), (quic, _)) in ["source", "target"].into_iter().zip(&tcp_costs).zip(&costs) {
        let what = format!("{what}, {end} CPU time");
        rows.push(Row::new(&what, "s/GiB", tcp, Aim::Nothing).beside("QUIC", &quic.godwit));
    }
    Ok(rows)
}
