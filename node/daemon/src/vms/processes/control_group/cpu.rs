//! A VM's CPU weight and limit, in the units of cgroups.

use godwit_proto::cluster::ResourceLimits;

/// A fifth of the kernel's default, so that a VM that has used up its time is not stopped for long.
pub(super) const PERIOD_US: u64 = 20_000;

/// A VM's share of the CPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CpuShare {
    pub(super) weight: u64,
    /// The CPU time in each period; `None` for no limit.
    pub(super) quota_us: Option<u64>,
}

impl CpuShare {
    pub(super) fn of(limits: ResourceLimits) -> Self {
        let weight = Some(limits.cpu_weight).filter(|weight| *weight != 0);
        Self {
            weight: weight.unwrap_or(ResourceLimits::DEFAULT_CPU_WEIGHT).into(),
            quota_us: Some(u64::from(limits.cpu_permille) * PERIOD_US / 1000)
                .filter(|quota| *quota != 0),
        }
    }

    pub(super) fn is_default(self) -> bool {
        self == Self::of(ResourceLimits::default())
    }

    /// The files of a group and their values, in the order in which to write them.
    pub(super) fn files(self, is_first_version: bool) -> Vec<(&'static str, String)> {
        let quota = |none: &str| {
            self.quota_us
                .map_or_else(|| none.to_owned(), |quota| quota.to_string())
        };
        match is_first_version {
            true => vec![
                ("cpu.shares", (self.weight * 1024 / 100).to_string()),
                ("cpu.cfs_period_us", PERIOD_US.to_string()),
                ("cpu.cfs_quota_us", quota("-1")),
            ],
            false => vec![
                ("cpu.weight", self.weight.to_string()),
                ("cpu.max", format!("{} {PERIOD_US}", quota("max"))),
            ],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_cgroup_versions_get_the_same_share() {
        let values = |share: CpuShare, is_first| {
            share
                .files(is_first)
                .into_iter()
                .map(|(_, value)| value)
                .collect::<Vec<_>>()
        };
        let half = CpuShare::of(ResourceLimits {
            cpu_weight: 200,
            cpu_permille: 500,
            ..Default::default()
        });
        assert_eq!(values(half, true), ["2048", "20000", "10000"]);
        assert_eq!(values(half, false), ["200", "10000 20000"]);
        let default = CpuShare::of(ResourceLimits::default());
        assert_eq!(values(default, true), ["1024", "20000", "-1"]);
        assert_eq!(values(default, false), ["100", "max 20000"]);
    }
}
