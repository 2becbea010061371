//! Keeps the RBD image of a job's output from outliving its volume (BAK-24).
//!
//! If the job ends, the volume may be erased before its image appears. So the image is marked as pending in Ceph until this node
//! has seen the volume after the creation. If this node fails, another one finds the mark.

use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::volumes::{Evidence, Verdict, judge};
use godwit_proto::cluster::Pool;
use godwit_proto::codes::CodedError;
use godwit_proto::id::VolumeId;
use godwit_storage::Storage;
use tokio::time::sleep;

use super::orders::vanished;
use super::{Jobs, other_error};
use crate::storage::rbd::blocking;

const CHECK_ATTEMPTS: u32 = 60;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Jobs {
    /// Runs `create`, which may create the image of the output `id`. After a success, the image has no mark.
    pub(super) async fn create_rbd_output<T: Send + 'static>(
        self: &Arc<Self>,
        pool: Pool,
        id: VolumeId,
        create: impl FnOnce(&Storage, &Pool) -> Result<T, CodedError> + Send + 'static,
    ) -> Result<T, CodedError> {
        let (jobs, target) = (self.clone(), pool.clone());
        // The task outlives a canceled attempt, as Ceph's work does.
        let task = tokio::spawn(async move {
            let mut created = blocking(&jobs.storage, move |storage| {
                storage.set_rbd_pending(&target, id, true)?;
                Ok(create(storage, &target))
            })
            .await?;
            let mut attempts = 1;
            while let Err(error) = jobs.settle_output(pool.clone(), id, &mut created).await {
                if attempts == CHECK_ATTEMPTS || created.is_err() {
                    return created.and(Err(error));
                }
                attempts += 1;
                sleep(CHECK_INTERVAL).await;
            }
            created
        });
        task.await.map_err(other_error)?
    }

    /// Removes the image if its volume is deleted, and then the mark.
    async fn settle_output<T: Send>(
        &self,
        pool: Pool,
        id: VolumeId,
        created: &mut Result<T, CodedError>,
    ) -> Result<(), CodedError> {
        self.log.linearize().await?;
        let verdict = self.log.with_state(|state| {
            judge(
                state
                    .volume(id)
                    .map_or(Evidence::NeverCreated(state, id), Evidence::Deleted),
            )
        });
        if let Verdict::Erase(_) = verdict {
            // Detaches the image.
            *created = Err(vanished());
        }
        blocking(&self.storage, move |storage| {
            if let Verdict::Erase(permit) = verdict {
                storage
                    .discard_volume(&pool, id, permit)
                    .map_err(other_error)?;
            }
            storage.set_rbd_pending(&pool, id, false)
        })
        .await
    }
}
