//! How a VM shares the cluster with other VMs. All of it can change while the VM runs.

use std::ops::RangeInclusive;

use rkyv::{Archive, Deserialize, Serialize};

use crate::field::{self, Required};

/// How a VM shares the cluster with other VMs.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GuestTuning {
    /// Whether rebalancing leaves the VM on its node.
    pub pinned: bool,
    /// See [`Guest::start_priority`](super::Guest::start_priority).
    pub start_priority: Option<u8>,
    /// Its share of its node.
    pub limits: ResourceLimits,
    /// Whether it should have a [standby](super::Standby). That counts only while it has failover.
    #[rkyv(with = Required<{ field::name("tuning.standby") }, 4>)]
    pub wants_standby: bool,
}

/// A VM's share of its node. 0 means the default weight, or no limit.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceLimits {
    /// Its share of contended CPUs, relative to [`ResourceLimits::DEFAULT_CPU_WEIGHT`].
    pub cpu_weight: u32,
    /// The most CPU time, in thousandths of one CPU.
    pub cpu_permille: u32,
    /// Reads plus writes, over all disks.
    pub disk_bytes_per_second: u64,
    /// Requests, over all disks.
    pub disk_iops: u64,
    /// Traffic in each direction, over all NICs.
    pub network_bytes_per_second: u64,
}

impl ResourceLimits {
    /// The weight of a VM that has none. It is the default of cgroup v2.
    pub const DEFAULT_CPU_WEIGHT: u32 = 100;
    /// The valid weights. The daemon has 10000, the highest of cgroup v2, so that VMs cannot starve it.
    pub const CPU_WEIGHTS: RangeInclusive<u32> = 1..=1000;
    /// The valid CPU limits.
    pub const CPU_PERMILLE: RangeInclusive<u32> = 50..=128_000;
    /// The valid limits on bandwidth.
    pub const BYTES_PER_SECOND: RangeInclusive<u64> = 64 << 10..=1 << 40;
    /// The valid limits on disk requests.
    pub const IOPS: RangeInclusive<u64> = 10..=100_000_000;
}
