//! Whether automatic compression is as fast as the better fixed setting, on a fast link and on a slow one.

use super::super::guests::BenchGuest;
use super::super::{Aim, Bench, BenchError, Row, Samples, image};
use super::corpus::Kind;
use super::link::{Link, Speed};
use super::trip::{Asked, Mover, once};
use super::{best, heartbeat};

const CONTENT_MIB: u64 = 256;
const OTHER_MIB: u64 = 64;

pub(super) fn choices(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let mut rows = Vec::new();
    for (kind, speed, link_name) in [
        (Kind::Files, Speed::Unshaped, "unshaped"),
        (Kind::Database, Speed::Unshaped, "unshaped"),
        (Kind::Files, Speed::Gigabit, "1 Gb/s"),
    ] {
        let link = Link::new(speed)?;
        let mut guest = BenchGuest::new(&image::payload(bench)?, &heartbeat::calm_words());
        guest.memory_mib = CONTENT_MIB + OTHER_MIB;
        guest.content = Some(kind.content(bench, CONTENT_MIB)?);
        let mut seconds = ["auto", "off", "1"].map(|setting| (setting, Samples::new()));
        for _ in 0..bench.runs() {
            for (setting, samples) in &mut seconds {
                let asked = Asked {
                    compression: Some(*setting),
                    ..Asked::without_downtime()
                };
                samples.push(
                    once(bench, &link, &guest, Mover::Godwit, &asked)?
                        .total
                        .as_secs_f64(),
                );
            }
        }
        let [(_, auto), fixed @ ..] = &seconds;
        let what = format!(
            "automatic compression, {link_name}, {}, total time",
            kind.name()
        );
        let mut row = Row::new(what, "s", auto, Aim::AtMostOfPeer(1.05));
        if let Some((setting, samples)) = best(fixed, false) {
            row = row.beside(format!("--compression {setting}"), samples);
        }
        for (setting, samples) in fixed {
            row = row.note(format!(
                "{setting}: {:.3} s",
                samples.median().unwrap_or(0.0)
            ));
        }
        rows.push(row);
    }
    Ok(rows)
}
