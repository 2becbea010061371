//! Memory fits the disks: no process continues with a guest's old memory after another process has
//! run the guest.

use crate::host::Key;
use crate::world::World;

impl World {
    pub(crate) fn check_memory(&mut self, host: usize, key: Key, is_old: bool) {
        if is_old {
            self.fail(format!(
                "memory fits the disks: guest {} goes on with old memory on host {host} at epoch {}",
                key.0, key.1
            ));
        }
    }
}
