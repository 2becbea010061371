//! Nothing acknowledged is lost: a request that was answered to a user gets the same answer again.

use crate::world::World;

impl World {
    pub(crate) fn check_acknowledged(&mut self) {
        let mut state = self.truth.clone();
        for (entry, applied) in std::mem::take(&mut self.acknowledged) {
            let again = state.try_apply(&entry);
            if again.as_ref().ok() != Some(&applied) {
                self.fail(format!(
                    "nothing acknowledged is lost: {:?} was {applied:?} and is {again:?}",
                    entry.command
                ));
            }
        }
        // The replica of each host must lead to the same state.
        for host in 0..self.hosts.len() {
            let length = self.log.entries.len();
            self.catch_up(host, length);
            let theirs = self.hosts[host].replica.snapshot();
            if theirs.ok() != self.truth.snapshot().ok() {
                self.fail(format!(
                    "nothing acknowledged is lost: host {host} has another state"
                ));
            }
        }
    }
}
