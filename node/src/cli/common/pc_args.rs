//! The options for a VM's machine type, and for the devices that only some guests need.

use clap::Args;
use godwit_proto::api::Pc;
use godwit_proto::pc::{MachineType, RtcBase};

use super::args::parse_switch;

/// The options of a standalone VM.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct PcArgs {
    /// Machine type. `pc` needs firmware, and adds an RTC, a PS/2 mouse, legacy interrupts and, with a BIOS, a VGA adapter [default: minimal]
    #[arg(long, value_name = "minimal|pc")]
    machine: Option<MachineType>,
    /// Whether the RTC starts with UTC or the host's local time [default: utc]
    #[arg(long, value_name = "utc|local")]
    rtc: Option<RtcBase>,
    /// Whether the VM has a TPM 2.0 (swtpm package) [default: off]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    tpm: Option<bool>,
    /// Whether the UEFI firmware boots only signed software [default: off]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    secure_boot: Option<bool>,
    /// Whether the guest can use Hyper-V enlightenments (experimental, not tested with Windows) [default: off]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    hyperv: Option<bool>,
}

impl PcArgs {
    pub(crate) const fn request(self) -> Pc {
        Pc {
            machine: self.machine,
            rtc: self.rtc,
            tpm: self.tpm,
            secure_boot: self.secure_boot,
            hyperv: self.hyperv,
        }
    }
}

/// What is on, in one line.
pub(crate) fn describe(shown: Pc) -> String {
    let options = shown.over(Default::default());
    let parts = [
        options.is_pc().then_some("pc"),
        (options.rtc == RtcBase::Local).then_some("RTC in local time"),
        options.tpm.then_some("TPM 2.0"),
        options.secure_boot.then_some("Secure Boot"),
        options.hyperv.then_some("Hyper-V enlightenments"),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}
