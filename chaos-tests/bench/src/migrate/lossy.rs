//! The speed of a migration over a long path that loses packets, with QUIC and with TCP.

use std::fs;
use std::time::Duration;

use super::super::guests::BenchGuest;
use super::super::{Aim, Bench, BenchError, Row, Samples, image};
use super::corpus::Kind;
use super::heartbeat;
use super::link::{Link, Speed};
use super::trip::{Asked, Mover, once};

const CONTENT_MIB: u64 = 384;
const OTHER_MIB: u64 = 16;

pub(super) fn throughput(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let link = Link::new(Speed::Lossy)?;
    let mut guest = BenchGuest::new(&image::payload(bench)?, &heartbeat::calm_words());
    guest.memory_mib = CONTENT_MIB + OTHER_MIB;
    let content = Kind::Random.content(bench, CONTENT_MIB)?;
    let megabytes = content.bytes as f64 / 1e6;
    guest.content = Some(content);
    let (mut quic, mut tcp) = (Samples::new(), Samples::new());
    for _ in 0..bench.runs() {
        for (transport, rates) in [(None, &mut quic), (Some("tcp"), &mut tcp)] {
            let asked = Asked {
                transport,
                // Enough for a kernel whose TCP uses Cubic.
                patience: Duration::from_secs(300),
                ..Asked::without_downtime()
            };
            let trip = once(bench, &link, &guest, Mover::Godwit, &asked)?;
            rates.push(megabytes / trip.total.as_secs_f64());
        }
    }
    let control = fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control");
    let control = control.as_deref().map_or("unknown", str::trim);
    let what = "1 Gb/s, 20 ms round trip, 0.1% loss";
    let row =
        Row::new(what, "MB/s", &quic, Aim::AtLeastOfPeer(1.0)).beside("--transport tcp", &tcp);
    Ok(vec![row.note(format!("TCP congestion control: {control}"))])
}
