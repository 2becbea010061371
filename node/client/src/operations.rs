//! The API operations. An object is addressed by its name or ID.

use std::time::Duration;

use godwit_proto::api::{
    CephAccess, ClusterStatus, Configure, ConfigurePool, Cordon, CreateGuest, CreateRequest,
    DiscardReplica, DrainPlan, DrainPreparation, Event, Explanation, Guest, HaStatus, History,
    MigrateAndResize, MigrateGuest, Migration, MoveVolume, Node, Notification, Operation,
    OperationRecord, Page, PauseHa, Pool, PrepareDrain, Problems, Rebalance, RebalancePlan,
    Receiver, RecoverVolume, ReplaceLabels, ReportRoll, ResizeVolume, Resource, Restore, ResumeHa,
    Roll, SetNic, SetPolicy, SetReplicas, SetSize, Settings, StartDrain, StartGuest, StartRestore,
    StartRoll, Strategy, Tuning, Usage, Volume, WatchLine, Written,
};
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::call::{Format, escape};
use crate::{Call, Client, PATH_PREFIX, Watch};

/// How to stop a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// Press the power button, and force the VM off after this time or, by default, after its own grace period.
    Graceful(Option<Duration>),
    /// Force the VM off immediately.
    Force,
}

/// Selects events.
#[derive(Clone, Copy, Debug, Default)]
pub struct EventFilter<'a> {
    /// Only events for this object, given by ID or in the form `guest/web`.
    pub object: Option<&'a str>,
    /// The events after this revision, instead of the latest ones.
    pub from: Option<u64>,
    /// The maximum number of events, 1 to 1000. The default is 100.
    pub limit: Option<usize>,
}

/// A migration and its progress.
#[derive(Clone, Debug, Deserialize)]
pub struct MigrationProgress {
    /// The migration.
    pub migration: Migration,
    /// The latest sample from the source, if any: `Progress` in the OpenAPI document.
    pub progress: Option<Value>,
}

/// Whether a node can serve requests.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Readiness {
    /// Whether the node can serve reads and writes.
    pub ready: bool,
    /// Whether the node knows of a leader.
    pub leader: bool,
    /// Whether a majority of the voters is reachable, as seen by the node.
    pub quorum: bool,
}

/// Every kind of resource.
impl Client {
    /// Lists all objects of a kind, reading as many pages as needed.
    pub fn list<T: Resource>(&self) -> Call<Page<T>> {
        let call = self.call(Method::GET, &[T::COLLECTION]);
        call.format(Format::Pages)
    }

    /// Shows an object. The name or ID of a VM also selects that VM's latest [`Migration`].
    pub fn show<T: Resource>(&self, name: &str) -> Call<T> {
        self.call(Method::GET, &[T::COLLECTION, name])
    }

    /// Creates an object. For a VM, accepts [`Call::force`].
    pub fn create<R: CreateRequest>(&self, request: &R) -> Call<Written<R::Resource>> {
        let collection = <R::Resource as Resource>::COLLECTION;
        self.call(Method::POST, &[collection]).json(request)
    }

    /// Deletes an object, or removes a node from the cluster. For a node, accepts [`Call::force`].
    pub fn delete<T: Resource>(&self, name: &str) -> Call<Written<T>> {
        self.call(Method::DELETE, &[T::COLLECTION, name])
    }

    pub(crate) fn call<T>(&self, method: Method, segments: &[&str]) -> Call<T> {
        let segments: Vec<_> = segments.iter().copied().map(escape).collect();
        Call::new(self, method, format!("{PATH_PREFIX}{}", segments.join("/")))
    }

    pub(crate) fn action<R: Resource, T>(
        &self,
        method: Method,
        name: &str,
        action: &str,
    ) -> Call<T> {
        self.call(method, &[R::COLLECTION, name, action])
    }

    /// Posts `body` to an action of an `R`.
    pub(crate) fn post<R: Resource, T>(
        &self,
        name: &str,
        action: &str,
        body: &impl Serialize,
    ) -> Call<T> {
        self.action::<R, T>(Method::POST, name, action).json(body)
    }

    /// Replaces a part of an `R` with `body`.
    pub(crate) fn put<R: Resource, T>(
        &self,
        name: &str,
        part: &str,
        body: &impl Serialize,
    ) -> Call<T> {
        self.action::<R, T>(Method::PUT, name, part).json(body)
    }
}

impl<T: Resource> Call<Page<T>> {
    /// Lists only objects with these labels: `KEY=VALUE[,KEY=VALUE...]`.
    pub fn with_labels(self, selector: Option<&str>) -> Self {
        self.param("label", selector)
    }
}

impl Call<Page<Guest>> {
    /// Lists only the VMs on this node.
    pub fn on_node(self, node: Option<&str>) -> Self {
        self.param("node", node)
    }
}

impl Call<Written<Volume>> {
    /// When deleting a volume, leaves its image file in the pool.
    pub fn keep_image(self, keep: bool) -> Self {
        self.flag("keep_image", keep)
    }
}

/// VMs.
impl Client {
    /// Starts a VM. Accepts [`Call::force`].
    pub fn start_guest(&self, guest: &str, request: &StartGuest) -> Call<Written<Guest>> {
        self.post::<Guest, _>(guest, "start", request)
    }

    /// Requests that a VM stop. Its `state` shows when it has.
    pub fn stop_guest(&self, guest: &str, mode: StopMode) -> Call<Written<Guest>> {
        let call = self.action::<Guest, _>(Method::POST, guest, "stop");
        match mode {
            StopMode::Graceful(grace) => call.param("grace", grace.map(|grace| grace.as_secs())),
            StopMode::Force => call.force(true),
        }
    }

    /// Changes a VM's labels and failover policy.
    pub fn set_guest_policy(&self, guest: &str, request: &SetPolicy) -> Call<Written<Guest>> {
        self.put::<Guest, _>(guest, "policy", request)
    }

    /// Changes a VM's vCPU count, memory size or queues. Accepts [`Call::force`].
    pub fn set_guest_size(&self, guest: &str, request: &SetSize) -> Call<Written<Guest>> {
        self.put::<Guest, _>(guest, "size", request)
    }

    /// Changes the filters of a VM's NIC.
    pub fn set_guest_nic(&self, guest: &str, request: &SetNic) -> Call<Written<Guest>> {
        self.put::<Guest, _>(guest, "nic", request)
    }

    /// Ejects all CD-ROMs from a VM.
    pub fn eject_guest(&self, guest: &str) -> Call<Written<Guest>> {
        self.action::<Guest, _>(Method::POST, guest, "eject")
    }

    /// Explains where a VM would be started or, if it is running, migrated.
    pub fn explain_guest(&self, guest: &str) -> Call<Explanation> {
        self.action::<Guest, _>(Method::GET, guest, "explain")
    }

    /// Explains where a new VM would be placed, without creating it.
    pub fn explain_new_guest(&self, request: &CreateGuest) -> Call<Explanation> {
        self.call(Method::POST, &[Guest::COLLECTION, "explain"])
            .json(request)
    }
}

/// The replicas of local volumes. A volume's `replication` shows the progress of each change.
impl Client {
    /// Sets the number of replicas.
    pub fn set_volume_replicas(&self, volume: &str, replicas: u8) -> Call<Written<Volume>> {
        self.put::<Volume, _>(volume, "replicas", &SetReplicas { replicas })
    }

    /// Starts moving a volume to another local pool.
    pub fn move_volume(&self, volume: &str, pool: &str) -> Call<Written<Volume>> {
        self.post::<Volume, _>(volume, "move", &MoveVolume { pool: pool.into() })
    }

    /// Starts comparing the in-sync replicas, and repairing them from the primary.
    pub fn scrub_volume(&self, volume: &str) -> Call<Written<Volume>> {
        self.action::<Volume, _>(Method::POST, volume, "scrub")
    }

    /// Measures a local volume, and the share of its data that has digests.
    pub fn volume_usage(&self, volume: &str) -> Call<godwit_proto::api::DataUsageList> {
        self.action::<Volume, _>(Method::GET, volume, "usage")
    }

    /// Divides the space of a local pool on each node.
    pub fn pool_usage(&self, pool: &str) -> Call<godwit_proto::api::PoolUsageList> {
        self.action::<godwit_proto::api::Pool, _>(Method::GET, pool, "usage")
    }

    /// Stops reporting the damage that scrubs have found.
    pub fn clear_volume_damage(&self, volume: &str) -> Call<Written<Volume>> {
        self.action::<Volume, _>(Method::POST, volume, "clear-damage")
    }

    /// Deletes the replica on a node.
    pub fn discard_replica(&self, volume: &str, node: &str) -> Call<Written<Volume>> {
        self.post::<Volume, _>(
            volume,
            "discard-replica",
            &DiscardReplica { node: node.into() },
        )
    }

    /// Makes a stale replica the current one. Newer writes are lost.
    pub fn recover_volume(&self, volume: &str, request: &RecoverVolume) -> Call<Written<Volume>> {
        self.post::<Volume, _>(volume, "recover", request)
    }
}

/// Migrations. Forecasts, progress samples and reports are JSON; the OpenAPI document describes them.
impl Client {
    /// Starts a live migration. Its `phase` shows when it has finished.
    pub fn migrate_guest(&self, guest: &str, request: &MigrateGuest) -> Call<Written<Migration>> {
        self.post::<Guest, _>(guest, "migrate", request)
    }

    /// Starts a live migration, after which the cluster resizes the VM.
    pub fn migrate_and_resize(
        &self,
        guest: &str,
        request: &MigrateAndResize,
    ) -> Call<Written<Migration>> {
        self.post::<Guest, _>(guest, "migrate", request)
    }

    /// Forecasts a migration to `target`, or to the node that the scheduler chooses.
    pub fn forecast_migration(&self, guest: &str, target: Option<&str>) -> Call<Value> {
        self.action::<Guest, _>(Method::GET, guest, "forecast")
            .param("target", target)
    }

    /// Shows a migration and its progress.
    pub fn migration_progress(&self, migration: &str) -> Call<MigrationProgress> {
        self.action::<Migration, _>(Method::GET, migration, "progress")
    }

    /// Streams the progress samples of a migration, from its start until it finishes.
    pub fn watch_migration(&self, migration: &str) -> Watch<Value> {
        Watch::new(self.migration_progress(migration).parse_as(), false)
    }

    /// Shows the final report of a migration.
    pub fn migration_report(&self, migration: &str) -> Call<Value> {
        self.action::<Migration, _>(Method::GET, migration, "receipt")
    }

    /// Cancels a migration, or fails if it is too late. With an older daemon, only its `phase` shows that.
    pub fn cancel_migration(&self, migration: &str) -> Call<Option<Migration>> {
        self.action::<Migration, _>(Method::POST, migration, "cancel")
    }
}

/// Operations of all kinds, which [`Client::list`] and [`Client::show`] return as [`OperationRecord`].
impl Client {
    /// Cancels an operation.
    pub fn cancel_operation_record(&self, operation: &str) -> Call<Written<OperationRecord>> {
        self.action::<OperationRecord, _>(Method::POST, operation, "cancel")
    }
}

/// Nodes and their drains.
impl Client {
    /// Stops placing VMs on a node. Accepts [`Call::force`].
    pub fn cordon_node(&self, node: &str, request: &Cordon) -> Call<Written<Node>> {
        self.post::<Node, _>(node, "cordon", request)
    }

    /// Cordons a node whose host is shutting down. A node that does not support feature level 4 rejects the request as invalid.
    pub fn cordon_for_shutdown(&self, node: &str) -> Call<Written<Node>> {
        self.cordon_node(node, &Cordon::default())
            .flag("host_shutdown", true)
    }

    /// Resumes placing VMs on a node, and stops its drain.
    pub fn uncordon_node(&self, node: &str) -> Call<Written<Node>> {
        self.action::<Node, _>(Method::POST, node, "uncordon")
    }

    /// Grows a file-backed pool, or changes the options of a local pool.
    pub fn configure_pool(&self, pool: &str, request: &ConfigurePool) -> Call<Written<Pool>> {
        self.put::<Pool, _>(pool, "options", request)
    }

    /// Replaces the Ceph configuration and key of an RBD pool.
    pub fn set_ceph_access(&self, pool: &str, request: &CephAccess) -> Call<Written<Pool>> {
        self.put::<Pool, _>(pool, "ceph", request)
    }

    /// Grows a volume in an RBD pool.
    pub fn resize_volume(&self, volume: &str, request: &ResizeVolume) -> Call<Written<Volume>> {
        self.put::<Volume, _>(volume, "size", request)
    }

    /// Replaces all labels of a node.
    pub fn replace_node_labels(&self, node: &str, request: &ReplaceLabels) -> Call<Written<Node>> {
        self.put::<Node, _>(node, "labels", request)
    }

    /// Shows the plan for draining a node.
    pub fn plan_drain(&self, node: &str) -> Call<DrainPlan> {
        self.action::<Node, _>(Method::GET, node, "drain")
    }

    /// Starts migrating all VMs off a node. Accepts [`Call::force`].
    pub fn drain_node(&self, node: &str, request: &StartDrain) -> Call<Written<Operation>> {
        self.post::<Node, _>(node, "drain", request)
    }

    /// Copies a node's VMs ahead of its drain. Requires feature level 5.
    pub fn prepare_drain(
        &self,
        node: &str,
        request: &PrepareDrain,
    ) -> Call<Written<DrainPreparation>> {
        self.post::<Node, _>(node, "drain-preparation", request)
    }

    /// Shows how much of a node's drain is prepared.
    pub fn drain_preparation(&self, node: &str) -> Call<DrainPreparation> {
        self.action::<Node, _>(Method::GET, node, "drain-preparation")
    }

    /// Uncordons a node, and migrates back the VMs that its drains moved.
    pub fn restore_node(&self, node: &str, request: &StartRestore) -> Call<Written<Restore>> {
        self.post::<Node, _>(node, "restore", request)
    }

    /// Shows the status of the VMs that migrate back to a node.
    pub fn restore_status(&self, node: &str) -> Call<Restore> {
        self.action::<Node, _>(Method::GET, node, "restore")
    }

    /// Pauses an operation. Migrations in progress continue.
    pub fn pause_operation(&self, operation: &str) -> Call<Written<Operation>> {
        self.action::<Operation, _>(Method::POST, operation, "pause")
    }

    /// Resumes a paused operation.
    pub fn resume_operation(&self, operation: &str) -> Call<Written<Operation>> {
        self.action::<Operation, _>(Method::POST, operation, "resume")
    }

    /// Aborts an operation. Migrations in progress continue.
    pub fn abort_operation(&self, operation: &str) -> Call<Written<Operation>> {
        self.action::<Operation, _>(Method::POST, operation, "abort")
    }
}

/// The cluster, and the responding node.
impl Client {
    /// Shows the cluster status as the responding node sees it. This needs no quorum.
    pub fn cluster_status(&self) -> Call<ClusterStatus> {
        self.call(Method::GET, &["cluster"])
    }

    /// Lists the current problems. This needs no quorum.
    pub fn problems(&self) -> Call<Problems> {
        self.call(Method::GET, &["problems"])
    }

    /// Sends a test message from the responding node.
    pub fn test_receiver(&self, receiver: &str) -> Call<Notification> {
        self.action::<Receiver, _>(Method::POST, receiver, "test")
    }

    /// Makes the responding node start to leave the cluster.
    pub fn leave_cluster(&self) -> Call<ClusterStatus> {
        self.call(Method::POST, &["cluster", "leave"])
    }

    /// Shows the cluster settings.
    pub fn settings(&self) -> Call<Settings> {
        self.call(Method::GET, &["cluster", "settings"])
    }

    /// Changes the cluster settings.
    pub fn change_settings(&self, request: &Configure) -> Call<Written<Settings>> {
        self.call(Method::PATCH, &["cluster", "settings"])
            .json(request)
    }

    /// Shows whether HA is paused.
    pub fn ha_status(&self) -> Call<HaStatus> {
        self.call(Method::GET, &["cluster", "ha"])
    }

    /// Pauses HA. The pause is in effect once [`Client::ha_status`] shows it as active.
    pub fn pause_ha(&self, request: &PauseHa) -> Call<Written<HaStatus>> {
        self.call(Method::POST, &["cluster", "ha", "pause"])
            .json(request)
    }

    /// Ends the HA pause early.
    pub fn resume_ha(&self, request: &ResumeHa) -> Call<Written<HaStatus>> {
        self.call(Method::POST, &["cluster", "ha", "resume"])
            .json(request)
    }

    /// Has a node check and describe its host, which takes some seconds.
    pub fn host_report(&self, node: &str) -> Call<godwit_proto::api::HostReport> {
        self.action::<Node, _>(Method::GET, node, "report")
    }

    /// Sets the CPU baselines from the current CPUs of all members.
    pub fn raise_baseline(&self) -> Call<Written<Settings>> {
        self.call(Method::POST, &["cluster", "raise-baseline"])
    }

    /// Lists events.
    pub fn events(&self, filter: EventFilter<'_>) -> Call<Page<Event>> {
        self.call(Method::GET, &["events"])
            .param("object", filter.object)
            .param("from", filter.from)
            .param("limit", filter.limit)
    }

    /// Streams the events after revision `from`, or new events. With `changes`, also reports which objects change.
    pub fn watch_events(&self, from: Option<u64>, changes: bool) -> Watch<WatchLine> {
        let call = self.call(Method::GET, &["events"]).param("from", from);
        Watch::new(call.flag("changes", changes), true)
    }

    /// Shows the resource usage of all nodes and VMs.
    pub fn usage(&self) -> Call<Usage> {
        self.call(Method::GET, &["usage"])
    }

    /// Streams the resource usage of all nodes and VMs.
    pub fn watch_usage(&self) -> Watch<Usage> {
        Watch::new(self.usage().parse_as(), true)
    }

    /// Shows the OpenAPI document.
    pub fn openapi(&self) -> Call<Value> {
        self.call(Method::GET, &["openapi.json"])
    }

    /// Succeeds if the daemon responds.
    pub fn liveness(&self) -> Call<Value> {
        Call::new(self, Method::GET, "/healthz".into())
    }

    /// Shows whether the node can read and write.
    pub fn readiness(&self) -> Call<Readiness> {
        Call::new(self, Method::GET, "/readyz".into()).format(Format::Readiness)
    }

    /// Shows the node's metrics, as OpenMetrics text.
    pub fn metrics(&self) -> Call<String> {
        Call::new(self, Method::GET, "/metrics".into()).format(Format::Text)
    }
}

/// Rebalancing, limits and upgrades.
impl Client {
    /// Shows the migrations that would improve the placement of VMs. With [`Call::force`], cooldowns are ignored.
    pub fn plan_rebalance(&self, strategy: Option<Strategy>) -> Call<RebalancePlan> {
        let name = strategy.map(|strategy| match strategy {
            Strategy::Pack => "pack",
            Strategy::Spread => "spread",
            Strategy::Balanced => "balanced",
        });
        self.call(Method::GET, &["cluster", "rebalance"])
            .param("strategy", name)
    }

    /// Shows the migrations after which a stopped VM can start, on `node` or on any node.
    pub fn plan_room(&self, guest: &str, node: Option<&str>) -> Call<RebalancePlan> {
        self.plan_rebalance(None)
            .param("make_room_for", Some(guest))
            .param("node", node)
    }

    /// Continues a roll with a new driver.
    pub fn resume_roll(&self, roll: &str, request: &StartRoll) -> Call<Written<Roll>> {
        self.post::<Roll, _>(roll, "resume", request)
    }

    /// Requests a step of a roll, or reports its result.
    pub fn report_roll(&self, roll: &str, request: &ReportRoll) -> Call<Written<Roll>> {
        self.post::<Roll, _>(roll, "report", request)
    }

    /// Aborts a roll or an upgrade.
    pub fn abort_roll(&self, roll: &str) -> Call<Written<Roll>> {
        self.action::<Roll, _>(Method::POST, roll, "abort")
    }

    /// Pauses a rebalance.
    pub fn pause_rebalance(&self, rebalance: &str) -> Call<Written<Rebalance>> {
        self.action::<Rebalance, _>(Method::POST, rebalance, "pause")
    }

    /// Resumes a paused rebalance.
    pub fn resume_rebalance(&self, rebalance: &str) -> Call<Written<Rebalance>> {
        self.action::<Rebalance, _>(Method::POST, rebalance, "resume")
    }

    /// Aborts a rebalance.
    pub fn abort_rebalance(&self, rebalance: &str) -> Call<Written<Rebalance>> {
        self.action::<Rebalance, _>(Method::POST, rebalance, "abort")
    }

    /// Changes a VM's limits, start priority or pinning.
    pub fn set_guest_tuning(&self, guest: &str, request: &Tuning) -> Call<Written<Guest>> {
        self.put::<Guest, _>(guest, "tuning", request)
    }

    /// Shows the last hour of the load of a [`Node`] or a [`Guest`].
    pub fn history<T: Resource>(&self, name: &str) -> Call<History> {
        self.action::<T, _>(Method::GET, name, "history")
    }

    /// Restarts a node's daemon with the installed binary.
    pub fn restart_node(&self, node: &str) -> Call<Node> {
        self.action::<Node, _>(Method::POST, node, "restart")
    }

    /// Moves a running VM to a new process on its node, which runs the installed binary.
    pub fn upgrade_guest(&self, guest: &str) -> Call<Written<Migration>> {
        self.action::<Guest, _>(Method::POST, guest, "upgrade")
    }
}
