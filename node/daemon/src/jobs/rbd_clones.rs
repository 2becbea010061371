//! Creates the outputs of a job as clones of its RBD disks (BAK-23).

use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::{Evidence, Verdict, judge};
use godwit_proto::cluster::{Job, Pool, PoolKind, Task, VmSnapshot};
use godwit_proto::codes::CodedError;
use godwit_proto::id::VolumeId;
use godwit_storage::JobAccess;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::orders::{Workspace, vanished};
use super::{Jobs, other_error};

/// The most ancestors of a VM's disk. A read may have to ask each of them. Snapshots may have one more, or else every snapshot
/// of a disk at the limit would be a full copy.
const MAX_ANCESTORS: usize = 12;
const CHECK_ATTEMPTS: u32 = 60;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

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
            // The task outlives a canceled attempt, as Ceph's work does.
            let task =
                tokio::spawn(
                    self.clone()
                        .clone_and_check(pool, source, copy, max_ancestors),
                );
            task.await.map_err(other_error)??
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

    async fn clone_and_check(
        self: Arc<Self>,
        pool: Pool,
        source: VolumeId,
        copy: VolumeId,
        max_ancestors: usize,
    ) -> Result<Option<String>, CodedError> {
        let (storage, target) = (self.storage.clone(), pool.clone());
        let cloned =
            spawn_blocking(move || storage.clone_rbd_volume(&target, source, copy, max_ancestors))
                .await;
        let mut attempts = 1;
        while let Err(error) = self.remove_if_deleted(pool.clone(), copy).await {
            if attempts == CHECK_ATTEMPTS {
                tracing::warn!(%error, volume = %copy, "the RBD image of a failed job may be left in Ceph");
                return Err(error);
            }
            attempts += 1;
            sleep(CHECK_INTERVAL).await;
        }
        cloned.map_err(other_error)?
    }

    /// If the job has ended, its volume may have been erased before the image appeared.
    async fn remove_if_deleted(&self, pool: Pool, id: VolumeId) -> Result<(), CodedError> {
        self.log.linearize().await?;
        let verdict = self.log.with_state(|state| {
            judge(
                state
                    .volume(id)
                    .map_or(Evidence::NeverCreated(state, id), Evidence::Deleted),
            )
        });
        let Verdict::Erase(permit) = verdict else {
            return Ok(());
        };
        let storage = self.storage.clone();
        spawn_blocking(move || storage.discard_volume(&pool, id, permit))
            .await
            .map_err(other_error)?
            .map_err(other_error)
    }
}
