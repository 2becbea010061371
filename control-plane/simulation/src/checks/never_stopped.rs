//! A guest that needs no lease is never paused for lack of one.

use crate::host::Key;
use crate::world::World;

impl World {
    /// Called when a runner pauses its guest.
    pub(crate) fn check_pause(&mut self, host: usize, key: Key, leased: bool) {
        self.count("pauses for want of a proof");
        if !leased {
            self.fail(format!(
                "never stopped: guest {} needs no lease and is paused on host {host}",
                key.0
            ));
        }
    }
}
