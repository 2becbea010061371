//! The machine's devices. Each has a folder with the device and the format of its saved state.

pub(crate) mod ahci;
pub(crate) mod chipset;
pub(crate) mod firmware;
pub(crate) mod hot_plug;
pub(crate) mod output;
pub(crate) mod pci;
pub(crate) mod power;
pub(crate) mod scsi;
pub mod serial;
pub(crate) mod state_disk;
pub mod terminal;
pub(crate) mod tick_request;
pub mod tpm;
pub(crate) mod vga;
pub mod virtio;
pub(crate) mod watchdog;

/// How far a device stops. In both cases, it can be saved, and changes neither guest memory nor a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pause {
    /// The VM continues here. Syncs and waits for replicas continue, and the saved state repeats their requests.
    Light,
    /// The VM may continue elsewhere. Syncs are awaited, so that no error is lost (REP-20).
    Full,
}
