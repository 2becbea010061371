//! The history of nodes, VMs and pools (`docs/spec/history.md`).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use axum::response::Response;
use godwit_control_plane::feature_level::Requirement;
use godwit_control_plane::state::State;
use godwit_proto::api::{
    AverageLoad, History, HistoryMark, LoadSample, LoadSummary, MarkKind, Named, NodePoolHistory,
    PoolHistory, SpaceSample, Time,
};
use godwit_proto::cluster::{FeatureLevel, MigrationPhase, Pool};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, NodeId, Timestamp};
use godwit_proto::peer::{HistoryPoint, HistoryQuery, SeriesId};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::task::JoinSet;

use super::super::error::ApiError;
use super::super::extract::{Name, Query};
use super::super::find;
use super::super::openapi::{Routes, shows};
use super::super::service::{Api, ReadQuery, now, shown};
use crate::access::Scoped;

const HOUR_MS: u64 = 3_600_000;
const CHART_POINTS: u32 = 400;
/// More than one, so that the gaps of one keeper are filled from the other.
const SUMMARY_POINTS: u32 = 4;
const RESOLUTION: &str = "Samples are kept for each 10 s for 2 hours, each minute for 2 days, each 15 minutes for 31 days, \
    and each 4 hours for a year. Below feature level 5, only the last hour of a running daemon is available.";

/// Query parameters for a history.
#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RangeQuery {
    /// Use this node's state without confirming that it is current, which works without a quorum.
    #[serde(default)]
    stale: bool,
    /// The beginning. The default is an hour before `to`.
    from: Option<Time>,
    /// The end. The default is now.
    to: Option<Time>,
}

pub(super) fn routes(routes: Routes) -> Routes {
    let level = &[ErrorCode::FeatureLevel];
    routes
        .get(
            "/v1/nodes/{node}/history",
            of_node,
            shows::<History>("showNodeHistory", "Shows the history of a node's load.").fails(level),
        )
        .note(RESOLUTION)
        .get(
            "/v1/guests/{guest}/history",
            of_guest,
            shows::<History>("showGuestHistory", "Shows the history of a VM's load.").fails(level),
        )
        .note(RESOLUTION)
        .get(
            "/v1/pools/{pool}/history",
            of_pool,
            shows::<PoolHistory>(
                "showPoolHistory",
                "Shows the history of a pool's space on each node.",
            )
            .fails(level),
        )
        .get(
            "/v1/history",
            summary,
            shows::<LoadSummary>(
                "showLoadSummary",
                "Shows the average load of all nodes and VMs over some time.",
            )
            .fails(level),
        )
}

impl RangeQuery {
    const fn read(self) -> ReadQuery {
        ReadQuery { stale: self.stale }
    }

    fn stored(
        self,
        api: &Api,
        series: Vec<SeriesId>,
        points: u32,
    ) -> Result<HistoryQuery, CodedError> {
        if !api.look(|state| state.has_level_5()) {
            let (level, feature) = (FeatureLevel::HEALTH, "the stored history".into());
            return Err(Requirement { level, feature }.error());
        }
        let now = now().as_millis();
        let to = self.to.map_or(now, |to| to.0.as_millis());
        let from = self
            .from
            .map_or(to.saturating_sub(HOUR_MS), |from| from.0.as_millis());
        if from >= to.min(now) {
            return Err(CodedError::new(
                ErrorCode::RequestInvalid,
                "the beginning must be in the past, and before the end",
            ));
        }
        Ok(HistoryQuery::new(
            series,
            (from / 1000, to / 1000),
            now / 1000,
            points,
        ))
    }
}

/// The last step may not have ended yet.
fn time(seconds: u64) -> Time {
    Timestamp::from_millis(seconds.saturating_mul(1000))
        .min(now())
        .into()
}

fn named(id: impl std::fmt::Display, name: &str) -> Named {
    Named {
        id: id.to_string(),
        name: name.into(),
    }
}

async fn of_node(
    api: Api,
    Query(range): Query<RangeQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let find = |state: &Scoped<'_>| Ok(find::node(state, &name)?.id);
    let (revision, node) = api.read(range.read(), find).await?;
    let history = load(&api, range, SeriesId::Node(node), [node].into()).await?;
    Ok(shown(range.read(), revision, history))
}

async fn of_guest(
    api: Api,
    Query(range): Query<RangeQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let find = |state: &Scoped<'_>| {
        let guest = find::guest(state, &name)?;
        let left = state.migrations().filter(|found| {
            found.guest == guest.id && matches!(found.phase, MigrationPhase::Completed { at } if at.as_millis() + HOUR_MS > now().as_millis())
        });
        let nodes = left
            .map(|found| found.source)
            .chain(guest.ownership.hosts());
        Ok((guest.id, nodes.collect()))
    };
    let (revision, (guest, nodes)) = api.read(range.read(), find).await?;
    let history = load(&api, range, SeriesId::Guest(guest), nodes).await?;
    Ok(shown(range.read(), revision, history))
}

/// The last hour ends with the samples in the memory of the `recent` nodes, which are newer than the stored ones.
async fn load(
    api: &Api,
    range: RangeQuery,
    series: SeriesId,
    recent: BTreeSet<NodeId>,
) -> Result<History, CodedError> {
    let is_last_hour = range.from.is_none() && range.to.is_none();
    let guest = match series {
        SeriesId::Guest(id) => Some(id),
        _ => None,
    };
    let live = live_samples(
        api,
        if is_last_hour {
            recent
        } else {
            BTreeSet::new()
        },
        guest,
    );
    if is_last_hour && !api.look(|state| state.has_level_5()) {
        return Ok(History {
            samples: live.await,
            ..History::default()
        });
    }
    let query = range.stored(api, vec![series], CHART_POINTS)?;
    let step = query.step;
    let (live, mut stored) = tokio::join!(live, api.cluster.stored_history(query));
    let points = stored.series.remove(&series).unwrap_or_default();
    let marks = points.iter().flat_map(|point| {
        let kinds = MarkKind::ALL
            .into_iter()
            .filter(|kind| point.marks & kind.bit() != 0);
        kinds.map(|kind| HistoryMark {
            at: time(point.end),
            kind,
        })
    });
    let is_covered = |at: Time| {
        let next = live.partition_point(|sample| sample.at < at);
        let around = &live[next.saturating_sub(1)..live.len().min(next + 1)];
        around.iter().any(|sample| {
            sample.at.0.as_millis().abs_diff(at.0.as_millis()) <= u64::from(step) * 1000
        })
    };
    let sampled = points
        .iter()
        .filter(|point| point.covered_ms > 0 && !is_covered(time(point.end)));
    let mut samples =
        Vec::from_iter(sampled.map(|point| LoadSample::from_values(time(point.end), point.values)));
    samples.extend(&live);
    samples.sort_by_key(|sample| sample.at);
    Ok(History {
        samples,
        step_seconds: Some(step),
        marks: marks.collect(),
        incomplete: stored.is_incomplete,
    })
}

async fn live_samples(
    api: &Api,
    nodes: BTreeSet<NodeId>,
    guest: Option<GuestId>,
) -> Vec<LoadSample> {
    let mut requests = JoinSet::new();
    for node in nodes {
        let cluster = api.cluster.clone();
        requests.spawn(async move { cluster.history(node, guest).await });
    }
    let histories = requests.join_all().await.into_iter().flatten();
    let mut samples: Vec<_> = histories.flat_map(|history| history.samples).collect();
    samples.sort_by_key(|sample| sample.at);
    samples
}

async fn of_pool(
    api: Api,
    Query(range): Query<RangeQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let find = |state: &Scoped<'_>| {
        let pool = state.resolve::<Pool>(&name)?.id;
        let nodes = state.nodes().filter(|node| node.pools.contains(&pool));
        Ok(Vec::from_iter(nodes.map(|node| {
            (
                SeriesId::Pool(pool, node.id),
                named(node.id, &node.meta.name),
            )
        })))
    };
    let (revision, nodes) = api.read(range.read(), find).await?;
    let query = range.stored(
        &api,
        nodes.iter().map(|(series, _)| *series).collect(),
        CHART_POINTS,
    )?;
    let mut history = PoolHistory {
        step_seconds: query.step,
        ..PoolHistory::default()
    };
    // A query without series would read all of them.
    if !nodes.is_empty() {
        let mut stored = api.cluster.stored_history(query).await;
        history.incomplete = stored.is_incomplete;
        for (series, node) in nodes {
            let points = stored
                .series
                .remove(&series)
                .unwrap_or_default()
                .into_iter();
            let samples = points.map(|point| SpaceSample {
                at: time(point.end),
                used_bytes: point.values[0],
                total_bytes: point.values[1],
            });
            history.nodes.push(NodePoolHistory {
                node,
                samples: samples.collect(),
            });
        }
    }
    Ok(shown(range.read(), revision, history))
}

async fn summary(api: Api, Query(range): Query<RangeQuery>) -> Result<Response, ApiError> {
    let (revision, ()) = api.read(range.read(), |_| Ok(())).await?;
    let query = range.stored(&api, Vec::new(), SUMMARY_POINTS)?;
    let (from, to) = (time(query.from), time(query.to));
    let stored = api.cluster.stored_history(query).await;
    // The time before the history began, or while all nodes were down, is not idle time.
    let recorded_ms = stored
        .series
        .values()
        .map(|points| covered_ms(points))
        .max()
        .unwrap_or(0);
    let mut summary = LoadSummary {
        from,
        to,
        nodes: Vec::new(),
        guests: Vec::new(),
        incomplete: stored.is_incomplete,
    };
    api.look(|state| {
        let all: &State = state;
        for (series, points) in stored
            .series
            .iter()
            .filter(|(_, points)| covered_ms(points) > 0)
        {
            let (list, object) = match *series {
                SeriesId::Guest(id)
                    if let Some(vm) = all.guest(id)
                        && state.sees(vm) =>
                {
                    (&mut summary.guests, named(id, &vm.meta.name))
                }
                SeriesId::Node(id)
                    if let Some(node) = all.node(id)
                        && !state.access.is_member() =>
                {
                    (&mut summary.nodes, named(id, &node.meta.name))
                }
                _ => continue,
            };
            list.push(AverageLoad {
                object,
                sampled_seconds: covered_ms(points) / 1000,
                average: average(to, points, recorded_ms),
            });
        }
    });
    for list in [&mut summary.nodes, &mut summary.guests] {
        list.sort_by_key(|one| Reverse(one.average.cpu_permille));
    }
    Ok(shown(range.read(), revision, summary))
}

fn covered_ms(points: &[HistoryPoint]) -> u64 {
    points
        .iter()
        .map(|point| point.covered_ms)
        .fold(0, u64::saturating_add)
}

fn average(at: Time, points: &[HistoryPoint], recorded_ms: u64) -> LoadSample {
    let over = |ms: u64| {
        let sum = |index: usize| {
            points
                .iter()
                .map(|point| point.values[index] as f64 * point.covered_ms as f64)
                .sum::<f64>()
        };
        LoadSample::from_values(
            at,
            std::array::from_fn(|index| (sum(index) / ms as f64).round() as u64),
        )
    };
    LoadSample {
        memory_bytes: over(covered_ms(points)).memory_bytes,
        ..over(recorded_ms)
    }
}
