//! No guest is taken while it runs, by true time, even if processes or clocks were stopped. Guests
//! with a lease on a disk are exempt: the new owner waits for that lease before it runs the guest.

use godwit_proto::cluster::{Command, GuestCommand};

use crate::world::World;

impl World {
    /// Called when an entry is committed.
    pub(crate) fn check_entry(&mut self, command: &Command) {
        if let Command::Guest(
            GuestCommand::FailOver { guest, .. } | GuestCommand::Release { guest },
        ) = command
        {
            self.count("failovers");
            let mut all = self.hosts.iter().flat_map(|host| &host.processes);
            let runner =
                all.find(|(key, it)| key.0 == *guest && it.runs_visibly() && it.disk.is_none());
            if let Some((&(_, epoch), _)) = runner {
                self.fail(format!(
                    "not taken while it runs: guest {guest} runs at epoch {epoch}"
                ));
            }
        }
    }
}
