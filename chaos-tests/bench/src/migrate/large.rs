//! Whether the cost of a migration grows faster than the memory in use. Each large VM takes turns with a VM of 1 GiB.

use std::io;
use std::time::Duration;

use super::super::guests::BenchGuest;
use super::super::{Aim, Bench, BenchError, Row, Samples, failed, image};
use super::link::{Link, Speed};
use super::trip::{Asked, Mover};
use super::{cost, heartbeat, warm};

const OTHER_MIB: u64 = 64;

pub(super) fn one_tib(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    const FIGURES: [(&str, &str, Aim); 4] = [
        ("total time", "s", Aim::Nothing),
        ("downtime", "ms", Aim::Nothing),
        ("memory overhead, source", "MiB", Aim::AtMost(64.0)),
        ("memory overhead, target", "MiB", Aim::AtMost(64.0)),
    ];
    let link = Link::new(Speed::Unshaped)?;
    let (small, asked) = filled(bench, 1, &heartbeat::words())?;
    let large = BenchGuest {
        memory_mib: 1 << 20,
        ..small.clone()
    };
    let mut figures = FIGURES.map(|figure| (figure, [Samples::new(), Samples::new()]));
    for _ in 0..bench.runs() {
        // With shadow paging, KVM itself allocates about 2.5 GiB per TiB at each end.
        require_memory(8 << 10)?;
        for (index, guest) in [&large, &small].into_iter().enumerate() {
            let (trip, [source, target]) =
                cost::with_peaks(bench, &link, guest, Mover::Godwit, &asked)?;
            let values = [
                trip.total.as_secs_f64(),
                trip.blackout.as_secs_f64() * 1e3,
                source,
                target,
            ];
            for ((_, samples), value) in figures.iter_mut().zip(values) {
                samples[index].push(value);
            }
        }
    }
    let rows = figures.map(|((name, unit, aim), [large, small])| {
        let what = format!("1 TiB VM with 1 GiB in use, {name}");
        Row::new(what, unit, &large, aim).beside("1 GiB VM", &small)
    });
    Ok(rows.into())
}

/// A guest that fills `gib` with random bytes and is then nearly idle, and the settings for its migration.
fn filled(bench: &Bench, gib: u64, heartbeat: &str) -> Result<(BenchGuest, Asked), BenchError> {
    let words = format!("{heartbeat} dirty={}M,entropy:100,rate:1", gib << 10);
    let mut guest = BenchGuest::new(&image::payload(bench)?, &words);
    guest.memory_mib = (gib << 10) + OTHER_MIB;
    let asked = Asked {
        ready: "dirty id=0",
        content_bytes: gib << 30,
        patience: Duration::from_secs(300),
        ..Asked::default()
    };
    Ok((guest, asked))
}

/// Fails instead of letting the kernel kill a process.
fn require_memory(mib: u64) -> Result<(), BenchError> {
    let available = || warm::available_bytes().map_err(failed("read the available memory"));
    // Memory that the previous run freed takes some seconds to leave the per-CPU lists and count as available.
    for _ in 0..40 {
        if available()? >> 20 >= mib {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(250));
    }
    Err(failed("fit source and target into memory")(
        io::Error::other(format!(
            "they need {mib} MiB, but {} MiB are available; stop other programs or use a larger host",
            available()? >> 20
        )),
    ))
}
