//! Memory that follows the guest, when it writes faster than the link carries.

use std::time::Duration;

use super::super::guests::BenchGuest;
use super::super::program::number;
use super::super::{Aim, Bench, BenchError, Row, Samples, image, rounds};
use super::heartbeat;
use super::link::{Link, Speed};
use super::qemu::{Channels, Tuning};
use super::trip::{Asked, Mode, Mover, once};

const LIMIT: Duration = Duration::from_secs(90);
/// QEMU 10.0 has no post-copy with several channels; requests go over one of their own.
const TUNING: Tuning = Tuning::of(Channels::One);
const PAGE: f64 = 4096.0;

fn peer_name() -> String {
    format!("{}, postcopy-preempt", TUNING.name())
}

/// A guest that writes four times as much as the link carries.
pub(super) fn four_times_the_link(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let link = Link::new(Speed::Gigabit)?;
    let rate = Speed::Gigabit.bytes_per_second().unwrap_or(0.0) / PAGE * 4.0;
    let mut idle = BenchGuest::new(&image::payload(bench)?, &heartbeat::words());
    idle.cpus = 2;
    idle.memory_mib = 256;
    let mut busy = idle.clone();
    busy.cmdline += &format!(" every=100 dirty=128M,pattern:random,entropy:100,rate:{rate:.0}");
    let still = Asked {
        mode: Mode::Hybrid,
        ..Asked::default()
    };
    let asked = Asked {
        ready: "dirty id=0",
        ..still.clone()
    };
    let (mut base, mut godwit, mut qemu) = (Samples::new(), Samples::new(), Samples::new());
    let mut totals = [Samples::new(), Samples::new()];
    let (mut own, mut wrote) = (Samples::new(), Samples::new());
    rounds(bench.repeats(2, 11), LIMIT, || {
        base.push_ms(once(bench, &link, &idle, Mover::Godwit, &still)?.blackout);
        let trip = once(bench, &link, &busy, Mover::Godwit, &asked)?;
        godwit.push_ms(trip.blackout);
        totals[0].push(trip.total.as_secs_f64());
        own.extend(trip.own_blackout_ms());
        let before = trip.said.iter().filter(|(at, _)| *at < trip.began);
        let mut rates = before.filter_map(|(_, line)| number(line, "rate").ok());
        wrote.extend(rates.next_back());
        if let Some(peer) = &bench.peer {
            let trip = once(bench, &link, &busy, Mover::Qemu(peer, TUNING), &asked)?;
            qemu.push_ms(trip.blackout);
            totals[1].push(trip.total.as_secs_f64());
        }
        Ok(())
    })?;
    let what = "dirty rate at 4 x 1 Gb/s, hybrid";
    let medians = godwit.median().zip(base.median());
    let times = Samples::from_iter(medians.map(|(busy, idle)| busy / idle));
    let ratio = format!("{what}, downtime / idle downtime");
    let mut by_idle = Row::new(ratio, "x", &times, Aim::AtMost(1.5))
        .note(format!("idle: {:.2} ms", base.median().unwrap_or(0.0)));
    by_idle.repeats[0] = godwit.count();
    let total = format!("{what}, total time");
    Ok(vec![by_idle,
        Row::new(format!("{what}, downtime"), "ms", &godwit, Aim::Nothing)
            .beside(peer_name(), &qemu)
            .note(format!(
                "Godwit's migration report shows {:.2} ms",
                own.median().unwrap_or(0.0)
            )),
        Row::new(total,
            "s",
            &totals[0],
            Aim::AtMostOfPeer(1.0),
        )
        .beside(peer_name(), &totals[1])
        .note(format!(
            "all migrations completed; dirty rate before migration: {rate:.0} pages/s requested, {:.0} achieved",
            wrote.median().unwrap_or(0.0)
        )),
    ])
}
