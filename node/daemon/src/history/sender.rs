//! Sends this node's measurements to their keepers. One that was unreachable gets what it has missed of the last hour (HIS-03).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::id::NodeId;
use godwit_proto::peer::{HistoryRequest, Measurement};

use super::Archive;
use super::keepers::Keepers;
use crate::host::clock::boot_time;
use crate::host::poll::next_poll;
use crate::vms::history::LoadHistory;

const INTERVAL: Duration = Duration::from_secs(10);
/// The most measurements in a request, which is about 2 MB.
const MAX_BATCH: usize = 20_000;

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
            for series in history.series(self.me) {
                for keeper in keepers.of(series) {
                    owned.entry(keeper).or_default().push(series);
                }
            }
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
                confirmed.extend(result.ok().map(|_| (node, until)));
            }
        }
    }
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
