//! Converts a state to a snapshot and back.
//!
//! A snapshot is a series of chunks, each a [sequence of records](godwit_proto::record) of about a
//! megabyte. The first chunk starts with a [`StateHeader`]. The same state has the same chunks on
//! every member. Derived data (the inventory, indexes) is not included; it is rebuilt.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use godwit_proto::cluster::{
    AdmittedMachine, BackupRecord, Change, CommittedLevel, CpuBaseline, DoneRequest, DrainPlan,
    Event, FeatureLevel, FormerNode, Lease, Object, ObjectRef, Owner, Released, RestoreList,
    RoomForNodeLoss, Settings, StateHeader, limits,
};
use godwit_proto::record::{Kind, RawRecord, Record, RecordError, RecordReader, RecordWriter};

use super::journal::Journal;
use super::table::{AnyTable, Table};
use super::{Index, State};

/// The number of records in a chunk.
const CHUNK_RECORDS: usize = 1024;
/// The largest value that a snapshot may have for a counter. No real cluster comes near it, and it
/// leaves enough room before the counter overflows.
const MAX_NUMBER: u64 = 1 << 62;

/// Why a snapshot was refused.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The snapshot contains invalid records.
    #[error("malformed cluster state snapshot")]
    Record(#[from] RecordError),
    /// The snapshot does not start with a header.
    #[error("the cluster state snapshot does not start with a header")]
    NoHeader,
    /// The snapshot has too few or too many records.
    #[error("the snapshot should have {wanted} objects but has {found}")]
    Objects {
        /// The number of records according to the header.
        wanted: u64,
        /// The number of records found.
        found: u64,
    },
    /// The content of the snapshot is inconsistent.
    #[error("inconsistent snapshot: {object} {problem}")]
    Inconsistent {
        /// The object concerned.
        object: String,
        /// The problem.
        problem: &'static str,
    },
}

/// A copy of the state at one revision, which can be encoded while the state continues to change.
/// The objects of the tables are shared with the state.
#[derive(Debug)]
pub struct Frozen {
    header: StateHeader,
    feature_level: FeatureLevel,
    settings: Settings,
    baselines: Vec<CpuBaseline>,
    tables: Vec<Box<dyn FrozenTable>>,
    leases: Vec<Lease>,
    events: Vec<Event>,
    former_nodes: Vec<FormerNode>,
    admitted: Vec<AdmittedMachine>,
    drain_plans: Vec<DrainPlan>,
    restore_lists: Vec<RestoreList>,
    backup_records: Vec<Arc<BackupRecord>>,
    changes: Vec<Change>,
    requests: Vec<DoneRequest>,
}

impl State {
    /// Freezes the current state. The objects of the tables are not copied.
    #[must_use]
    pub fn freeze(&self) -> Frozen {
        let mut frozen = Frozen {
            header: StateHeader {
                revision: self.revision,
                now: self.now,
                last_baseline: self.last_baseline,
                oldest_change: self.journal.oldest(),
                reign: self.reign,
                objects: 0,
            },
            feature_level: self.feature_level,
            settings: self.settings.clone(),
            baselines: self.baselines().cloned().collect(),
            tables: self.tables().map(AnyTable::freeze).collect(),
            leases: self.leases().cloned().collect(),
            events: self.events().cloned().collect(),
            former_nodes: self.former_nodes().cloned().collect(),
            admitted: self.admitted().cloned().collect(),
            drain_plans: self.drain_plans.values().cloned().collect(),
            restore_lists: self.restore_lists.values().cloned().collect(),
            backup_records: self.backup_records.values().cloned().collect(),
            changes: self.journal.all_changes().cloned().collect(),
            requests: self.journal.requests().cloned().collect(),
        };
        frozen.header.objects = frozen.count();
        frozen
    }

    /// Encodes the state as chunks, in order.
    ///
    /// # Errors
    /// Does not fail for a state that was built by [`State::apply`]: its objects are far smaller
    /// than the limit for a record.
    pub fn snapshot(&self) -> Result<Vec<Vec<u8>>, RecordError> {
        self.freeze().snapshot()
    }
}

/// The objects of a table at one revision.
pub(super) trait FrozenTable: Debug + Send + Sync {
    fn kind(&self) -> Kind;

    fn count(&self) -> usize;

    fn write(&self, level: FeatureLevel, chunks: &mut Chunks) -> Result<(), RecordError>;
}

impl<T: Object> FrozenTable for Vec<Arc<T>> {
    fn kind(&self) -> Kind {
        T::KIND
    }

    fn count(&self) -> usize {
        self.len()
    }

    fn write(&self, level: FeatureLevel, chunks: &mut Chunks) -> Result<(), RecordError> {
        self.iter()
            .try_for_each(|object| chunks.add::<T>(&object.stored(level)))
    }
}

/// Reads an object of a snapshot into its table. Returns false if its ID or name is taken, or the table is full.
pub(super) fn restore_object<T: Object>(
    table: &mut Table<T>,
    record: &RawRecord<'_>,
) -> Result<bool, RecordError> {
    let object: T = record.decode()?;
    let is_new = table.check_new(object.id(), &object.meta().name).is_ok();
    if is_new {
        table.put(object);
    }
    Ok(is_new)
}

impl Frozen {
    /// Encodes the state as chunks, in order.
    ///
    /// # Errors
    /// As [`State::snapshot`].
    pub fn snapshot(&self) -> Result<Vec<Vec<u8>>, RecordError> {
        let mut chunks = Chunks::new();
        chunks.writer.push(&self.header)?;
        if self.feature_level >= FeatureLevel::COMMITTED {
            let level = self.feature_level;
            chunks.writer.push(&CommittedLevel { level })?;
        }
        chunks.add(&*self.settings.at_level(self.feature_level))?;
        chunks.add_all(&self.baselines)?;
        for table in &self.tables {
            table.write(self.feature_level, &mut chunks)?;
            // Every version writes the same state as the same bytes, with the leases at this position.
            if table.kind() == Kind::Node {
                chunks.add_all(&self.leases)?;
            }
        }
        chunks.add_all(&self.events)?;
        chunks.add_all(&self.former_nodes)?;
        for record in &self.backup_records {
            chunks.add(&**record)?;
        }
        chunks.add_all(&self.restore_lists)?;
        chunks.add_all(&self.changes)?;
        chunks.add_all(&self.requests)?;
        for machine in &self.admitted {
            chunks.writer.push_optional(machine)?;
            chunks.counted()?;
        }
        for plan in &self.drain_plans {
            chunks.writer.push_optional(plan)?;
            chunks.counted()?;
        }
        if self.settings.reserve_failover_capacity && self.feature_level < FeatureLevel::COMMITTED {
            chunks
                .writer
                .push_optional(&RoomForNodeLoss { kept: true })?;
            chunks.counted()?;
        }
        chunks.finish()
    }

    /// The number of records after the header, without those that older versions do not have.
    fn count(&self) -> u64 {
        let tables = self.tables.iter().map(|table| table.count());
        let others = [
            self.leases.len(),
            self.baselines.len(),
            self.former_nodes.len(),
            self.backup_records.len(),
            self.restore_lists.len(),
            self.events.len(),
            self.changes.len(),
            self.requests.len(),
        ];
        1 + tables.chain(others).sum::<usize>() as u64
    }
}

pub(super) struct Chunks {
    done: Vec<Vec<u8>>,
    writer: RecordWriter,
    records: usize,
}

impl Chunks {
    fn new() -> Self {
        Self {
            done: Vec::new(),
            writer: RecordWriter::new(),
            records: 0,
        }
    }

    fn add<R: Record>(&mut self, record: &R) -> Result<(), RecordError> {
        self.writer.push(record)?;
        self.counted()
    }

    fn add_all<R: Record>(&mut self, records: &[R]) -> Result<(), RecordError> {
        records.iter().try_for_each(|record| self.add(record))
    }

    fn counted(&mut self) -> Result<(), RecordError> {
        self.records += 1;
        if self.records == CHUNK_RECORDS {
            let full = std::mem::take(&mut self.writer);
            self.done.push(full.finish()?);
            self.records = 0;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<Vec<Vec<u8>>, RecordError> {
        self.done.push(self.writer.finish()?);
        Ok(self.done)
    }
}

/// Builds a state from the chunks of a snapshot, which are untrusted.
#[derive(Debug)]
pub struct Restore {
    header: Option<StateHeader>,
    found: u64,
    state: State,
    has_settings: bool,
    /// The setting, from a snapshot below feature level 3.
    reserves_failover_capacity: bool,
}

impl Default for Restore {
    fn default() -> Self {
        Self::new()
    }
}

impl Restore {
    /// Creates a restore without any chunks.
    #[must_use]
    pub fn new() -> Self {
        Self {
            header: None,
            found: 0,
            state: State::new(""),
            has_settings: false,
            reserves_failover_capacity: false,
        }
    }

    /// Adds the next chunk.
    ///
    /// # Errors
    /// The chunk is invalid.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), RestoreError> {
        let mut reader = RecordReader::new(chunk)?;
        if self.header.is_none() {
            let first = reader.remaining().first();
            if first.is_none_or(|record| record.kind != Kind::ClusterState) {
                return Err(RestoreError::NoHeader);
            }
            let header: StateHeader = reader.one()?;
            if header.objects > max_objects(&self.state) {
                return Err(RestoreError::Objects {
                    wanted: header.objects,
                    found: 0,
                });
            }
            self.state.revision = header.revision;
            self.state.now = header.now;
            self.state.reign = header.reign;
            self.state.last_baseline = header.last_baseline;
            self.state.journal = Journal::new(header.oldest_change);
            self.header = Some(header);
            if let Some(CommittedLevel { level }) = reader.optional()? {
                level.check_supported()?;
                self.state.feature_level = level.max(FeatureLevel::INITIAL);
            }
        }
        for machine in reader.many()? {
            self.admit(machine)?;
        }
        for plan in reader.many()? {
            self.follow(plan)?;
        }
        if let Some(RoomForNodeLoss { kept }) = reader.optional()? {
            self.reserves_failover_capacity = kept;
        }
        for record in reader.remaining() {
            self.found += 1;
            let wanted = self.header.map_or(0, |header| header.objects);
            if self.found > wanted {
                return Err(RestoreError::Objects {
                    wanted,
                    found: self.found,
                });
            }
            match record.kind {
                Kind::Change => {
                    let change: Change = record.decode()?;
                    let journal = &mut self.state.journal;
                    journal.changed(change.revision, change.object, change.deleted);
                }
                Kind::FormerNode => {
                    let former: FormerNode = record.decode()?;
                    if former.removed > self.state.revision
                        || !insert(&mut self.state.former_nodes, former.id, former)
                    {
                        return Err(RestoreError::Inconsistent {
                            object: "removed node".into(),
                            problem: "is a duplicate, or was removed after the snapshot's revision",
                        });
                    }
                }
                Kind::DoneRequest => {
                    let request: DoneRequest = record.decode()?;
                    self.state.journal.done(request);
                }
                _ => self.take(record)?,
            }
        }
        Ok(())
    }

    /// Returns the state, if it is complete and consistent.
    ///
    /// # Errors
    /// Parts are missing or inconsistent.
    pub fn finish(self) -> Result<State, RestoreError> {
        let header = self.header.ok_or(RestoreError::NoHeader)?;
        if self.found != header.objects || !self.has_settings {
            return Err(RestoreError::Objects {
                wanted: header.objects,
                found: self.found,
            });
        }
        let mut state = self.state;
        state.settings.reserve_failover_capacity |= self.reserves_failover_capacity;
        check_numbers(&state)?;
        check_references(&state)?;
        state.index = Index::build(&state);
        Ok(state)
    }

    fn admit(&mut self, machine: AdmittedMachine) -> Result<(), RestoreError> {
        let admitted = &mut self.state.admitted;
        if admitted.len() < limits::MAX_ADMITTED && insert(admitted, machine.id, machine) {
            return Ok(());
        }
        Err(RestoreError::Inconsistent {
            object: "admitted host".into(),
            problem: "is a duplicate, or exceeds the limit",
        })
    }

    fn follow(&mut self, plan: DrainPlan) -> Result<(), RestoreError> {
        let plans = &mut self.state.drain_plans;
        if plans.len() < limits::MAX_NODES && insert(plans, plan.node, plan) {
            return Ok(());
        }
        Err(RestoreError::Inconsistent {
            object: "drain plan".into(),
            problem: "is a duplicate, or exceeds the limit",
        })
    }

    fn take(&mut self, record: &RawRecord<'_>) -> Result<(), RestoreError> {
        let state = &mut self.state;
        let is_new = match record.kind {
            Kind::Settings => {
                state.settings = record.decode()?;
                !std::mem::replace(&mut self.has_settings, true)
            }
            Kind::Lease => {
                let lease: Lease = record.decode()?;
                insert(&mut state.leases, lease.node, lease)
            }
            Kind::CpuBaseline => {
                let baseline: CpuBaseline = record.decode()?;
                insert(&mut state.baselines, baseline.id, baseline)
            }
            Kind::BackupRecord => {
                let backup: BackupRecord = record.decode()?;
                !state.has_most_backup_records()
                    && insert(&mut state.backup_records, backup.key(), backup.into())
            }
            Kind::RestoreList => {
                let list: RestoreList = record.decode()?;
                insert(&mut state.restore_lists, list.node, list)
            }
            Kind::Event => {
                state.journal.happened(record.decode()?);
                true
            }
            kind => {
                let table = state.tables_mut().find(|it| it.definition().record == kind);
                table.ok_or(RecordError::Unused { kind })?.restore(record)?
            }
        };
        match is_new {
            true => Ok(()),
            false => Err(RestoreError::Inconsistent {
                object: "object".into(),
                problem: "has a duplicate ID or name",
            }),
        }
    }
}

fn insert<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: V) -> bool {
    map.insert(key, value).is_none()
}

/// An upper bound for the number of objects in any state.
fn max_objects(state: &State) -> u64 {
    let tables: usize = state.tables().map(|table| table.definition().max).sum();
    let leases_and_lists = 2 * limits::MAX_NODES;
    let journal = limits::MAX_EVENTS + limits::MAX_CHANGES + limits::MAX_REQUESTS;
    let others = limits::MAX_FORMER_NODES + limits::MAX_BACKUP_RECORDS;
    (tables + leases_and_lists + others + journal + 10_000) as u64
}

/// Checks that counters can still be incremented.
fn check_numbers(state: &State) -> Result<(), RestoreError> {
    let too_high = |object: &str| RestoreError::Inconsistent {
        object: object.into(),
        problem: "has a counter that is out of range",
    };
    let metas = state.tables().flat_map(AnyTable::metas);
    for meta in metas.chain([&state.settings.meta]) {
        if meta.generation.get() > MAX_NUMBER {
            return Err(too_high(&meta.name));
        }
    }
    let epochs = state.guests().map(|guest| guest.ownership.highest.get());
    let incarnations = state.leases().map(|lease| lease.incarnation.get());
    let single = [state.revision.get(), state.last_baseline.get()];
    let highest = epochs.chain(incarnations).chain(single).max();
    if state.reign() > state.revision() {
        return Err(too_high("reign"));
    }
    match highest.is_some_and(|highest| highest > MAX_NUMBER) {
        true => Err(too_high("counters")),
        false => Ok(()),
    }
}

/// Checks relations that the rest of the code relies on. Every command preserves them.
fn check_references(state: &State) -> Result<(), RestoreError> {
    let wrong = |object: ObjectRef, problem| RestoreError::Inconsistent {
        object: object.to_string(),
        problem,
    };
    for guest in state.guests() {
        let object = ObjectRef::Guest(guest.id);
        if guest
            .ownership
            .hosts()
            .chain(guest.standby().map(|standby| standby.node))
            .any(|node| state.node(node).is_none())
        {
            return Err(wrong(object, "is assigned to a node that does not exist"));
        }
        if let Owner::Moving(handoff) = guest.ownership.owner {
            let migration = state.migration(handoff.migration);
            if migration.is_none_or(|m| m.guest != guest.id || m.phase.is_finished()) {
                return Err(wrong(
                    object,
                    "refers to a migration that is not in progress",
                ));
            }
        }
        let amount = crate::scheduler::Amount::of_guest(&guest.template);
        if amount.memory_mib > 1 << 30 || guest.template.vcpus > 1 << 20 {
            return Err(wrong(object, "exceeds the resource limits for a VM"));
        }
        if let Some(problem) = super::controls_violation(guest) {
            return Err(wrong(object, problem));
        }
    }
    for node in state.nodes() {
        if state.former_node(node.id).is_some() {
            return Err(wrong(ObjectRef::Node(node.id), "was removed"));
        }
        if state.lease(node.id).is_none() {
            return Err(wrong(ObjectRef::Node(node.id), "has no lease"));
        }
        if node.capacity.memory_bytes > 1 << 60 {
            return Err(wrong(
                ObjectRef::Node(node.id),
                "has a capacity that is out of range",
            ));
        }
    }
    for migration in state
        .migrations()
        .filter(|found| found.offline && !found.phase.is_finished())
    {
        let owner = state
            .guest(migration.guest)
            .map(|guest| guest.ownership.owner);
        if owner != Some(Owner::Nobody)
            || state
                .node(migration.source)
                .and(state.node(migration.target))
                .is_none()
        {
            return Err(wrong(
                ObjectRef::Migration(migration.id),
                "lacks its stopped VM or one of its nodes",
            ));
        }
    }
    for machine in state.admitted() {
        let id = machine.id;
        if state.node(id).is_some() || state.former_node(id).is_some() {
            return Err(wrong(
                ObjectRef::Node(id),
                "is waiting to join but has already joined",
            ));
        }
    }
    if state.leases().len() != state.nodes().len() {
        return Err(wrong(
            ObjectRef::Settings,
            "include leases of nodes that do not exist",
        ));
    }
    Ok(())
}
