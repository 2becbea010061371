//! `--processor`: the processor that runs guests' vCPUs.

use clap::Args;
use godwit_proto::codes::CodedError;
use godwit_vmm::guest::GuestError;
use godwit_vmm::processor::{Hypervisor, ProcessorChoice};

use super::output::Output;

/// The processor that runs guests' vCPUs.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct ProcessorArg {
    /// Accelerator that runs vCPUs: kvm, software (an emulator that works everywhere, but is much slower and provides
    /// weaker isolation than KVM), or auto (kvm if the host has it)
    #[arg(long, visible_alias = "accel", value_name = "KIND", default_value_t = ProcessorChoice::Auto)]
    processor: ProcessorChoice,
}

impl ProcessorArg {
    pub(crate) fn choice(self) -> ProcessorChoice {
        self.processor
    }

    /// The warning that guests are slow here, with the reason; none where the user asked for the software processor.
    ///
    /// # Errors
    /// There is none of the kind.
    pub(crate) fn notice(self) -> Result<Option<String>, CodedError> {
        let opened = Hypervisor::open(self.processor);
        let hypervisor = opened.map_err(|error| GuestError::from(error).coded())?;
        Ok(hypervisor.notice())
    }

    /// The choice for a throwaway cluster, which needs no setup and runs only the built-in guest: `auto` falls back to
    /// the emulator also where this user may not open `/dev/kvm`.
    ///
    /// # Errors
    /// KVM was requested and is not available.
    pub(crate) fn for_lab(self, output: Output) -> Result<ProcessorChoice, CodedError> {
        match self.announce(output) {
            Err(_) if self.processor == ProcessorChoice::Auto => {
                output.say("no permission for /dev/kvm: VMs run on the much slower emulator");
                Ok(ProcessorChoice::Software)
            }
            announced => announced.map(|()| self.processor),
        }
    }

    /// Prints the notice.
    ///
    /// # Errors
    /// As [`Self::notice`].
    pub(crate) fn announce(self, output: Output) -> Result<(), CodedError> {
        if let Some(notice) = self.notice()? {
            output.say(&notice);
        }
        Ok(())
    }
}
