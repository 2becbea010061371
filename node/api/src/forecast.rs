//! Reckons how moves will go from the receipts of earlier ones, without touching a guest.
//!
//! The migration's own policy plays the rounds of each move. A move that was measured with the guest itself counts more than
//! one on the same link, and that more than any other.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_control_plane::plan::rebalance::CopyRates;
use godwit_control_plane::state::State;
use godwit_migration::forecast::{
    DirtyCurve, Forecast, Measured, OnDisk, PageCost, disk_copy_time,
};
use godwit_migration::options::Options;
use godwit_proto::api::MoveForecast;
use godwit_proto::cluster::{Migration, MigrationPhase};
use godwit_proto::id::{GuestId, NodeId, PAGE_BYTES};
use serde::Deserialize;

/// The latest receipts that are looked at.
const MAX_RECEIPTS: usize = 64;
/// A first round with fewer pages shows how long a message takes, not how fast the link is.
const TELLING_PAGES: u64 = 4096;

/// Earlier moves, the latest first.
pub(super) struct PastMoves(Vec<PastMove>);

#[derive(Clone)]
struct PastMove {
    guest: GuestId,
    link: (NodeId, NodeId),
    /// Whether its target had a copy of the memory, which makes it no guide to other migrations.
    sent_changes: bool,
    /// Pages a second of the first round, which sends all memory.
    rate: f64,
    /// Bytes on the wire for each of them.
    page_bytes: f64,
    /// Bytes per second of the disk copy, if it was large enough to measure.
    disk_rate: Option<f64>,
    /// The time besides the disk copy and the rounds.
    besides: Duration,
    /// The blackout without the last pages.
    switch: Duration,
}

/// The parts of a receipt that count here.
#[derive(Deserialize)]
struct Receipt {
    rounds: Vec<Round>,
    blackout: Option<Blackout>,
    #[serde(default)]
    phases: Vec<Phase>,
    #[serde(default)]
    bytes: BTreeMap<String, u64>,
    #[serde(default)]
    retained_memory: bool,
}

#[derive(Deserialize)]
struct Phase {
    phase: String,
    began_ms: f64,
}

#[derive(Deserialize)]
struct Round {
    round: u32,
    duration_ms: f64,
    pages: u64,
    bytes: BTreeMap<String, u64>,
}

#[derive(Deserialize)]
struct Blackout {
    total_ms: f64,
    last_pages_ms: f64,
}

impl PastMoves {
    pub(super) fn of(state: &State) -> Self {
        let completed = |one: &&Migration| matches!(one.phase, MigrationPhase::Completed { .. });
        let mut moves: Vec<&Migration> = state.migrations().filter(completed).collect();
        moves.sort_by_key(|one| std::cmp::Reverse(one.meta.revision));
        let read = moves.iter().take(MAX_RECEIPTS).filter_map(|one| read(one));
        Self(read.collect())
    }

    /// The best speed of the latest migrations, because some had a bandwidth limit. `None` before anything was measured.
    pub(super) fn rates(&self) -> Option<CopyRates> {
        let complete = self.0.iter().filter(|past| !past.sent_changes);
        let memory = complete.map(|past| past.rate).reduce(f64::max)? * PAGE_BYTES as f64;
        let disk = self
            .0
            .iter()
            .filter_map(|past| past.disk_rate)
            .reduce(f64::max)
            .unwrap_or(memory);
        Some(CopyRates { memory, disk })
    }

    /// The moves that tell something about one whose target does, or does not, have a copy of the memory. Without any of the
    /// former kind, complete ones give an upper bound.
    pub(super) fn like(&self, sends_changes: bool) -> Self {
        let wanted = sends_changes && self.0.iter().any(|past| past.sent_changes);
        let alike = self.0.iter().filter(|past| past.sent_changes == wanted);
        Self(alike.cloned().collect())
    }

    /// Forecasts the migration of a VM with this much memory, and `disk_bytes` to copy first while it writes to its disks at
    /// `write_rate`, in bytes per second. `None` before anything was measured.
    pub(super) fn forecast(
        &self,
        guest: (GuestId, u64),
        (disk_bytes, write_rate): (u64, u64),
        link: (NodeId, NodeId),
        dirty_bytes_per_second: Option<u64>,
    ) -> Option<MoveForecast> {
        let (guest, memory_bytes) = guest;
        let nearness = |past: &&PastMove| match () {
            () if past.guest == guest => 0,
            () if past.link == link => 1,
            () if past.link.0 == link.0 || past.link.1 == link.1 => 2,
            () => 3,
        };
        let past = self.0.iter().min_by_key(nearness)?;
        let with_disks = self.0.iter().filter(|past| past.disk_rate.is_some());
        let disk_rate = with_disks
            .min_by_key(nearness)
            .and_then(|past| past.disk_rate);
        let disk_rate = disk_rate.unwrap_or(past.rate * PAGE_BYTES as f64);
        let disks_ms = disk_copy_time(disk_bytes, disk_rate, write_rate as f64).as_secs_f64() * 1e3;
        let pages = memory_bytes.div_ceil(PAGE_BYTES);
        let cost = PageCost {
            rate: past.rate,
            wire_bytes: past.page_bytes,
        };
        let mut dirty = DirtyCurve::default();
        let second = Duration::from_secs(1);
        dirty.note(second, dirty_bytes_per_second.unwrap_or(0) / PAGE_BYTES);
        let measured = Measured {
            pages,
            content_pages: pages,
            on_disk: OnDisk::default(),
            zero_time: Duration::ZERO,
            first: cost,
            again: cost,
            dirty,
            round_trip: Duration::ZERO,
            switch_cost: past.switch,
        };
        let forecast = Forecast::of(&measured, &Options::default());
        let ending = serde_json::to_value(forecast.ending).ok()?;
        Some(MoveForecast {
            ending: ending.as_str()?.into(),
            converges: forecast.converges,
            total_ms: disks_ms + (forecast.total + past.besides).as_secs_f64() * 1e3,
            blackout_ms: forecast.blackout.as_secs_f64() * 1e3,
            throttle_percent: forecast.throttle_percent,
            link_rate: forecast.link_rate,
            dirty_rate: forecast.dirty_rate,
        })
    }
}

fn read(migration: &Migration) -> Option<PastMove> {
    let MigrationPhase::Completed { at } = migration.phase else {
        return None;
    };
    let receipt: Receipt = serde_json::from_str(migration.receipt.as_ref()?).ok()?;
    let first = receipt.rounds.iter().find(|round| round.round == 1)?;
    let blackout = receipt.blackout?;
    let seconds = first.duration_ms / 1e3;
    if first.pages < TELLING_PAGES || seconds <= 0.0 {
        return None;
    }
    let ms = |ms: f64| Duration::from_secs_f64((ms / 1e3).clamp(0.0, 1e6));
    // The nodes prepare before the guest's process begins to count.
    let whole = at
        .as_millis()
        .saturating_sub(migration.meta.created.as_millis()) as f64;
    let rounds: f64 = receipt.rounds.iter().map(|round| round.duration_ms).sum();
    let disks_ms = match &receipt.phases[..] {
        [disks, next, ..] if disks.phase == "copying-disks" => next.began_ms,
        _ => 0.0,
    };
    let disk_bytes = receipt.bytes.get("disks").copied().unwrap_or(0);
    Some(PastMove {
        guest: migration.guest,
        link: (migration.source, migration.target),
        sent_changes: receipt.retained_memory,
        rate: first.pages as f64 / seconds,
        page_bytes: first.bytes.values().sum::<u64>() as f64 / first.pages as f64,
        disk_rate: (disk_bytes >= TELLING_PAGES * PAGE_BYTES && disks_ms > 0.0)
            .then(|| disk_bytes as f64 * 1e3 / disks_ms),
        besides: ms(whole - disks_ms - rounds - blackout.total_ms),
        switch: ms(blackout.total_ms - blackout.last_pages_ms),
    })
}

/// The time until the last of these moves has ended, with so many at a time.
pub(super) fn together(moves: impl Iterator<Item = Option<f64>>, parallel: u32) -> Option<f64> {
    let mut lanes = vec![0.0_f64; parallel.clamp(1, 1024) as usize];
    for total in moves {
        let total = total?;
        let next = lanes.iter_mut().min_by(|a, b| a.total_cmp(b))?;
        *next += total;
    }
    lanes.into_iter().reduce(f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_share_the_lanes_and_one_without_a_forecast_leaves_the_whole_open() {
        let moves = [Some(50.0), Some(30.0), Some(30.0), Some(10.0)];
        assert_eq!(together(moves.into_iter(), 2), Some(60.0));
        assert_eq!(together(moves.into_iter(), 1), Some(120.0));
        assert_eq!(together([Some(1.0), None].into_iter(), 2), None);
    }

    #[test]
    fn a_guest_that_writes_more_takes_longer_and_one_that_moved_before_is_known() {
        let node = |n: u8| NodeId::from_bytes([n; 16]);
        let guest = |n: u8| GuestId::from_bytes([n; 16]);
        let past = |of: u8, rate: f64| PastMove {
            guest: guest(of),
            link: (node(1), node(2)),
            sent_changes: false,
            rate,
            page_bytes: 2048.0,
            disk_rate: (of == 2).then_some(1e8),
            besides: Duration::from_millis(100),
            switch: Duration::from_millis(5),
        };
        let moves = PastMoves(vec![past(1, 1e5), past(2, 1e4)]);
        let of = |guest, dirty| {
            moves.forecast(
                (guest, 4 << 30),
                (0, 1 << 30),
                (node(1), node(3)),
                Some(dirty),
            )
        };
        let calm = of(guest(1), 0).unwrap();
        // 1,048,576 pages at 100,000 a second.
        assert!((10_500.0..10_800.0).contains(&calm.total_ms), "{calm:?}");
        assert!(calm.converges && calm.blackout_ms < 10.0);
        let with_disk = moves.forecast(
            (guest(1), 4 << 30),
            (500_000_000, 0),
            (node(1), node(3)),
            None,
        );
        assert!((with_disk.unwrap().total_ms - calm.total_ms - 5000.0).abs() < 1.0);
        let disks = (500_000_000, 1 << 40);
        let writing = moves.forecast((guest(1), 4 << 30), disks, (node(1), node(3)), None);
        let writing = writing.unwrap();
        assert!((5500.0..12_500.0).contains(&(writing.total_ms - calm.total_ms)));
        assert!(writing.converges && writing.blackout_ms < 10.0);
        let busy = of(guest(1), 200 << 20).unwrap();
        assert!(busy.total_ms > 1.2 * calm.total_ms, "{busy:?}");
        assert!(of(guest(2), 0).unwrap().total_ms > 9.0 * calm.total_ms);
        assert!(
            PastMoves(Vec::new())
                .forecast((guest(1), 1), (0, 0), (node(1), node(2)), None)
                .is_none()
        );
    }
}
