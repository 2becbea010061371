//! What a move costs with one, two and four loops, and with ordinary packets.
//!
//! A target with as many addresses as there are streams has that many loops, and all of them work. On a small machine they take
//! turns on its processors, so the rate says nothing. The processor time of each byte does: as long as it stays the same, a host
//! with a processor for each loop is that many times as fast.

use std::time::Duration;

use super::super::guests::BenchGuest;
use super::super::{Aim, Bench, BenchError, Row, Samples, image, rounds};
use super::corpus::Kind;
use super::heartbeat;
use super::link::{Link, Speed};
use super::trip::{Asked, Mover, once};

const LIMIT: Duration = Duration::from_secs(120);
const CONTENT_MIB: u64 = 768;
const OTHER_MIB: u64 = 64;
/// The first is the one that the others are compared with.
const CASES: [(Speed, u16, &str); 4] = [
    (Speed::Unshaped, 1, "1 worker"),
    (Speed::Unshaped, 2, "2 workers"),
    (Speed::Unshaped, 4, "4 workers"),
    (Speed::UnshapedOrdinary, 1, "1 worker, 1,500-byte packets"),
];

pub(super) fn scaling(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let mut guest = BenchGuest::new(&image::payload(bench)?, &heartbeat::calm_words());
    guest.memory_mib = CONTENT_MIB + OTHER_MIB;
    guest.content = Some(Kind::Random.content(bench, CONTENT_MIB)?);
    let gib = CONTENT_MIB as f64 / 1024.0;
    let mut costs = CASES.map(|_| [Samples::new(), Samples::new()]);
    rounds(bench.repeats(2, 7), LIMIT, || {
        for ((speed, loops, _), costs) in CASES.into_iter().zip(&mut costs) {
            let asked = Asked {
                loops: Some(loops),
                ..Asked::default()
            };
            let trip = once(bench, &Link::new(speed)?, &guest, Mover::Godwit, &asked)?;
            for (cost, seconds) in costs.iter_mut().zip(trip.processor_seconds) {
                cost.push(seconds / gib);
            }
        }
        Ok(())
    })?;
    let mut rows = Vec::new();
    for ((speed, _, case), of_case) in CASES.into_iter().zip(&costs).skip(1) {
        for (end, name) in ["source", "target"].into_iter().enumerate() {
            let what = format!("random bytes, {case}, {name} CPU time");
            let aim = match speed {
                Speed::Unshaped => Aim::AtMostOfPeer(1.2),
                _ => Aim::Nothing,
            };
            rows.push(
                Row::new(what, "s/GiB", &of_case[end], aim).beside(CASES[0].2, &costs[0][end]),
            );
        }
    }
    Ok(rows)
}
