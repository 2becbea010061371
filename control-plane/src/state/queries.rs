//! Reads the objects, the index and the journal.

use std::ops::RangeInclusive;

use godwit_proto::cluster::{
    CpuBaseline, DoneRequest, Event, FormerNode, Guest, GuestTemplate, Lease, LeaseState,
    Migration, Network, Node, ObjectRef, Operation, OperationState, PlacementRule, Pool, Settings,
    Volume,
};
use godwit_proto::id::{
    BaselineId, GuestId, MigrationId, NetworkId, NodeId, OperationId, PoolId, RequestId, Revision,
    Timestamp, VolumeId,
};

use super::index::Index;
use super::{Refusal, State, Watch};
use crate::scheduler::Inventory;

impl State {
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

    /// The number of operations that have not ended.
    pub(super) fn running_operations(&self) -> usize {
        let running = |operation: &&Operation| {
            matches!(
                operation.state,
                OperationState::Running | OperationState::Paused
            )
        };
        self.operations.iter().filter(running).count()
    }

    pub(super) fn in_use(&self, object: ObjectRef, user: String) -> Refusal {
        let object = self.called(object);
        Refusal::InUse { object, user }
    }
}
