//! The hardware for operating systems that were not prepared for a VM.

use rkyv::{Archive, Deserialize, Serialize};

/// The machine type, and the devices that only some guests need. VMs from before feature level 4 have the defaults.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PcOptions {
    /// The machine type.
    pub machine: MachineType,
    /// The time that the RTC shows at a start.
    pub rtc: RtcBase,
    /// Whether the VM has a TPM 2.0.
    pub tpm: bool,
    /// Whether the firmware boots only signed software.
    pub secure_boot: bool,
    /// Whether the guest can use Hyper-V enlightenments.
    pub hyperv: bool,
}

keywords! {
    /// The devices that a VM has besides those that were requested.
    #[derive(Default)]
    pub enum MachineType {
        /// Only what Linux and the firmware need.
        #[default]
        Minimal = "minimal",
        /// A complete PC, with an RTC, a PS/2 mouse, legacy PCI interrupts and a VM generation ID. It needs OVMF or SeaBIOS.
        Pc = "pc",
    }
}

keywords! {
    /// The time that a VM's RTC shows at a start.
    #[derive(Default)]
    pub enum RtcBase {
        /// UTC.
        #[default]
        Utc = "utc",
        /// The local time of the host, which Windows expects.
        Local = "local",
    }
}

impl PcOptions {
    /// Whether the machine type is [`MachineType::Pc`].
    #[must_use]
    pub fn is_pc(self) -> bool {
        self.machine == MachineType::Pc
    }

    /// Why a VM with this firmware cannot have these options. The test guest needs none, since it knows where the devices are.
    #[must_use]
    pub fn conflict(
        self,
        has_ovmf: bool,
        has_bios: bool,
        is_test_guest: bool,
    ) -> Option<&'static str> {
        if self.is_pc() && !has_ovmf && !has_bios && !is_test_guest {
            Some("machine type pc needs OVMF or SeaBIOS; use --firmware auto or --firmware bios")
        } else if self.secure_boot && !has_ovmf {
            Some("Secure Boot needs UEFI; use --firmware auto")
        } else if !self.is_pc() && (self.tpm || self.secure_boot || self.rtc == RtcBase::Local) {
            Some("a TPM, Secure Boot and a local RTC need --machine pc")
        } else {
            None
        }
    }
}

/// The options that depend on a host: those that a node can provide, or those that a VM needs.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord,
)]
pub struct PcSupport {
    /// `swtpm`.
    pub tpm: bool,
    /// Firmware that enforces Secure Boot.
    pub secure_boot: bool,
    /// KVM with Hyper-V support.
    pub hyperv: bool,
}

impl From<PcOptions> for PcSupport {
    fn from(options: PcOptions) -> Self {
        Self {
            tpm: options.tpm,
            secure_boot: options.secure_boot,
            hyperv: options.hyperv,
        }
    }
}
