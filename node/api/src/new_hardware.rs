//! Chooses the optional hardware and the PCI slots of a new VM.

use godwit_control_plane::state::State;
use godwit_proto::api::{CreateGuest, Hardware, NewNetworkCard};
use godwit_proto::cluster::{FeatureLevel, GuestTemplate};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::{Connection, LAST_HOT_PLUG_SLOT, Requested, Slots};
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::HugePages;
use godwit_proto::hardware::HardwareOptions;
use godwit_proto::pc::{MachineType, PcOptions};

/// Sets the options and the slots of `template`, which has the disks and NICs of `request` in the same order.
///
/// Hot plug and the balloon take a slot each, and hot plug rules out the last ones. A request that was valid without them must
/// stay so, so they are on by default only if they fit.
pub(super) fn choose(
    state: &State,
    request: &CreateGuest,
    template: &mut GuestTemplate,
) -> Result<(), CodedError> {
    let is_default = state.feature_level() >= FeatureLevel::COMMITTED;
    let balloon = is_default && template.huge_pages != HugePages::Huge2M;
    // Only the node can tell whether a file has the firmware for a PC.
    let machine = match template.firmware {
        Some(Firmware::Installed | Firmware::Bios)
            if state.feature_level() > FeatureLevel::COMMITTED =>
        {
            MachineType::Pc
        }
        _ => MachineType::Minimal,
    };
    let options = |hot_plug, balloon| {
        let defaults = HardwareOptions {
            hot_plug,
            balloon,
            watchdog: is_default,
            pc: PcOptions {
                machine,
                ..PcOptions::default()
            },
            ..HardwareOptions::default()
        };
        over(&request.hardware, defaults)
    };
    for (hot_plug, balloon) in [(is_default, balloon), (false, balloon)] {
        template.hardware = options(hot_plug, balloon)?;
        // The node needs one more slot for the pointer.
        let fits = (template.device_set().implied())
            .is_ok_and(|devices| devices.len() <= LAST_HOT_PLUG_SLOT.into());
        if let (true, Ok(slots)) = (fits, slots(template, request)) {
            template.slots = slots;
            return Ok(());
        }
    }
    template.hardware = options(false, false)?;
    template.slots = slots(template, request)?;
    Ok(())
}

/// `current` with the `requested` changes.
pub(super) fn over(
    requested: &Hardware,
    current: HardwareOptions,
) -> Result<HardwareOptions, CodedError> {
    requested.over(current).ok_or_else(|| {
        CodedError::new(ErrorCode::RequestInvalid, "uuid is not a valid UUID")
            .with_fix("use the form 01234567-89ab-cdef-0123-456789abcdef")
    })
}

pub(super) fn nic_connection(nic: &NewNetworkCard) -> Result<Connection, CodedError> {
    let name = nic.interface_name.as_deref().map(str::parse).transpose();
    Ok(Connection {
        name: name.map_err(|text: String| CodedError::new(ErrorCode::RequestInvalid, text))?,
        ..Connection::default()
    })
}

pub(super) fn slots(template: &GuestTemplate, request: &CreateGuest) -> Result<Slots, CodedError> {
    let mut requested = Vec::new();
    for (disk, new) in template.volumes.iter().zip(&request.disks) {
        requested.push(Requested {
            id: &disk.id,
            slot: new.slot,
            connection: Connection::on(new.bus.unwrap_or_default()),
        });
    }
    for (nic, new) in template.networks.iter().zip(&request.networks) {
        requested.push(Requested {
            id: &nic.id,
            slot: new.slot,
            connection: nic_connection(new)?,
        });
    }
    let slots = template.device_set().arrange(&requested);
    slots.map_err(|error| CodedError::from_error(ErrorCode::RequestInvalid, &error))
}
