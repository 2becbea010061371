//! What a replica stores about the latest flushes of its volume (REP-19).

const GAPS: usize = 4;
const NUMBERS: usize = 5 + 6 * GAPS;

/// A place in the history of a volume. The default means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlushPoint {
    pub(super) term: u64,
    /// The number of changes that the writer with this term had made.
    pub(super) changes: u64,
}

/// The content has nothing between `after` and the start of `term`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Gap {
    after: FlushPoint,
    term: u64,
    /// [`FlushRecord::connection`] at `after`.
    connection: u64,
    /// The last flush whose data the content is known to have. A record can be durable before its data.
    certain: FlushPoint,
}

impl Gap {
    fn contains(&self, point: FlushPoint) -> bool {
        self.after < point && point.term < self.term
    }
}

/// The writer composes it, and every replica stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlushRecord {
    /// The latest flush. It is durable on every in-sync replica before that flush completes.
    pub(super) started: FlushPoint,
    /// The latest flush that is known to have completed on all of them.
    pub(super) completed: FlushPoint,
    /// Odd if this replica's server has seen its connection end with `started` as the last flush. The writer's number is even, and
    /// passes that one before the replica confirms another flush.
    connection: u64,
    /// Where terms began since all replicas were last compared.
    gaps: Vec<Gap>,
}

impl FlushRecord {
    /// Its offset in the metadata file.
    pub(crate) const OFFSET: u64 = 512;
    /// Its encoded size.
    pub(crate) const BYTES: usize = 8 * (NUMBERS + 1);

    pub(super) fn begin_term(&mut self, term: u64) {
        let (after, connection) = (self.started, self.connection);
        self.connection = connection.saturating_add(1) & !1;
        if after == FlushPoint::default() {
            // The replica is new, or format version 3 has written to it. Either way it lacks nothing that is known.
            self.started.term = term;
            return;
        }
        let same = self.gaps.pop_if(|last| last.after == after);
        let (connection, certain) =
            same.map_or((connection, after), |gap| (gap.connection, gap.certain));
        // The first gaps are those for which a replica is awaited.
        self.gaps.truncate(GAPS - 1);
        self.gaps.push(Gap {
            after,
            term,
            connection,
            certain,
        });
    }

    /// Gives up the flushes before `term` that the content lacks, so that no replica is retained for them (REP-31).
    pub(super) const fn abandon_before(&mut self, term: u64) {
        self.started = FlushPoint { term, changes: 0 };
        self.completed = self.started;
    }

    /// Records that the current term follows a crash, or a restore from the middle of a flush, which looks the same.
    pub(super) fn note_crash(&mut self) {
        // A server that has outlived its connection has all data that preceded its record.
        if let Some(gap) = self.gaps.last_mut().filter(|gap| gap.connection % 2 == 0) {
            gap.certain = gap.certain.min(self.completed);
        }
    }

    /// Whether both have started a flush, of which this content may have only the record.
    pub(super) fn may_lack_data_of(&self, other: &Self) -> bool {
        let was_compared = |gap: &Gap| other.gaps.iter().any(|theirs| theirs.term == gap.term);
        self.gaps.iter().any(|gap| {
            gap.certain < other.started.min(gap.after)
                && other.started.changes > 0
                && other.started.term < gap.term
                && !was_compared(gap)
        })
    }

    /// Whether the content of this replica, which may have crashed, has every flush that can have completed on `other`.
    pub(super) fn supersedes(&self, other: &Self) -> bool {
        let mut next = self.clone();
        next.begin_term(u64::MAX);
        next.note_crash();
        !next.may_lack_flush_of(other) && !next.may_lack_data_of(other)
    }

    /// Whether no flush is in progress.
    pub(crate) fn is_complete(&self) -> bool {
        self.completed == self.started
    }

    /// Whether the content lacks a flush that has completed according to `other`. No crash causes that.
    pub(super) fn lacks_flush_of(&self, other: &Self) -> bool {
        self.gaps.iter().any(|gap| gap.contains(other.completed))
    }

    /// Whether the content lacks a flush that `other` has started, and nothing proves that it never completed.
    pub(super) fn may_lack_flush_of(&self, other: &Self) -> bool {
        let never_arrived = |gap: &Gap| {
            gap.connection % 2 == 1
                && other.connection <= gap.connection
                && other.started.term == gap.after.term
        };
        let mut gaps = self.gaps.iter();
        gaps.any(|gap| gap.contains(other.started) && !never_arrived(gap))
    }

    /// Whether this has started a later flush, or has finished the one that `other` has only started.
    pub(super) fn is_ahead_of(&self, other: &Self) -> bool {
        let progress = |record: &Self| (record.started, record.is_complete());
        progress(self) > progress(other)
    }

    pub(super) const fn end_connection(&mut self) {
        self.connection |= 1;
    }

    /// The writer's record once `other` has connected again, if that differs.
    pub(super) fn reconnected(&self, other: &Self) -> Option<Self> {
        (other.connection > self.connection).then(|| Self {
            connection: other.connection.saturating_add(1) & !1,
            ..self.clone()
        })
    }

    pub(super) fn forget_gaps(&mut self) {
        self.gaps.clear();
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let points = [self.started, self.completed].map(|point| [point.term, point.changes]);
        let mut numbers = points.concat();
        numbers.push(self.connection);
        for gap in &self.gaps {
            numbers.extend([gap.after.term, gap.after.changes, gap.term, gap.connection]);
            numbers.extend([gap.certain.term, gap.certain.changes]);
        }
        numbers.resize(NUMBERS, 0);
        let mut bytes: Vec<_> = numbers.into_iter().flat_map(u64::to_le_bytes).collect();
        bytes.extend(xxhash_rust::xxh3::xxh3_64(&bytes).to_le_bytes());
        bytes
    }

    /// Decodes the start of `bytes`. A damaged record is unknown.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let numbers = bytes.as_chunks().0.first_chunk();
        let numbers = numbers.map_or([0; NUMBERS], |all| all.map(u64::from_le_bytes));
        let point = |index: usize| FlushPoint {
            term: numbers[index],
            changes: numbers[index + 1],
        };
        let gaps = (5..NUMBERS).step_by(6).map(|index| Gap {
            after: point(index),
            term: numbers[index + 2],
            connection: numbers[index + 3],
            certain: point(index + 4),
        });
        let record = Self {
            started: point(0),
            completed: point(2),
            connection: numbers[4],
            gaps: gaps.take_while(|gap| gap.term != 0).collect(),
        };
        Some(record)
            .filter(|record| bytes.starts_with(&record.encode()))
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_connection_proves_nothing_about_the_next_one() {
        let mut writer = FlushRecord::default();
        writer.begin_term(1);
        let (mut crashed, mut disconnected) = (writer.clone(), writer.clone());
        disconnected.end_connection();
        writer.started.changes = 1;
        let reconnected = writer.reconnected(&disconnected).unwrap();
        for term in [2, 3] {
            crashed.begin_term(term);
            disconnected.begin_term(term);
            assert!(crashed.may_lack_flush_of(&writer));
            assert!(!disconnected.may_lack_flush_of(&writer));
            assert!(disconnected.may_lack_flush_of(&reconnected));
        }
        assert_eq!(FlushRecord::decode(&disconnected.encode()), disconnected);
    }

    #[test]
    fn the_first_gap_outlasts_many_terms_and_a_damaged_record_is_unknown() {
        let mut record = FlushRecord::default();
        for term in 1..20 {
            record.begin_term(term);
            record.started = FlushPoint { term, changes: 5 };
        }
        let lacks = |term, changes| {
            record.lacks_flush_of(&FlushRecord {
                completed: FlushPoint { term, changes },
                ..FlushRecord::default()
            })
        };
        assert!(lacks(1, 6) && lacks(18, 6) && !lacks(1, 5) && !lacks(2, 0));
        let bytes = record.encode();
        assert_eq!(FlushRecord::decode(&bytes), record);
        for index in 0..FlushRecord::BYTES {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1;
            assert_eq!(FlushRecord::decode(&damaged), FlushRecord::default());
        }
    }
}
