//! The PCI bus: up to 31 devices beside the host bridge.
//!
//! ```text
//! ports 0xcf8/0xcfc --+
//!                     +--> PciRoot --> slot --> PciFunction: configuration space
//! ECAM ---------------+       |
//! BAR window ----------------------> the function whose BAR covers the address now
//! ```
//!
//! The BAR window is on the MMIO bus as a single range. An access goes to the function whose BAR
//! covers the address at that moment, so a guest may move BARs within the window. There are no
//! bridges to other buses, but a NIC may appear on [another root bus](topology). Only a PC has
//! [legacy interrupts](intx); elsewhere a driver needs MSI-X.
//!
//! Firmware recognises its machine by the host bridge. So a guest with firmware has that of QEMU's Q35 or of Cloud
//! Hypervisor. A Q35 has in the last slot the function behind which its serial port and ACPI timer are.

mod config;
mod decoder;
mod doorbells;
mod endpoint;
mod host_bridge;
mod intx;
mod lpc_bridge;
mod msix;
mod root;
mod topology;

use crate::devices::Pause;

pub(crate) use config::{
    BarKind, COMMAND_BUS_MASTER, COMMAND_IO, COMMAND_MEMORY, ConfigSpace, Identity,
};
pub(crate) use decoder::{Decoder, FIRST_PORT, Space};
pub(crate) use doorbells::DoorbellSet;
pub(crate) use endpoint::{Endpoint, Socket};
use host_bridge::HostBridge;
pub(crate) use intx::{IntxLines, IntxPin};
use lpc_bridge::LpcBridge;
pub(crate) use msix::{Msix, Vector};
pub(crate) use root::{PciError, PciRoot, bar_address, chipset_function};
pub(crate) use topology::Topology;

use godwit_proto::state::pci::PciDeviceState;

/// One PCI function. Several vCPU threads may access it at once.
pub(crate) trait PciFunction: Send + Sync {
    /// Reads configuration space. `offset + data.len()` may exceed 256; bytes beyond are zero.
    fn read_config(&self, offset: usize, data: &mut [u8]);
    /// Writes configuration space.
    fn write_config(&self, offset: usize, data: &[u8]);
    /// Where its BARs are, if it has any.
    fn decoder(&self) -> Option<&Decoder> {
        None
    }
    /// Reads at `offset` in a BAR.
    fn read_bar(&self, _bar: usize, _offset: u64, data: &mut [u8]) {
        data.fill(0xff);
    }
    /// Writes at `offset` in a BAR.
    fn write_bar(&self, _bar: usize, _offset: u64, _data: &[u8]) {}
    /// Tells the driver that the size of its disk or memory has changed.
    fn notify_config(&self) {}

    /// Whether the function has a state that is saved.
    fn has_state(&self) -> bool {
        true
    }
    /// Tells the function to stop working, without waiting for it.
    fn request_quiesce(&self) {}
    /// Stops all work of the function until [`PciFunction::resume`], and waits until it has
    /// stopped.
    fn quiesce(&self) {}
    /// As [`PciFunction::quiesce`], but keeps its threads. The vCPUs must be paused. A full pause may follow a light one.
    fn park(&self, _pause: Pause) {}
    /// Continues after a light pause, before the vCPUs do.
    fn unpark(&self) {}
    /// Starts new workers after a full pause, [`PciFunction::quiesce`] or [`PciFunction::restore`].
    fn resume(&self) {}
    /// Returns to the state after power-on. A paused function stays paused.
    fn reset(&self) {}
    /// The function's state; `None` when it has none. Only while it is quiesced or parked.
    ///
    /// # Errors
    /// [`StateError::Running`] when the function was not quiesced.
    fn save(&self) -> Result<Option<PciDeviceState>, StateError> {
        Ok(None)
    }
    /// Says that this state, which is untrusted, is about to be restored.
    fn expect(&self, _state: &PciDeviceState) {}
    /// Restores a saved state, which is untrusted. The function stays quiesced, and unconnected until
    /// [`PciFunction::connect`].
    ///
    /// # Errors
    /// [`StateError`] names the problem; the function is then unchanged.
    fn restore(&self, _state: &PciDeviceState) -> Result<(), StateError> {
        Err(StateError::Stateless)
    }
    /// Places the doorbells of a restored function, and raises its pending interrupts.
    fn connect(&self) {}
}

/// Why the state of a function could not be saved or was refused.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The function is running, so its state may change while it is read.
    #[error("the device is not paused")]
    Running,
    /// There is a record for a function that has no state.
    #[error("this PCI function has no state to restore")]
    Stateless,
    /// A field of the record has an invalid value.
    #[error("saved field {field} is {found:#x}, but {need}")]
    Field {
        /// The field of [`PciDeviceState`].
        field: &'static str,
        /// Its value, or its length.
        found: u64,
        /// What it must be.
        need: String,
    },
    /// The device's own record is damaged, or is that of another device.
    #[error("cannot read the saved state of the device")]
    Record(#[from] godwit_proto::record::RecordError),
    /// A saved queue cannot be used.
    #[error("saved queue {queue} is invalid")]
    Queue {
        /// Its index.
        queue: u16,
        /// What is wrong.
        #[source]
        source: crate::devices::virtio::transport::QueueError,
    },
    /// The device refused its own record.
    #[error(transparent)]
    Device(#[from] crate::devices::virtio::RestoreError),
}

/// Returns an error unless `ok`.
pub(crate) fn check(
    ok: bool,
    field: &'static str,
    found: impl Into<u64>,
    need: impl FnOnce() -> String,
) -> Result<(), StateError> {
    if ok {
        return Ok(());
    }
    Err(StateError::Field {
        field,
        found: found.into(),
        need: need(),
    })
}

pub(crate) fn check_len(field: &'static str, found: usize, need: usize) -> Result<(), StateError> {
    check(found == need, field, found as u64, || {
        format!("it must have {need} elements")
    })
}
