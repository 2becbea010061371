//! Sends this node's measurements to their keepers. One that was unreachable gets what it has missed of the last hour (HIS-03).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::id::NodeId;
use godwit_proto::peer::{HistoryRequest, Measurement, SeriesId};

use super::Archive;
use super::keepers::Keepers;
use crate::host::clock::boot_time;
use crate::host::poll::next_poll;
use crate::vms::history::LoadHistory;

const INTERVAL: Duration = Duration::from_secs(10);
/// The most measurements in a request, which is about 2 MB.
const MAX_BATCH: usize = 20_000;
/// What a substitute for the keepers gets in each round. It ignores the samples that it has.
const RECENT: Duration = Duration::from_mins(1);

impl Archive {
    /// Never returns.
    pub(crate) async fn send_measurements(self: Arc<Self>, history: Arc<LoadHistory>) {
        // The end of the last measurement that each keeper has confirmed.
        let mut confirmed = BTreeMap::<NodeId, Duration>::new();
        let mut is_failing = false;
        loop {
            // After the sample of the same tick.
            next_poll(INTERVAL).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
            let Some((keepers, up)) = self.log.with_state(|state| {
                let keepers = Keepers::of_cluster(state);
                let mut up = keepers.0.clone();
                up.retain(|node| *node == self.me || state.holds_lease(*node));
                state.has_level_5().then_some((keepers, up))
            }) else {
                continue;
            };
            confirmed.retain(|node, _| keepers.0.contains(node));
            let mut owned = BTreeMap::<NodeId, Vec<_>>::new();
            let all = history.series(self.me);
            for &series in &all {
                for keeper in keepers.of(series) {
                    owned.entry(keeper).or_default().push(series);
                }
            }
            let mut working = BTreeSet::from_iter(up.iter().copied());
            let requests = up.into_iter().filter_map(|node| {
                let after = confirmed.get(&node).copied().unwrap_or_default();
                let batch = history.measurements(owned.get(&node)?, after, boot_time());
                let (until, batch) = oldest(batch, MAX_BATCH)?;
                let sent = self.call(node, HistoryRequest::Record(batch));
                Some(async move { (node, until, sent.await) })
            });
            for (node, until, result) in
                futures_util::future::join_all(Vec::from_iter(requests)).await
            {
                if node == self.me
                    && !std::mem::replace(&mut is_failing, result.is_err())
                    && let Err(error) = &result
                {
                    tracing::warn!(%error, "cannot store the load history; retrying");
                }
                if result.is_ok() {
                    confirmed.insert(node, until);
                } else {
                    working.remove(&node);
                }
            }
            // Without a substitute, a restart or an outage of over an hour would lose these samples.
            let (orphans, now) = (without_keeper(all, &keepers, &working), boot_time());
            let recent = history.measurements(&orphans, now.saturating_sub(RECENT), now);
            if let Some(substitute) = working.get(&self.me).or(working.first())
                && let Some((_, batch)) = oldest(recent, MAX_BATCH)
                && let Err(error) = self.call(*substitute, HistoryRequest::Record(batch)).await
            {
                tracing::debug!(%error, "cannot store the history of series without a keeper");
            }
        }
    }
}

fn without_keeper(
    mut all: Vec<SeriesId>,
    keepers: &Keepers,
    working: &BTreeSet<NodeId>,
) -> Vec<SeriesId> {
    all.retain(|one| !keepers.of(*one).iter().any(|node| working.contains(node)));
    all
}

/// About the `limit` oldest measurements, and the end of the last one. All that end at that time are included.
fn oldest(
    mut all: Vec<(Duration, Measurement)>,
    limit: usize,
) -> Option<(Duration, Vec<Measurement>)> {
    all.sort_by_key(|(ended, _)| *ended);
    let until = all.get(all.len().min(limit).checked_sub(1)?)?.0;
    let batch = all.into_iter().take_while(|(ended, _)| *ended <= until);
    Some((until, batch.map(|(_, one)| one).collect()))
}
