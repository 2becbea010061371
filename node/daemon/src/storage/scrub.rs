//! Scrubs the snapshots, images and retained copies of this node, and completes their digests (DIG-09).

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use godwit_proto::cluster::{
    Command, CopyDamage, ReplicaChange, ReplicaCommand, ResourceCommand, RetentionChange,
    VmSnapshot,
};
use godwit_storage::{ScrubItem, Storage, Stored};
use tokio::sync::oneshot;

use super::images::Images;
use crate::consensus::cluster_log::ClusterLog;
use crate::host::poll::next_poll;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Runs as long as the daemon.
pub(crate) async fn run(log: Arc<ClusterLog>, storage: Arc<Storage>, images: Arc<Images>) {
    let (mut completed_at, mut scrubbed_at) = (Instant::now(), None);
    loop {
        next_poll(POLL_INTERVAL).await;
        let settings = log.with_state(|state| {
            let settings = state.settings();
            let times = [
                settings.replication.scrub_interval_s,
                settings.digest_delay_s(),
            ];
            let times = times.map(|seconds| {
                Some(Duration::from_secs(seconds.into())).filter(|time| !time.is_zero())
            });
            let has_work = state.images().next().is_some()
                || state.retained_copies().next().is_some()
                || state.objects::<VmSnapshot>().next().is_some();
            (has_work && state.has_level_5()).then_some((times, settings.replication.resync_rate))
        });
        let Some(([interval, delay], rate)) = settings else {
            continue;
        };
        let own = storage.clone();
        let last = match scrubbed_at {
            Some(last) => last,
            None => *scrubbed_at.insert(
                on_thread(move |_| Some(own.last_scrub()))
                    .await
                    .unwrap_or_else(SystemTime::now),
            ),
        };
        // After the clock was set back, the age is unknown.
        let must_scrub =
            interval.is_some_and(|interval| last.elapsed().map_or(true, |age| age >= interval));
        if !must_scrub && delay.is_none_or(|delay| completed_at.elapsed() < delay) {
            continue;
        }
        let (own, things) = (
            storage.clone(),
            log.with_state(|state| storage.stored_things(state)),
        );
        let found = on_thread(move |is_wanted| {
            let mut step = |bytes: u64| {
                if rate > 0 {
                    std::thread::sleep(Duration::from_secs_f64(bytes as f64 / rate as f64));
                }
                is_wanted()
            };
            let completed = things
                .iter()
                .filter(|one| matches!(one, Stored::Image(_) | Stored::Retained(..)));
            let damaged = completed
                .filter_map(|one| own.complete_digests(one, &mut step))
                .collect();
            match must_scrub {
                true => own.scrub(&things, &mut step),
                false => Some(damaged),
            }
        });
        let mut is_reported = true;
        for item in found.await.unwrap_or_default() {
            is_reported &= report(&log, &storage, &images, &item).await;
        }
        completed_at = Instant::now();
        if must_scrub {
            // What only this daemon's memory has must be found again after a restart.
            let (own, now) = (storage.clone(), *scrubbed_at.insert(SystemTime::now()));
            let stamp = if is_reported {
                now
            } else {
                SystemTime::UNIX_EPOCH
            };
            on_thread(move |_| {
                own.set_last_scrub(stamp);
                Some(())
            })
            .await;
        }
    }
}

/// Has a damaged file repaired or reported. Returns whether that outlasts this daemon.
async fn report(
    log: &ClusterLog,
    storage: &Arc<Storage>,
    images: &Images,
    item: &ScrubItem,
) -> bool {
    let Some(damage) = &item.damage else {
        return true;
    };
    tracing::warn!(file = %item.path.display(), "a scrub has found damage within {damage}; check the disk");
    let advice = match &item.stored {
        &Stored::Snapshot(_, volume, replica, _) => {
            let change = ReplicaChange::Mismatch {
                replica,
                offset: damage.first.start,
                lost_bytes: 0,
            };
            let command = Command::Replica(ReplicaCommand { volume, change });
            log.propose_as_node(command)
                .await
                .err()
                .map(|_| "scrub the volume of this snapshot".into())
        }
        Stored::Retained(_, copy) => {
            let change = RetentionChange::Damaged(CopyDamage {
                offset: damage.first.start,
                bytes: damage.bytes,
            });
            let command =
                Command::Resource(ResourceCommand::ChangeRetained(copy.id, Box::new(change)));
            let failed = log.propose_as_node(command).await.err();
            failed.map(|_| format!("do not rely on retained copy {}", copy.meta.name))
        }
        Stored::Image(image) => images
            .replace_damaged(image, damage)
            .await
            .err()
            .and_then(|error| error.fix),
        Stored::ImageCopy(pool, image) => {
            let (own, pool, image) = (storage.clone(), pool.clone(), image.clone());
            let deleted = on_thread(move |_| own.delete_image_copy(&pool, &image).ok());
            deleted
                .await
                .is_none()
                .then(|| "delete this copy of an image".into())
        }
    };
    let is_lasting = advice.is_none();
    storage.set_damaged(
        &item.path,
        advice.map(|advice| format!("damaged within {damage}; {advice}")),
    );
    is_lasting
}

/// Runs `work` on a thread for which the daemon does not wait at its exit. Its argument tells whether the result is still wanted.
async fn on_thread<T: Send + 'static>(
    work: impl FnOnce(&dyn Fn() -> bool) -> Option<T> + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    let run = move || {
        if let Some(result) = work(&|| !sender.is_closed()) {
            drop(sender.send(result));
        }
    };
    std::thread::Builder::new()
        .name("scrub".into())
        .spawn(run)
        .ok()?;
    receiver.await.ok()
}
