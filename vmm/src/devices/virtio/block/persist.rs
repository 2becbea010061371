//! Saves and restores a disk as [`BlockState`].

use godwit_proto::record::{Record, RecordError};
use godwit_proto::state::block::BlockState;

use crate::devices::virtio::{DeviceType, RestoreError};

/// Why a saved disk does not fit this one.
#[derive(Debug, thiserror::Error)]
pub(super) enum BlockRestoreError {
    #[error("cannot read its saved state")]
    Record(#[source] RecordError),
    #[error(
        "the saved disk has {saved} sectors, but this one has {found}; attach the disk that the VM was saved with"
    )]
    Capacity { saved: u64, found: u64 },
    #[error("its saved state has an invalid {0}")]
    Invalid(&'static str),
}

impl From<BlockRestoreError> for RestoreError {
    fn from(source: BlockRestoreError) -> Self {
        Self::new(DeviceType::Block, source)
    }
}

pub(super) fn save(sectors: u64, write_cache: bool) -> Vec<u8> {
    let state = BlockState {
        sectors,
        write_cache,
    };
    state.encode().expect("the record has a small fixed size")
}

/// Checks that the record is of a disk of at most `sectors` sectors. Returns whether the write cache is enabled, and whether
/// the disk has grown.
pub(super) fn restore(bytes: &[u8], sectors: u64) -> Result<(bool, bool), BlockRestoreError> {
    let state = BlockState::decode(bytes).map_err(BlockRestoreError::Record)?;
    check_capacity(state.sectors, sectors)?;
    Ok((state.write_cache, state.sectors < sectors))
}

pub(super) fn check_capacity(saved: u64, found: u64) -> Result<(), BlockRestoreError> {
    if saved > found {
        return Err(BlockRestoreError::Capacity { saved, found });
    }
    Ok(())
}
