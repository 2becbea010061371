//! Guests.

use serde::{Deserialize, Serialize};

use super::{
    Failure, GuestUsage, Hardware, LabelMap, Named, NetworkCard, NewNetworkCard, Processor, Time,
    Tuning, yes,
};
use super::{OtherSettings, Pc};
#[cfg(feature = "schema")]
use crate::cluster::limits;
use crate::device::DiskBus;
use crate::migrate::Terms;

/// `POST /v1/guests`: the VM to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateGuest {
    /// The name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewNameInProject"))]
    pub name: String,
    /// The labels.
    #[serde(default)]
    pub labels: LabelMap,
    /// Number of vCPUs.
    #[serde(default = "one")]
    #[cfg_attr(feature = "schema", schemars(range(min = 1, max = limits::MAX_GUEST_VCPUS)))]
    pub vcpus: u32,
    /// Memory size, in bytes.
    #[serde(default = "default_memory_bytes")]
    pub memory_bytes: u64,
    /// The type of host pages that back guest memory. The default is `transparent` from feature level 3 on, and `none` before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub huge_pages: Option<HugePages>,
    /// The CPU model presented to the guest.
    #[serde(default)]
    pub cpu: Cpu,
    /// The kernel, initrd and kernel command line.
    #[serde(default)]
    pub boot: Boot,
    /// Firmware that boots the OS on the VM's disks: `auto` for the UEFI firmware installed on the VM's node, `bios` for
    /// its SeaBIOS (requires feature level 3), or the absolute path of a UEFI firmware file that exists on every node.
    /// If set, `boot` must be empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<String>,
    /// The disks. Those without a `slot` get the lowest free PCI slots, in this order.
    #[serde(default)]
    pub disks: Vec<NewDisk>,
    /// The NICs. Those without a `slot` get the lowest free PCI slots after the disks are placed, in this order.
    #[serde(default)]
    pub networks: Vec<NewNetworkCard>,
    /// The number of queues of each disk and queue pairs of each NIC: 1 to 16, or 0 for one per vCPU, up to 8. Defaults to 0.
    /// Below feature level 3, the default and only possible value is 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(max = crate::device::Queues::MAX)))]
    pub queues: Option<u16>,
    /// Whether the VM has a virtio entropy device.
    #[serde(default = "yes")]
    pub rng: bool,
    /// Whether the VM has a virtio-serial channel for `qemu-guest-agent`. Requires feature level 3.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub guest_agent: bool,
    /// Hot plug, the balloon, the watchdog and the system UUID. They require feature level 3, from which on the first three are
    /// on by default.
    #[serde(default, skip_serializing_if = "Hardware::is_empty")]
    pub hardware: Hardware,
    /// Labels that a node must have to run the VM.
    #[serde(default)]
    pub node_selector: LabelMap,
    /// The high availability (HA) policy: what happens when the VM's node is lost.
    #[serde(default)]
    pub failover: Failover,
    /// Whether the VM has a standby, which continues it without a restart. Requires `failover` and feature level 4.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    /// The number of replicas for each of the VM's local volumes, 1 to 3. By default they keep their number, which failover
    /// raises to at least 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// Limits, start priority and pinning. They require feature level 3.
    #[serde(default, skip_serializing_if = "Tuning::is_empty")]
    pub tuning: Tuning,
    /// Whether to start the VM after creating it.
    #[serde(default = "yes")]
    pub start: bool,
    /// The node to start the VM on, by name or ID. If omitted, the scheduler chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The other settings.
    #[serde(flatten)]
    pub settings: OtherSettings,
}

impl CreateGuest {
    /// A request with the API's defaults, which starts the built-in test guest.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            labels: LabelMap::new(),
            vcpus: one(),
            memory_bytes: default_memory_bytes(),
            huge_pages: None,
            cpu: Cpu::default(),
            boot: Boot::default(),
            firmware: None,
            disks: Vec::new(),
            networks: Vec::new(),
            queues: None,
            rng: true,
            guest_agent: false,
            hardware: Hardware::default(),
            node_selector: LabelMap::new(),
            failover: Failover::default(),
            standby: false,
            replicas: None,
            tuning: Tuning::default(),
            start: true,
            node: None,
            settings: OtherSettings::default(),
        }
    }
}

impl NewDisk {
    /// A writable disk on a volume.
    #[must_use]
    pub fn new(volume: impl Into<String>) -> Self {
        Self {
            volume: volume.into(),
            id: None,
            read_only: false,
            cdrom: false,
            slot: None,
            bus: None,
        }
    }
}

const fn one() -> u32 {
    1
}

const fn default_memory_bytes() -> u64 {
    512 << 20
}

/// A disk for a new VM, or for `POST /v1/guests/{guest}/disks`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewDisk {
    /// The volume, by name or ID.
    pub volume: String,
    /// The device name. Defaults to `disk0`, `disk1` and so on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Whether the disk is read-only.
    #[serde(default)]
    pub read_only: bool,
    /// Whether the disk is a CD-ROM. A CD-ROM is read-only, is named `cdrom0`, `cdrom1` and so on if `id` is omitted, and
    /// can be ejected with `POST /v1/guests/{guest}/eject`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cdrom: bool,
    /// The PCI slot: 1 to 31, or 1 to 30 with firmware, or 1 to 29 with hot plug. Any slot other than the default requires
    /// feature level 3. It cannot be chosen for a running VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u8>,
    /// The controller. Defaults to `virtio`, or to that of the boot disk for a disk that is added later. Others require feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bus: Option<DiskBus>,
}

/// The type of host pages that back guest memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum HugePages {
    /// 4 KiB pages.
    None,
    /// Transparent huge pages (2 MiB), where the host provides them.
    #[default]
    Transparent,
    /// 2 MiB pages from the host's reserved huge page pool.
    #[serde(rename = "2m")]
    Huge2M,
}

/// The CPU model presented to the guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum Cpu {
    /// The CPU baseline of the node on which the VM starts: the features that it shares with compatible nodes.
    #[default]
    #[serde(rename = "cluster")]
    Cluster,
    /// All CPU features of the node on which the VM starts.
    #[serde(rename = "host")]
    Host,
    /// The `x86-64-v2` level of the x86-64 psABI.
    #[serde(rename = "x86-64-v2")]
    V2,
    /// The `x86-64-v3` level.
    #[serde(rename = "x86-64-v3")]
    V3,
    /// The `x86-64-v4` level.
    #[serde(rename = "x86-64-v4")]
    V4,
}

/// The boot configuration of a VM. Paths must be absolute and identical on every node that can run the VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Boot {
    /// The path of the kernel (ELF or bzImage), or `disk` for the kernel installed on the VM's first disk. If omitted,
    /// the VM boots the OS on its disks, or the built-in test guest if they have none or `cmdline` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// The path of the initrd.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initrd: Option<String>,
    /// The kernel command line. If omitted, the default for the kernel is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cmdline: Option<String>,
}

/// The high availability (HA) policy for a VM whose node is lost: `"never"` or `{"restart": {"priority": 10}}`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Failover {
    /// The VM is not restarted on another node.
    #[default]
    Never,
    /// The VM is restarted on another node. VMs with a higher priority start first.
    Restart {
        /// The restart priority. VMs with a higher value start first.
        #[serde(default)]
        priority: u8,
    },
}

/// `POST /v1/guests/{guest}/start`: starts a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct StartGuest {
    /// The node, by name or ID. If omitted, the scheduler chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// `POST /v1/guests/{guest}/migrate`: starts a live migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct MigrateGuest {
    /// The target node, by name or ID. If omitted, the scheduler chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The migration options. Omitted options use their defaults.
    #[serde(default, skip_serializing_if = "Terms::is_default")]
    pub terms: Terms,
}

/// `POST /v1/guests/{guest}/migrate`: starts a migration, which a resize may follow.
// A field in `MigrateGuest` would break the programs that construct that without defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "MigrateGuest")
)]
#[serde(deny_unknown_fields)]
pub struct MigrateAndResize {
    /// The target node, by name or ID. If omitted, the scheduler chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The migration options. Omitted options use their defaults.
    #[serde(default, skip_serializing_if = "Terms::is_default")]
    pub terms: Terms,
    /// Resize the running VM once it has migrated. The migration's operation record has the result. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<SetSize>,
}

/// `PUT /v1/guests/{guest}/size`: resizes a running or stopped VM. Omitted fields are unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetSize {
    /// The new number of vCPUs, 1 to 64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(min = 1, max = limits::MAX_GUEST_VCPUS)))]
    pub vcpus: Option<u32>,
    /// The new memory size, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// The new number of queues of each disk and queue pairs of each NIC: 1 to 16, or 0 for one per vCPU, up to 8. Any value
    /// other than 1 requires feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(max = crate::device::Queues::MAX)))]
    pub queues: Option<u16>,
    /// The VM revision that the client last read. The request is rejected if the VM has changed since then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// `PUT /v1/guests/{guest}/policy`: changes the policy of a running or stopped VM. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetPolicy {
    /// The new labels, which replace all existing labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<LabelMap>,
    /// The high availability (HA) policy: what happens when the VM's node is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
    /// Whether the VM has a standby. Requires failover and feature level 4. Turning failover off also turns this off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<bool>,
    /// The VM revision that the client last read. The request is rejected if the VM has changed since then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// How a VM is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestStop {
    /// The grace period of the stop request in progress, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_grace_seconds: Option<u64>,
    /// The grace period after which the VM was forced off. Absent if it was stopped with `force`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forced_after_seconds: Option<u64>,
}

/// A virtual machine (VM).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Guest {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The labels.
    pub labels: LabelMap,
    /// The revision at which the VM last changed.
    pub revision: u64,
    /// The number of times the VM's desired state has changed.
    pub generation: u64,
    /// When the VM was created.
    pub created: Time,
    /// The desired state of the VM.
    pub intent: Intent,
    /// The last known state of the VM.
    pub state: GuestState,
    /// When `state` was last confirmed, if not recently: the responding node has no quorum, or the VM's node is not
    /// responding. Requires the request header `Godwit-Feature-Level: 5`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed_since: Option<Time>,
    /// The error, if the VM failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// The reason the VM is `paused`, if it is waiting for disk space or for memory from its migration source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stall: Option<super::Stall>,
    /// Nodes on which the VM has failed since it last ran, most recent last.
    pub failed_on: Vec<Named>,
    /// When the VM's node last reported the VM's state.
    pub observed: Time,
    /// The node that owns the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Named>,
    /// The ownership epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// Why the VM was placed on its node. Absent if the cluster has no record of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placed: Option<Placed>,
    /// The migration in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Moving>,
    /// The source node of a post-copy migration, while it may still hold guest memory. Until all memory has arrived, the
    /// VM is lost if either node fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_from: Option<Named>,
    /// The accelerator that runs the VM's vCPUs, as reported by its node. Absent while the VM has no node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processor: Option<Processor>,
    /// Current resource usage. Present only when a single VM is requested and its node reports usage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<GuestUsage>,
    /// Whether the VM would survive the loss of its node now. Absent unless the VM has a node and should be running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protection: Option<super::Protection>,
    /// The high availability (HA) policy: what happens when the VM's node is lost.
    pub failover: Failover,
    /// Present if the VM should have a standby. Requires the request header `Godwit-Feature-Level: 4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<super::GuestStandby>,
    /// Number of vCPUs.
    pub vcpus: u32,
    /// Memory size, in bytes.
    pub memory_bytes: u64,
    /// The type of host pages that back guest memory.
    pub huge_pages: HugePages,
    /// The CPU model presented to the guest.
    pub cpu: Cpu,
    /// The kernel, initrd and kernel command line.
    pub boot: Boot,
    /// The firmware, if any: `auto` for the UEFI firmware installed on the VM's node, `bios` for its SeaBIOS, or a file path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<String>,
    /// The disks.
    pub disks: Vec<Disk>,
    /// The NICs.
    pub networks: Vec<NetworkCard>,
    /// The number of queues of each disk and queue pairs of each NIC. Absent if it is 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u16>,
    /// Whether the number of queues follows the vCPUs at each start. If absent, it does exactly when `queues` has the
    /// automatic number for `vcpus`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues_auto: Option<bool>,
    /// Whether the VM has a virtio entropy device.
    pub rng: bool,
    /// Whether the VM has a channel for the guest agent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub guest_agent: bool,
    /// Hot plug, the balloon, the watchdog and the system UUID. While the VM runs with hot plug, the maxima are those in effect.
    #[serde(default, skip_serializing_if = "Hardware::is_empty")]
    pub hardware: Hardware,
    /// The machine type of a VM with firmware, and the related options that are on.
    #[serde(default, skip_serializing_if = "Pc::is_empty")]
    pub pc: Pc,
    /// A change of the VM's hardware that is not in effect yet. The other fields show what the VM has now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<super::PendingChange>,
    /// Whether the VM cannot be deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete_protection: bool,
    /// Whether a user has paused the VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pause_requested: bool,
    /// Whether the VM is being shut down in order to start again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rebooting: bool,
    /// Whether the VM boots a rescue system. Its own configuration returns when it stops or reboots.
    #[serde(default, skip_serializing_if = "super::is_false")]
    pub rescue: bool,
    /// What nodes report about its published ports, its LAN address and its connections.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub network_warnings: Vec<String>,
    /// Present while the VM is being stopped, and after its grace period has expired, from feature level 4.
    /// Requires the request header `Godwit-Feature-Level: 4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop: Option<GuestStop>,
    /// The backup status. Absent until the first backup has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<super::BackupStatus>,
    /// The names of the security groups that apply to the VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub security_groups: Vec<String>,
    /// Labels that a node must have to run the VM.
    pub node_selector: LabelMap,
    /// The limits, start priority and pinning that are set.
    #[serde(default, skip_serializing_if = "Tuning::is_empty")]
    pub tuning: Tuning,
    /// The other settings that are not at their defaults. Requires the request header `Godwit-Feature-Level: 5`.
    #[serde(flatten)]
    pub settings: OtherSettings,
}

/// The most recent placement of a VM: when, by whom and why.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Placed {
    /// When the VM was placed.
    pub at: Time,
    /// The user or component that placed the VM, as named in events.
    pub actor: String,
    /// The reasons for the placement, one sentence each.
    pub reasons: Vec<String>,
}

/// A VM disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Disk {
    /// The device name.
    pub id: String,
    /// The volume.
    pub volume: Named,
    /// The replicas of the volume, if it is in a local pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<super::Replication>,
    /// Whether the disk is read-only.
    pub read_only: bool,
    /// Whether the disk is a CD-ROM.
    #[serde(default)]
    pub cdrom: bool,
    /// The PCI slot. Absent for the UEFI variables and TPM state disks, which the guest does not see.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u8>,
    /// The controller, unless it is `virtio`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bus: Option<DiskBus>,
}

impl Disk {
    /// The device of a CD has this name and a number.
    pub const CDROM: &str = "cdrom";

    /// Whether the device `id` is a CD.
    #[must_use]
    pub fn is_cdrom(id: &str) -> bool {
        let number = id.strip_prefix(Self::CDROM);
        number.is_some_and(|number| number.bytes().all(|digit| digit.is_ascii_digit()))
    }
}

/// A VM's migration in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Moving {
    /// The migration ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub migration: String,
    /// The target node.
    pub target: Named,
    /// The epoch under which the target will own the VM.
    pub successor: u64,
    /// Whether the handover can happen at any time.
    pub window_open: bool,
}

/// The desired state of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Intent {
    /// The VM should be running.
    Running,
    /// The VM should be stopped.
    Stopped,
}

/// The last known state of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum GuestState {
    /// The VM was never started, or has stopped.
    Stopped,
    /// The node was instructed to start the VM and has not reported back yet.
    Starting,
    /// The VM is running.
    Running,
    /// The vCPUs are paused.
    Paused,
    /// The VM failed to start, or crashed.
    Failed,
    /// The VM's node is lost.
    Unknown,
}

impl GuestState {
    /// Every state.
    pub const ALL: [Self; 6] = [
        Self::Stopped,
        Self::Starting,
        Self::Running,
        Self::Paused,
        Self::Failed,
        Self::Unknown,
    ];

    /// The name of the state, as in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }
}
