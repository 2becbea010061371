//! The files of a node, and the daemon's supervisor that checks, creates and erases them.

use std::collections::BTreeMap;

use godwit_control_plane::volumes::{
    Evidence, FileFacts, GrowthStep, ReplicaAction, Verdict, check_replica, growth_canceled,
    growth_step, judge,
};
use godwit_proto::cluster::{
    Command, GrowthReport, ReplicaChange, ReplicaCommand, ReplicaProblem, ReplicaServer,
    Replication, ResourceCommand, Volume, VolumeReplica,
};
use godwit_proto::id::{NodeId, PoolId, VolumeId};
use godwit_proto::replica_file::{DataGeneration, ReplicaHeader};

use super::setup::index;
use super::world::{Proposer, World};

/// The number of the last write to each block.
pub(super) type Content = [u32; 3];
pub(super) type Files = BTreeMap<(VolumeId, PoolId), File>;

#[derive(Clone, Copy, Debug)]
pub(super) struct File {
    /// `None` until a copy is complete.
    pub(super) content: Option<Content>,
    /// Whether one more block, which the guest never writes, is damaged.
    pub(super) is_rotten: bool,
    pub(super) size_bytes: u64,
    pub(super) header: Option<ReplicaHeader>,
    /// Until then, the daemon remembers that a writer has rejected the file.
    pub(super) failed_until: u64,
}

impl File {
    pub(super) const fn new(content: Option<Content>, size_bytes: u64) -> Self {
        Self {
            content,
            is_rotten: false,
            size_bytes,
            header: None,
            failed_until: 0,
        }
    }

    pub(super) fn generation(&self) -> DataGeneration {
        self.header
            .map(|header| header.generation)
            .unwrap_or_default()
    }

    pub(super) const fn facts(&self) -> FileFacts {
        FileFacts {
            size_bytes: self.size_bytes,
            inode: 1,
        }
    }
}

pub(super) const fn replica_command(volume: VolumeId, change: ReplicaChange) -> Command {
    Command::Replica(ReplicaCommand { volume, change })
}

/// Every volume here is in a local pool.
pub(super) fn replication(volume: &Volume) -> &Replication {
    volume.replication.as_ref().unwrap()
}

impl World {
    pub(super) fn file(&self, volume: &Volume, replica: &VolumeReplica) -> Option<&File> {
        self.hosts[index(replica.node)]
            .files
            .get(&(volume.id, replica.pool))
    }

    pub(super) fn file_mut(&mut self, volume: &Volume, replica: &VolumeReplica) -> &mut File {
        self.host(replica.node)
            .files
            .entry((volume.id, replica.pool))
            .or_insert(File::new(None, volume.size_bytes))
    }

    pub(super) fn inspect(
        &self,
        volume: &Volume,
        replica: &VolumeReplica,
    ) -> Result<ReplicaAction, ReplicaProblem> {
        let problem = |reason: &str| {
            Err(ReplicaProblem {
                reason: reason.into(),
                is_lost: false,
            })
        };
        match (self.file(volume, replica), volume.mirrored()) {
            (Some(file), _) if self.now < file.failed_until => {
                problem("another replica has newer data")
            }
            (file, Some(found)) => check_replica(
                (volume, found, replica),
                "the file",
                file.map(File::facts),
                file.and_then(|file| file.header),
            ),
            (Some(_), None) => Ok(ReplicaAction::Use),
            (None, None) => problem("the file is missing"),
        }
    }

    /// The file of a replica, if a process can use it now.
    pub(super) fn open(&self, volume: &Volume, replica: &VolumeReplica) -> Option<File> {
        let is_usable = self.is_up(replica.node)
            && matches!(self.inspect(volume, replica), Ok(ReplicaAction::Use));
        self.file(volume, replica).copied().filter(|_| is_usable)
    }

    pub(super) fn propose_change(&mut self, volume: &Volume, change: ReplicaChange) {
        self.propose(Proposer::Node, replica_command(volume.id, change));
    }

    pub(super) fn supervise(&mut self, volume: &Volume, awake: &[bool]) {
        let found = replication(volume);
        for old in &found.removed {
            if awake[index(old.node)] && (volume.erasing || self.state.is_primary_working(found)) {
                if let Some(header) = self.file(volume, old).and_then(|file| file.header) {
                    let evidence = Evidence::Removed(volume, old, header);
                    self.erase(volume, old.node, old.pool, evidence);
                }
                self.propose_change(volume, ReplicaChange::Erased(old.id));
            }
        }
        if volume.erasing {
            let mut removed = found.removed.iter();
            let is_last = removed.all(|old| !self.state.holds_lease(old.node));
            if let Some(node) = volume.node.filter(|node| awake[index(*node)] && is_last) {
                self.erase(volume, node, volume.pool, Evidence::Deleted(volume));
                let deletion = ResourceCommand::DeleteVolume { id: volume.id };
                self.propose(Proposer::Node, Command::Resource(deletion));
            }
            return;
        }
        for pending in &volume.sharing {
            let replica = found.replica(pending.replica).unwrap();
            if awake[index(replica.node)] && self.copy_ends() {
                let error = self.is_unlucky(3).then(|| "bad disk".into());
                self.propose_change(volume, ReplicaChange::Shared(replica.id, error));
            }
        }
        for replica in &found.replicas {
            let mut removed = found.removed.iter();
            let is_free = removed.all(|old| (old.node, old.pool) != (replica.node, replica.pool));
            if awake[index(replica.node)]
                && !found.is_plain()
                && is_free
                && let Some(change) = self.check_files(volume, replica)
            {
                self.propose_change(volume, change);
            }
        }
    }

    pub(super) fn grow(&mut self, volume: &Volume) -> Option<()> {
        let (growth, primary) = (volume.unsettled_growth()?, replication(volume).primary()?);
        let file = self.file(volume, primary);
        let header = file.and_then(|file| file.header);
        let error = match growth_step(volume, false, file.map(File::facts), header)? {
            GrowthStep::Extend => {
                self.file_mut(volume, primary).size_bytes = growth.size_bytes;
                None
            }
            GrowthStep::Complete => None,
            GrowthStep::Cancel => Some(growth_canceled()),
            GrowthStep::Fail(error) => Some(error.coded(volume, "pool")),
        };
        let report = GrowthReport {
            volume: volume.id,
            began: growth.began,
            node: primary.node,
            error,
            may_have_grown: false,
        };
        let end = ResourceCommand::EndGrowth(Box::new(report));
        self.propose(Proposer::Node, Command::Resource(end));
        Some(())
    }

    fn erase(&mut self, volume: &Volume, node: NodeId, pool: PoolId, evidence: Evidence<'_>) {
        let verdict = judge(evidence);
        if verdict != Verdict::Keep
            && let Some(file) = self.host(node).files.remove(&(volume.id, pool))
        {
            self.check_erasure(volume, &file, verdict == Verdict::SetAside);
        }
    }

    fn check_files(&mut self, volume: &Volume, replica: &VolumeReplica) -> Option<ReplicaChange> {
        let (found, id, size_bytes) = (replication(volume), replica.id, volume.size_bytes);
        let generation = DataGeneration {
            lineage: 1,
            in_sync: 0,
            all: 0,
        };
        let header = Some(ReplicaHeader {
            node: replica.node,
            replica: id,
            size_bytes,
            inode: 1,
            term: found.writer.term,
            seal: 0,
            generation,
            file_id: 0,
        });
        match self.inspect(volume, replica) {
            Err(problem) => {
                let must_leave = problem.is_lost
                    && replica.is_in_sync()
                    && found.writers().all(|writer| writer.replica != id);
                return (replica.problem.as_ref() != Some(&problem) || must_leave)
                    .then_some(ReplicaChange::Unavailable(id, problem));
            }
            Ok(ReplicaAction::Wait) => return None,
            Ok(ReplicaAction::Use | ReplicaAction::Rebind) => {}
            Ok(ReplicaAction::Adopt) => self.file_mut(volume, replica).header = header,
            Ok(ReplicaAction::Create) => {
                *self.file_mut(volume, replica) = File {
                    header,
                    ..File::new(None, size_bytes)
                }
            }
            Ok(ReplicaAction::Extend) => {
                self.is_busy = true;
                let file = self.file_mut(volume, replica);
                (file.size_bytes, file.header.as_mut()?.size_bytes) = (size_bytes, size_bytes);
            }
        }
        let certificate = [self.host(replica.node).boots; 32];
        let server = Some(ReplicaServer {
            address: "127.0.0.1:1".into(),
            certificate,
        });
        if replica.server != server {
            return Some(ReplicaChange::Available(id, server));
        }
        found
            .unconfirmed
            .contains(&id)
            .then_some(ReplicaChange::Confirm(id, found.version))
    }
}
