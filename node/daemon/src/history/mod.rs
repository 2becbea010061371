//! A year of the load of nodes and VMs, and of the space of pools (`docs/spec/history.md`).
//!
//! ```text
//! a VM's node -- Record --> its two keepers, wherever the VM runs
//! the API's node -- Read --> all keepers, and merges their points
//! a keeper -- Merge --> the keepers of its files, when the nodes have changed, and before it is removed
//! ```

mod coverage;
mod file;
mod gaps;
mod keepers;
mod maintenance;
mod sender;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use godwit_api::StoredHistory;
use godwit_peers::peers::Peers;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{HistoryQuery, HistoryRequest, PeerRequest, PeerResponse};
use tokio::sync::Mutex;
use tokio::time::timeout;

use self::coverage::Coverage;
use self::keepers::Keepers;
use self::store::{Found, Store};
use crate::consensus::cluster_log::ClusterLog;
use crate::host::clock::now_millis;
use crate::rpc::peer::{ask, parse_document, peer_of};
use crate::threads::run_blocking;

/// How long a node may take for a request, its disk included.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the removal of a node waits for the handover of its files.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a read waits for one last node, whose series are all complete without it.
const LAST_NODE_TIMEOUT: Duration = Duration::from_millis(500);
/// Older measurements could overwrite newer ones in the finest tier.
const MAX_AGE_MS: u32 = 3_700_000;

/// This node's part of the stored history, and its access to the rest.
pub(crate) struct Archive {
    me: NodeId,
    dir: PathBuf,
    log: Arc<ClusterLog>,
    peers: Peers,
    /// Loaded at its first use. Held by the thread that uses the files, so that a hanging disk blocks only one.
    store: Arc<Mutex<Option<Store>>>,
}

impl Archive {
    pub(crate) fn new(me: NodeId, dir: PathBuf, log: Arc<ClusterLog>, peers: Peers) -> Arc<Self> {
        Arc::new(Self {
            me,
            dir,
            log,
            peers,
            store: Arc::default(),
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
                let keepers = self.log.with_state(|state| {
                    measurements.retain(|one| {
                        one.age_ms <= MAX_AGE_MS && keepers::may_report(state, from, one.series)
                    });
                    Keepers::of_cluster(state)
                });
                let mut of_others = BTreeSet::from_iter(measurements.iter().map(|one| one.series));
                of_others.retain(|series| !keepers.of(*series).contains(&self.me));
                self.with_files(move |store| {
                    let recorded = store.record(&measurements, now_ms);
                    store.note_partial(of_others);
                    recorded
                })
                .await?;
            }
            HistoryRequest::Merge(series, content) => {
                self.with_files(move |store| store.merge(series, &content, now_ms / 1000))
                    .await?;
            }
            // Boxed, because it sends requests itself.
            HistoryRequest::HandOver => Box::pin(self.hand_over_all()).await?,
            HistoryRequest::Read(query) => {
                let found = self
                    .with_files(move |store| store.read(&query, now_ms / 1000))
                    .await?;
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
        let requests = keepers.iter().map(|node| {
            let response = self.call(*node, HistoryRequest::Read(query.clone()));
            async move { (node, response.await) }
        });
        let mut responses = futures_util::stream::FuturesUnordered::from_iter(requests);
        let mut merged = gaps::Points::new();
        let mut silent = BTreeSet::from_iter(keepers.iter().copied());
        let mut coverage = BTreeMap::<String, Coverage>::new();
        let (now, mut is_incomplete) = (now_millis().as_millis() / 1000, true);
        let still_exists = |name: &str| {
            let exists = |series| self.log.with_state(|state| keepers::exists(state, series));
            name.parse().is_ok_and(exists)
        };
        loop {
            let limit = match is_incomplete {
                true => 2 * REQUEST_TIMEOUT,
                false => LAST_NODE_TIMEOUT,
            };
            let Ok(Some((node, response))) = timeout(limit, responses.next()).await else {
                break;
            };
            let Ok(found) = response.and_then(parse_document::<Found>) else {
                continue;
            };
            silent.remove(node);
            for (name, copy) in found.coverage {
                let all = coverage.entry(name).or_insert(copy);
                *all = all.union(copy);
            }
            let has_loss = coverage
                .iter()
                .any(|(name, all)| all.has_loss(&query) && still_exists(name));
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
            let may_be_filled =
                |state: &_| gaps::may_be_filled(state, &silent, &query, &merged, now);
            is_incomplete = has_loss || self.log.with_state(may_be_filled);
        }
        let series = merged
            .into_iter()
            .map(|(series, points)| (series, points.into_values().collect()));
        StoredHistory {
            series: series.collect(),
            is_incomplete,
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
        work: impl FnOnce(&mut Store) -> io::Result<T> + Send + 'static,
    ) -> Result<T, CodedError> {
        let (dir, store, log) = (self.dir.clone(), self.store.clone(), self.log.clone());
        let done = timeout(REQUEST_TIMEOUT, async move {
            let mut store = store.lock_owned().await;
            run_blocking(move || {
                let now = now_millis().as_millis() / 1000;
                let store = match &mut *store {
                    Some(store) => store,
                    None => store.insert(Store::load(dir, now)?),
                };
                let is_gone = |node| log.with_state(|state| keepers::is_gone(state, node));
                store.set_keepers(&log.with_state(Keepers::of_cluster), is_gone, now);
                work(store)
            })
            .await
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
