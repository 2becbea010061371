//! Saves and restores a drive as [`CdromState`].

use godwit_proto::record::{Record, RecordError};
use godwit_proto::state::cdrom::CdromState;

/// Why a saved drive does not fit this one.
#[derive(Debug, thiserror::Error)]
pub(super) enum CdromRestoreError {
    #[error("cannot read its saved state")]
    Record(#[source] RecordError),
    #[error(
        "the saved CD has {saved} sectors of 512 bytes, but this one has {found}; attach the ISO image that \
         the VM was saved with"
    )]
    Length { saved: u64, found: u64 },
}

pub(super) fn save(state: &CdromState) -> Vec<u8> {
    state.encode().expect("the record has a small fixed size")
}

/// Checks that the record is of a CD of `sectors` sectors.
pub(super) fn restore(bytes: &[u8], sectors: u64) -> Result<CdromState, CdromRestoreError> {
    let state = CdromState::decode(bytes).map_err(CdromRestoreError::Record)?;
    match state.sectors == sectors {
        true => Ok(state),
        false => Err(CdromRestoreError::Length {
            saved: state.sectors,
            found: sectors,
        }),
    }
}
