//! How long the guest does not run.

use super::super::guests::BenchGuest;
use super::super::{Aim, Bench, BenchError, Row, Samples, image};
use super::heartbeat;
use super::link::{Link, Speed};
use super::qemu::{Channels, Tuning};
use super::results::{Results, movers};
use super::trip::{Asked, Mover, once};

const IDLE_MIB: u64 = 1024;
/// QEMU's settings that are tried on an idle guest.
const IDLE_TUNINGS: [Tuning; 2] = [
    Tuning::of(Channels::One),
    Tuning::of(Channels::MultiZstd(2)),
];
/// And on one that writes what does not compress.
const BUSY_TUNINGS: [Tuning; 3] = [
    Tuning::of(Channels::One),
    Tuning::of(Channels::Multi(2)),
    Tuning::of(Channels::Multi(2)).with_ring(),
];
/// What may pass before a blackout counts as too long: the limit that both are given.
const DOWNTIME_LIMIT_MS: u64 = 300;
const PAGE: f64 = 4096.0;

/// Downtimes as the guest saw them, and as Godwit reported its own.
#[derive(Default)]
struct Compared {
    seen: Results,
    reported: Samples,
}

fn compare(
    bench: &Bench,
    link: &Link,
    guest: &BenchGuest,
    asked: &Asked,
    movers: &[Mover<'_>],
) -> Result<Compared, BenchError> {
    let mut compared = Compared::default();
    for _ in 0..bench.runs() {
        for &mover in movers {
            let trip = once(bench, link, guest, mover, asked)?;
            compared.seen.push(mover, trip.blackout.as_secs_f64() * 1e3);
            if matches!(mover, Mover::Godwit) {
                compared.reported.extend(trip.own_blackout_ms());
            }
        }
    }
    Ok(compared)
}

impl Compared {
    fn rows(&self, what: &str, aims: [Aim; 2]) -> Vec<Row> {
        let reported = self.reported.median().unwrap_or(0.0);
        let note = format!("Godwit's migration report shows {reported:.2} ms");
        let rows = self.seen.rows(what, "ms", aims);
        rows.into_iter().map(|row| row.note(&note)).collect()
    }
}

pub(super) fn idle(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let link = Link::new(Speed::Unshaped)?;
    let mut guest = BenchGuest::new(&image::payload(bench)?, &heartbeat::words());
    guest.memory_mib = IDLE_MIB;
    let mut movers = movers(bench, &IDLE_TUNINGS, &[1, 2]);
    // The tail needs more samples than the median.
    movers.extend([Mover::Godwit; 2]);
    let compared = compare(bench, &link, &guest, &Asked::default(), &movers)?;
    let what = "downtime, idle 1 GiB VM";
    let last = Samples::from_iter(compared.seen.godwit.quantile(0.99));
    let mut longest = Row::new(format!("{what}, p99"), "ms", &last, Aim::AtMost(10.0));
    longest.repeats[0] = compared.seen.godwit.count();
    let mut rows = compared.rows(what, [0.5, 0.3].map(Aim::AtMostOfPeer));
    rows.extend([
        Row::new(
            format!("{what}, p50"),
            "ms",
            &compared.seen.godwit,
            Aim::AtMost(2.0),
        ),
        longest,
    ]);
    Ok(rows)
}

/// The guest writes half as many bytes as the link carries, none of which compress.
pub(super) fn half_the_link(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let link = Link::new(Speed::Gigabit)?;
    let rate = Speed::Gigabit.bytes_per_second().unwrap_or(0.0) / PAGE / 2.0;
    let words = format!(
        "{} dirty=128M,pattern:random,entropy:100,rate:{rate:.0}",
        heartbeat::words()
    );
    let mut guest = BenchGuest::new(&image::payload(bench)?, &words);
    guest.cpus = 2;
    guest.memory_mib = 256;
    let asked = Asked {
        ready: "dirty id=0",
        downtime_limit_ms: Some(DOWNTIME_LIMIT_MS),
        ..Asked::default()
    };
    let movers = movers(bench, &BUSY_TUNINGS, &[1]);
    let compared = compare(bench, &link, &guest, &asked, &movers)?;
    let what = "downtime, dirty rate at half of 1 Gb/s";
    let spread = compared.seen.godwit.spread();
    let worst = Samples::from_iter(spread.map(|[_, most]| most / DOWNTIME_LIMIT_MS as f64));
    let longest = format!("{what}, maximum / {DOWNTIME_LIMIT_MS} ms limit");
    let mut longest = Row::new(longest, "x", &worst, Aim::AtMost(1.1));
    longest.repeats[0] = compared.seen.godwit.count();
    let mut rows = compared.rows(what, [Aim::AtMostOfPeer(0.2), Aim::Nothing]);
    rows.push(longest);
    Ok(rows)
}
