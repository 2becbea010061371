//! `IA32_ARCH_CAPABILITIES` (Intel SDM vol. 4), from which a guest learns which CPU vulnerabilities it must mitigate.

use rkyv::{Archive, Deserialize, Serialize};

const MDS_NO: u64 = 1 << 5;
const TSX_CTRL: u64 = 1 << 7;
const TAA_NO: u64 = 1 << 8;
const SBDR_SSDP_NO: u64 = 1 << 13;
const FBSDP_NO: u64 = 1 << 14;
const PSDP_NO: u64 = 1 << 15;
const FB_CLEAR: u64 = 1 << 17;
const RFDS_NO: u64 = 1 << 27;
const RFDS_CLEAR: u64 = 1 << 28;

/// Bits that a guest relies on when they are set. Bit 3 is omitted: only nested hypervisors read it, and it follows a
/// parameter of the host's kernel.
const GUARANTEES: &[(u64, &str)] = &[
    (1 << 0, "rdcl_no"),
    (1 << 1, "ibrs_all"),
    (1 << 4, "ssb_no"),
    (MDS_NO, "mds_no"),
    (1 << 6, "pschange_mc_no"),
    (TSX_CTRL, "tsx_ctrl"),
    (TAA_NO, "taa_no"),
    (SBDR_SSDP_NO, "sbdr_ssdp_no"),
    (FBSDP_NO, "fbsdp_no"),
    (PSDP_NO, "psdp_no"),
    (FB_CLEAR, "fb_clear"),
    (1 << 20, "bhi_no"),
    (1 << 24, "pbrsb_no"),
    (1 << 26, "gds_no"),
    (RFDS_NO, "rfds_no"),
    (RFDS_CLEAR, "rfds_clear"),
    (1 << 62, "its_no"),
];
/// Bits that announce a weakness, so that a guest relies on them when they are clear.
const WEAKNESSES: &[(u64, &str)] = &[(1 << 2, "immunity to rsba"), (1 << 19, "immunity to rrsba")];
/// Mitigations, each with the bits of a CPU that omits it because it is not affected.
const UNNEEDED: [(u64, u64); 2] = [
    (FB_CLEAR, MDS_NO | SBDR_SSDP_NO | FBSDP_NO | PSDP_NO),
    (RFDS_CLEAR, RFDS_NO),
];

/// A value of the MSR.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ArchCapabilities(pub u64);

impl ArchCapabilities {
    /// The number of the MSR.
    pub const MSR: u32 = 0x10a;

    /// The bits that a baseline can have: those with a known meaning, except the control of TSX, which baselines hide.
    #[must_use]
    pub fn for_baseline(self) -> Self {
        Self(self.0 & (mask(GUARANTEES) | mask(WEAKNESSES)) & !TSX_CTRL)
    }

    /// What a CPU guarantees while TSX is enabled. TSX executes even if CPUID hides it, so on a CPU that is affected by TAA,
    /// a guest must keep clearing CPU buffers as for MDS.
    #[must_use]
    pub const fn with_tsx_enabled(self) -> Self {
        match self.0 & TAA_NO {
            0 => Self(self.0 & !MDS_NO),
            _ => self,
        }
    }

    /// The value that is true on both CPUs. Associative and commutative.
    #[must_use]
    pub fn common(self, other: Self) -> Self {
        Self((self.0 | other.0) & (self.satisfied() & other.satisfied() | mask(WEAKNESSES)))
    }

    /// What a guest that has read this value relies on and `host` lacks. `None` is a host without the MSR.
    #[must_use]
    pub fn missing_in(self, host: Option<Self>) -> Vec<String> {
        let Some(host) = host else {
            return vec!["arch_capabilities".into()];
        };
        let missing =
            self.0 & mask(GUARANTEES) & !host.satisfied() | host.0 & mask(WEAKNESSES) & !self.0;
        let named = GUARANTEES.iter().chain(WEAKNESSES);
        named
            .filter(|(bit, _)| missing & bit != 0)
            .map(|(_, name)| (*name).into())
            .collect()
    }

    /// The guarantees that hold on a CPU with this value.
    fn satisfied(self) -> u64 {
        let unneeded = UNNEEDED
            .iter()
            .filter(|(_, immune)| self.0 & immune == *immune);
        unneeded.fold(self.0 & mask(GUARANTEES), |bits, (bit, _)| bits | bit)
    }
}

fn mask(named: &[(u64, &str)]) -> u64 {
    named.iter().fold(0, |mask, (bit, _)| mask | bit)
}
