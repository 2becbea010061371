//! Chooses the optional hardware and the PCI slots of a new VM.

use godwit_control_plane::state::State;
use godwit_proto::api::{CreateGuest, Hardware};
use godwit_proto::cluster::{FeatureLevel, GuestTemplate};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::{DeviceError, LAST_HOT_PLUG_SLOT, Slots};
use godwit_proto::guest::HugePages;
use godwit_proto::hardware::HardwareOptions;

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
    let options = |hot_plug, balloon| {
        let defaults = HardwareOptions {
            hot_plug,
            balloon,
            watchdog: is_default,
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
    template.slots = slots(template, request)
        .map_err(|error| CodedError::from_error(ErrorCode::RequestInvalid, &error))?;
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

fn slots(template: &GuestTemplate, request: &CreateGuest) -> Result<Slots, DeviceError> {
    let disks = template.volumes.iter().zip(&request.disks);
    let disks = disks.filter_map(|(disk, new)| Some((&*disk.id, new.slot?)));
    let nics = template.networks.iter().zip(&request.networks);
    let nics = nics.filter_map(|(nic, new)| Some((&*nic.id, new.slot?)));
    let requested: Vec<_> = disks.chain(nics).collect();
    template.device_set().request(&requested)
}
