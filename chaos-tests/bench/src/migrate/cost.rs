//! What a move costs while it lasts: work of the guest, and memory on both sides.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::super::guests::BenchGuest;
use super::super::program::number;
use super::super::{Aim, Bench, BenchError, Row, image, overhead};
use super::corpus::Kind;
use super::heartbeat;
use super::link::{Link, Speed};
use super::qemu::{Channels, Tuning};
use super::results::{Results, movers};
use super::trip::{Asked, Mover, Pair, Trip, once};

const CONTENT_MIB: u64 = 256;
const OTHER_MIB: u64 = 64;
const TUNING: Tuning = Tuning::of(Channels::Multi(2));
/// The share of its speed that a guest should keep during pre-copy.
const GUEST_SPEED: f64 = 0.85;
const SAMPLE_EVERY: Duration = Duration::from_millis(50);

/// Pages that a processor writes in a second, over 16 MiB as fast as it can, during the move and before.
pub(super) fn throughput(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let link = Link::new(Speed::Gigabit)?;
    let words = format!("{} every=50 dirty=16M,small:8", heartbeat::words());
    let mut guest = BenchGuest::new(&image::payload(bench)?, &words);
    guest.cpus = 2;
    guest.memory_mib = CONTENT_MIB + 2 * OTHER_MIB;
    guest.content = Some(Kind::Random.content(bench, CONTENT_MIB)?);
    // Not the default, the end of memory: the content lies there.
    guest.cmdline += &format!(",at:{:#x}", guest.content_at() - (32 << 20));
    let asked = Asked {
        ready: "dirty id=0 cpu=1 pages",
        calm: Duration::from_millis(1500),
        ..Asked::without_downtime()
    };
    let (mut speeds, mut seconds) = (Results::of_speed(), Results::default());
    for _ in 0..bench.runs() {
        for mover in movers(bench, &[TUNING], &[1]) {
            let trip = once(bench, &link, &guest, mover, &asked)?;
            speeds.push(mover, undisturbed(&trip)?);
            seconds.push(mover, trip.total.as_secs_f64());
        }
    }
    let what = "guest throughput during pre-copy / before";
    let mut rows = speeds.rows(what, "x", [Aim::AtLeast(GUEST_SPEED); 2]);
    let aims = [Aim::AtMostOfPeer(1.3), Aim::Nothing];
    for mut row in seconds.rows("same migration, total time", "s", aims) {
        if row.met == Some(true) && speeds.godwit.median() < Some(GUEST_SPEED) {
            row.met = Some(false);
            row = row.note(format!("the guest's speed was below {GUEST_SPEED}"));
        }
        rows.push(row);
    }
    Ok(rows)
}

/// Pages a second during the move by those before.
fn undisturbed(trip: &Trip) -> Result<f64, BenchError> {
    let (mut before, mut during) = (Vec::new(), Vec::new());
    for (at, line) in &trip.said {
        if line.starts_with("dirty id=0") && line.contains(" pages=") {
            if trip.calm.contains(at) {
                before.push((*at, number(line, "pages")?));
            } else if *at >= trip.began {
                during.push((*at, number(line, "pages")?));
            }
        }
    }
    match (rate(&before), rate(&during)) {
        (Some(before), Some(during)) => Ok(during / before),
        _ => Err(BenchError::missing(
            format!("{} lines before, {} during", before.len(), during.len()),
            "two dirty lines both before and during the migration",
        )),
    }
}

fn rate(lines: &[(Instant, f64)]) -> Option<f64> {
    let ((from, first), (to, last)) = (lines.first()?, lines.last()?);
    let time = to.saturating_duration_since(*from).as_secs_f64();
    (time > 0.0).then_some((last - first) / time)
}

/// Migrates the guest once. Also returns the peak memory overhead of source and target, in MiB.
pub(super) fn with_peaks(
    bench: &Bench,
    link: &Link,
    guest: &BenchGuest,
    mover: Mover<'_>,
    asked: &Asked,
) -> Result<(Trip, [f64; 2]), BenchError> {
    let mut pair = Pair::start(bench, link, guest, mover, asked)?;
    let pids = pair.programs().map(|program| program.pid());
    let over = AtomicBool::new(false);
    let (trip, peaks) = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| peaks(pids, &over));
        let trip = pair.migrate(bench, link, asked);
        over.store(true, Ordering::Release);
        let peaks = watcher.join().expect("watching does not panic");
        trip.map(|trip| (trip, peaks))
    })?;
    if peaks.contains(&0.0) {
        let maps = format!("the memory maps of {}", mover.name());
        return Err(BenchError::missing(maps, "guest memory mapping"));
    }
    Ok((trip, peaks))
}

/// The most that either process took until it was `over`, MiB.
fn peaks(pids: [u32; 2], over: &AtomicBool) -> [f64; 2] {
    let mut peaks = [0.0f64; 2];
    while !over.load(Ordering::Acquire) {
        for (peak, pid) in peaks.iter_mut().zip(pids) {
            // A target has no guest at first, a source no process at last.
            *peak = peak.max(overhead::mib(pid).unwrap_or(0.0));
        }
        std::thread::sleep(SAMPLE_EVERY);
    }
    peaks
}
