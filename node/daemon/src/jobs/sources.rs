//! Checks the replicas that a job reads without a VM process, before and after it reads them (BAK-31).

use std::path::Path;
use std::time::Duration;

use godwit_control_plane::state::{JobPlace, State};
use godwit_proto::cluster::Job;
use godwit_proto::codes::CodedError;
use godwit_proto::id::VolumeId;
use godwit_storage::JobAccess;

use super::Jobs;
use super::protocol::JobError;
use crate::threads::run_blocking;

/// How long the supervisor of an idle replica may take to report a problem, and the leader to choose another primary.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(20);

impl Jobs {
    /// The error is transient if another node can take over.
    pub(super) async fn check_sources(&self, job: &Job) -> Result<(), JobError> {
        if job.source.as_ref().is_some_and(|source| source.is_running) {
            return Ok(());
        }
        let volumes: Vec<_> = self.log.with_state(|state| {
            let read = state.volumes_read_by(&job.task).into_iter();
            read.map(|volume| (volume.id, volume.current_nodes().count() > 1))
                .collect()
        });
        for (volume, has_others) in volumes {
            let Err(error) = self.check_replica(volume).await else {
                continue;
            };
            let has_moved = |state: &State| matches!(state.place_of_task(job.id, &job.task), JobPlace::On(node) if node != self.me);
            if has_others {
                self.log.learn(TAKEOVER_TIMEOUT, has_moved).await;
            }
            return Err(match self.log.with_state(has_moved) {
                true => JobError::transient(error),
                false => error.into(),
            });
        }
        Ok(())
    }

    /// Checks this node's replica of a volume, if it has one.
    pub(super) async fn check_replica(&self, id: VolumeId) -> Result<(), CodedError> {
        let found = self.log.with_state(|state| {
            let volume = state.volume(id)?;
            let own = volume.mirrored()?.on(self.me)?;
            let pool = state.pool_for_reading(volume, self.me).unwrap_or(own.pool);
            Some((state.pool(pool)?.clone(), volume.clone()))
        });
        let (Some((pool, volume)), storage) = (found, self.storage.clone()) else {
            return Ok(());
        };
        let check = move || {
            storage
                .volume_file(&pool, &volume, JobAccess::Read, Path::new(""))
                .map(drop)
        };
        run_blocking(check).await?
    }
}
