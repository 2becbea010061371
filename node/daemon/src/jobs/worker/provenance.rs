//! The tags that tell which VM a backup is of, and in which order its backups were made (BAK-30).

use std::collections::BTreeMap;

use godwit_backup::Snapshot;
use godwit_proto::api::{BackupSource, Named};

use super::repository::tags::VM;
use crate::jobs::protocol::BackupOrder;

const UUID: &str = "uuid";
const PROJECT_ID: &str = "project-id";
const CLUSTER: &str = "source";
const CLUSTER_ID: &str = "source-id";
const SEQUENCE: &str = "sequence";

pub(super) fn tags(order: &BackupOrder) -> [(&'static str, Option<String>); 5] {
    let uuid = order.definition.guest.hardware.uuid.as_ref();
    [
        (UUID, Some(uuid.unwrap_or(&order.vm_id).clone())),
        (PROJECT_ID, order.project_id.clone()),
        (CLUSTER, Some(order.cluster.name.clone())),
        (CLUSTER_ID, Some(order.cluster.id.clone())),
        (SEQUENCE, Some(order.sequence.to_string())),
    ]
}

pub(super) fn source(snapshot: &Snapshot) -> BackupSource {
    let tag = |key| snapshot.tag(key).map(String::from);
    BackupSource {
        vm_id: tag(VM).unwrap_or_default(),
        uuid: tag(UUID),
        project_id: tag(PROJECT_ID),
        cluster: tag(CLUSTER_ID)
            .zip(tag(CLUSTER))
            .map(|(id, name)| Named { id, name }),
        foreign: false,
    }
}

/// Puts the backups of each name and cluster in the order of that cluster's log, because a clock may have been wrong.
pub(super) fn in_order(by_time: &[Snapshot]) -> impl Iterator<Item = &Snapshot> {
    let mut groups = BTreeMap::<_, Vec<(u64, usize)>>::new();
    for (place, snapshot) in by_time.iter().enumerate() {
        if let Some(Ok(sequence)) = snapshot.tag(SEQUENCE).map(str::parse) {
            groups
                .entry((snapshot.tag(CLUSTER_ID), &snapshot.hostname))
                .or_default()
                .push((sequence, place));
        }
    }
    let mut ordered = Vec::from_iter(by_time);
    for group in groups.into_values() {
        let mut sorted = group.clone();
        sorted.sort_unstable();
        for ((_, to), (_, from)) in group.into_iter().zip(sorted) {
            ordered[to] = &by_time[from];
        }
    }
    ordered.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backups_of_a_vm_are_in_the_order_of_their_log_whatever_their_dates() {
        let by_time = [("a", "none"), ("a", "10"), ("b", "1"), ("a", "30"), ("a", "9")].map(|(cluster, sequence)| {
            let tags = [format!("{CLUSTER_ID}={cluster}"), format!("{SEQUENCE}={sequence}")];
            let document = serde_json::json!({"time": "2027-01-01T00:00:00Z", "tree": "0".repeat(64), "tags": tags});
            serde_json::from_str::<Snapshot>(&document.to_string()).unwrap()
        });
        let found = Vec::from_iter(in_order(&by_time).filter_map(|one| one.tag(SEQUENCE)));
        assert_eq!(found, ["none", "9", "1", "10", "30"]);
    }
}
