//! The grace period: how long a VM may take to shut down before it is forced off.

use std::time::Duration;

use godwit_proto::cluster::{GuestPreferences, RunIntent};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;

use crate::state::State;

/// The label that sets a VM's grace period in seconds.
pub const LABEL: &str = GuestPreferences::GRACE_LABEL;
/// The grace period of a VM that has none of its own.
pub const DEFAULT: Duration = Duration::from_secs(30);
/// The longest grace period.
pub const MAX_SECONDS: u64 = GuestPreferences::MAX_GRACE.as_secs();

/// Parses a grace period in seconds.
///
/// # Errors
/// It is not a number up to [`MAX_SECONDS`].
pub fn parse(seconds: &str) -> Result<Duration, CodedError> {
    GuestPreferences::parse_grace(seconds).ok_or_else(|| {
        let text = format!("the grace period ({LABEL}) must be 0 to {MAX_SECONDS} seconds");
        CodedError::new(ErrorCode::RequestInvalid, text)
    })
}

/// The grace period of a VM with these preferences.
#[must_use]
pub fn of_vm(preferences: &GuestPreferences) -> Duration {
    preferences.stop_grace.unwrap_or(DEFAULT)
}

/// The grace period of a VM that is being stopped: that of the request, or else the VM's.
#[must_use]
pub fn of_stop(state: &State, id: GuestId) -> Duration {
    let Some(guest) = state.guest(id) else {
        return DEFAULT;
    };
    let own = of_vm(&guest.preferences);
    match guest.intent {
        RunIntent::Stopped => state.requested_grace(guest).unwrap_or(own),
        // A stop that has become a reboot keeps its grace period.
        RunIntent::Running if guest.controls.is_rebooting => {
            guest.controls.stop_grace.unwrap_or(own)
        }
        // This replica has not applied the request yet, which may allow more time.
        RunIntent::Running => own.max(DEFAULT),
    }
}
