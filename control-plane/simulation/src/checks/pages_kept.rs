//! A node never destroys the process from which a VM still gets its memory after a post-copy migration.

use godwit_control_plane::agent::Stage;
use godwit_proto::cluster::MigrationPhase;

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
        let Some(migration) = sending.and_then(|id| self.truth.migration(id).cloned()) else {
            return;
        };
        let guest = self.truth.guest(key.0).into_iter();
        let is_owner = guest
            .flat_map(|guest| guest.ownership.runners())
            .any(|(_, epoch)| epoch == migration.successor);
        let target = self.process(self.host_of(migration.target), (key.0, migration.successor));
        let is_running = target.is_some_and(|process| process.runs());
        // An aborted migration does not always record that memory follows.
        let may_lack_pages = migration.memory_follows
            || matches!(migration.phase, MigrationPhase::Aborted { .. }) && is_running;
        if may_lack_pages && (is_owner || is_running) {
            self.fail(format!(
                "pages kept: host {host} destroys the process that serves the memory of {}",
                key.0
            ));
        }
    }
}
