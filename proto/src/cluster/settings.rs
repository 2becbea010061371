//! Settings of the whole cluster.

use rkyv::{Archive, Deserialize, Serialize};

use super::{CpuGrouping, HaPause, HostFaultPolicy, LeaseProfile, Meta};
use crate::field::{self, Required};
use crate::id::BaselineId;
use crate::migrate::Transport;
use crate::record;
use crate::record::Kind;

/// Settings of the whole cluster.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Name of the cluster, age.
    pub meta: Meta,
    /// The overcommit of processors and memory.
    pub overcommit: Overcommit,
    /// How to choose among the nodes that can take a guest.
    pub strategy: Strategy,
    /// The most migrations at once in which a node takes part, as source or target.
    pub migrations_per_node: u32,
    /// The most migrations at once in the cluster.
    pub migrations_per_cluster: u32,
    /// How long newly granted leases last.
    pub lease: LeaseProfile,
    /// Below feature level 5, the CPU features of guests that ask for the cluster's processor; `None` until the first
    /// member joins.
    pub baseline: Option<BaselineId>,
    /// Whether the leader rejects changes that would leave too little failover capacity (N+1).
    #[rkyv(with = Required<{ field::name("settings.reserve") }, 3>)]
    pub reserve_failover_capacity: bool,
    /// How replicas are repaired.
    #[rkyv(with = Required<{ field::name("settings.repair") }, 3>)]
    pub replication: ReplicationSettings,
    /// When the leader rebalances VMs.
    #[rkyv(with = Required<{ field::name("settings.balance") }, 3>)]
    pub rebalance: RebalanceSettings,
    /// How many VMs restart at a time.
    #[rkyv(with = Required<{ field::name("settings.boot") }, 3>)]
    pub boot: BootSettings,
    /// The CAs. Only [`CertificateCommand`](super::CertificateCommand) changes them.
    #[rkyv(with = Required<{ field::name("settings.ca") }, 3>)]
    pub ca: super::ClusterCa,
    /// The kernel tunnel of the NAT network.
    #[rkyv(with = Required<{ field::name("settings.tunnel") }, 4>)]
    pub nat_tunnel: NatTunnel,
    /// The transport of migrations that request none.
    #[rkyv(with = Required<{ field::name("settings.migrate") }, 4>)]
    pub migration_transport: Transport,
    /// The URL under which the catalog's images are found; empty for the distributions' own servers.
    #[rkyv(with = Required<{ field::name("settings.mirror") }, 4>)]
    pub image_mirror: String,
    /// What happens to VMs whose network or storage has failed on their node.
    #[rkyv(with = Required<{ field::name("settings.faults") }, 5>)]
    pub on_host_fault: HostFaultPolicy,
    /// The HA pause. Only [`HealthCommand`](super::HealthCommand) changes it.
    #[rkyv(with = Required<{ field::name("settings.pause") }, 5>)]
    pub ha_pause: Option<HaPause>,
    /// Which hosts share a CPU baseline.
    #[rkyv(with = Required<{ field::name("settings.cpus") }, 5>)]
    pub cpu_grouping: CpuGrouping,
    /// See [`Settings::digest_delay_s`], which has the default.
    #[rkyv(with = Required<{ field::name("settings.digests") }, 5>)]
    pub digest_delay: Option<u32>,
    /// The LAN addresses that VMs may have, as an [`AddressRange`](super::AddressRange).
    #[rkyv(with = Required<{ field::name("settings.lan") }, 5>)]
    pub address_range: String,
}
record!(Settings, Kind::Settings, version = 1);

/// New settings. An added setting is `None` to keep its value, so only a command that changes it needs its feature level.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Desired {
    /// Name of the cluster.
    pub name: String,
    /// See [`Settings::overcommit`].
    pub overcommit: Overcommit,
    /// See [`Settings::strategy`].
    pub strategy: Strategy,
    /// See [`Settings::migrations_per_node`].
    pub migrations_per_node: u32,
    /// See [`Settings::migrations_per_cluster`].
    pub migrations_per_cluster: u32,
    /// See [`Settings::lease`].
    pub lease: LeaseProfile,
    /// See [`Settings::reserve_failover_capacity`].
    #[rkyv(with = Required<{ field::name("desired.reserve") }, 3>)]
    pub reserve_failover_capacity: Option<bool>,
    /// See [`Settings::replication`].
    #[rkyv(with = Required<{ field::name("desired.repair") }, 3>)]
    pub replication: Option<ReplicationSettings>,
    /// See [`Settings::rebalance`].
    #[rkyv(with = Required<{ field::name("desired.balance") }, 3>)]
    pub rebalance: Option<RebalanceSettings>,
    /// See [`Settings::boot`].
    #[rkyv(with = Required<{ field::name("desired.boot") }, 3>)]
    pub boot: Option<BootSettings>,
    /// See [`Settings::nat_tunnel`].
    #[rkyv(with = Required<{ field::name("desired.tunnel") }, 4>)]
    pub nat_tunnel: Option<NatTunnel>,
    /// See [`Settings::migration_transport`].
    #[rkyv(with = Required<{ field::name("desired.migrate") }, 4>)]
    pub migration_transport: Option<Transport>,
    /// See [`Settings::image_mirror`].
    #[rkyv(with = Required<{ field::name("desired.mirror") }, 4>)]
    pub image_mirror: Option<String>,
    /// See [`Settings::on_host_fault`].
    #[rkyv(with = Required<{ field::name("desired.faults") }, 5>)]
    pub on_host_fault: Option<HostFaultPolicy>,
    /// See [`Settings::cpu_grouping`].
    #[rkyv(with = Required<{ field::name("desired.cpus") }, 5>)]
    pub cpu_grouping: Option<CpuGrouping>,
    /// See [`Settings::digest_delay_s`].
    #[rkyv(with = Required<{ field::name("desired.digests") }, 5>)]
    pub digest_delay: Option<u32>,
    /// See [`Settings::address_range`].
    #[rkyv(with = Required<{ field::name("desired.lan") }, 5>)]
    pub address_range: Option<String>,
}

keywords! {
    /// The kernel tunnel between VMs of the NAT network on different nodes. Nodes that cannot use it fall back to their
    /// forwarder processes, which encrypt.
    #[derive(Default)]
    pub enum NatTunnel {
        /// VXLAN over WireGuard.
        #[default]
        Wireguard = "wireguard",
        /// VXLAN without encryption, for trusted networks.
        Vxlan = "vxlan",
        /// No kernel tunnel.
        Off = "off",
    }
}

/// When the leader rebalances VMs.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebalanceSettings {
    /// Whether it does.
    pub mode: RebalanceMode,
    /// How long a load must last before it counts, in seconds.
    pub window_s: u32,
    /// How long a VM stays on its node after a migration, in seconds.
    pub cooldown_s: u32,
    /// The most migrations that automatic rebalancing starts in an hour.
    pub per_hour: u32,
}

impl Default for RebalanceSettings {
    fn default() -> Self {
        Self {
            mode: RebalanceMode::Suggest,
            window_s: 300,
            cooldown_s: 3600,
            per_hour: 60,
        }
    }
}

keywords! {
    /// Whether the cluster rebalances VMs by itself.
    pub enum RebalanceMode {
        /// No suggestions. A user can still request a plan and run it.
        Off = "off",
        /// The dashboard suggests migrations.
        Suggest = "suggest",
        /// The leader starts them.
        Auto = "auto",
    }
}

/// How many VMs restart at a time.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootSettings {
    /// The most VMs that boot on a node concurrently.
    pub per_node: u32,
    /// How long a VM counts as booting after its start, in seconds.
    pub time_s: u32,
}

impl Default for BootSettings {
    fn default() -> Self {
        Self {
            per_node: 8,
            time_s: 10,
        }
    }
}

/// How replicas are repaired.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationSettings {
    /// The limit for each resync or scrub, in bytes per second; 0 for no limit. Migrations have their own limit.
    pub resync_rate: u64,
    /// How long a replica may be absent before it is replaced, in seconds; 0 for never.
    pub replace_after_s: u32,
    /// The time between two scrubs of a volume, in seconds; 0 for never.
    pub scrub_interval_s: u32,
}

impl Default for ReplicationSettings {
    fn default() -> Self {
        Self {
            resync_rate: 100 << 20,
            replace_after_s: 600,
            scrub_interval_s: 7 * 86_400,
        }
    }
}

impl Settings {
    /// How long data must be idle before it gets a digest, in seconds; 0 leaves that to scrubs.
    #[must_use]
    pub fn digest_delay_s(&self) -> u32 {
        self.digest_delay.unwrap_or(120)
    }

    /// The command's argument that changes nothing.
    #[must_use]
    pub fn unchanged(&self) -> Desired {
        Desired {
            name: self.meta.name.clone(),
            overcommit: self.overcommit,
            strategy: self.strategy,
            migrations_per_node: self.migrations_per_node,
            migrations_per_cluster: self.migrations_per_cluster,
            lease: self.lease,
            reserve_failover_capacity: None,
            replication: None,
            rebalance: None,
            boot: None,
            nat_tunnel: None,
            migration_transport: None,
            image_mirror: None,
            address_range: None,
            on_host_fault: None,
            cpu_grouping: None,
            digest_delay: None,
        }
    }

    /// These settings after a change.
    #[must_use]
    pub fn with(&self, desired: &Desired) -> Self {
        Self {
            meta: Meta {
                name: desired.name.clone(),
                ..self.meta.clone()
            },
            overcommit: desired.overcommit,
            strategy: desired.strategy,
            migrations_per_node: desired.migrations_per_node,
            migrations_per_cluster: desired.migrations_per_cluster,
            lease: desired.lease,
            baseline: self.baseline,
            ca: self.ca.clone(),
            ha_pause: self.ha_pause,
            cpu_grouping: desired.cpu_grouping.unwrap_or(self.cpu_grouping),
            digest_delay: desired.digest_delay.or(self.digest_delay),
            on_host_fault: desired.on_host_fault.unwrap_or(self.on_host_fault),
            replication: desired.replication.unwrap_or(self.replication),
            rebalance: desired.rebalance.unwrap_or(self.rebalance),
            boot: desired.boot.unwrap_or(self.boot),
            nat_tunnel: desired.nat_tunnel.unwrap_or(self.nat_tunnel),
            migration_transport: desired
                .migration_transport
                .unwrap_or(self.migration_transport),
            address_range: desired
                .address_range
                .as_ref()
                .unwrap_or(&self.address_range)
                .clone(),
            image_mirror: desired
                .image_mirror
                .as_ref()
                .unwrap_or(&self.image_mirror)
                .clone(),
            reserve_failover_capacity: desired
                .reserve_failover_capacity
                .unwrap_or(self.reserve_failover_capacity),
        }
    }
}

/// How much may be promised to guests relative to what a node has, in thousandths: 1000 is no
/// overcommit.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overcommit {
    /// vCPUs per logical processor.
    pub cpu_permille: u32,
    /// Memory.
    pub memory_permille: u32,
}

/// How to choose among the nodes that can take a guest.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// The fullest node, so that whole nodes stay free.
    Pack,
    /// The emptiest node, so that the loss of a node affects the fewest guests.
    Spread,
    /// Among the nodes in the emptiest 64th of the scale, the one whose memory and processors are
    /// then used most evenly, so that neither is left over.
    Balanced,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            meta: Meta::default(),
            overcommit: Overcommit {
                cpu_permille: 4_000,
                memory_permille: 1_000,
            },
            strategy: Strategy::Spread,
            migrations_per_node: 2,
            migrations_per_cluster: 64,
            lease: LeaseProfile::DEFAULT,
            baseline: None,
            reserve_failover_capacity: false,
            replication: ReplicationSettings::default(),
            rebalance: RebalanceSettings::default(),
            boot: BootSettings::default(),
            ca: super::ClusterCa::default(),
            nat_tunnel: NatTunnel::default(),
            migration_transport: Transport::default(),
            image_mirror: String::new(),
            address_range: String::new(),
            on_host_fault: HostFaultPolicy::default(),
            cpu_grouping: CpuGrouping::default(),
            digest_delay: None,
            ha_pause: None,
        }
    }
}
