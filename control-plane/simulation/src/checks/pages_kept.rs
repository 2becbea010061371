//! A node never destroys the process from which a VM still gets its memory after a post-copy migration.

use godwit_control_plane::agent::Stage;

use crate::host::Key;
use crate::world::World;

impl World {
    /// Called when an agent destroys a process.
    pub(crate) fn check_destroy(&mut self, host: usize, key: Key) {
        let sending = self.process(host, key).and_then(|process| {
            let sending = process.sending.as_ref()?;
            let serves = matches!(sending.stage, Stage::Relinquished { serving: true, .. });
            serves.then_some(sending.migration)
        });
        let migration = sending.and_then(|migration| self.truth.migration(migration));
        if migration.is_some_and(|migration| migration.memory_follows) {
            self.fail(format!(
                "pages kept: host {host} destroys the process that serves the memory of {}",
                key.0
            ));
        }
    }
}
