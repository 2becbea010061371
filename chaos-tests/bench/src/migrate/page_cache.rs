//! A guest whose memory is a page cache that does not compress, at 1 Gb/s.
//!
//! Both ends open the same file, which stands for a replica on the target. It is either in the host's cache, or was dropped from it.

use std::time::Duration;

use super::super::guests::BenchGuest;
use super::super::{Aim, Bench, BenchError, Row, Samples, image};
use super::corpus::Kind;
use super::heartbeat;
use super::link::{Link, Speed};
use super::no_gain::evict;
use super::qemu::{Channels, Tuning};
use super::trip::{Asked, Mover, Pair};

const CACHE_MIB: u64 = 2048;
const OTHER_MIB: u64 = 256;
const MULTIFD: Tuning = Tuning::of(Channels::Multi(2));

pub(super) fn total_time(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let link = Link::new(Speed::Gigabit)?;
    let cmdline = format!("{} cache=verify:1", heartbeat::calm_words());
    let mut guest = BenchGuest::new(&image::payload(bench)?, &cmdline);
    let disk = Kind::Random.content(bench, CACHE_MIB)?.file;
    (guest.memory_mib, guest.disk) = (CACHE_MIB + OTHER_MIB, Some(disk.clone()));
    let asked = Asked {
        ready: "cache passes=",
        content_bytes: CACHE_MIB << 20,
        patience: Duration::from_secs(180),
        ..Asked::without_downtime()
    };
    let qemu = bench
        .peer
        .as_ref()
        .map(|peer| (Mover::Qemu(peer, MULTIFD), false));
    let turns = Vec::from_iter(
        [(Mover::Godwit, false), (Mover::Godwit, true)]
            .into_iter()
            .chain(qemu),
    );
    let mut samples = [(); 3].map(|()| [Samples::new(), Samples::new()]);
    for _ in 0..bench.runs() {
        for (&(mover, is_cold), [seconds, mib]) in turns.iter().zip(&mut samples) {
            let mut pair = Pair::start(bench, &link, &guest, mover, &asked)?;
            if is_cold {
                evict(&disk)?;
            }
            let trip = pair.migrate(bench, &link, &asked)?;
            seconds.push(trip.total.as_secs_f64());
            mib.push(trip.wire_bytes as f64 / f64::from(1 << 20));
        }
    }
    let [warm, cold, [qemu_seconds, qemu_mib]] = &samples;
    let rows = [("cached", warm), ("uncached", cold)].map(|(disk, [seconds, mib])| {
        let what = format!("2 GiB of page cache at 1 Gb/s, {disk} disk on the target");
        [
            Row::new(&what, "s", seconds, Aim::AtMostOfPeer(0.3))
                .beside(MULTIFD.name(), qemu_seconds),
            Row::new(what + ", wire bytes", "MiB", mib, Aim::Nothing)
                .beside(MULTIFD.name(), qemu_mib),
        ]
    });
    Ok(rows.into_iter().flatten().collect())
}
