//! Creates the outputs of a job as clones of its RBD disks (BAK-23).

use std::sync::Arc;

use godwit_control_plane::state::State;
use godwit_proto::cluster::{Job, Pool, PoolKind, Task, VmSnapshot};
use godwit_proto::codes::CodedError;
use godwit_proto::id::VolumeId;
use godwit_storage::JobAccess;

use super::Jobs;
use super::orders::{Workspace, vanished};

/// The most ancestors of a VM's disk. A read may have to ask each of them. Snapshots may have one more, or else every snapshot
/// of a disk at the limit would be a full copy.
const MAX_ANCESTORS: usize = 12;

impl Jobs {
    /// The volume that an output is a copy of, if it is in an RBD pool.
    pub(super) fn rbd_source(&self, job: &Job, index: usize) -> Option<(Pool, VolumeId)> {
        self.log.with_state(|state| {
            let template = match job.task.snapshot() {
                Some(id) => &state.object::<VmSnapshot>(id)?.template,
                None => &job.source.as_ref()?.template,
            };
            let source = state.volume(template.volumes.get(index)?.volume)?;
            let pool = state.pool(source.pool)?;
            (pool.kind == PoolKind::Rbd).then(|| (pool.clone(), source.id))
        })
    }

    /// Answers [`Question::CloneImage`](super::protocol::Question::CloneImage).
    pub(super) async fn clone_image(
        self: &Arc<Self>,
        job: &Job,
        index: usize,
        workspace: &mut Workspace,
    ) -> Result<Option<String>, CodedError> {
        let ((pool, source), &copy) = self
            .rbd_source(job, index)
            .zip(job.volumes.get(index))
            .ok_or_else(vanished)?;
        let max_ancestors = MAX_ANCESTORS + usize::from(matches!(job.task, Task::Snapshot { .. }));
        // Older nodes cannot remove an image that has clones.
        let obstacle = if self.log.with_state(State::has_level_4) {
            self.create_rbd_output(pool, copy, move |storage, pool| {
                storage.clone_rbd_volume(pool, source, copy, max_ancestors)
            })
            .await?
        } else {
            Some("RBD clones need feature level 4".into())
        };
        let access = match obstacle {
            None => JobAccess::Amend(job.meta.revision),
            Some(_) => JobAccess::Create(job.meta.revision),
        };
        self.volume_file(copy, access, workspace).await?;
        Ok(obstacle)
    }
}
