//! Nothing that a client has seen is contradicted, and every in-sync replica is valid for a cold start.

use std::collections::BTreeMap;

use godwit_proto::id::GuestId;

use crate::host::Key;
use crate::world::World;

/// A state of a guest. A guest never does the same thing twice, so each boot and each takeover begins a branch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Version {
    branch: usize,
    pub(super) count: u64,
}

#[derive(Default)]
pub(super) struct History {
    /// Where each branch after the first begins.
    forks: Vec<Version>,
    /// The newest reply of each VM.
    pub(super) seen: BTreeMap<GuestId, Version>,
}

impl Version {
    pub(super) const fn next(self) -> Self {
        Self {
            count: self.count + 1,
            ..self
        }
    }
}

impl History {
    fn includes(&self, mut later: Version, earlier: Version) -> bool {
        while later.branch > earlier.branch {
            later = self.forks[later.branch - 1];
        }
        later.branch == earlier.branch && later.count >= earlier.count
    }

    fn newest(&self, guest: GuestId) -> Version {
        self.seen.get(&guest).copied().unwrap_or_default()
    }
}

impl World {
    /// A guest boots from a disk, or resumes a checkpoint. Returns its next state.
    pub(super) fn continue_from(&mut self, key: Key, version: Version) -> Version {
        let history = &mut self.standbys.history;
        history.forks.push(version);
        let (branch, seen) = (history.forks.len(), history.newest(key.0));
        if !history.includes(version, seen) {
            self.fail(format!(
                "contradicted: {key:?} continues from {version:?} after the reply {seen:?}"
            ));
        }
        Version {
            branch,
            ..version.next()
        }
    }

    /// The client gets a reply, which may be an old one.
    pub(super) fn reply(&mut self, key: Key, version: Version) {
        let history = &mut self.standbys.history;
        let seen = history.newest(key.0);
        if history.includes(version, seen) {
            history.seen.insert(key.0, version);
            self.check_cold_start(key.0);
        } else if !history.includes(seen, version) {
            self.fail(format!(
                "contradicted: {key:?} replies {version:?} after {seen:?}"
            ));
        }
    }

    pub(super) fn check_cold_start(&mut self, guest: GuestId) {
        let history = &self.standbys.history;
        let seen = history.newest(guest);
        let has_all = |node| {
            let replica = self.standbys.replicas.get(&(guest, self.host_of(node)));
            history.includes(replica.map(|it| it.content).unwrap_or_default(), seen)
        };
        let in_sync = self.replication(guest).1.in_sync();
        if in_sync.map(|replica| has_all(replica.node)).min() != Some(true) {
            self.fail(format!(
                "contradicted: a cold start of {guest} may lack the reply {seen:?}"
            ));
        }
    }

    /// A guest reads what it has last written.
    pub(super) fn check_disk_matches(&mut self, host: usize, key: Key) {
        let disk = self.replica(key.0, host).content;
        let vm = self.vm(host, key);
        if let Some(memory) = vm.memory.filter(|it| *it != disk && !vm.is_superseded) {
            self.fail(format!(
                "wrong disk: {key:?} has written {memory:?} and reads {disk:?}"
            ));
        }
    }
}
