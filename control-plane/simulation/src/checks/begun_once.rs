//! An epoch is begun once: on one host, by one process.

use std::collections::BTreeSet;

use crate::host::Key;
use crate::world::World;

pub(crate) type Begun = BTreeSet<Key>;

impl World {
    pub(crate) fn check_begun(&mut self, host: usize, key: Key) {
        if !self.checks.begun.insert(key) {
            self.fail(format!(
                "begun once: guest {} is begun again at epoch {}, on host {host}",
                key.0, key.1
            ));
        }
    }
}
