//! The cluster's state, and the only function that changes it.
//!
//! ```text
//! log entry: now, actor, key, command ──> State::apply ──> Response (done at a revision, or refused)
//!                                             |
//!                                             +──> objects, inventory, changes for watchers, events
//! ```
//!
//! [`State::apply`] is total (no entry makes it panic), deterministic (the same entries in the same
//! order give the same state on every member, to the byte), bounded (see `proto::cluster::limits`)
//! and atomic (a refused entry changes nothing). It uses no clock and no randomness: ids and times
//! come with the entry. The state's time goes back only with `SetTimeBack`.
//!
//! It refuses commands that are based on outdated facts: a stale revision, a node that has filled
//! up since, an epoch that is over. It also checks the roles of the entry's identity, and the
//! quotas of projects.
//!
//! The invariants are listed in [`invariants`](crate::invariants).

mod access;
mod admission;
mod backup;
mod certificates;
mod check;
mod cluster;
mod cluster_time;
mod command;
mod configure;
mod cpu;
mod disk_copy;
mod drain_plan;
mod dry_run;
mod exposure;
mod feature_level;
mod fencing;
mod guest;
mod guest_control;
mod ha_pause;
mod hardware_change;
mod health;
mod image;
mod in_place;
mod index;
mod journal;
mod migration;
mod migration_resize;
mod nat_addresses;
mod node;
mod node_name;
mod notify;
mod objects;
mod offline_migration;
mod operations;
mod ownership;
mod parking;
mod pending_change;
mod pool_options;
mod rbd;
mod rebalance;
mod recovery;
mod refusal;
mod released_text;
mod replica_commands;
mod replica_queries;
mod replica_removal;
mod replication;
mod resize;
mod resource;
mod restore_list;
mod retention;
mod roll;
mod security_group;
mod single_baseline;
mod snapshot;
mod standby;
mod table;
#[cfg(test)]
pub(crate) mod tests;
mod tuning;
mod volume_content;
mod witness;
mod workers;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use godwit_proto::cluster::{
    AdmittedMachine, Applied, Command, CpuBaseline, DoneRequest, DrainPlan, Entry, Event,
    EventKind, FeatureLevel, FormerNode, Guest, GuestTemplate, Image, Lease, LeaseState, Meta,
    Migration, Network, Node, ObjectRef, ObservedState, Operation, OperationState, PlacementRule,
    Pool, Reign, Response, RestoreList, Settings, Volume, limits,
};
use godwit_proto::id::{
    BaselineId, GuestId, IdentityId, MigrationId, NetworkId, NodeId, OperationId, PoolId,
    RequestId, Revision, Timestamp, VolumeId,
};

use crate::scheduler::Inventory;
use index::Index;
use journal::Journal;
use table::{AnyTable, Table};

pub use access::{OidcClaims, denied};
pub use admission::TIME_TO_JOIN;
pub(crate) use admission::report_of;
pub use backup::{BackupHealth, ClonePlan, JobPlace, VolumeSource};
pub use disk_copy::CopiedDisks;
pub use dry_run::DryRun;
pub use guest::check_new_guest;
pub use image::check_image_name;
pub use journal::Watch;
pub use migration::truncate_error;
pub use node::check_identity;
pub(crate) use operations::resyncing;
pub use operations::{Activity, Cancellation, Conflict, Progress, VmAction};
pub(crate) use ownership::as_restarted;
pub(crate) use pending_change::controls_violation;
pub use pool_options::check_pool_size;
pub use rebalance::rebalance_migration_id;
pub use refusal::{JOIN_ANEW, Refusal};
pub use resource::check_volume_name;
pub use roll::upgrade_migration_id;
pub use snapshot::{Frozen, Restore, RestoreError};
pub use table::not_found;
pub(crate) use volume_content::may_be_created_blank;

/// The cluster's state.
#[derive(Clone, Debug)]
pub struct State {
    revision: Revision,
    now: Timestamp,
    reign: Option<Reign>,
    feature_level: FeatureLevel,
    settings: Settings,
    nodes: Table<Node>,
    guests: Table<Guest>,
    pools: Table<Pool>,
    volumes: Table<Volume>,
    images: Table<Image>,
    networks: Table<Network>,
    migrations: Table<Migration>,
    operations: Table<Operation>,
    /// The tables of all other kinds. A kind has a field only if many commands use its table.
    other_tables: Vec<Box<dyn AnyTable>>,
    leases: BTreeMap<NodeId, Lease>,
    former_nodes: BTreeMap<NodeId, FormerNode>,
    admitted: BTreeMap<NodeId, AdmittedMachine>,
    drain_plans: BTreeMap<NodeId, DrainPlan>,
    restore_lists: BTreeMap<NodeId, RestoreList>,
    backup_records: backup::Records,
    baselines: BTreeMap<BaselineId, CpuBaseline>,
    last_baseline: BaselineId,
    journal: Journal,
    index: Index,
}

/// The context in which an entry is applied.
#[derive(Clone, Copy, Debug)]
struct Context<'a> {
    /// The revision that the entry creates.
    revision: Revision,
    now: Timestamp,
    actor: &'a str,
    identity: Option<IdentityId>,
}

impl Context<'_> {
    /// The metadata of an object that begins now, at generation 0. It gets its revision when it is stored.
    fn meta(&self, name: String) -> Meta {
        Meta {
            name,
            created: self.now,
            ..Meta::default()
        }
    }
}

impl State {
    /// Creates the state of a cluster without members.
    #[must_use]
    pub fn new(name: &str) -> Self {
        let mut settings = Settings::default();
        settings.meta.name = name.into();
        Self {
            revision: Revision::new(0),
            now: Timestamp::from_millis(0),
            reign: None,
            feature_level: FeatureLevel::INITIAL,
            nodes: Table::new(),
            guests: Table::new(),
            pools: Table::new(),
            volumes: Table::new(),
            images: Table::new(),
            networks: Table::new(),
            migrations: Table::new(),
            operations: Table::new(),
            other_tables: resource::other_tables(),
            leases: BTreeMap::new(),
            former_nodes: BTreeMap::new(),
            admitted: BTreeMap::new(),
            drain_plans: BTreeMap::new(),
            restore_lists: BTreeMap::new(),
            backup_records: BTreeMap::new(),
            baselines: BTreeMap::new(),
            last_baseline: BaselineId::new(0),
            journal: Journal::new(Revision::new(0)),
            index: Index::empty(&settings, Revision::new(0)),
            settings,
        }
    }

    /// Applies a log entry, and returns the result or the refusal.
    pub fn apply(&mut self, entry: &Entry) -> Response {
        match self.try_apply(entry) {
            Ok(applied) => Response::Applied(applied),
            Err(refusal) => Response::Refused(refusal.to_coded_error()),
        }
    }

    /// Applies a log entry.
    ///
    /// # Errors
    /// The entry was refused, and has changed nothing.
    pub fn try_apply(&mut self, entry: &Entry) -> Result<Applied, Refusal> {
        let header = &entry.header;
        check::text("actor", &header.actor)?;
        let digest = match header.request {
            None => 0,
            Some(_) => digest(&entry.command)?,
        };
        if let Some(id) = header.request
            && let Some(applied) = self.journal.repeated(id, digest)?
        {
            return Ok(applied);
        }
        let context = Context {
            revision: self.revision.next(),
            now: self.time_of(entry),
            actor: &header.actor,
            identity: header.identity,
        };
        self.check_access(&context, &entry.command)?;
        let opened = self.opened_by(&entry.command);
        let object = self.apply_command(&context, &entry.command)?;
        self.record_opened(&context, &opened);
        self.resize_migrated_vms(&context);
        self.settle_standbys(&context);
        self.track_operations(&context);
        self.revision = context.revision;
        self.now = context.now;
        let applied = Applied {
            revision: self.revision,
            object,
        };
        if let Some(id) = header.request {
            self.journal.done(DoneRequest {
                id,
                digest,
                applied,
            });
        }
        Ok(applied)
    }

    /// The number of entries that have changed the state.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// The latest time of any applied entry.
    #[must_use]
    pub const fn now(&self) -> Timestamp {
        self.now
    }

    /// The revision at which the current leader's reign began, or 0 before the first one.
    #[must_use]
    pub fn reign(&self) -> Revision {
        self.reign.map_or(Revision::new(0), |reign| reign.since)
    }

    /// The leader that was elected last.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.reign.map(|reign| reign.node)
    }

    /// The settings of the cluster.
    #[must_use]
    pub const fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The scheduler's index.
    #[must_use]
    pub const fn inventory(&self) -> &Inventory {
        &self.index.inventory
    }

    /// A node.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.find(id)
    }

    /// The node with this name.
    #[must_use]
    pub fn node_named(&self, name: &str) -> Option<&Node> {
        self.nodes.by_name(name)
    }

    /// The nodes, by id.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Node> + Clone {
        self.nodes.iter()
    }

    /// A guest.
    #[must_use]
    pub fn guest(&self, id: GuestId) -> Option<&Guest> {
        self.guests.find(id)
    }

    /// The guest with this name.
    #[must_use]
    pub fn guest_named(&self, name: &str) -> Option<&Guest> {
        self.guests.by_name(name)
    }

    /// The guests, by id.
    pub fn guests(&self) -> impl ExactSizeIterator<Item = &Guest> + Clone {
        self.guests.iter()
    }

    /// A removed node, unless it was removed too long ago.
    #[must_use]
    pub fn former_node(&self, id: NodeId) -> Option<&FormerNode> {
        self.former_nodes.get(&id)
    }

    /// The removed nodes, by id. The oldest ones are forgotten.
    pub fn former_nodes(&self) -> impl ExactSizeIterator<Item = &FormerNode> {
        self.former_nodes.values()
    }

    /// The guests with an allocation on a node, including those that are migrating to it, by id.
    pub fn guests_on(&self, node: NodeId) -> impl Iterator<Item = &Guest> {
        let ids = self.index.residents.get(&node).into_iter().flatten();
        ids.filter_map(|id| self.guests.find(*id))
    }

    /// The revision at which a node's desired state (its guests, their migrations, its lease) last
    /// changed, or a later one.
    #[must_use]
    pub fn told_at(&self, node: NodeId) -> Revision {
        let told = self.index.told.get(&node).copied();
        told.unwrap_or(self.index.told_before)
    }

    /// A pool.
    #[must_use]
    pub fn pool(&self, id: PoolId) -> Option<&Pool> {
        self.pools.find(id)
    }

    /// The pool with this name.
    #[must_use]
    pub fn pool_named(&self, name: &str) -> Option<&Pool> {
        self.pools.by_name(name)
    }

    /// The pools, by id.
    pub fn pools(&self) -> impl ExactSizeIterator<Item = &Pool> {
        self.pools.iter()
    }

    /// A volume.
    #[must_use]
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        self.volumes.find(id)
    }

    /// The volumes, by id.
    pub fn volumes(&self) -> impl ExactSizeIterator<Item = &Volume> {
        self.volumes.iter()
    }

    /// The volumes of a template's disks, in their order.
    pub(crate) fn volumes_of(&self, template: &GuestTemplate) -> impl Iterator<Item = &Volume> {
        let disks = template.volumes.iter();
        disks.filter_map(|disk| self.volume(disk.volume))
    }

    /// A network.
    #[must_use]
    pub fn network(&self, id: NetworkId) -> Option<&Network> {
        self.networks.find(id)
    }

    /// The networks, by id.
    pub fn networks(&self) -> impl ExactSizeIterator<Item = &Network> {
        self.networks.iter()
    }

    /// The placement rules, by id.
    pub fn rules(&self) -> impl ExactSizeIterator<Item = &PlacementRule> {
        self.objects::<PlacementRule>()
    }

    /// The lease of a node.
    #[must_use]
    pub fn lease(&self, node: NodeId) -> Option<&Lease> {
        self.leases.get(&node)
    }

    /// The leases, by node.
    pub fn leases(&self) -> impl ExactSizeIterator<Item = &Lease> {
        self.leases.values()
    }

    /// A migration.
    #[must_use]
    pub fn migration(&self, id: MigrationId) -> Option<&Migration> {
        self.migrations.find(id)
    }

    /// The migrations, by id: those in progress, and the most recent finished ones.
    pub fn migrations(&self) -> impl ExactSizeIterator<Item = &Migration> {
        self.migrations.iter()
    }

    /// An operation.
    #[must_use]
    pub fn operation(&self, id: OperationId) -> Option<&Operation> {
        self.operations.find(id)
    }

    /// The operations, by id: those in progress, and the most recent finished ones.
    pub fn operations(&self) -> impl ExactSizeIterator<Item = &Operation> {
        self.operations.iter()
    }

    /// A set of CPU features that guests were promised.
    #[must_use]
    pub fn baseline(&self, id: BaselineId) -> Option<&CpuBaseline> {
        self.baselines.get(&id)
    }

    /// The sets of CPU features that guests were promised, by id.
    pub fn baselines(&self) -> impl ExactSizeIterator<Item = &CpuBaseline> {
        self.baselines.values()
    }

    /// The events, oldest first. Very old ones are forgotten.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = &Event> + ExactSizeIterator {
        self.journal.events()
    }

    /// The event of a guest's last start or failover, unless it is forgotten.
    #[must_use]
    pub fn last_start(&self, guest: GuestId) -> Option<&Event> {
        self.journal.last_start(guest)
    }

    /// About `max` changes after revision `since`, and the revision for the next request.
    #[must_use]
    pub fn changes_since(&self, since: Revision, max: usize) -> Watch {
        self.journal.since(since, self.revision, max)
    }

    /// The completed requests whose keys are in a range, by key. Very old ones are forgotten.
    pub fn requests_done(
        &self,
        keys: RangeInclusive<RequestId>,
    ) -> impl Iterator<Item = &DoneRequest> {
        self.journal.requests_done(keys)
    }

    /// The number of changes and of requests that are remembered, to measure memory use.
    #[must_use]
    pub fn remembered(&self) -> (usize, usize) {
        (
            self.journal.all_changes().len(),
            self.journal.requests().len(),
        )
    }

    /// The index as it was maintained, and as rebuilt from the objects: for
    /// [`invariants`](crate::invariants).
    pub(crate) fn describe_index(&self) -> (Vec<String>, Vec<String>) {
        (self.index.describe(), Index::build(self).describe())
    }

    /// Migrations away from a node whose guests may still need memory from it.
    pub fn served_by(&self, node: NodeId) -> impl Iterator<Item = &Migration> {
        let first = MigrationId::from_bytes([0; 16]);
        let last = MigrationId::from_bytes([0xff; 16]);
        let serving = self.index.serving.range((node, first)..=(node, last));
        serving.filter_map(|(_, id)| self.migrations.find(*id))
    }

    /// The migration whose source may still hold memory of a guest.
    #[must_use]
    pub fn follows(&self, guest: GuestId) -> Option<&Migration> {
        let mut serving = self.index.serving.iter();
        serving.find_map(|(_, id)| {
            self.migrations
                .find(*id)
                .filter(|found| found.guest == guest)
        })
    }

    /// Whether a node holds its lease.
    #[must_use]
    pub fn holds_lease(&self, node: NodeId) -> bool {
        let lease = self.leases.get(&node);
        lease.is_some_and(|lease| lease.state == LeaseState::Held)
    }

    fn in_use(&self, object: ObjectRef, user: String) -> Refusal {
        let object = self.called(object);
        Refusal::InUse { object, user }
    }

    fn changed(&mut self, context: &Context<'_>, object: ObjectRef) {
        // Operations know an object by its own ID, and watchers by its public one. Equal changes are merged.
        for object in [object, self.public_reference(object)] {
            self.journal.changed(context.revision, object, false);
        }
    }

    fn deleted(&mut self, context: &Context<'_>, object: ObjectRef) {
        self.journal.changed(context.revision, object, true);
    }

    fn happened(
        &mut self,
        context: &Context<'_>,
        object: ObjectRef,
        kind: EventKind,
        message: String,
    ) {
        self.journal.happened(Event {
            revision: context.revision,
            at: context.now,
            object: self.public_reference(object),
            kind,
            actor: context.actor.into(),
            message,
        });
    }

    /// Adds the event of an ordinary change. Returns `object`, which is the result of most commands.
    fn updated(&mut self, context: &Context<'_>, object: ObjectRef, message: String) -> ObjectRef {
        self.happened(context, object, EventKind::Updated, message);
        object
    }

    fn put_node(&mut self, context: &Context<'_>, mut node: Node) {
        node.meta.revision = context.revision;
        let residents = self.index.residents.get(&node.id).into_iter().flatten();
        let guests = residents.filter_map(|id| self.guests.find(*id));
        self.index.inventory.set_node(&node, guests);
        self.changed(context, ObjectRef::Node(node.id));
        self.nodes.put(node);
    }

    fn put_guest(&mut self, context: &Context<'_>, mut guest: Guest) {
        guest.meta.revision = context.revision;
        backup::track_runs(&mut guest);
        self.settle_takeover(context, &mut guest);
        self.replicate_added_disks(context, &guest);
        let id = guest.id;
        self.tell_standby(context, id);
        let before: Vec<NodeId> = self.leave_hosts(id);
        self.unlist_arrived(&guest, &before);
        self.index.add_guest(&guest);
        let hosts = before.iter().copied().chain(guest.ownership.hosts());
        hosts.for_each(|node| self.index.tell(node, context.revision));
        self.changed(context, ObjectRef::Guest(id));
        self.guests.put(guest);
        self.tell_standby(context, id);
        self.update_replicas(context, id);
        self.end_drains(context, &before);
    }

    fn remove_guest(&mut self, context: &Context<'_>, id: GuestId) {
        let before = self.leave_hosts(id);
        for node in &before {
            self.index.tell(*node, context.revision);
        }
        self.guests.remove(id);
        self.unlist_deleted(id);
        self.deleted(context, ObjectRef::Guest(id));
        self.end_drains(context, &before);
    }

    /// Removes a guest from the index. Returns the nodes that it was on.
    fn leave_hosts(&mut self, id: GuestId) -> Vec<NodeId> {
        let Some(guest) = self.guests.find(id) else {
            return Vec::new();
        };
        self.index.remove_guest(guest);
        guest.ownership.hosts().collect()
    }

    /// Ends the drains of those nodes that are empty now.
    fn end_drains(&mut self, context: &Context<'_>, nodes: &[NodeId]) {
        for node in nodes {
            if !self.index.residents.contains_key(node)
                && self.served_by(*node).next().is_none()
                && !self.drain_awaits_volumes(*node)
            {
                self.end_drain_of_empty(context, *node);
            }
        }
    }

    fn put_migration(&mut self, context: &Context<'_>, mut migration: Migration) {
        let id = migration.id;
        if let Some(before) = self.migrations.find(id) {
            self.index.remove_migration(before);
        }
        migration.meta.revision = context.revision;
        for node in [migration.source, migration.target] {
            self.index.tell(node, context.revision);
        }
        self.index.add_migration(&migration);
        self.changed(context, ObjectRef::Migration(id));
        self.record_rebalance_outcome(context, &migration);
        self.list_migration(&migration);
        self.migrations.put(migration);
        let finished = &self.index.finished_migrations;
        if finished.len() > limits::MAX_FINISHED_MIGRATIONS
            && let Some((_, oldest)) = finished.first().copied()
            && let Some(oldest) = self.migrations.remove(oldest)
        {
            self.index.remove_migration(&oldest);
            self.deleted(context, ObjectRef::Migration(oldest.id));
            self.end_drains(context, &[oldest.source]);
        }
    }

    fn put_operation(&mut self, context: &Context<'_>, mut operation: Operation) {
        operation.meta.revision = context.revision;
        let id = operation.id;
        if operation.state.is_finished() {
            let finished = &mut self.index.finished_operations;
            finished.insert((context.revision, id));
            if finished.len() > limits::MAX_FINISHED_OPERATIONS
                && let Some((_, oldest)) = finished.pop_first()
            {
                self.operations.remove(oldest);
                self.deleted(context, ObjectRef::Operation(oldest));
            }
        }
        self.changed(context, ObjectRef::Operation(id));
        self.operations.put(operation);
    }

    /// The number of operations that have not ended.
    fn running_operations(&self) -> usize {
        let running = |operation: &&Operation| {
            matches!(
                operation.state,
                OperationState::Running | OperationState::Paused
            )
        };
        self.operations.iter().filter(running).count()
    }
}

/// A digest that distinguishes commands.
fn digest(command: &Command) -> Result<u64, Refusal> {
    let bytes = command.encode();
    let bytes = bytes.map_err(|error| Refusal::invalid("command", error.to_string()))?;
    Ok(xxhash_rust::xxh3::xxh3_64(&bytes))
}

/// Whether a VM is reported as running or paused.
pub(crate) const fn is_active(observed: &ObservedState) -> bool {
    matches!(observed, ObservedState::Running | ObservedState::Paused)
}

/// The milliseconds from `earlier` to `later`; 0 if `later` is not later.
pub(crate) const fn millis_between(earlier: Timestamp, later: Timestamp) -> u64 {
    later.as_millis().saturating_sub(earlier.as_millis())
}
