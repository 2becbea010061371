//! A year of the load of nodes and VMs, and of the space of pools (`docs/spec/history.md`).
//!
//! ```text
//! a VM's node -- Record --> its two keepers, wherever the VM runs
//! the API's node -- Read --> all keepers, and merges their points
//! a keeper -- Merge --> the keepers of its files, when the nodes have changed, and before it is removed
//! ```

mod file;
mod keepers;
mod maintenance;
mod sender;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use godwit_api::StoredHistory;
use godwit_peers::peers::Peers;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{
    HistoryPoint, HistoryQuery, HistoryRequest, Measurement, PeerRequest, PeerResponse, SeriesId,
};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use self::file::SeriesFile;
use self::keepers::{COPIES, Keepers};
use crate::consensus::cluster_log::ClusterLog;
use crate::host::clock::now_millis;
use crate::rpc::peer::{ask, parse_document, peer_of};
use crate::threads::{locked, run_blocking};

/// How long a node may take for a request, its disk included.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the removal of a node waits for the handover of its files.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a read waits for one last node, whose series all have another copy.
const LAST_NODE_TIMEOUT: Duration = Duration::from_millis(500);
/// Older measurements could overwrite newer ones in the finest tier.
const MAX_AGE_MS: u32 = 3_700_000;
const MAX_LENGTH_MS: u32 = 600_000;

/// One node's response to a read, by the names of the series.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Found {
    points: BTreeMap<String, Vec<HistoryPoint>>,
    /// The series of which samples in the query's time cannot be read.
    damaged: BTreeSet<String>,
}

/// This node's part of the stored history, and its access to the rest.
pub(crate) struct Archive {
    me: NodeId,
    dir: PathBuf,
    log: Arc<ClusterLog>,
    peers: Peers,
    /// Held by the thread that uses the files, so that a hanging disk blocks only one.
    disk: Arc<Semaphore>,
    /// The series whose damage is in the log already.
    logged_damage: Mutex<BTreeSet<String>>,
}

impl Archive {
    pub(crate) fn new(me: NodeId, dir: PathBuf, log: Arc<ClusterLog>, peers: Peers) -> Arc<Self> {
        let disk = Arc::new(Semaphore::new(1));
        Arc::new(Self {
            me,
            dir,
            log,
            peers,
            disk,
            logged_damage: Mutex::default(),
        })
    }

    /// Responds to a member, or to this node itself.
    pub(crate) async fn respond(
        &self,
        from: NodeId,
        request: HistoryRequest,
    ) -> Result<PeerResponse, CodedError> {
        let now_ms = now_millis().as_millis();
        match request {
            HistoryRequest::Record(mut measurements) => {
                self.log.with_state(|state| {
                    measurements.retain(|one| {
                        one.age_ms <= MAX_AGE_MS && keepers::may_report(state, from, one.series)
                    });
                });
                self.with_files(move |dir| record(dir, &measurements, now_ms))
                    .await?;
            }
            HistoryRequest::Merge(series, content) => {
                let merge = move |dir: &Path| {
                    create(dir, series)?.merge(&content, now_ms / 1000)?;
                    [dir]
                        .into_iter()
                        .chain(dir.parent())
                        .try_for_each(|dir| std::fs::File::open(dir)?.sync_all())
                };
                self.with_files(merge).await?;
            }
            // Boxed, because it sends requests itself.
            HistoryRequest::HandOver => Box::pin(self.hand_over_all()).await?,
            HistoryRequest::Read(query) => {
                let found = self.with_files(move |dir| read(dir, &query)).await?;
                let mut logged = locked(&self.logged_damage);
                for name in found
                    .damaged
                    .iter()
                    .filter(|name| logged.insert((*name).clone()))
                {
                    tracing::warn!(file = %self.dir.join(name).display(), "a history file is damaged; check the disk");
                }
                return Ok(PeerResponse::Text(serde_json::to_string(&found).ok()));
            }
        }
        Ok(PeerResponse::Done)
    }

    /// Asks all keepers, because a series that has moved may not have been handed over yet. Of two points for the same time,
    /// the one with more samples counts.
    pub(crate) async fn read(&self, query: HistoryQuery) -> StoredHistory {
        use futures_util::StreamExt;
        let keepers = self.log.with_state(Keepers::of_cluster).0;
        let requests = keepers
            .iter()
            .map(|node| self.call(*node, HistoryRequest::Read(query.clone())));
        let mut responses = futures_util::stream::FuturesUnordered::from_iter(requests);
        let mut merged = BTreeMap::<SeriesId, BTreeMap<u64, HistoryPoint>>::new();
        let mut missing = keepers.len();
        let (mut damaged, mut intact) = (BTreeSet::new(), BTreeSet::new());
        let is_complete = |missing| missing < COPIES.min(keepers.len());
        loop {
            let limit = if is_complete(missing) && damaged.is_subset(&intact) {
                LAST_NODE_TIMEOUT
            } else {
                2 * REQUEST_TIMEOUT
            };
            let Ok(Some(response)) = timeout(limit, responses.next()).await else {
                break;
            };
            let Ok(found) = response.and_then(parse_document::<Found>) else {
                continue;
            };
            missing -= 1;
            let whole = found
                .points
                .keys()
                .filter(|name| !found.damaged.contains(*name));
            intact.extend(whole.cloned());
            damaged.extend(found.damaged);
            for (series, points) in found
                .points
                .into_iter()
                .filter_map(|(name, points)| Some((name.parse().ok()?, points)))
            {
                let all = merged.entry(series).or_default();
                for point in points {
                    let known = all.entry(point.end).or_insert(point);
                    let marks = known.marks | point.marks;
                    if point.covered_ms > known.covered_ms {
                        *known = point;
                    }
                    known.marks = marks;
                }
            }
        }
        let series = merged
            .into_iter()
            .map(|(series, points)| (series, points.into_values().collect()));
        StoredHistory {
            series: series.collect(),
            is_incomplete: !is_complete(missing) || !damaged.is_subset(&intact),
        }
    }

    async fn call(
        &self,
        node: NodeId,
        request: HistoryRequest,
    ) -> Result<PeerResponse, CodedError> {
        if node == self.me {
            return self.respond(node, request).await;
        }
        let peer = self.log.with_state(|state| match state.holds_lease(node) {
            true => peer_of(state, node),
            false => Err(CodedError::new(ErrorCode::NodeNotReady, "the node is down")),
        })?;
        let limit = match request {
            HistoryRequest::HandOver => HANDOVER_TIMEOUT + REQUEST_TIMEOUT,
            _ => REQUEST_TIMEOUT,
        };
        let request = PeerRequest::StoredHistory(Box::new(request));
        ask(&self.peers, &peer, &request, limit).await
    }

    async fn with_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, CodedError> {
        let (dir, disk) = (self.dir.clone(), self.disk.clone());
        let done = timeout(REQUEST_TIMEOUT, async move {
            let permit = disk.acquire_owned().await;
            run_blocking(move || (work(&dir), permit).0).await
        });
        let done = done
            .await
            .unwrap_or_else(|_| Ok(Err(io::ErrorKind::TimedOut.into())))?;
        done.map_err(|error| {
            CodedError::new(
                ErrorCode::Disk,
                format!("cannot use {}: {error}", self.dir.display()),
            )
        })
    }
}

fn create(dir: &Path, series: SeriesId) -> io::Result<SeriesFile> {
    let open = || SeriesFile::open(&dir.join(series.to_string()), true);
    open().or_else(|_| std::fs::create_dir_all(dir).and_then(|()| open()))
}

/// One file that cannot be written does not keep the others from it. Fails if none can, or if space is lacking, so that the
/// measurements are sent again.
fn record(dir: &Path, measurements: &[Measurement], now_ms: u64) -> io::Result<()> {
    let errors = measurements.iter().filter_map(|one| {
        let length_ms = one.length_ms.min(MAX_LENGTH_MS);
        let began_ms = now_ms.saturating_sub(u64::from(one.age_ms + length_ms));
        let added =
            create(dir, one.series).and_then(|file| file.add(began_ms, length_ms, one.values));
        added.err()
    });
    let errors = Vec::from_iter(errors);
    let have_all_failed = errors.len() == measurements.len();
    let is_full = |error: &io::Error| {
        matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        )
    };
    let error = errors
        .into_iter()
        .find(|error| have_all_failed || is_full(error));
    error.map_or(Ok(()), Err)
}

fn list(dir: &Path) -> io::Result<Vec<SeriesId>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    Ok(entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect())
}

fn read(dir: &Path, query: &HistoryQuery) -> io::Result<Found> {
    let mut series = query.series.clone();
    if series.is_empty() {
        series = list(dir)?;
        series.retain(|one| !matches!(one, SeriesId::Pool(..)));
    }
    let mut found = Found::default();
    for name in series.iter().map(ToString::to_string) {
        let read = SeriesFile::open(&dir.join(&name), false).and_then(|file| file.read(query));
        let (points, is_damaged) =
            read.unwrap_or_else(|error| (Vec::new(), error.kind() != io::ErrorKind::NotFound));
        if is_damaged {
            found.damaged.insert(name.clone());
        }
        if !points.is_empty() {
            found.points.insert(name, points);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use godwit_proto::id::GuestId;

    use super::*;

    #[test]
    fn a_read_names_the_series_that_are_damaged_or_unreadable() {
        let (dir, now) = (tempfile::tempdir().unwrap(), 1_800_000_000);
        let series = [1, 2, 3, 4].map(|number| SeriesId::Guest(GuestId::from_bytes([number; 16])));
        let [whole, garbled, unreadable, _missing] = series.map(|one| one.to_string());
        let file = create(dir.path(), series[0]).unwrap();
        file.add((now - 60) * 1000, 10_000, [1; 7]).unwrap();
        std::fs::write(dir.path().join(&garbled), [0x55; 40_000]).unwrap();
        std::fs::create_dir(dir.path().join(&unreadable)).unwrap();
        let query = HistoryQuery::new(series.into(), (now - 3600, now), now, 360);
        let found = read(dir.path(), &query).unwrap();
        assert_eq!(Vec::from_iter(found.points.into_keys()), [whole]);
        assert_eq!(found.damaged, [garbled, unreadable].into());
    }

    #[test]
    fn a_batch_is_not_confirmed_if_one_of_its_files_lacks_space() {
        let dir = tempfile::tempdir().unwrap();
        let batch = [1, 2].map(|number| Measurement {
            series: SeriesId::Guest(GuestId::from_bytes([number; 16])),
            age_ms: 0,
            length_ms: 10_000,
            values: [1; 7],
        });
        let second = dir.path().join(batch[1].series.to_string());
        std::os::unix::fs::symlink("/dev/full", &second).unwrap();
        record(dir.path(), &batch, 1_800_000_000_000).unwrap_err();
        std::fs::remove_file(&second).unwrap();
        std::fs::create_dir(&second).unwrap();
        record(dir.path(), &batch, 1_800_000_000_000).unwrap();
    }
}
