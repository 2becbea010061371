//! Save and restore: the only state is the ring, which the transport saves.

/// Why a saved entropy device was refused.
#[derive(Debug, thiserror::Error)]
#[error("its saved state has {found} bytes, but an entropy device is stateless")]
pub(super) struct NotEmpty {
    found: usize,
}

pub(super) fn save() -> Vec<u8> {
    Vec::new()
}

pub(super) fn restore(state: &[u8]) -> Result<(), NotEmpty> {
    match state.len() {
        0 => Ok(()),
        found => Err(NotEmpty { found }),
    }
}
