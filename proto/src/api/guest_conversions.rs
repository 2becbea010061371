//! Converts between the documents about a VM and what the cluster stores.

use super::{Boot, Cpu, Failover, GuestState, HugePages, Intent};
use crate::cluster::{CpuChoice, CpuLevel, FailoverPolicy, ObservedState, RunIntent};
use crate::guest;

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
                guest::Kernel::File(path)
                | guest::Kernel::Firmware(path)
                | guest::Kernel::CloudHv(path)
                | guest::Kernel::Bios(path) => Some(path),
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
