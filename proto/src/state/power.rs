//! The generic event device, which reports the power button, and the watchdog.

use rkyv::{Archive, Deserialize, Serialize};

use crate::record;
use crate::record::Kind;

/// The ACPI generic event device (ACPI 6.5, section 5.6.9).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GedState {
    /// Events that are raised and that the guest has not read yet, one bit each.
    pub pending: u8,
}
record!(GedState, Kind::Ged, version = 1);

/// The watchdog.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchdogState {
    /// Whether the guest has started it.
    pub is_running: bool,
    /// The time that the guest has after each ping, in seconds.
    pub timeout_s: u32,
    /// What is left of that time, in milliseconds.
    pub left_ms: u32,
    /// Whether it caused the last reset.
    pub has_fired: bool,
}
record!(WatchdogState, Kind::Watchdog, version = 1);
