//! The source of offline migrations: sends the volumes of stopped VMs, and reports the progress.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use godwit_migration::report::{Phase, Progress};
use godwit_peers::peers::Duplex;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, NodeId, PAGE_BYTES, VolumeId};
use godwit_storage::Storage;
use tokio::task::spawn_blocking;

use super::transfer::{self, Flow};
use crate::consensus::cluster_log::ClusterLog;

pub(crate) struct OfflineSource {
    me: NodeId,
    log: Arc<ClusterLog>,
    storage: Arc<Storage>,
    departures: Mutex<BTreeMap<MigrationId, Departure>>,
}

struct Departure {
    started: Instant,
    /// The allocated size of the volumes that were requested so far.
    total_bytes: u64,
    flow: Arc<Flow>,
}

impl OfflineSource {
    pub(crate) fn new(me: NodeId, log: Arc<ClusterLog>, storage: Arc<Storage>) -> Arc<Self> {
        Arc::new(Self {
            me,
            log,
            storage,
            departures: Mutex::default(),
        })
    }

    /// Sends a volume to node `to`, if migration `id` moves it there.
    pub(crate) async fn send(
        &self,
        to: NodeId,
        id: MigrationId,
        volume: VolumeId,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        // A restarted replica may be older than the files.
        self.log.linearize().await?;
        let migration = self.log.with_state(|state| {
            self.departures()
                .retain(|id, _| state.offline_migration(*id).is_some());
            let (migration, volume) = (state.offline_migration(id)?, state.volume(volume)?);
            let is_moved = (volume.attached, volume.node) == (Some(migration.guest), Some(self.me));
            (is_moved && migration.target == to).then(|| migration.clone())
        });
        let migration = migration.ok_or_else(|| {
            CodedError::new(
                ErrorCode::NotFound,
                format!("volume {volume} is not migrating to node {to}"),
            )
        })?;
        let bandwidth = migration.terms.bandwidth_cap;
        let (storage, log) = (self.storage.clone(), self.log.clone());
        let file = spawn_blocking(move || storage.open_departing(&*log, volume, &migration)).await;
        let file = file.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))??;
        let allocated_bytes = file.allocated_bytes();
        let mut departures = self.departures();
        let departure = departures.entry(id).or_insert_with(|| Departure {
            started: Instant::now(),
            total_bytes: 0,
            flow: Arc::new(Flow {
                bandwidth,
                ..Flow::default()
            }),
        });
        departure.total_bytes += allocated_bytes;
        Ok(transfer::stream(file, departure.flow.clone()))
    }

    /// Stops sending. This needs no quorum, so a target can always keep its pool from filling up.
    pub(crate) fn cancel(&self, id: MigrationId) {
        if let Some(departure) = self.departures().get(&id) {
            departure.flow.is_cancelled.store(true, Ordering::Relaxed);
        }
    }

    /// The progress as JSON, in the form of a live migration's first round.
    pub(crate) fn progress(&self, id: MigrationId) -> Option<String> {
        let departures = self.departures();
        let departure = departures.get(&id)?;
        let sent_bytes = departure.flow.sent_bytes.load(Ordering::Relaxed);
        let at = departure.started.elapsed();
        let progress = Progress {
            at,
            phase: Phase::Copying,
            round: 1,
            remaining_pages: departure.total_bytes.saturating_sub(sent_bytes) / PAGE_BYTES,
            sent_bytes,
            link_rate: sent_bytes as f64 / at.as_secs_f64().max(1e-3),
            dirty_rate: 0.0,
            throttle_percent: 0,
            predicted_downtime: None,
            eta: None,
            eta_late: false,
        };
        serde_json::to_string(&progress).ok()
    }

    fn departures(&self) -> MutexGuard<'_, BTreeMap<MigrationId, Departure>> {
        self.departures
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
