//! The volume for the state of a TPM that is added to an existing VM.

use godwit_proto::api::{Guest, Hardware, NewDisk, Pc};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::DiskSpec;
use godwit_proto::settings::Values;

use super::new_volumes;
use crate::cli::common::error::usage;
use crate::cli::common::session::Session;

/// Gives the VM a disk for the TPM state, if `request` needs one. A disk from an earlier TPM is used again.
/// Returns whether it has added one.
pub(super) fn prepare(
    session: &mut Session,
    guest: &str,
    values: &Values,
) -> Result<bool, CodedError> {
    let pc = values.get("pc").cloned().unwrap_or_default();
    let request: Pc = serde_json::from_value(pc).unwrap_or_default();
    if request.tpm != Some(true) {
        return Ok(false);
    }
    let guest: Guest = session.get(guest)?;
    if guest
        .disks
        .iter()
        .any(|disk| disk.id == DiskSpec::TPM_STATE)
    {
        return Ok(false);
    }
    if !request.over(guest.pc.over(Default::default())).is_pc() {
        return Err(usage("a TPM needs machine type pc", "add --machine pc"));
    }
    if guest.node.is_some() {
        return Err(CodedError::new(
            ErrorCode::WrongState,
            "a TPM cannot be added to a running VM",
        )
        .with_fix("stop the VM first"));
    }
    // The machine type goes first, because only a pc hides the disk from the guest.
    if request.machine.is_some() {
        let mut machine = Hardware::default();
        machine.pc.machine = request.machine;
        session.change(session.client.set_guest_hardware(&guest.id, &machine))?;
    }
    let volume =
        new_volumes::make_later(session, &guest, "tpm", None, (None, DiskSpec::STATE_BYTES))?;
    let disk = NewDisk {
        id: Some(DiskSpec::TPM_STATE.into()),
        ..NewDisk::new(&volume.id)
    };
    let added = session.change(session.client.add_guest_disk(&guest.id, &disk));
    added
        .map(|_| true)
        .inspect_err(|_| new_volumes::delete(session, &[volume]))
}
