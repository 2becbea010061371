//! Whether automatic compression chooses well: against none on a fast link, and against the highest level on a narrow one.

use std::time::Duration;

use super::super::guests::BenchGuest;
use super::super::{Aim, Bench, BenchError, Row, Samples, image, rounds};
use super::corpus::{Kind, non_zero_bytes};
use super::heartbeat;
use super::link::{Link, Speed};
use super::trip::{Asked, Mover, once};

const LIMIT: Duration = Duration::from_secs(60);
const CONTENT_MIB: u64 = 256;
const OTHER_MIB: u64 = 64;

pub(super) fn choices(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let mut rows = Vec::new();
    for (kind, speed, link, other) in [
        (Kind::Files, Speed::Unshaped, "unshaped", "off"),
        (Kind::Database, Speed::Unshaped, "unshaped", "off"),
        (Kind::Files, Speed::Gigabit, "1 Gb/s", "3"),
    ] {
        let mut guest = BenchGuest::new(&image::payload(bench)?, &heartbeat::calm_words());
        let content = kind.content(bench, CONTENT_MIB)?;
        let guest_bytes = non_zero_bytes(&content)?;
        guest.memory_mib = CONTENT_MIB + OTHER_MIB;
        guest.content = Some(content);
        let (mut seconds, mut wire) =
            ([const { Samples::new() }; 2], [const { Samples::new() }; 2]);
        rounds(bench.repeats(2, 7), LIMIT, || {
            for (index, compression) in [None, Some(other)].into_iter().enumerate() {
                let asked = Asked {
                    compression,
                    ..Asked::default()
                };
                let trip = once(bench, &Link::new(speed)?, &guest, Mover::Godwit, &asked)?;
                seconds[index].push(trip.total.as_secs_f64());
                wire[index].push(trip.wire_bytes as f64 / guest_bytes);
            }
            Ok(())
        })?;
        let (name, peer) = (kind.name(), format!("--compression {other}"));
        let what = format!("automatic compression, {link}, {name}, total time");
        rows.push(
            Row::new(what, "s", &seconds[0], Aim::AtMostOfPeer(1.0)).beside(&peer, &seconds[1]),
        );
        if speed == Speed::Gigabit {
            let what = "same migration, wire bytes / guest memory";
            rows.push(Row::new(what, "x", &wire[0], Aim::Nothing).beside(&peer, &wire[1]));
        }
    }
    Ok(rows)
}
