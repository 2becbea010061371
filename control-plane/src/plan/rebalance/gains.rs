//! Measures what a rebalance has gained.

use godwit_proto::cluster::{MoveOutcome, Rebalance, RebalanceCommand, RebalanceMove};
use godwit_proto::id::{NodeId, Timestamp};

use super::Loads;
use crate::state::{State, millis_between};

/// The rebalances whose gains can be measured now: the last window began after their end, and not long after.
pub fn awaits_gains(state: &State, now: Timestamp) -> impl Iterator<Item = &Rebalance> {
    let window_ms = u64::from(state.settings().rebalance.window_s) * 1000;
    state.objects::<Rebalance>().filter(move |rebalance| {
        let age_ms = rebalance.ended().map(|at| millis_between(at, now));
        age_ms.is_some_and(|age_ms| (window_ms..3 * window_ms).contains(&age_ms))
            && migrated(rebalance).any(|one| one.wait_before.is_some() && one.actual_gain.is_none())
    })
}

/// The command that records the gains for which there are figures. The change of a node's wait is divided among the
/// migrations that involved it, in proportion to their expected gains.
#[must_use]
pub fn measure_gains(rebalance: &Rebalance, loads: &Loads) -> Option<RebalanceCommand> {
    let weight = |one: &RebalanceMove| f64::from(one.expected_gain.max(1));
    let part = |one: &RebalanceMove, node: NodeId, before: u32| {
        let all: f64 = migrated(rebalance)
            .filter(|other| [other.source, other.target].contains(&node))
            .map(weight)
            .sum();
        Some((f64::from(before) - f64::from(loads.wait(node)?)) * weight(one) / all)
    };
    let gains = migrated(rebalance)
        .filter(|one| one.actual_gain.is_none())
        .filter_map(|one| {
            let [source, target] = one.wait_before?;
            let gain = part(one, one.source, source)? + part(one, one.target, target)?;
            Some((one.guest, gain.round() as i32))
        });
    let gains: Vec<_> = gains.collect();
    (!gains.is_empty()).then_some(RebalanceCommand::RecordGains(rebalance.id, gains))
}

fn migrated(rebalance: &Rebalance) -> impl Iterator<Item = &RebalanceMove> {
    rebalance
        .moves
        .iter()
        .filter(|one| one.outcome == MoveOutcome::Migrated)
}
