//! A watch of a migration: each reading of its source as a line, from the first one on.
//!
//! The source keeps the readings, so a watch can begin late, at any node. If the source cannot be reached it is asked again,
//! until the cluster's state says that the migration has ended.
//! Before the source has readings, local disks are copied. The log has the progress of that phase.

use std::time::Duration;

use axum::body::Bytes;
use godwit_control_plane::state::{CopiedDisks, State};
use godwit_proto::api::DiskCopy;
use godwit_proto::id::{MigrationId, Timestamp};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::time::sleep;

use super::cluster::Stream;
use super::connection::Connection;
use super::lines::Lines;
use super::service::{Api, now};
use super::view;

/// The pause before a source that could not be reached is asked again.
const AGAIN: Duration = Duration::from_millis(500);
/// How long the source may take to tell the last readings of a migration that has ended.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// The longest reading, in bytes.
const MAX_READING: u64 = 16 << 10;

/// A watch of a migration.
pub(super) struct ProgressWatch {
    api: Api,
    connection: Connection,
    migration: MigrationId,
    /// When the migration was committed.
    created: Timestamp,
    source: Option<BufReader<Box<dyn Stream>>>,
    /// Whether the source was asked before.
    asked: bool,
    /// The time of the last reading that was sent.
    last_ms: f64,
    /// The disk copy so far. The source counts its time and bytes from the end of that phase.
    disks: Option<CopiedDisks>,
}

impl ProgressWatch {
    pub(super) fn new(
        api: Api,
        connection: Connection,
        migration: MigrationId,
        created: Timestamp,
    ) -> Self {
        Self {
            api,
            connection,
            migration,
            created,
            source: None,
            asked: false,
            last_ms: f64::NEG_INFINITY,
            disks: None,
        }
    }

    /// The next reading; `None` when the migration has ended and all is told.
    async fn reading(&mut self) -> Option<Bytes> {
        if !self.asked {
            if self.disks.is_some() {
                sleep(AGAIN).await;
            }
            let (copy, copied, is_offline) = self.api.look(|state| {
                let found = state.migration(self.migration)?;
                Some((
                    view::disk_copy(state, found),
                    state.copied_disks(found),
                    found.offline,
                ))
            })?;
            if let Some(copy) = copy {
                self.last_ms = elapsed_ms(self.created).max(self.last_ms + 1.0);
                self.disks = Some(CopiedDisks {
                    duration_ms: self.last_ms as u64,
                    sent_bytes: copy.sent_bytes,
                    ..CopiedDisks::default()
                });
                return Some((disk_sample(copy, self.last_ms) + "\n").into());
            }
            if is_offline {
                return None;
            }
            if let Some(copied) = copied {
                // The clock of this node may be ahead of the leader's.
                let disks = self.disks.get_or_insert(copied);
                disks.duration_ms = disks.duration_ms.max(copied.duration_ms);
                disks.sent_bytes = disks.sent_bytes.max(copied.sent_bytes);
            }
        }
        loop {
            let Some(source) = &mut self.source else {
                if std::mem::replace(&mut self.asked, true) {
                    if self.api.look(|state| is_over(state, self.migration)) {
                        return None;
                    }
                    sleep(AGAIN).await;
                }
                let stream = self.api.cluster.readings(self.migration).await;
                self.source = stream.ok().map(BufReader::new);
                continue;
            };
            let mut line = Vec::new();
            let mut limited = source.take(MAX_READING);
            let read = tokio::select! {
                read = limited.read_until(b'\n', &mut line) => read.is_ok(),
                () = ended(&self.api, self.migration) => return None,
            };
            if !read || !line.ends_with(b"\n") {
                self.source = None;
            } else if let Some(line) = self.news(&line) {
                return Some(line);
            }
        }
    }

    /// The line of a reading that was not sent yet. It comes from another node, so it is checked.
    fn news(&mut self, text: &[u8]) -> Option<Bytes> {
        #[derive(Deserialize)]
        struct Age {
            at_ms: f64,
        }
        let Age { mut at_ms } = serde_json::from_slice(text).ok()?;
        let mut line = text.trim_ascii().to_vec();
        if let Some(disks) = self.disks {
            at_ms += disks.duration_ms as f64;
            line = after_disks(&line, disks)?.into_bytes();
        }
        if at_ms <= self.last_ms {
            return None;
        }
        self.last_ms = at_ms;
        line.push(b'\n');
        Some(line.into())
    }
}

pub(super) fn elapsed_ms(since: Timestamp) -> f64 {
    now().as_millis().saturating_sub(since.as_millis()) as f64
}

/// Adds the time and the bytes of the disk copy to a sample of the source. `None` if it is not JSON.
pub(super) fn after_disks(sample: &[u8], disks: CopiedDisks) -> Option<String> {
    let mut sample: Value = serde_json::from_slice(sample).ok()?;
    if let Some(at_ms) = sample["at_ms"].as_f64() {
        sample["at_ms"] = (at_ms + disks.duration_ms as f64).into();
    }
    if let Some(bytes) = sample["sent_bytes"].as_u64() {
        sample["sent_bytes"] = bytes.saturating_add(disks.sent_bytes).into();
    }
    Some(sample.to_string())
}

/// A sample of the disk copy. It has all fields of a source's samples, because clients rely on them.
pub(super) fn disk_sample(copy: DiskCopy, at_ms: f64) -> String {
    let sample = json!({
        "at_ms": at_ms,
        "phase": "copying-disks",
        "disk_percent": copy.percent,
        "round": 0,
        "remaining_pages": 0,
        "sent_bytes": copy.sent_bytes,
        "link_rate": copy.sent_bytes as f64 * 1e3 / at_ms.max(1e3),
        "dirty_rate": 0.0,
        "throttle_percent": 0,
        "predicted_downtime_ms": null,
        "eta_ms": null,
        "eta_late": false,
    });
    sample.to_string()
}

/// Whether a migration has ended, with the memory that follows the guest.
fn is_over(state: &State, migration: MigrationId) -> bool {
    let found = state.migration(migration);
    found.is_none_or(|one| one.phase.is_finished() && !one.memory_follows)
}

/// Waits until a migration has ended, and then for a moment.
async fn ended(api: &Api, migration: MigrationId) {
    let mut changes = api.cluster.changes();
    while !api.look(|state| is_over(state, migration)) {
        if changes.changed().await.is_err() {
            break;
        }
    }
    sleep(LAST_WORDS).await;
}

impl Lines for ProgressWatch {
    async fn next(mut self) -> (Option<Bytes>, Self) {
        let mut connection = self.connection.clone();
        let reading = tokio::select! {
            reading = self.reading() => reading,
            () = connection.stopped() => None,
        };
        (reading, self)
    }
}
