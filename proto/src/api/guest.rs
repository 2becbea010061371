//! Guests.

use serde::{Deserialize, Serialize};

use super::{Failure, LabelMap, Named, Processor, Time, yes};
#[cfg(feature = "schema")]
use crate::cluster::limits;
use crate::cluster::{CpuChoice, CpuLevel, FailoverPolicy, ObservedState, RunIntent};
use crate::firmware::Firmware;
use crate::guest;
use crate::migrate::Terms;

/// `POST /v1/guests`: a guest to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateGuest {
    /// Its name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
    pub name: String,
    /// Its labels.
    #[serde(default)]
    pub labels: LabelMap,
    /// Number of vCPUs.
    #[serde(default = "one")]
    #[cfg_attr(feature = "schema", schemars(range(min = 1, max = limits::MAX_GUEST_VCPUS)))]
    pub vcpus: u32,
    /// Memory in bytes.
    #[serde(default = "default_memory_bytes")]
    pub memory_bytes: u64,
    /// The host pages that back the memory.
    #[serde(default)]
    pub huge_pages: HugePages,
    /// The processor that the guest sees.
    #[serde(default)]
    pub cpu: Cpu,
    /// The kernel, its initial RAM disk and its command line.
    #[serde(default)]
    pub boot: Boot,
    /// UEFI firmware, which starts the system on the guest's disks: `auto` for the one that is installed on the guest's
    /// node, or the absolute path of a file on every node. `boot` must be empty then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<String>,
    /// Its disks, in the order of their PCI slots.
    #[serde(default)]
    pub disks: Vec<NewDisk>,
    /// Its network cards, in the order of their PCI slots.
    #[serde(default)]
    pub networks: Vec<NewNetworkCard>,
    /// Whether the guest has a virtio entropy device.
    #[serde(default = "yes")]
    pub rng: bool,
    /// Labels that a node must have to run it.
    #[serde(default)]
    pub node_selector: LabelMap,
    /// What happens when the guest's node is lost.
    #[serde(default)]
    pub failover: Failover,
    /// Whether to start the guest too.
    #[serde(default = "yes")]
    pub start: bool,
    /// The node to start the guest on, by name or id; chosen by the cluster if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

const fn one() -> u32 {
    1
}

const fn default_memory_bytes() -> u64 {
    512 << 20
}

/// A disk of a guest to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewDisk {
    /// The volume, by name or id.
    pub volume: String,
    /// Name of the device; `disk0` and so on if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Whether writes are refused.
    #[serde(default)]
    pub read_only: bool,
    /// Whether it is a CD: read-only, named `cdrom0` and so on if `id` is absent, and ejected by
    /// `POST /v1/guests/{guest}/eject`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cdrom: bool,
}

/// A network card of a guest to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewNetworkCard {
    /// The network, by name or id.
    pub network: String,
    /// Name of the device; `net0` and so on if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The MAC address, as in `52:54:00:12:34:56`; random if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<super::schema::Mac>"))]
    pub mac: Option<String>,
}

/// The host pages that back a guest's memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum HugePages {
    /// 4 KiB pages.
    #[default]
    None,
    /// 2 MiB pages where the host has them.
    Transparent,
    /// 2 MiB pages from the host's reserved pool.
    #[serde(rename = "2m")]
    Huge2M,
}

/// The processor that a guest sees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum Cpu {
    /// The features that all members have when the guest is created.
    #[default]
    #[serde(rename = "cluster")]
    Cluster,
    /// All features of the node on which the guest is started.
    #[serde(rename = "host")]
    Host,
    /// The level `x86-64-v2` of the x86-64 psABI.
    #[serde(rename = "x86-64-v2")]
    V2,
    /// The level `x86-64-v3`.
    #[serde(rename = "x86-64-v3")]
    V3,
    /// The level `x86-64-v4`.
    #[serde(rename = "x86-64-v4")]
    V4,
}

/// What a guest boots. Paths are absolute, and the same on every node that it may run on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Boot {
    /// The kernel, an ELF or a bzImage; `disk` for the kernel that is installed on the guest's first disk; the built-in
    /// test guest if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// The initial RAM disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initrd: Option<String>,
    /// The kernel's command line; the kernel's default if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cmdline: Option<String>,
}

/// What happens to a guest whose node is lost: `"never"`, or `{"restart": {"priority": 10}}`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Failover {
    /// The guest is not started elsewhere.
    #[default]
    Never,
    /// The guest is started on another node. Guests of higher priority are started first.
    Restart {
        /// The priority among guests; higher ones are started first.
        #[serde(default)]
        priority: u8,
    },
}

/// `POST /v1/guests/{guest}/start`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct StartGuest {
    /// The node, by name or id; chosen by the cluster if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// `POST /v1/guests/{guest}/migrate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct MigrateGuest {
    /// The target node, by name or id; chosen by the cluster if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The options; absent ones have their defaults.
    #[serde(default, skip_serializing_if = "Terms::is_default")]
    pub terms: Terms,
}

/// `PUT /v1/guests/{guest}/size`, for a stopped guest: absent fields stay unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetSize {
    /// The new number of vCPUs, 1 to 64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(min = 1, max = limits::MAX_GUEST_VCPUS)))]
    pub vcpus: Option<u32>,
    /// The new size of memory, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// The revision of the guest that the client read; the request is refused if it has changed
    /// since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// `PUT /v1/guests/{guest}/policy`: absent fields stay unchanged. Also valid for a running guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetPolicy {
    /// The new labels; they replace all others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<LabelMap>,
    /// What happens when the guest's node is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
    /// The revision of the guest that the client read; the request is refused if it has changed
    /// since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Guest {
    /// Its id.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its labels.
    pub labels: LabelMap,
    /// The revision at which the guest last changed.
    pub revision: u64,
    /// How often the desired state of the guest changed.
    pub generation: u64,
    /// When the guest was created.
    pub created: Time,
    /// Whether the guest is meant to run.
    pub intent: Intent,
    /// The state of the guest, as far as known.
    pub state: GuestState,
    /// The error, if the guest failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// Why the VM is `paused`, if it waits for disk space or for memory from the source of its migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stall: Option<super::Stall>,
    /// Nodes on which the guest failed since it last ran, the latest last.
    pub failed_on: Vec<Named>,
    /// When the guest's node last reported its state.
    pub observed: Time,
    /// The node that owns the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Named>,
    /// The epoch of that ownership.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// Why the guest is on that node. Absent if the cluster does not remember it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placed: Option<Placed>,
    /// The migration under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Moving>,
    /// The node that may still have memory of the guest in post-copy. Until that memory has arrived, the guest is
    /// lost with either node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_from: Option<Named>,
    /// What runs the guest's vCPUs, as its node has it; absent while the guest has no node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processor: Option<Processor>,
    /// The current resource usage. Present only if one guest is requested, and if its node reports
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<GuestUsage>,
    /// What happens when the guest's node is lost.
    pub failover: Failover,
    /// Number of vCPUs.
    pub vcpus: u32,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// The host pages that back the memory.
    pub huge_pages: HugePages,
    /// The processor that the guest sees.
    pub cpu: Cpu,
    /// The kernel, its initial RAM disk and its command line.
    pub boot: Boot,
    /// Its UEFI firmware, if it has any: `auto` for the one that is installed on its node, or the path of a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<String>,
    /// Its disks.
    pub disks: Vec<Disk>,
    /// Its network cards.
    pub networks: Vec<NetworkCard>,
    /// Whether the guest has a virtio entropy device.
    pub rng: bool,
    /// Labels that a node must have to run it.
    pub node_selector: LabelMap,
}

/// Why a guest is on its node: what put it there last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Placed {
    /// When.
    pub at: Time,
    /// The user or component that did it, as in events.
    pub actor: String,
    /// Why, a sentence each.
    pub reasons: Vec<String>,
}

/// The resources that a guest uses on its node. They are measured there and not part of the
/// cluster's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestUsage {
    /// Processor time in the last seconds, in thousandths of one processor: for vCPUs, devices and migrations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processor_permille: Option<u32>,
    /// Bytes of guest memory that are backed by host pages.
    pub resident_bytes: u64,
    /// Bytes of memory that the guest writes in a second, in whole pages, each counted once. Estimated from a
    /// sample.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dirty_bytes_per_second: Option<u64>,
    /// Bytes that the guest reads from its disks in a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_bytes_per_second: Option<u64>,
    /// Bytes that it writes to its disks in a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_bytes_per_second: Option<u64>,
    /// Bytes that it receives by its network cards in a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received_bytes_per_second: Option<u64>,
    /// Bytes that it sends by its network cards in a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_bytes_per_second: Option<u64>,
}

/// A disk of a guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Disk {
    /// Name of the device.
    pub id: String,
    /// The volume.
    pub volume: Named,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Whether it is a CD.
    #[serde(default)]
    pub cdrom: bool,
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

/// A network card of a guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkCard {
    /// Name of the device.
    pub id: String,
    /// The network.
    pub network: Named,
    /// The MAC address.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Mac"))]
    pub mac: String,
    /// The IP address, if the cluster assigns it: on a NAT network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// A migration of the guest that is under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Moving {
    /// The migration's id.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub migration: String,
    /// The node that the guest migrates to.
    pub target: Named,
    /// The epoch under which the target will own the guest.
    pub successor: u64,
    /// Whether the guest may be handed over at any time.
    pub window_open: bool,
}

/// Whether a guest is meant to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Intent {
    /// The guest is meant to run.
    Running,
    /// The guest is meant to be stopped.
    Stopped,
}

/// The state of a guest, as far as known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum GuestState {
    /// The guest was never started, or has ended.
    Stopped,
    /// The node was told to start the guest and has not reported back.
    Starting,
    /// The guest runs.
    Running,
    /// The vCPUs are stopped.
    Paused,
    /// The guest could not be started, or crashed.
    Failed,
    /// The guest's node is lost.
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

impl From<&ObservedState> for GuestState {
    fn from(state: &ObservedState) -> Self {
        match state {
            ObservedState::Stopped => Self::Stopped,
            ObservedState::Starting => Self::Starting,
            ObservedState::Running => Self::Running,
            ObservedState::Paused => Self::Paused,
            ObservedState::Failed(_) => Self::Failed,
            ObservedState::Unknown => Self::Unknown,
        }
    }
}

impl From<RunIntent> for Intent {
    fn from(intent: RunIntent) -> Self {
        match intent {
            RunIntent::Running => Self::Running,
            RunIntent::Stopped => Self::Stopped,
        }
    }
}

impl From<guest::HugePages> for HugePages {
    fn from(pages: guest::HugePages) -> Self {
        match pages {
            guest::HugePages::None => Self::None,
            guest::HugePages::Transparent => Self::Transparent,
            guest::HugePages::Huge2M => Self::Huge2M,
        }
    }
}

impl From<HugePages> for guest::HugePages {
    fn from(pages: HugePages) -> Self {
        match pages {
            HugePages::None => Self::None,
            HugePages::Transparent => Self::Transparent,
            HugePages::Huge2M => Self::Huge2M,
        }
    }
}

impl From<CpuChoice> for Cpu {
    fn from(choice: CpuChoice) -> Self {
        match choice {
            CpuChoice::Cluster => Self::Cluster,
            CpuChoice::Host => Self::Host,
            CpuChoice::Level(CpuLevel::V2) => Self::V2,
            CpuChoice::Level(CpuLevel::V3) => Self::V3,
            CpuChoice::Level(CpuLevel::V4) => Self::V4,
        }
    }
}

impl From<Cpu> for CpuChoice {
    fn from(cpu: Cpu) -> Self {
        match cpu {
            Cpu::Cluster => Self::Cluster,
            Cpu::Host => Self::Host,
            Cpu::V2 => Self::Level(CpuLevel::V2),
            Cpu::V3 => Self::Level(CpuLevel::V3),
            Cpu::V4 => Self::Level(CpuLevel::V4),
        }
    }
}

impl From<FailoverPolicy> for Failover {
    fn from(policy: FailoverPolicy) -> Self {
        match policy {
            FailoverPolicy::Never => Self::Never,
            FailoverPolicy::Restart { priority } => Self::Restart { priority },
        }
    }
}

impl From<Failover> for FailoverPolicy {
    fn from(failover: Failover) -> Self {
        match failover {
            Failover::Never => Self::Never,
            Failover::Restart { priority } => Self::Restart { priority },
        }
    }
}

impl From<guest::BootSpec> for Boot {
    fn from(boot: guest::BootSpec) -> Self {
        Self {
            kernel: match boot.kernel {
                guest::Kernel::BuiltIn => None,
                kernel if Firmware::of_cluster(&kernel).is_some() => None,
                guest::Kernel::File(path)
                | guest::Kernel::Firmware(path)
                | guest::Kernel::CloudHv(path) => Some(path),
            },
            initrd: boot.initrd,
            cmdline: boot.cmdline,
        }
    }
}

impl From<Boot> for guest::BootSpec {
    fn from(boot: Boot) -> Self {
        Self {
            kernel: boot
                .kernel
                .map_or(guest::Kernel::BuiltIn, guest::Kernel::File),
            initrd: boot.initrd,
            cmdline: boot.cmdline,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_enough_for_a_guest_that_is_started() {
        let guest: CreateGuest = serde_json::from_str(r#"{"name": "a"}"#).unwrap();
        assert_eq!((guest.vcpus, guest.memory_bytes), (1, 512 << 20));
        assert!(guest.start && guest.rng && guest.node.is_none());
        assert_eq!(guest.failover, Failover::Never);
        let text = serde_json::to_string(&guest).unwrap();
        assert_eq!(serde_json::from_str::<CreateGuest>(&text).unwrap(), guest);
    }

    #[test]
    fn a_field_that_is_not_known_is_refused_wherever_it_is() {
        for text in [
            r#"{"name": "a", "vcpu": 2}"#,
            r#"{"name": "a", "boot": {"kernal": "k"}}"#,
            r#"{"name": "a", "disks": [{"volume": "v", "readonly": true}]}"#,
            r#"{"name": "a", "failover": {"restart": {"rank": 1}}}"#,
            r#"{"name": "a", "name": "b"}"#,
        ] {
            assert!(serde_json::from_str::<CreateGuest>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn policies_are_a_word_or_have_their_values() {
        let of = |text| serde_json::from_str::<Failover>(text).unwrap();
        assert_eq!(of(r#""never""#), Failover::Never);
        let restart = of(r#"{"restart": {"priority": 7}}"#);
        assert_eq!(restart, Failover::Restart { priority: 7 });
        assert_eq!(of(r#"{"restart": {}}"#), Failover::Restart { priority: 0 });
        assert_eq!(
            FailoverPolicy::from(restart),
            FailoverPolicy::Restart { priority: 7 }
        );
    }

    #[test]
    fn states_are_named_as_in_json() {
        for state in GuestState::ALL {
            let json = serde_json::to_value(state).unwrap();
            assert_eq!(json, state.name());
        }
    }
}
