//! Requests to the nodes that store the history (`docs/spec/history.md`).

use std::fmt;
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{GuestId, NodeId, PoolId};

/// A request about the stored history.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum HistoryRequest {
    /// Store these measurements: `Done`.
    Record(Vec<Measurement>),
    /// `Text` with a JSON object that has a list of [`HistoryPoint`]s for each series, by its name.
    Read(HistoryQuery),
    /// Merge this file of a series into the receiver's: `Done` once that is durable.
    Merge(SeriesId, Vec<u8>),
    /// The receiver is about to be removed: `Done` once the keepers that follow it have all its files.
    HandOver,
}

/// What has a history.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SeriesId {
    /// A VM, with the values of a [`LoadSample`](crate::api::LoadSample).
    Guest(GuestId),
    /// A node, with the same.
    Node(NodeId),
    /// A pool on a node. The first two values are its used bytes and its size.
    Pool(PoolId, NodeId),
}

/// Averages over an interval. It has an age instead of a time, so that the sender's clock does not matter.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Measurement {
    /// What was measured.
    pub series: SeriesId,
    /// How long ago the interval has ended.
    pub age_ms: u32,
    /// Its length.
    pub length_ms: u32,
    /// The averages.
    pub values: [u64; 7],
}

/// Selects a part of the history. Times are in seconds since 1970.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HistoryQuery {
    /// The series; none selects all nodes and VMs.
    pub series: Vec<SeriesId>,
    /// The resolution to read, from [`HistoryQuery::TIERS`].
    pub tier: u8,
    /// The beginning of the first point, a multiple of the tier's step.
    pub from: u64,
    /// The end of the last point, likewise.
    pub to: u64,
    /// The length of a point, likewise.
    pub step: u32,
}

/// The stored samples of one step of a query.
#[derive(serde::Serialize, serde::Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryPoint {
    /// The end of the step.
    pub end: u64,
    /// How much of it has samples.
    pub covered_ms: u64,
    /// The [bits](crate::api::MarkKind::bit) of its marks.
    pub marks: u8,
    /// The averages of its samples.
    pub values: [u64; 7],
}

impl HistoryQuery {
    /// The seconds of a sample and the number of samples at each resolution: for 2 hours, 2 days, 31 days and 366 days.
    pub const TIERS: [(u32, u32); 4] = [(10, 720), (60, 2880), (900, 2976), (14_400, 2200)];

    /// The query for at most `points` points from `from` to `to`, at the finest resolution that still has `from`.
    #[must_use]
    pub fn new(series: Vec<SeriesId>, (from, to): (u64, u64), now: u64, points: u32) -> Self {
        let oldest = |(step, count): (u32, u32)| now.saturating_sub(u64::from(step * (count - 1)));
        let tiers = Self::TIERS.into_iter();
        let tier =
            (tiers.take_while(|tier| oldest(*tier) > from).count()).min(Self::TIERS.len() - 1);
        let unit = u64::from(Self::TIERS[tier].0);
        let from = from.max(oldest(Self::TIERS[tier])).min(now) / unit * unit;
        let to = to.min(now).next_multiple_of(unit).max(from + unit);
        let step = (to - from).div_ceil(points.into()).next_multiple_of(unit);
        Self {
            series,
            tier: tier as u8,
            from,
            to,
            step: step as u32,
        }
    }
}

/// The name of its file.
impl fmt::Display for SeriesId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Guest(id) => write!(f, "vm.{id}"),
            Self::Node(id) => write!(f, "node.{id}"),
            Self::Pool(pool, node) => write!(f, "pool.{pool}.{node}"),
        }
    }
}

impl FromStr for SeriesId {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        Ok(match Vec::from_iter(name.split('.'))[..] {
            ["vm", id] => Self::Guest(id.parse().map_err(drop)?),
            ["node", id] => Self::Node(id.parse().map_err(drop)?),
            ["pool", pool, node] => {
                Self::Pool(pool.parse().map_err(drop)?, node.parse().map_err(drop)?)
            }
            _ => return Err(()),
        })
    }
}
