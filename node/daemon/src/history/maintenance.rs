//! Marks operations in the history, hands files over to their keepers (HIS-04), and deletes those of deleted objects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_proto::api::MarkKind;
use godwit_proto::cluster::{ObjectRef, OperationRecord, OperationType};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, OperationId};
use godwit_proto::peer::{HistoryRequest, SeriesId};
use tokio::time::timeout;

use super::keepers::{Keepers, exists};
use super::{Archive, HANDOVER_TIMEOUT};
use crate::host::clock::{boot_time, now_millis};
use crate::host::poll::next_poll;
use crate::vms::processes::ended_logs::EndedLogs;

const INTERVAL: Duration = Duration::from_secs(10);
const CLEANUP_INTERVAL: Duration = Duration::from_mins(10);
/// Leaves the disks and the network to the VMs.
const HANDOVER_PAUSE: Duration = Duration::from_millis(50);

impl Archive {
    /// Never returns.
    pub(crate) async fn mark_operations(self: Arc<Self>) {
        let mut marked = BTreeSet::new();
        loop {
            next_poll(INTERVAL).await;
            let (ended, marks) = self.log.with_state(|state| self.marks(state, &marked));
            let (now, is_idle) = (now_millis().as_millis() / 1000, marks.is_empty());
            let write = self.with_files(move |store| store.mark(&marks, now));
            if is_idle || write.await.is_ok() {
                marked = ended;
            }
        }
    }

    /// The operations that have ended, and this node's marks for those that are not `marked`.
    fn marks(
        &self,
        state: &State,
        marked: &BTreeSet<OperationId>,
    ) -> (BTreeSet<OperationId>, Vec<(SeriesId, u64, u8)>) {
        let keepers = Keepers::of_cluster(state);
        let (mut ended, mut marks) = (BTreeSet::new(), Vec::new());
        for record in state
            .objects::<OperationRecord>()
            .filter(|_| state.has_level_5())
        {
            let kind = match record.kind {
                OperationType::Migration => MarkKind::Migration,
                OperationType::Failover => MarkKind::Failover,
                OperationType::Backup => MarkKind::Backup,
                _ => continue,
            };
            let (Some(at), None) = (record.ended, &record.error) else {
                continue;
            };
            ended.insert(record.id);
            let objects = record
                .objects
                .iter()
                .filter(|_| !marked.contains(&record.id));
            let series = objects.filter_map(|object| match *object {
                ObjectRef::Guest(id) => Some(SeriesId::Guest(id)),
                ObjectRef::Node(id) => Some(SeriesId::Node(id)),
                _ => None,
            });
            let own =
                series.filter(|one| exists(state, *one) && keepers.of(*one).contains(&self.me));
            marks.extend(own.map(|series| (series, at.as_millis() / 1000, kind.bit())));
        }
        (ended, marks)
    }

    /// Never returns.
    pub(crate) async fn maintain(self: Arc<Self>, logs: EndedLogs) {
        let (mut known, mut pending) = (Keepers::default(), BTreeSet::new());
        let (mut next_cleanup, mut was_up) = (boot_time(), true);
        loop {
            next_poll(INTERVAL).await;
            // A state that lags behind would lack new objects.
            if boot_time() >= next_cleanup && self.log.linearize().await.is_ok() {
                next_cleanup = boot_time() + CLEANUP_INTERVAL;
                self.clean_up(logs.clone()).await;
            }
            let keepers = self.log.with_state(Keepers::of_cluster);
            if keepers != known
                && let Ok(all) = self.with_files(|store| store.list()).await
            {
                let has_moved = |one: &SeriesId| known.of(*one) != keepers.of(*one);
                pending.extend(all.into_iter().filter(has_moved));
                known = keepers;
            }
            let is_up = self.log.with_state(|state| state.holds_lease(self.me));
            let has_returned = is_up && !was_up;
            was_up = is_up;
            let outdated = self.with_files(move |store| {
                if has_returned {
                    store.note_absence();
                }
                Ok(store.take_outdated())
            });
            pending.extend(outdated.await.unwrap_or_default());
            for series in pending.clone() {
                if self.hand_over(series, &known).await.unwrap_or(false) {
                    pending.remove(&series);
                }
            }
        }
    }

    /// Merges a file into those of its keepers, and then deletes it unless this node is one. Returns whether that is done.
    async fn hand_over(&self, series: SeriesId, keepers: &Keepers) -> Result<bool, CodedError> {
        let mut others = keepers.of(series);
        let is_keeper = others.extract_if(.., |node| *node == self.me).count() > 0;
        let (is_needed, are_up) = self.log.with_state(|state| {
            (
                exists(state, series),
                others.iter().all(|node| state.holds_lease(*node)),
            )
        });
        if !is_needed || others.is_empty() || !are_up {
            return Ok(are_up || !is_needed);
        }
        tokio::time::sleep(HANDOVER_PAUSE).await;
        self.merge_into(&others, series).await?;
        if !is_keeper {
            self.with_files(move |store| store.remove(&[series]))
                .await?;
        }
        Ok(true)
    }

    /// Has a node that is about to be removed copy its files to others. Otherwise two removals in a row could take both copies
    /// of a series. Returns a warning if that has failed, which does not prevent the removal.
    pub(crate) async fn prepare_removal(&self, node: NodeId) -> Option<String> {
        let is_keeper =
            |state: &State| state.has_level_5() && state.holds_lease(node) && !node.is_worker();
        self.log.with_state(is_keeper).then_some(())?;
        let error = self.call(node, HistoryRequest::HandOver).await.err()?;
        Some(format!(
            "the node has not handed over its load history ({error}); wait a minute before you remove another node, so that the \
             remaining copies are duplicated"
        ))
    }

    /// Merges each file into those of the nodes that are up and would keep it without this one.
    pub(super) async fn hand_over_all(&self) -> Result<(), CodedError> {
        let all = async {
            for series in self.with_files(|store| store.list()).await? {
                let successors = self.log.with_state(|state| {
                    let mut keepers = Keepers::of_cluster(state);
                    keepers
                        .0
                        .retain(|node| *node != self.me && state.holds_lease(*node));
                    exists(state, series).then(|| keepers.of(series))
                });
                self.merge_into(&successors.unwrap_or_default(), series)
                    .await?;
            }
            Ok(())
        };
        let late = |_| Err(CodedError::new(ErrorCode::TimedOut, "it takes too long"));
        timeout(HANDOVER_TIMEOUT, all).await.unwrap_or_else(late)
    }

    async fn merge_into(&self, nodes: &[NodeId], series: SeriesId) -> Result<(), CodedError> {
        let now = now_millis().as_millis() / 1000;
        let content = self
            .with_files(move |store| store.export(series, now))
            .await?;
        for node in nodes {
            self.call(*node, HistoryRequest::Merge(series, content.clone()))
                .await?;
        }
        Ok(())
    }

    async fn clean_up(&self, logs: EndedLogs) {
        let log = self.log.clone();
        let cleaned = self.with_files(move |store| {
            logs.retain(|guest| log.with_state(|state| state.guest(guest).is_some()));
            let mut all = store.list()?;
            log.with_state(|state| all.retain(|series| !exists(state, *series)));
            store.remove(&all)
        });
        if let Err(error) = cleaned.await {
            tracing::warn!(%error, "cannot delete the history of deleted objects");
        }
    }
}
