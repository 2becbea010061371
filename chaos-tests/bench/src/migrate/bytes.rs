//! What goes over the wire, and whether the wire was busy all the time.

use std::time::Duration;

use super::super::guests::BenchGuest;
use super::super::{Aim, Bench, BenchError, Row, Samples, image, rounds};
use super::corpus::{Kind, non_zero_bytes};
use super::link::{Link, Speed};
use super::qemu::{Channels, Tuning};
use super::trip::{Asked, Mover, Trip, once};
use super::{best, heartbeat};

const LIMIT: Duration = Duration::from_secs(60);
const CONTENT_MIB: u64 = 256;
/// Beside the content: what the guest itself needs.
const OTHER_MIB: u64 = 64;
const IDLE_MIB: u64 = 1024;
const TUNINGS: [Tuning; 2] = [
    Tuning::of(Channels::Multi(2)),
    Tuning::of(Channels::MultiZstd(2)),
];
const ZSTD: Tuning = Tuning::of(Channels::MultiZstd(2));

/// Bytes on the wire by bytes of the guest, and the time by what the wire needs for them.
pub(super) fn contents(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let link = Link::new(Speed::Gigabit)?;
    let mut rows = Vec::new();
    for (kind, aim) in [
        (Kind::Files, 0.36),
        (Kind::Database, 0.15),
        (Kind::Random, 1.01),
    ] {
        let mut guest = BenchGuest::new(&image::payload(bench)?, &heartbeat::calm_words());
        let content = kind.content(bench, CONTENT_MIB)?;
        let non_zero = non_zero_bytes(&content)?;
        guest.memory_mib = CONTENT_MIB + OTHER_MIB;
        guest.content = Some(content);
        rows.extend(of_guest(bench, &link, &guest, kind.name(), non_zero, aim)?);
    }
    let mut idle = BenchGuest::new(&image::payload(bench)?, &heartbeat::words());
    idle.memory_mib = IDLE_MIB;
    let all = (IDLE_MIB << 20) as f64;
    // The time for some kilobytes is not the wire's.
    let name = "idle VM with zeroed memory";
    let idle_rows = of_guest(bench, &link, &idle, name, all, 0.001)?;
    rows.extend(idle_rows.into_iter().take(1));
    Ok(rows)
}

fn of_guest(
    bench: &Bench,
    link: &Link,
    guest: &BenchGuest,
    name: &str,
    guest_bytes: f64,
    aim: f64,
) -> Result<Vec<Row>, BenchError> {
    let rate = link.speed.bytes_per_second().unwrap_or(f64::MAX);
    let share = |trip: &Trip| trip.wire_bytes as f64 / guest_bytes;
    let busy = |trip: &Trip| trip.total.as_secs_f64() * rate / trip.wire_bytes as f64;
    let (mut wire, mut time, mut given) = (Samples::new(), Samples::new(), Samples::new());
    let mut tried = TUNINGS.map(|tuning| (tuning, Samples::new()));
    let mut times = TUNINGS.map(|tuning| (tuning, Samples::new()));
    let mut seconds = Samples::new();
    let mut tried_seconds = TUNINGS.map(|tuning| (tuning, Samples::new()));
    let gib = guest_bytes / f64::from(1 << 30);
    let cost = |trip: &Trip| trip.processor_seconds.iter().sum::<f64>() / gib;
    let (mut ours, mut theirs) = (Samples::new(), Samples::new());
    rounds(bench.repeats(1, 5), LIMIT, || {
        let asked = Asked::default();
        let trip = once(bench, link, guest, Mover::Godwit, &asked)?;
        wire.push(share(&trip));
        time.push(busy(&trip));
        seconds.push(trip.total.as_secs_f64());
        ours.push(cost(&trip));
        given.push(sent_bytes(&trip) / guest_bytes);
        if let Some(peer) = &bench.peer {
            for index in 0..TUNINGS.len() {
                let mover = Mover::Qemu(peer, TUNINGS[index]);
                let trip = once(bench, link, guest, mover, &asked)?;
                tried[index].1.push(share(&trip));
                times[index].1.push(busy(&trip));
                if TUNINGS[index] == ZSTD {
                    theirs.push(cost(&trip));
                }
                tried_seconds[index].1.push(trip.total.as_secs_f64());
            }
        }
        Ok(())
    })?;
    let handed = given.median().unwrap_or(0.0);
    let mut bytes = Row::new(
        format!("wire bytes / guest memory, {name}"),
        "x",
        &wire,
        Aim::AtMost(aim),
    )
    .note(format!("payload only, without headers: {handed:.4}"));
    let what = format!("total time / (wire bytes / 1 Gb/s), {name}");
    let mut total = Row::new(what, "x", &time, Aim::AtMost(1.05));
    if let Some((tuning, samples)) = best(&tried, false) {
        bytes = bytes.beside(tuning.name(), samples);
    }
    if let Some((tuning, samples)) = best(&times, false) {
        total = total.beside(tuning.name(), samples);
    }
    let what = format!("total time at 1 Gb/s, {name}");
    let mut whole = Row::new(what, "s", &seconds, Aim::Nothing);
    if let Some((tuning, samples)) = best(&tried_seconds, false) {
        whole = whole.beside(tuning.name(), samples);
    }
    let what = format!("CPU time on both hosts at 1 Gb/s, {name}");
    let cost = Row::new(what, "s/GiB", &ours, Aim::AtMostOfPeer(1.0)).beside(ZSTD.name(), &theirs);
    Ok(vec![bytes, total, whole, cost])
}

/// Bytes of pages that the receipt tells of.
fn sent_bytes(trip: &Trip) -> f64 {
    let kinds = trip.own["bytes"].as_object();
    let bytes = kinds
        .into_iter()
        .flatten()
        .filter_map(|(_, bytes)| bytes.as_f64());
    bytes.sum()
}
