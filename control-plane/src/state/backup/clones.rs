//! Which nodes clone their own replica for a job, instead of receiving a copy (BAK-21).

use godwit_proto::cluster::{Job, ReplicaServer, Replication, Volume};
use godwit_proto::id::{NodeId, VolumeId};

use crate::state::replica_removal::is_lasting;
use crate::state::replication::add;
use crate::state::{Context, State};

/// A clone on another node than the job's. It is valid only if the state still has the same plan after it was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClonePlan {
    /// The index of the disk.
    pub disk: usize,
    /// The job's volume.
    pub copy: VolumeId,
    /// The volume that the job reads.
    pub source: VolumeId,
    /// The node with the replica.
    pub node: NodeId,
    /// The version of the source's replicas, which rises when one is dropped or the writer changes.
    pub version: u64,
    /// Whether the writer must first report that the replicas are equal. After a crash, in-sync replicas differ in unflushed
    /// writes until they are resynced. The flush of a capture waits for that, and a snapshot has no such writes.
    pub needs_report: bool,
    /// Changes when the node restarts, perhaps with other files.
    server: Option<ReplicaServer>,
}

impl ClonePlan {
    /// No cloud-init disk is larger. The job's node writes a new VM's identity into its own copy of one.
    pub const MAX_CLOUD_INIT_BYTES: u64 = 32 << 20;
}

impl State {
    /// The clones that can give the volumes of a running job their replicas.
    #[must_use]
    pub fn clone_plans(&self, job: &Job) -> Vec<ClonePlan> {
        if job.is_written || !self.is_source_intact(job) {
            return Vec::new();
        }
        let sources = self.volumes_read_by(&job.task);
        let plans = self.counterparts(job).filter_map(|(copy, own)| {
            let disk = job.volumes.iter().position(|id| *id == copy.id)?;
            let (source, own) = (*sources.get(disk)?, own.mirrored()?);
            if job.task.new_guest().is_some()
                && source.size_bytes <= ClonePlan::MAX_CLOUD_INIT_BYTES
            {
                return None;
            }
            let found = undisturbed(source)?;
            let needs_report = job.source.as_ref().is_some_and(|read| {
                let attachment = read.template.volumes.get(disk);
                !read.is_running || attachment.is_none_or(|one| one.read_only)
            });
            let replicas = found.replicas.iter().filter(move |replica| {
                Some(replica.node) != job.node
                    && replica.pool == copy.pool
                    && self.is_replica_working(replica)
                    && own.on(replica.node).is_some_and(is_lasting)
            });
            let plans = replicas.map(move |replica| ClonePlan {
                disk,
                copy: copy.id,
                source: source.id,
                node: replica.node,
                version: found.version,
                needs_report,
                server: replica.server.clone(),
            });
            Some(plans.take(own.wanted.saturating_sub(1).into()))
        });
        plans.flatten().collect()
    }

    /// Adds a replica for each clone, which needs no free space. Only the volume's writer can admit it (BAK-22).
    pub(super) fn add_clones(
        &mut self,
        context: &Context<'_>,
        job: &Job,
        clones: &[(VolumeId, NodeId)],
    ) {
        for plan in self.clone_plans(job) {
            let found = self
                .volume(plan.copy)
                .and_then(|copy| copy.replication.clone());
            if let Some(mut found) = found.filter(|_| clones.contains(&(plan.copy, plan.node))) {
                add(self, &mut found, plan.node, context.now);
                self.put_replication(context, plan.copy, *found);
            }
        }
    }
}

/// The replicas of a volume, unless they are known to differ or are about to get another size or writer.
fn undisturbed(volume: &Volume) -> Option<&Replication> {
    volume.mirrored().filter(|found| {
        volume.unsettled_growth().is_none()
            && found.successor.is_none()
            && found.scrub.found_bytes.is_none()
            && found.in_sync().all(|replica| !replica.is_disputed)
    })
}
