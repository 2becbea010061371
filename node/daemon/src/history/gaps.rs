//! Whether a node that has not responded could add to what the others have (HIS-02).
//!
//! A keeper that was cut off or had a hanging disk does not know what it has missed. So only the samples themselves show that its
//! copy is complete.

use std::collections::{BTreeMap, BTreeSet};

use godwit_control_plane::state::State;
use godwit_proto::id::NodeId;
use godwit_proto::peer::{HistoryPoint, HistoryQuery, SeriesId};

use super::keepers::{COPIES, Keepers, created};

/// For a VM's start, and for the samples that have not been sent yet.
pub(super) const TOLERANCE_SECONDS: u64 = 60;

/// The points of each series, by their ends.
pub(super) type Points = BTreeMap<SeriesId, BTreeMap<u64, HistoryPoint>>;

/// Whether the `silent` nodes may have samples that `points` lacks.
pub(super) fn may_be_filled(
    state: &State,
    silent: &BTreeSet<NodeId>,
    query: &HistoryQuery,
    points: &Points,
    now: u64,
) -> bool {
    // They may have both copies of a series that has not been handed over.
    if silent.len() >= COPIES.min(Keepers::of_cluster(state).0.len()) {
        return true;
    }
    // Any node may have been a substitute for the keepers, unless it has only just joined.
    let is_old = |node: &NodeId| {
        created(state, SeriesId::Node(*node)).is_some_and(|at| at + TOLERANCE_SECONDS < now)
    };
    if !silent.iter().any(is_old) {
        return false;
    }
    let mut wanted = query.series.clone();
    if wanted.is_empty() {
        wanted.extend(state.guests().map(|vm| SeriesId::Guest(vm.id)));
        wanted.extend(state.nodes().map(|node| SeriesId::Node(node.id)));
    }
    wanted.into_iter().any(|series| {
        let all = points.get(&series).into_iter().flat_map(BTreeMap::values);
        created(state, series).is_some_and(|at| has_gap(all, query, at, now))
    })
}

pub(super) fn has_gap<'a>(
    points: impl Iterator<Item = &'a HistoryPoint>,
    query: &HistoryQuery,
    created: u64,
    now: u64,
) -> bool {
    let expected = query.to.min(now).saturating_sub(query.from.max(created));
    let covered = points.map(|point| point.covered_ms).sum::<u64>() / 1000;
    // A short time in the past may be missing as a whole.
    let is_settled = query.to + TOLERANCE_SECONDS < now && created + TOLERANCE_SECONDS < query.from;
    let tolerance = match is_settled {
        true => TOLERANCE_SECONDS.min(expected / 2),
        false => TOLERANCE_SECONDS,
    };
    covered + tolerance < expected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_has_a_gap_unless_its_samples_cover_the_time_since_its_creation() {
        const NOW: u64 = 1_800_000_000;
        for (from, to, age, sampled, expected) in [
            (3600, 0, 9000, 3580, false),
            (3600, 0, 9000, 3500, true),
            (3600, 0, 600, 570, false),
            (3600, 0, 600, 300, true),
            (3600, 0, 30, 0, false),
            (3600, 1800, 600, 0, false),
            (630, 600, 9000, 30, false),
            (630, 600, 9000, 0, true),
        ] {
            let query = HistoryQuery::new(Vec::new(), (NOW - from, NOW - to), NOW, 360);
            let point = HistoryPoint {
                covered_ms: sampled * 1000,
                ..HistoryPoint::default()
            };
            let found = has_gap([point].iter(), &query, NOW - age, NOW);
            assert_eq!(found, expected, "{from} {to} {age} {sampled}");
        }
    }
}
