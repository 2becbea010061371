//! Which interface names a VM can provide.
//!
//! `ens18` needs only an ACPI slot number, and `enp6s18` is on a root bus of that number, so such NICs may occupy any slot, in any
//! order. Only a name on bus 0, such as `enp0s3`, determines the slot.

use super::{Connection, Device, DeviceError, InterfaceName};

impl InterfaceName {
    /// The bus and the device number, unless the NIC is in its slot on bus 0.
    #[must_use]
    pub const fn on_other_bus(self) -> Option<(u8, u8)> {
        match self {
            Self::Path {
                bus: bus @ 1..,
                device,
            } => Some((bus, device)),
            _ => None,
        }
    }
}

impl Connection {
    /// The slot that the interface name determines.
    #[must_use]
    pub const fn required_slot(self) -> Option<u8> {
        match self.name {
            Some(InterfaceName::Path { bus: 0, device }) => Some(device),
            _ => None,
        }
    }
}

/// Checks that each NIC will get its name.
pub(super) fn check(devices: &[Device]) -> Result<(), DeviceError> {
    for (index, device) in devices.iter().enumerate() {
        let name = device.connection.name;
        let reason = match name {
            // udev ignores slot number 0.
            Some(InterfaceName::Slot(0)) => "interface names begin at ens1",
            Some(InterfaceName::Path { device: 32.., .. }) => {
                "the last number of a name like enp1s0 must be 0 to 31"
            }
            Some(InterfaceName::Path {
                bus: 0,
                device: slot,
            }) if slot != device.slot => {
                "a name like enp0s3 determines the PCI slot; do not choose another"
            }
            Some(_)
                if devices[..index]
                    .iter()
                    .any(|other| other.connection.name == name) =>
            {
                "another NIC has the same interface name"
            }
            _ => continue,
        };
        let id = device.id.clone();
        return Err(DeviceError::Connection { id, reason });
    }
    Ok(())
}
