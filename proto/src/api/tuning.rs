//! A VM's limits, start priority and pinning.

use serde::{Deserialize, Serialize};

use crate::cluster::{GuestTuning, ResourceLimits};

/// How a VM shares the cluster with other VMs. In a request, omitted fields are unchanged. In a response, they are not set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Tuning {
    /// Whether rebalancing leaves the VM on its node. Drains, failover and explicit migrations still move it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<bool>,
    /// VMs with a higher value restart first. Defaults to the failover priority, or 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_priority: Option<u8>,
    /// The VM's share of contended CPUs: 1 to 1000, or 0 for the default of 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_weight: Option<u32>,
    /// The most CPU time, in thousandths of one CPU: 50 to 128000, or 0 for no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_limit_permille: Option<u32>,
    /// The limit on reads plus writes, over all disks: 64 KiB/s to 1 TiB/s, or 0 for no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes_per_second: Option<u64>,
    /// The limit on requests per second, over all disks: 10 to 100000000, or 0 for no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_iops: Option<u64>,
    /// The limit on traffic in each direction, over all NICs: 64 KiB/s to 1 TiB/s, or 0 for no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_bytes_per_second: Option<u64>,
}

impl Tuning {
    /// Whether no field is present.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// `current` with the requested changes.
    #[must_use]
    pub fn over(&self, current: GuestTuning) -> GuestTuning {
        let limits = current.limits;
        GuestTuning {
            pinned: self.pinned.unwrap_or(current.pinned),
            start_priority: self.start_priority.or(current.start_priority),
            wants_standby: current.wants_standby,
            limits: ResourceLimits {
                cpu_weight: self.cpu_weight.unwrap_or(limits.cpu_weight),
                cpu_permille: self.cpu_limit_permille.unwrap_or(limits.cpu_permille),
                disk_bytes_per_second: self
                    .disk_bytes_per_second
                    .unwrap_or(limits.disk_bytes_per_second),
                disk_iops: self.disk_iops.unwrap_or(limits.disk_iops),
                network_bytes_per_second: self
                    .network_bytes_per_second
                    .unwrap_or(limits.network_bytes_per_second),
            },
        }
    }
}

impl From<GuestTuning> for Tuning {
    fn from(tuning: GuestTuning) -> Self {
        fn if_set<T: Default + PartialEq>(value: T) -> Option<T> {
            (value != T::default()).then_some(value)
        }
        let limits = tuning.limits;
        Self {
            pinned: if_set(tuning.pinned),
            start_priority: tuning.start_priority,
            cpu_weight: if_set(limits.cpu_weight),
            cpu_limit_permille: if_set(limits.cpu_permille),
            disk_bytes_per_second: if_set(limits.disk_bytes_per_second),
            disk_iops: if_set(limits.disk_iops),
            network_bytes_per_second: if_set(limits.network_bytes_per_second),
        }
    }
}
