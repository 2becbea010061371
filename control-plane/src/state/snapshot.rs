//! Converts a state to a snapshot and back.
//!
//! A snapshot is a series of chunks, each a [sequence of records](godwit_proto::record) of about a
//! megabyte. The first chunk starts with a [`StateHeader`]. The same state has the same chunks on
//! every member. Derived data (the inventory, indexes) is not included; it is rebuilt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use godwit_proto::cluster::{
    AdmittedMachine, Change, CommittedLevel, CpuBaseline, DoneRequest, DrainPlan, Event,
    FeatureLevel, FormerNode, Guest, Image, Lease, Migration, Network, Node, Object, ObjectRef,
    Operation, Owner, PlacementRule, Pool, RoomForNodeLoss, Settings, StateHeader, Volume, limits,
};
use godwit_proto::record::{Kind, RecordError, RecordReader, RecordWriter};

use super::journal::Journal;
use super::table::{Named, Table};
use super::{Index, State};
use crate::scheduler::Inventory;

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
/// Large tables are shared with the state.
#[derive(Debug)]
pub struct Frozen {
    header: StateHeader,
    feature_level: FeatureLevel,
    settings: Settings,
    baselines: Vec<CpuBaseline>,
    pools: Vec<Arc<Pool>>,
    networks: Vec<Arc<Network>>,
    nodes: Vec<Arc<Node>>,
    leases: Vec<Lease>,
    volumes: Vec<Arc<Volume>>,
    images: Vec<Arc<Image>>,
    rules: Vec<Arc<PlacementRule>>,
    guests: Vec<Arc<Guest>>,
    migrations: Vec<Migration>,
    operations: Vec<Operation>,
    events: Vec<Event>,
    former_nodes: Vec<FormerNode>,
    admitted: Vec<AdmittedMachine>,
    drain_plans: Vec<DrainPlan>,
    room_for_node_loss: RoomForNodeLoss,
    changes: Vec<Change>,
    requests: Vec<DoneRequest>,
}

impl State {
    /// Freezes the current state. The largest tables are not copied (`bench control --only state` measures the
    /// cost).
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
            pools: self.pools.shared(),
            networks: self.networks.shared(),
            nodes: self.nodes.shared(),
            leases: self.leases().cloned().collect(),
            volumes: self.volumes.shared(),
            images: self.images.shared(),
            rules: self.rules.shared(),
            guests: self.guests.shared(),
            migrations: self.migrations().cloned().collect(),
            operations: self.operations().cloned().collect(),
            events: self.events().cloned().collect(),
            former_nodes: self.former_nodes().cloned().collect(),
            admitted: self.admitted().cloned().collect(),
            drain_plans: self.drain_plans.values().cloned().collect(),
            room_for_node_loss: self.room_for_node_loss,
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

/// Adds shared objects of one kind.
fn add_all<T: Clone>(
    chunks: &mut Chunks,
    objects: &[Arc<T>],
    object: fn(T) -> Object,
) -> Result<(), RecordError> {
    let mut objects = objects.iter();
    objects.try_for_each(|one| chunks.add(&object(T::clone(one))))
}

/// Adds objects of one kind that are not shared.
fn add_each<T: Clone>(
    chunks: &mut Chunks,
    objects: &[T],
    object: fn(T) -> Object,
) -> Result<(), RecordError> {
    let mut objects = objects.iter();
    objects.try_for_each(|one| chunks.add(&object(one.clone())))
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
        chunks.add(&Object::Settings(self.settings.clone()))?;
        add_each(&mut chunks, &self.baselines, Object::Baseline)?;
        add_all(&mut chunks, &self.pools, Object::Pool)?;
        add_all(&mut chunks, &self.networks, Object::Network)?;
        add_all(&mut chunks, &self.nodes, Object::Node)?;
        add_each(&mut chunks, &self.leases, Object::Lease)?;
        add_all(&mut chunks, &self.volumes, Object::Volume)?;
        add_all(&mut chunks, &self.images, Object::Image)?;
        add_all(&mut chunks, &self.rules, Object::Rule)?;
        add_all(&mut chunks, &self.guests, Object::Guest)?;
        add_each(&mut chunks, &self.migrations, Object::Migration)?;
        add_each(&mut chunks, &self.operations, Object::Operation)?;
        add_each(&mut chunks, &self.events, Object::Event)?;
        for former in &self.former_nodes {
            chunks.writer.push(former)?;
            chunks.counted()?;
        }
        for change in &self.changes {
            chunks.writer.push(change)?;
            chunks.counted()?;
        }
        for request in &self.requests {
            chunks.writer.push(request)?;
            chunks.counted()?;
        }
        for machine in &self.admitted {
            chunks.writer.push_optional(machine)?;
            chunks.counted()?;
        }
        for plan in &self.drain_plans {
            chunks.writer.push_optional(plan)?;
            chunks.counted()?;
        }
        if self.room_for_node_loss.kept {
            chunks.writer.push_optional(&self.room_for_node_loss)?;
            chunks.counted()?;
        }
        chunks.finish()
    }

    /// The number of records after the header, without those that older versions do not have.
    fn count(&self) -> u64 {
        let tables = [
            self.nodes.len(),
            self.guests.len(),
            self.pools.len(),
            self.volumes.len(),
            self.images.len(),
            self.networks.len(),
            self.rules.len(),
            self.leases.len(),
            self.migrations.len(),
            self.operations.len(),
            self.baselines.len(),
            self.former_nodes.len(),
            self.events.len(),
            self.changes.len(),
            self.requests.len(),
        ];
        1 + tables.iter().sum::<usize>() as u64
    }
}

struct Chunks {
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

    fn add(&mut self, object: &Object) -> Result<(), RecordError> {
        object.push_to(&mut self.writer)?;
        self.counted()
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
            if header.objects > max_objects() {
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
        if let Some(room) = reader.optional()? {
            self.state.room_for_node_loss = room;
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
                kind => match Object::from_record(record)? {
                    Some(object) => self.take(object)?,
                    None => return Err(RecordError::Unused { kind }.into()),
                },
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

    fn take(&mut self, object: Object) -> Result<(), RestoreError> {
        let state = &mut self.state;
        let is_new = match object {
            Object::Settings(settings) => {
                state.settings = settings;
                !std::mem::replace(&mut self.has_settings, true)
            }
            Object::Node(node) => put(&mut state.nodes, node),
            Object::Guest(guest) => put(&mut state.guests, guest),
            Object::Pool(pool) => put(&mut state.pools, pool),
            Object::Volume(volume) => put(&mut state.volumes, volume),
            Object::Image(image) => put(&mut state.images, image),
            Object::Network(network) => put(&mut state.networks, network),
            Object::Rule(rule) => put(&mut state.rules, rule),
            Object::Lease(lease) => insert(&mut state.leases, lease.node, lease),
            Object::Migration(migration) => insert(&mut state.migrations, migration.id, migration),
            Object::Operation(operation) => insert(&mut state.operations, operation.id, operation),
            Object::Baseline(baseline) => insert(&mut state.baselines, baseline.id, baseline),
            Object::Event(event) => {
                state.journal.happened(event);
                true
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

fn put<T: Named>(table: &mut Table<T>, object: T) -> bool {
    let is_new = table.check_new(object.id(), &object.meta().name).is_ok();
    if is_new {
        table.put(object);
    }
    is_new
}

fn insert<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: V) -> bool {
    map.insert(key, value).is_none()
}

/// An upper bound for the number of objects in any state.
fn max_objects() -> u64 {
    let tables = limits::MAX_NODES * 2
        + limits::MAX_FORMER_NODES
        + limits::MAX_GUESTS * 2
        + limits::MAX_VOLUMES;
    let journal = limits::MAX_EVENTS + limits::MAX_CHANGES + limits::MAX_REQUESTS;
    let rest = limits::MAX_IMAGES + limits::MAX_POOLS + limits::MAX_NETWORKS + limits::MAX_RULES;
    (tables + journal + rest + 10_000) as u64
}

/// Checks that counters can still be incremented.
fn check_numbers(state: &State) -> Result<(), RestoreError> {
    let too_high = |object: &str| RestoreError::Inconsistent {
        object: object.into(),
        problem: "has a counter that is out of range",
    };
    let metas = state
        .nodes()
        .map(|node| &node.meta)
        .chain(state.guests().map(|guest| &guest.meta))
        .chain(state.volumes().map(|volume| &volume.meta))
        .chain(state.images().map(|image| &image.meta))
        .chain(state.operations().map(|operation| &operation.meta))
        .chain([&state.settings.meta]);
    for meta in metas {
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
            .any(|node| state.node(node).is_none())
        {
            return Err(wrong(object, "is assigned to a node that does not exist"));
        }
        if let Owner::Moving(handoff) = guest.ownership.owner {
            if handoff.source == handoff.target {
                return Err(wrong(
                    object,
                    "is migrating to the node that it is already on",
                ));
            }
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

impl Index {
    /// Derives the index from the rest of the state.
    pub(super) fn build(state: &State) -> Self {
        let mut index = Self {
            inventory: Inventory::new(state.settings()),
            residents: BTreeMap::new(),
            told: BTreeMap::new(),
            told_before: state.revision(),
            serving: BTreeSet::new(),
            finished_migrations: BTreeSet::new(),
            finished_operations: BTreeSet::new(),
        };
        for node in state.nodes() {
            index.inventory.set_node(node, std::iter::empty());
        }
        for baseline in state.baselines() {
            index.inventory.add_baseline(baseline, state.nodes());
        }
        for rule in state.rules() {
            index.inventory.add_rule(rule, std::iter::empty());
        }
        for guest in state.guests() {
            index.add_guest(guest);
        }
        for migration in state.migrations() {
            index.add_migration(migration);
        }
        for operation in state.operations().filter(|o| o.state.is_finished()) {
            let finished = (operation.meta.revision, operation.id);
            index.finished_operations.insert(finished);
        }
        index
    }
}
