//! Brings a node's files of a volume in line with the log.

use godwit_proto::cluster::{Migration, MigrationPhase, Replication, Volume, VolumeReplica};
use godwit_proto::id::{NodeId, PoolId};

use super::files::{Direction, FileFacts, FileOp, TransitName, VolumeFiles};
use crate::state::State;

/// A file that is kept although the log does not name it as a volume of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unexplained {
    /// The name of the file.
    pub name: String,
    /// What is known about it, for the operator.
    pub reason: String,
}

/// What to do with the files of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reconciliation {
    /// The changes, in order.
    pub ops: Vec<FileOp>,
    /// The files to report.
    pub unexplained: Vec<Unexplained>,
}

/// Where the log says that a volume is.
#[derive(Clone, Copy)]
enum Location<'a> {
    Here(&'a Volume),
    /// On another member, which has a durable copy that is at least as new as any here.
    Member(&'a Volume),
    /// On a node that was removed, so a copy here may be the last one.
    RemovedNode(&'a Volume),
    /// The log has no such volume in this pool.
    Nowhere,
}

/// Decides what node `me` does with its `files` in `pool`.
///
/// `state` must be at least as new as the one from which any of the files was created. A migration that it lacks then
/// ended long ago.
#[must_use]
pub fn reconcile(state: &State, me: NodeId, pool: PoolId, files: &VolumeFiles) -> Reconciliation {
    // The log stops following a node's copies when the node is removed.
    if state.node(me).is_none() {
        return Reconciliation::default();
    }
    let volume = state.volume(files.volume);
    let volume = volume.filter(|volume| volume.pool == pool);
    let location = match volume.and_then(|volume| Some((volume, volume.node?))) {
        // The copies of earlier migrations are all older than a replica.
        Some((volume, node)) if node == me && volume.mirrored().is_none() => Location::Here(volume),
        Some((volume, node)) if state.node(node).is_some() => Location::Member(volume),
        Some((volume, _)) => Location::RemovedNode(volume),
        None => Location::Nowhere,
    };
    let guest = volume.and_then(|volume| state.guest(volume.attached?));
    let hosts = guest.into_iter().flat_map(|guest| guest.ownership.hosts());
    let mut pass = Pass {
        state,
        me,
        files,
        location,
        hosts: hosts.collect(),
        result: Reconciliation::default(),
    };
    match state
        .volume(files.volume)
        .and_then(|volume| Some((volume, volume.mirrored()?)))
    {
        Some((volume, replication)) => pass.replica(volume, replication, pool),
        None => pass.main(),
    }
    for (name, facts) in files.transit.iter().copied() {
        let migration = state.migration(name.migration);
        if migration.is_some_and(|migration| !migration.phase.is_finished()) {
            continue;
        }
        let is_completed = migration
            .is_some_and(|migration| matches!(migration.phase, MigrationPhase::Completed { .. }));
        match name.direction {
            Direction::Leaving => pass.leaving(name, facts, is_completed),
            Direction::Arriving => pass.arriving(name, facts, is_completed),
        }
    }
    pass.result
}

struct Pass<'a> {
    state: &'a State,
    me: NodeId,
    files: &'a VolumeFiles,
    location: Location<'a>,
    /// The nodes that run or receive the volume's VM.
    hosts: Vec<NodeId>,
    result: Reconciliation,
}

impl Pass<'_> {
    /// Reports the file of a replicated volume, unless it is a replica or is about to be deleted.
    fn replica(&mut self, volume: &Volume, replication: &Replication, pool: PoolId) {
        let is_here = |replica: &VolumeReplica| (replica.node, replica.pool) == (self.me, pool);
        if self.files.main.is_none()
            || self.is_leaving()
            || replication.replicas.iter().any(is_here)
        {
            return;
        }
        let name = &volume.meta.name;
        let is_available = replication
            .in_sync()
            .any(|replica| self.state.is_replica_working(replica));
        let reason = if !replication.removed.iter().any(is_here) {
            format!(
                "not a current replica of volume {name}, unless another node uses this directory too; see `godwit volume show {name}`"
            )
        } else if is_available || volume.erasing {
            return;
        } else {
            format!(
                "a removed replica of volume {name}, kept until the volume is available again; it may be older or partial"
            )
        };
        self.report(&volume.id, reason);
    }

    fn is_leaving(&self) -> bool {
        let mut links = self.files.of(Direction::Leaving);
        links.any(|(_, link)| self.files.is_main(link))
    }

    fn main(&mut self) {
        let Some(main) = self.files.main else {
            return;
        };
        let name = self.files.volume;
        match self.location {
            Location::Here(volume) => self.remove_mark(volume, main),
            _ if self.is_leaving() => {}
            Location::Member(volume) | Location::RemovedNode(volume) => {
                let reason = format!(
                    "volume {} is on another node; if that node uses this directory too, this is its disk",
                    volume.meta.name
                );
                self.report(&name, reason);
            }
            Location::Nowhere
                if self
                    .state
                    .retained_copies()
                    .any(|copy| copy.file == name && copy.node == Some(self.me)) => {}
            Location::Nowhere => self.report(&name, "no volume in this pool has this ID".into()),
        }
    }

    fn leaving(&mut self, name: TransitName, link: FileFacts, is_completed: bool) {
        let is_main = self.files.is_main(link);
        let is_outdated = match self.location {
            // A handover is undecided, or the next migration has begun.
            Location::Here(_) if self.hosts.iter().any(|host| *host != self.me) => return,
            Location::RemovedNode(volume) => return self.last_copy(name, volume),
            Location::Member(_) => true,
            // The volume left this directory and never returned to it, which would have removed the link. Its current
            // copy is in another one at the same path, such as the mount point below this file system.
            Location::Here(volume) if is_completed => {
                let reason = format!("an outdated copy of volume {}", volume.meta.name);
                return self.report(&name, reason);
            }
            Location::Here(_) => false,
            Location::Nowhere => {
                let target = self
                    .state
                    .migration(name.migration)
                    .map(|found| found.target);
                is_completed && target.is_some_and(|target| self.state.node(target).is_some())
            }
        };
        // A retried migration leaves several links.
        let remove_main = FileOp::remove(&name.volume);
        if is_outdated && is_main && !self.result.ops.contains(&remove_main) {
            self.result.ops.push(remove_main);
        }
        match is_outdated || is_main {
            true => self.result.ops.push(FileOp::remove(&name)),
            false => self.report(&name, "a copy from before a migration".into()),
        }
    }

    fn arriving(&mut self, name: TransitName, copy: FileFacts, is_completed: bool) {
        match self.location {
            Location::Here(volume) => self.arrived(name, copy, volume),
            // The source was lost in the handover, and this node has yet to report whether it received the VM.
            _ if self.hosts.contains(&self.me) => {}
            Location::Member(_) => self.result.ops.push(FileOp::remove(&name)),
            Location::RemovedNode(volume) => self.last_copy(name, volume),
            // The volume may have been deleted with its image kept, before this copy got its name.
            Location::Nowhere if is_completed || copy.has_handover_mark() => {
                self.report(&name, "the last copy of a deleted volume".into());
            }
            Location::Nowhere if self.state.migration(name.migration).is_none() => {
                self.report(&name, "a copy of a deleted volume, possibly partial".into());
            }
            Location::Nowhere => self.result.ops.push(FileOp::remove(&name)),
        }
    }

    /// The log says that the volume is here, so the last migration to this node brought it.
    fn arrived(&mut self, name: TransitName, copy: FileFacts, volume: &Volume) {
        let copies = self.files.of(Direction::Arriving);
        let latest = copies.filter(|(name, _)| !self.is_superseded(*name));
        let candidates = latest.count() + usize::from(self.files.main.is_some());
        match (self.is_superseded(name), candidates) {
            (true, 1..) => self.result.ops.push(FileOp::remove(&name)),
            (false, 1) => {
                self.result.ops.push(FileOp::rename(&name, &volume.id));
                self.remove_mark(volume, copy);
            }
            _ => {
                let reason = format!("a conflicting copy of volume {}", volume.meta.name);
                self.report(&name, reason);
            }
        }
    }

    /// Whether a later migration brought the same VM to this node.
    fn is_superseded(&self, name: TransitName) -> bool {
        let Some(own) = self.state.migration(name.migration) else {
            return false;
        };
        let is_later = |other: &Migration| {
            other.guest == own.guest && other.target == self.me && other.successor > own.successor
        };
        self.state.migrations().any(is_later)
    }

    fn remove_mark(&mut self, volume: &Volume, file: FileFacts) {
        if file.has_handover_mark() && file.size_bytes - 1 == volume.size_bytes {
            self.result.ops.push(FileOp::Truncate {
                name: volume.id.to_string(),
                size_bytes: volume.size_bytes,
            });
        }
    }

    fn last_copy(&mut self, name: TransitName, volume: &Volume) {
        let reason = format!(
            "possibly the last copy of volume {}, whose node was removed; it may be older or partial",
            volume.meta.name
        );
        self.report(&name, reason);
    }

    fn report(&mut self, name: &impl ToString, reason: String) {
        let name = name.to_string();
        self.result.unexplained.push(Unexplained { name, reason });
    }
}
