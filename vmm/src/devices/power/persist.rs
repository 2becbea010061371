//! Saves and restores the event register; the others have no state.

use std::sync::atomic::Ordering;

use godwit_proto::state::power::GedState;

use super::AcpiPower;
use crate::memory::layout::ACPI_GED_POWER_BUTTON;

/// Why saved power events were refused.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum PowerStateError {
    /// Event bits that do not exist.
    #[error("saved power events {found:#04x} have unknown bits set")]
    UnknownEvents {
        /// The saved value.
        found: u8,
    },
}

impl AcpiPower {
    /// The events that the guest has not read.
    pub(crate) fn save(&self) -> GedState {
        GedState {
            pending: self.pending.load(Ordering::Acquire),
        }
    }

    /// Restores a saved state, which is untrusted; [`AcpiPower::resume`] raises the interrupt
    /// afterwards.
    ///
    /// # Errors
    /// [`PowerStateError`]; the registers are then unchanged.
    pub(crate) fn restore(&self, state: &GedState) -> Result<(), PowerStateError> {
        if state.pending & !ACPI_GED_POWER_BUTTON != 0 {
            return Err(PowerStateError::UnknownEvents {
                found: state.pending,
            });
        }
        self.pending.store(state.pending, Ordering::Release);
        Ok(())
    }
}
