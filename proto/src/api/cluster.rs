//! The cluster as a whole.

use serde::{Deserialize, Serialize};

use super::{Named, Time};
use crate::cluster;

/// What [`ClusterStatus::offers`] of this build has: names of parts of the API that released builds lack.
pub const OFFERS: &[&str] = &[
    // `GET /v1/usage`.
    "usage",
    // `GET /v1/migrations/{migration}/progress?watch=true`.
    "progress",
    // `GET /v1/nodes/{node}/drain`, and `restore` beside it.
    "drain-plan",
    // `POST /v1/operations/{operation}/pause`, `resume` and `abort`.
    "pause",
];

/// `GET /v1/cluster`: the cluster status as seen by the responding node. The request never waits for other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterStatus {
    /// The cluster name.
    pub name: String,
    /// The responding node.
    pub node: Named,
    /// The Godwit version of the responding node.
    pub version: String,
    /// The cluster's committed feature level, which every member supports. Absent if the responding node is below level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<u16>,
    /// The highest feature level that the responding node supports. Absent below level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub supported_feature_level: Option<u16>,
    /// The names of the API features that this node supports and some versions lack. For example, `usage` is `/v1/usage`,
    /// and `progress` is the migration progress watch.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offers: Vec<String>,
    /// The data directory of the responding node. Relative pool paths are resolved against it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_dir: Option<String>,
    /// The leader, as seen by this node.
    pub leader: Option<Named>,
    /// The latest election term known to this node.
    pub term: u64,
    /// The voting nodes.
    pub voters: Vec<Voter>,
    /// Whether the set of voters is changing, as seen by this node. Until the change completes, decisions require a
    /// majority of both the old and the new set.
    #[serde(default)]
    pub voters_changing: bool,
    /// The voters and learners whose round trip from the responding node exceeds 50 ms, which slows leader elections down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow_links: Vec<SlowLink>,
    /// Nodes that replicate the log but do not vote.
    pub learners: Vec<Named>,
    /// The revision of the cluster state on this node.
    pub revision: u64,
    /// Whether a majority of the voters is reachable, as seen by this node.
    pub quorum: bool,
    /// The number of nodes by state.
    pub nodes: Counts,
    /// Present if this node has no quorum, or a node that holds a lease is not responding. `nodes`, `guests` and `volumes`
    /// then count the last known states.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed: Option<super::Unconfirmed>,
    /// Hosts that were admitted but have not joined yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub admitted: Vec<Admitted>,
    /// Nodes that run VMs in the emulator because KVM is unavailable or not permitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without_kvm: Vec<Named>,
    /// Nodes that can vote but run no VMs. They are included in `nodes`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub witnesses: Vec<Named>,
    /// The number of VMs by state.
    pub guests: Counts,
    /// The number of local volumes by the state of their replicas.
    #[serde(default, skip_serializing_if = "Counts::is_empty")]
    pub volumes: Counts,
    /// The progress of the resync that is furthest behind, if any is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_percent: Option<u8>,
    /// The VMs with failover enabled that would not survive the loss of their node now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unprotected: Vec<Named>,
    /// The volumes whose replicas differ without a majority. A user must discard the damaged replica.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflicting_volumes: Vec<Named>,
    /// The volumes with damage that no replica could repair, until a user clears it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_volumes: Vec<Named>,
    /// The number of migrations in progress.
    pub migrations: u64,
    /// Failover capacity (N+1): whether the remaining nodes could host every VM if one node failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub survival: Option<super::Survival>,
    /// Whether the cluster rejects changes that would leave too little failover capacity (N+1).
    #[serde(default)]
    pub keep_room_for_node_loss: bool,
    /// The membership status of the responding node, as seen by that node.
    pub standing: Standing,
    /// The reason the responding node cannot leave yet, or is not a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_up: Option<String>,
    /// The error that keeps the responding node from taking part in cluster decisions: its store cannot be written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
    /// The current problems, as in `GET /v1/problems`. Absent from older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problems: Option<Vec<super::Problem>>,
    /// The HA pause, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ha_pause: Option<super::HaPause>,
}

/// A slow link from the responding node to another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SlowLink {
    /// The other node.
    pub node: Named,
    /// The round-trip time, in milliseconds.
    pub round_trip_ms: u64,
}

impl SlowLink {
    /// The nodes with their round trips, for people.
    #[must_use]
    pub fn list(links: &[Self]) -> String {
        let text = |link: &Self| format!("{} ({} ms)", link.node.name, link.round_trip_ms);
        Vec::from_iter(links.iter().map(text)).join(", ")
    }
}

/// A voting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Voter {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The node's name, or its ID if the node was removed.
    pub name: String,
    /// Whether the voter is reachable. The leader knows this for all voters; other nodes know it only for themselves and
    /// the leader. Absent if the responding node does not know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reachable: Option<bool>,
}

/// A host that was admitted but has not joined yet. Like a node, it can be removed by its ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Admitted {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name that the host provided, if known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// When the host was admitted.
    pub since: Time,
}

/// The membership status of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Standing {
    /// The node has not received confirmation of its membership.
    Invited,
    /// The node is a member.
    Member,
    /// The node is a member and is about to leave.
    Leaving,
    /// The node has left at its own request.
    Left,
    /// The node was removed from the cluster.
    Removed,
}

/// Numbers of objects by the name of their state; states without objects are left out.
pub type Counts = std::collections::BTreeMap<String, u64>;

/// `GET /v1/cluster/settings`: the cluster settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Settings {
    /// The cluster name.
    pub name: String,
    /// The revision at which the settings last changed.
    pub revision: u64,
    /// The CPU and memory overcommit ratios.
    pub overcommit: Overcommit,
    /// The placement strategy: how the scheduler chooses among the nodes that can host a VM.
    pub strategy: Strategy,
    /// Maximum number of concurrent migrations per node, as source or target, 1 to 10000.
    pub migrations_per_node: u32,
    /// Maximum number of concurrent migrations in the cluster, 1 to 10000.
    pub migrations_per_cluster: u32,
    /// The duration and renewal interval of newly granted node leases.
    pub lease: Lease,
    /// The bandwidth limit for each resync or scrub: 64 KiB/s to 1 TiB/s, or 0 for no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_bytes_per_second: Option<u64>,
    /// How long a replica may be absent before it is replaced: up to 365 days, or 0 for never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace_replicas_after_seconds: Option<u32>,
    /// The time between two scrubs of a volume: 1 minute to 365 days, or 0 for never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_interval_seconds: Option<u32>,
    /// How long data must be idle before it gets a digest: up to a day, or 0 to leave that to scrubs. A change requires feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest_delay_seconds: Option<u32>,
    /// Whether the cluster rebalances VMs by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<cluster::RebalanceMode>,
    /// How long a load must last before rebalancing reacts to it: 3 seconds to 1 hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance_window_seconds: Option<u32>,
    /// How long rebalancing leaves a VM alone after a migration: up to 7 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance_cooldown_seconds: Option<u32>,
    /// Maximum number of migrations that automatic rebalancing starts in an hour, 1 to 1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance_migrations_per_hour: Option<u32>,
    /// Maximum number of VMs that boot concurrently on a node when the cluster restarts them, 1 to 10000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boots_per_node: Option<u32>,
    /// How long a restarted VM counts as booting: up to 1 hour, or 0 for no waiting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_seconds: Option<u32>,
    /// The kernel tunnel between VMs of the NAT network on different nodes. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat_tunnel: Option<cluster::NatTunnel>,
    /// The transport of migrations that request none. A change requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration_transport: Option<crate::migrate::Transport>,
    /// The mirror of the image catalog, which has `https://HOST/PATH` at `MIRROR/HOST/PATH`; empty for none. A change
    /// requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_mirror: Option<String>,
    /// The LAN addresses that VMs may have, such as `192.0.2.50-192.0.2.99`; empty for none. A change requires feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_range: Option<String>,
    /// What happens to VMs whose network or storage has failed on their node. A change requires feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_host_fault: Option<cluster::HostFaultPolicy>,
    /// Whether to reserve failover capacity (N+1). If enabled, the cluster rejects changes that would leave too little
    /// capacity to restart the VMs of a failed node.
    #[serde(default)]
    pub keep_room_for_node_loss: bool,
    /// The CPU baseline that most hosts have: the CPU features of VMs that start there with the `cluster` CPU model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_baseline: Option<CpuBaseline>,
    /// Which hosts of a CPU vendor share a baseline. A change requires feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_grouping: Option<cluster::CpuGrouping>,
    /// The hosts that share each baseline, the largest group first. Empty below feature level 5.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cpu_groups: Vec<CpuGroup>,
}

/// Hosts on which VMs start with the same CPU features.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CpuGroup {
    /// The names of the hosts.
    pub nodes: Vec<String>,
    /// The features.
    pub baseline: CpuBaseline,
}

impl From<&cluster::CpuFeatures> for CpuBaseline {
    fn from(features: &cluster::CpuFeatures) -> Self {
        Self {
            vendor: features.vendor.clone(),
            features: features.features.clone(),
        }
    }
}

/// The CPU features that several hosts have in common.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CpuBaseline {
    /// The CPU vendor.
    pub vendor: String,
    /// The CPU features, using their Linux names.
    pub features: Vec<String>,
}

/// `PATCH /v1/cluster/settings`: changes the cluster settings. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Configure {
    /// The cluster name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The CPU and memory overcommit ratios.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overcommit: Option<Overcommit>,
    /// The placement strategy: how the scheduler chooses among the nodes that can host a VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub strategy: Option<Strategy>,
    /// Maximum number of concurrent migrations per node, as source or target, 1 to 10000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migrations_per_node: Option<u32>,
    /// Maximum number of concurrent migrations in the cluster, 1 to 10000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migrations_per_cluster: Option<u32>,
    /// The duration and renewal interval of newly granted node leases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<Lease>,
    /// The bandwidth limit for each resync or scrub: 64 KiB/s to 1 TiB/s, or 0 for no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_bytes_per_second: Option<u64>,
    /// How long a replica may be absent before it is replaced: up to 365 days, or 0 for never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace_replicas_after_seconds: Option<u32>,
    /// The time between two scrubs of a volume: 1 minute to 365 days, or 0 for never.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_interval_seconds: Option<u32>,
    /// How long data must be idle before it gets a digest: up to a day, or 0 to leave that to scrubs. A change requires feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest_delay_seconds: Option<u32>,
    /// Whether the cluster rebalances VMs by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<cluster::RebalanceMode>,
    /// How long a load must last before rebalancing reacts to it: 3 seconds to 1 hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance_window_seconds: Option<u32>,
    /// How long rebalancing leaves a VM alone after a migration: up to 7 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance_cooldown_seconds: Option<u32>,
    /// Maximum number of migrations that automatic rebalancing starts in an hour, 1 to 1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance_migrations_per_hour: Option<u32>,
    /// Maximum number of VMs that boot concurrently on a node when the cluster restarts them, 1 to 10000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boots_per_node: Option<u32>,
    /// How long a restarted VM counts as booting: up to 1 hour, or 0 for no waiting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_seconds: Option<u32>,
    /// The kernel tunnel between VMs of the NAT network on different nodes. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat_tunnel: Option<cluster::NatTunnel>,
    /// The transport of migrations that request none. A change requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration_transport: Option<crate::migrate::Transport>,
    /// The mirror of the image catalog, which has `https://HOST/PATH` at `MIRROR/HOST/PATH`; empty for none. A change
    /// requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_mirror: Option<String>,
    /// The LAN addresses that VMs may have, such as `192.0.2.50-192.0.2.99`; empty for none. A change requires feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_range: Option<String>,
    /// What happens to VMs whose network or storage has failed on their node. A change requires feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_host_fault: Option<cluster::HostFaultPolicy>,
    /// Which hosts of a CPU vendor share a baseline. A change requires feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_grouping: Option<cluster::CpuGrouping>,
    /// Whether to reserve failover capacity (N+1). If enabled, the cluster rejects changes that would leave too little
    /// capacity to restart the VMs of a failed node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_room_for_node_loss: Option<bool>,
    /// The settings revision that the client last read. The request is rejected if the settings have changed since then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// Overcommit ratios: how much can be allocated to VMs, in thousandths of a node's capacity. 1000 means no overcommit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Overcommit {
    /// The vCPUs that can be allocated per logical CPU, in thousandths, 100 to 100000. For example, 4000 allows 4 vCPUs
    /// per CPU.
    pub cpu_permille: u32,
    /// The memory that can be allocated to VMs, in thousandths of a node's memory capacity, 100 to 10000. 1000 means no
    /// overcommit.
    pub memory_permille: u32,
}

/// The placement strategy: how the scheduler chooses among the nodes that can host a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Strategy {
    /// Choose the most loaded node, to keep other nodes empty.
    Pack,
    /// Choose the least loaded node, so that a node failure affects the fewest VMs.
    Spread,
    /// Among the least loaded nodes, choose the one whose CPU and memory would be allocated most evenly.
    Balanced,
}

/// The timing of node leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Lease {
    /// Time from a renewal until the lease expires, in milliseconds, 1000 to 600000. A node whose lease expires is
    /// considered lost.
    pub duration_ms: u32,
    /// Interval between renewals, in milliseconds, from 100 to half of `duration_ms`.
    pub renew_ms: u32,
}

impl From<cluster::Strategy> for Strategy {
    fn from(strategy: cluster::Strategy) -> Self {
        match strategy {
            cluster::Strategy::Pack => Self::Pack,
            cluster::Strategy::Spread => Self::Spread,
            cluster::Strategy::Balanced => Self::Balanced,
        }
    }
}

impl From<Strategy> for cluster::Strategy {
    fn from(strategy: Strategy) -> Self {
        match strategy {
            Strategy::Pack => Self::Pack,
            Strategy::Spread => Self::Spread,
            Strategy::Balanced => Self::Balanced,
        }
    }
}

impl Settings {
    /// The document for stored settings, whose CPU baseline is `baseline`.
    #[must_use]
    pub fn new(settings: &cluster::Settings, baseline: Option<&cluster::CpuBaseline>) -> Self {
        Self {
            name: settings.meta.name.clone(),
            revision: settings.meta.revision.get(),
            overcommit: Overcommit {
                cpu_permille: settings.overcommit.cpu_permille,
                memory_permille: settings.overcommit.memory_permille,
            },
            strategy: settings.strategy.into(),
            migrations_per_node: settings.migrations_per_node,
            migrations_per_cluster: settings.migrations_per_cluster,
            lease: Lease {
                duration_ms: settings.lease.duration_ms,
                renew_ms: settings.lease.renew_ms,
            },
            keep_room_for_node_loss: settings.reserve_failover_capacity,
            resync_bytes_per_second: Some(settings.replication.resync_rate),
            replace_replicas_after_seconds: Some(settings.replication.replace_after_s),
            scrub_interval_seconds: Some(settings.replication.scrub_interval_s),
            digest_delay_seconds: Some(settings.digest_delay_s()),
            rebalance: Some(settings.rebalance.mode),
            rebalance_window_seconds: Some(settings.rebalance.window_s),
            rebalance_cooldown_seconds: Some(settings.rebalance.cooldown_s),
            rebalance_migrations_per_hour: Some(settings.rebalance.per_hour),
            boots_per_node: Some(settings.boot.per_node),
            boot_seconds: Some(settings.boot.time_s),
            nat_tunnel: Some(settings.nat_tunnel),
            migration_transport: Some(settings.migration_transport),
            address_range: Some(settings.address_range.clone()),
            image_mirror: Some(settings.image_mirror.clone()),
            on_host_fault: Some(settings.on_host_fault),
            cpu_baseline: baseline.map(|baseline| (&baseline.features).into()),
            cpu_grouping: Some(settings.cpu_grouping),
            cpu_groups: Vec::new(),
        }
    }
}

impl Configure {
    /// The settings with the requested changes.
    #[must_use]
    pub fn over(&self, settings: &cluster::Settings) -> cluster::Desired {
        let current = settings.replication;
        let replication = cluster::ReplicationSettings {
            resync_rate: self.resync_bytes_per_second.unwrap_or(current.resync_rate),
            replace_after_s: self
                .replace_replicas_after_seconds
                .unwrap_or(current.replace_after_s),
            scrub_interval_s: self
                .scrub_interval_seconds
                .unwrap_or(current.scrub_interval_s),
        };
        let rebalance = cluster::RebalanceSettings {
            mode: self.rebalance.unwrap_or(settings.rebalance.mode),
            window_s: self
                .rebalance_window_seconds
                .unwrap_or(settings.rebalance.window_s),
            cooldown_s: self
                .rebalance_cooldown_seconds
                .unwrap_or(settings.rebalance.cooldown_s),
            per_hour: self
                .rebalance_migrations_per_hour
                .unwrap_or(settings.rebalance.per_hour),
        };
        let boot = cluster::BootSettings {
            per_node: self.boots_per_node.unwrap_or(settings.boot.per_node),
            time_s: self.boot_seconds.unwrap_or(settings.boot.time_s),
        };
        cluster::Desired {
            name: self.name.as_ref().unwrap_or(&settings.meta.name).clone(),
            overcommit: self.overcommit.map_or(settings.overcommit, |overcommit| {
                cluster::Overcommit {
                    cpu_permille: overcommit.cpu_permille,
                    memory_permille: overcommit.memory_permille,
                }
            }),
            strategy: self.strategy.map_or(settings.strategy, Into::into),
            migrations_per_node: self
                .migrations_per_node
                .unwrap_or(settings.migrations_per_node),
            migrations_per_cluster: self
                .migrations_per_cluster
                .unwrap_or(settings.migrations_per_cluster),
            lease: self
                .lease
                .map_or(settings.lease, |lease| cluster::LeaseProfile {
                    duration_ms: lease.duration_ms,
                    renew_ms: lease.renew_ms,
                }),
            reserve_failover_capacity: self.keep_room_for_node_loss,
            // These fields need feature level 3 or 4, which changes to other settings must not.
            replication: (replication != current).then_some(replication),
            rebalance: (rebalance != settings.rebalance).then_some(rebalance),
            boot: (boot != settings.boot).then_some(boot),
            nat_tunnel: changed(self.nat_tunnel, &settings.nat_tunnel),
            migration_transport: changed(self.migration_transport, &settings.migration_transport),
            address_range: changed(self.address_range.clone(), &settings.address_range),
            image_mirror: changed(self.image_mirror.clone(), &settings.image_mirror),
            on_host_fault: changed(self.on_host_fault, &settings.on_host_fault),
            digest_delay: changed(self.digest_delay_seconds, &settings.digest_delay_s()),
            cpu_grouping: changed(self.cpu_grouping, &settings.cpu_grouping),
        }
    }
}

fn changed<T: PartialEq>(wanted: Option<T>, current: &T) -> Option<T> {
    wanted.filter(|wanted| wanted != current)
}
