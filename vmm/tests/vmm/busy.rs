//! A guest that never leaves the processor by itself.

use std::time::Duration;

use crate::support::{Running, spec};

#[test]
fn a_guest_that_hangs_can_be_paused_and_stopped() {
    // The guest uses no timer, device or halt, so only the kick makes it leave.
    let mut guest = Running::start(&spec("end=hang"));
    guest.line("end how=hang");
    std::thread::sleep(Duration::from_millis(100));
    guest.guest.pause().unwrap();
    guest.guest.resume().unwrap();
    std::thread::sleep(Duration::from_millis(100));
    drop(guest);
}
