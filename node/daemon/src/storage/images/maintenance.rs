//! Removes the images that were deleted, and the files of volumes that were never created; keeps a second copy of each
//! image in the cluster.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::{Evidence, Verdict, judge};
use godwit_proto::cluster::Image;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{ImageId, NodeId, PoolId, Revision, VolumeId};
use tokio::task::{block_in_place, spawn_blocking};

use super::Images;
use crate::host::poll::next_poll;
use crate::storage::pool_tasks::PoolTasks;
use crate::threads::locked;

/// How often to check for work.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The pause of an image doubles up to this while it does not fit, because
/// each attempt may write until only the reserve is left.
const MAX_RETRY_INTERVAL: Duration = Duration::from_mins(10);
/// How often unused files are looked for while the state does not change.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);
/// How many nodes keep each image, so that it outlives its home.
const COPIES: usize = 2;

impl Images {
    /// Removes files that nothing needs, as long as the daemon runs.
    pub(crate) async fn run_gc(self: Arc<Self>) {
        let mut tasks = PoolTasks::default();
        let (mut scanned, mut rescan_at) = (Revision::new(0), Instant::now());
        loop {
            next_poll(POLL_INTERVAL).await;
            tasks.reap();
            for (pool, volumes) in self.abandoned_volumes() {
                tasks.start(pool, self.clone().discard_volumes(volumes));
            }
            let (revision, now) = (self.replica.with_state(State::revision), Instant::now());
            if revision == scanned && now < rescan_at {
                continue;
            }
            (scanned, rescan_at) = (revision, now + RESCAN_INTERVAL);
            if let Err(error) = self.delete_unused().await {
                tracing::warn!(%error, "cannot remove unused disk image files; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn delete_unused(self: &Arc<Self>) -> Result<(), CodedError> {
        let now = Instant::now();
        for image in self.unused_images()? {
            let is_over = locked(&self.imported)
                .get(&image)
                .is_none_or(|until| *until <= now);
            if is_over {
                self.discard_image(image).await?;
            }
        }
        Ok(())
    }

    /// The volumes whose files were made here, and that the cluster has not created in time.
    fn abandoned_volumes(&self) -> BTreeMap<PoolId, Vec<VolumeId>> {
        let mut abandoned = BTreeMap::<_, Vec<_>>::new();
        let made: Vec<_> = locked(&self.made)
            .iter()
            .map(|(volume, (pool, until))| (*volume, pool.id, *until))
            .collect();
        for (volume, pool, until) in made {
            if self
                .replica
                .with_state(|state| state.volume(volume).is_some())
            {
                locked(&self.made).remove(&volume);
            } else if until <= Instant::now() {
                abandoned.entry(pool).or_default().push(volume);
            }
        }
        abandoned
    }

    async fn discard_volumes(self: Arc<Self>, volumes: Vec<VolumeId>) {
        for volume in volumes {
            if let Err(error) = self.settle_volume_here(volume, false).await {
                tracing::warn!(%error, %volume, "cannot remove the disk image of a volume that was never created; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// The images on this node that its state does not have.
    fn unused_images(&self) -> Result<Vec<ImageId>, CodedError> {
        let mut found =
            block_in_place(|| self.storage.list_images()).map_err(|error| failed(&error))?;
        self.replica
            .with_state(|state| found.retain(|id| !state.needs_image_file(*id)));
        Ok(found)
    }

    /// Removes an image, unless the latest state has it.
    pub(super) async fn discard_image(&self, image: ImageId) -> Result<(), CodedError> {
        self.log.linearize().await?;
        locked(&self.imported).remove(&image);
        if self
            .replica
            .with_state(|state| state.needs_image_file(image))
        {
            return Ok(());
        }
        block_in_place(|| self.storage.delete_image(image)).map_err(|error| failed(&error))
    }

    /// Ends the wait for the creation of a volume. If it was not created, its file is removed.
    pub(crate) async fn settle_volume_here(
        self: &Arc<Self>,
        volume: VolumeId,
        created: bool,
    ) -> Result<(), CodedError> {
        if created {
            locked(&self.made).remove(&volume);
            return Ok(());
        }
        // Nothing else is removed, whoever asks: users may keep the images of deleted volumes.
        let pool = locked(&self.made)
            .get(&volume)
            .map(|(pool, _)| pool.clone());
        let Some(pool) = pool else {
            return Ok(());
        };
        self.log.linearize().await?;
        if let Verdict::Erase(permit) = self
            .replica
            .with_state(|state| judge(Evidence::NeverCreated(state, volume)))
        {
            let storage = self.storage.clone();
            let removed = spawn_blocking(move || storage.discard_volume(&pool, volume, permit));
            let removed = removed.await.unwrap_or_else(|error| Err(error.into()));
            removed.map_err(|error| failed(&error))?;
        }
        locked(&self.made).remove(&volume);
        Ok(())
    }

    /// Fetches the images that this node should keep, as long as the daemon runs.
    pub(crate) async fn run_replication(self: Arc<Self>) {
        let (mut looked, mut retries) = (
            Revision::new(0),
            BTreeMap::<ImageId, (Instant, Duration)>::new(),
        );
        loop {
            next_poll(POLL_INTERVAL).await;
            let is_due = retries.values().any(|(at, _)| *at <= Instant::now());
            let found = self.replica.with_state(|state| {
                let revision = state.revision();
                (revision > looked || is_due).then(|| (revision, to_keep(state, self.me)))
            });
            let Some((revision, wanted)) = found else {
                continue;
            };
            looked = revision;
            let earlier = std::mem::take(&mut retries);
            for image in wanted {
                let retry = earlier.get(&image.id).copied();
                if let Some(retry) = retry.filter(|(at, _)| *at > Instant::now()) {
                    retries.insert(image.id, retry);
                } else if let Err(error) = self.open_image(&image).await {
                    tracing::warn!(%error, image = image.meta.name, "cannot copy a disk image to this node; retrying");
                    let pause = match retry.filter(|_| error.code() == ErrorCode::Disk) {
                        Some((_, pause)) => MAX_RETRY_INTERVAL.min(pause * 2),
                        None => RETRY_INTERVAL,
                    };
                    retries.insert(image.id, (Instant::now() + pause, pause));
                }
            }
        }
    }
}

/// The images that `me` should keep: each is kept by its home and the host with the next id, among those with a lease.
fn to_keep(state: &State, me: NodeId) -> Vec<Image> {
    if state.images().len() == 0 {
        return Vec::new();
    }
    let ready = state.hosts().map(|node| node.id);
    // A copy on a worker does not count, because its owner may delete it.
    let ready: Vec<NodeId> = ready
        .filter(|id| state.holds_lease(*id) && !id.is_worker())
        .collect();
    let keeps = |image: &&Image| {
        let home = ready.partition_point(|id| *id < image.home);
        let (before, from_home) = ready.split_at(home);
        let mut keepers = from_home.iter().chain(before).take(COPIES);
        keepers.any(|id| *id == me)
    };
    state.images().filter(keeps).cloned().collect()
}

fn failed(error: &io::Error) -> CodedError {
    CodedError::from_error(ErrorCode::Disk, error)
}

#[cfg(test)]
mod tests {
    use godwit_control_plane::workload::Workload;
    use godwit_proto::cluster::{Command, ImageCommand, NodeCommand};

    use super::*;
    use crate::fixtures::{join, size};

    #[test]
    fn both_hosts_keep_every_image_and_the_witness_keeps_none() {
        let mut workload = Workload::new(size(2, 0, 0), 1);
        let hosts: Vec<_> = workload.state.hosts().map(|host| host.id).collect();
        let report = workload.witness(2);
        let witness = report.id;
        workload.apply(join(report, false)).unwrap();
        let grant = NodeCommand::GrantLease { node: witness };
        workload.apply(Command::Node(grant)).unwrap();
        // The witness follows one of the two homes in the order of IDs.
        for (number, home) in (1..).zip(&hosts) {
            let create = ImageCommand::Create {
                id: ImageId::from_bytes([number; 16]),
                name: format!("image-{number}"),
                size_bytes: 512,
                digest: [0; 32],
                home: *home,
                startup: None,
                provisioning: Default::default(),
            };
            workload.apply(Command::Image(create)).unwrap();
        }
        let kept = [hosts[0], hosts[1], witness].map(|node| to_keep(&workload.state, node).len());
        assert_eq!(kept, [2, 2, 0]);
    }
}
