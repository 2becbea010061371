//! The speed of a guest's dependent random reads, before and after a migration. It shows the size of the host's pages.

use std::time::{Duration, Instant};

use super::super::guests::BenchGuest;
use super::super::program::number;
use super::super::{Aim, Bench, BenchError, Program, Row, Samples, image};
use super::heartbeat;
use super::link::{End, Link, Speed};
use super::qemu::{Channels, Tuning};
use super::results::{Results, movers};
use super::trip::{Asked, Mover, Pair};

/// Far more than the caches hold, and than the TLB covers with small pages.
const READ_MIB: u64 = 512;
const OTHER_MIB: u64 = 16;
const LINE: &str = "chase rate=";
const REPORTS: usize = 5;
/// Time for the guest to fault its memory in on the target.
const SETTLE: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(30);
const UNIT: &str = "M reads/s";

pub(super) fn random_reads(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let link = Link::new(Speed::Unshaped)?;
    let words = format!("{} every=100 chase={READ_MIB}M", heartbeat::calm_words());
    let mut guest = BenchGuest::new(&image::payload(bench)?, &words);
    guest.memory_mib = READ_MIB + OTHER_MIB;
    let small_pages = BenchGuest {
        huge_pages: Some("none"),
        ..guest.clone()
    };
    let mut phases = ["after boot", "1 s after a migration"]
        .map(|when| (when, Results::of_speed(), Samples::new()));
    for _ in 0..bench.runs() {
        for mover in movers(bench, &[Tuning::of(Channels::One)], &[1]) {
            let rates = before_and_after(bench, &link, &guest, mover)?;
            for ((_, results, _), rate) in phases.iter_mut().zip(rates) {
                results.push(mover, rate);
            }
        }
        let rates = before_and_after(bench, &link, &small_pages, Mover::Godwit)?;
        for ((_, _, small), rate) in phases.iter_mut().zip(rates) {
            small.push(rate);
        }
    }
    let mut rows = Vec::new();
    for (when, results, small) in &phases {
        let what = format!("dependent random reads in {READ_MIB} MiB, {when}");
        rows.extend(results.rows(&what, UNIT, [Aim::AtLeastOfPeer(1.0), Aim::Nothing]));
        rows.push(
            Row::new(what, UNIT, &results.godwit, Aim::Nothing).beside("--huge-pages none", small),
        );
    }
    Ok(rows)
}

fn before_and_after(
    bench: &Bench,
    link: &Link,
    guest: &BenchGuest,
    mover: Mover<'_>,
) -> Result<[f64; 2], BenchError> {
    let asked = Asked {
        ready: LINE,
        ..Asked::without_downtime()
    };
    let mut pair = Pair::start(bench, link, guest, mover, &asked)?;
    let before = rate(pair.programs()[0], Instant::now())?;
    let trip = pair.migrate(bench, link, End::Source, &asked)?;
    let after = rate(pair.programs()[1], trip.began + trip.total + SETTLE)?;
    Ok([before, after])
}

/// The median of the first reports after `from`, in millions of reads per second.
fn rate(program: &mut Program, from: Instant) -> Result<f64, BenchError> {
    let mut rates = Samples::new();
    while rates.count() < REPORTS {
        let (at, line) = program.heard(LINE, TIMEOUT)?;
        if at >= from {
            rates.push(number(&line, "rate")? / 1e6);
        }
    }
    Ok(rates.median().expect("there are reports"))
}
