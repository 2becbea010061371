//! What a copy of a series vouches for (HIS-06). Times are in seconds since 1970.

use godwit_proto::peer::HistoryQuery;
use serde::{Deserialize, Serialize};

/// The default is all time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Coverage {
    /// The time of the first sample that it was ever given.
    pub(super) first: u64,
    /// It has lost no sample after this time.
    intact_since: u64,
    /// Whether its node was away since the last merge. Then it cannot make up for the loss of another copy.
    pub(super) may_have_gaps: bool,
}

impl Coverage {
    pub(super) const fn since(first: u64) -> Self {
        Self {
            first,
            intact_since: first,
            may_have_gaps: false,
        }
    }

    pub(super) fn lost(from: u64, to: u64) -> Self {
        Self::since(from).without(from, to)
    }

    /// After the loss of samples up to `to`. There have been some at `from`.
    pub(super) fn without(self, from: u64, to: u64) -> Self {
        let first = self.first.min(from);
        let intact_since = self.intact_since.max(to).max(first + 1);
        Self {
            first,
            intact_since,
            may_have_gaps: self.may_have_gaps,
        }
    }

    pub(super) fn lost_until(self) -> Option<u64> {
        (self.first < self.intact_since).then_some(self.intact_since)
    }

    pub(super) fn has_loss(self, query: &HistoryQuery) -> bool {
        self.first.max(query.from) < self.intact_since.min(query.to)
    }

    /// Of two copies that are read together.
    pub(super) fn union(self, other: Self) -> Self {
        let first = self.first.min(other.first);
        let copies = [self, other].into_iter();
        let has_loss = copies.clone().any(|copy| copy.lost_until().is_some());
        let reliable =
            copies.filter(|copy| has_loss && (!copy.may_have_gaps || copy.lost_until().is_some()));
        Self {
            first,
            intact_since: reliable
                .map(|copy| copy.intact_since)
                .min()
                .unwrap_or(first),
            may_have_gaps: self.may_have_gaps && other.may_have_gaps,
        }
    }

    /// Of this copy after it has taken the samples of `other`.
    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            may_have_gaps: false,
            ..self.union(other)
        }
    }
}
