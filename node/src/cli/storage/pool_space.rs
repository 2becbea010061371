//! The used and free space of pools, which each node measures itself.

use std::collections::BTreeMap;

use godwit_proto::api::{Node, NodePoolUsage, NodeState, Pool, PoolKind, PoolRoom};
use godwit_system::size::bytes;

use crate::cli::common::session::Session;
use crate::cli::common::table::Table;

/// Each node costs a request.
const MAX_NODES: usize = 64;

/// What the nodes report, by pool ID.
#[derive(Default)]
pub(crate) struct PoolSpace(BTreeMap<String, Vec<PoolRoom>>);

impl PoolSpace {
    /// Queries the ready nodes. Those that do not respond are left out.
    pub(crate) fn query(session: &Session) -> Self {
        let mut space = Self::default();
        let nodes = session.client.list::<Node>().stale(true);
        let nodes = nodes.wait_for_known_items().unwrap_or_default().into_iter();
        let ready = nodes.filter(|node| node.state == NodeState::Ready);
        for node in ready.take(MAX_NODES) {
            // Without a quorum every request would wait and fail.
            let Ok(node) = session.get::<Node>(&node.id) else {
                break;
            };
            let reports = node.usage.into_iter().flat_map(|usage| usage.pools);
            for report in reports.filter(|report| report.total_bytes > 0) {
                space.0.entry(report.pool.clone()).or_default().push(report);
            }
        }
        space
    }

    /// The used and the free space of a pool's file system; of a local pool, the sum over its nodes.
    pub(crate) fn columns(&self, pool: &Pool) -> [String; 2] {
        let Some(reports) = self.0.get(&pool.id) else {
            return Default::default();
        };
        let (reports, is_partial) = match pool.kind {
            PoolKind::Shared | PoolKind::Rbd => (&reports[..1], false),
            PoolKind::Local => (&reports[..], reports.len() < pool.nodes.len()),
        };
        let sum =
            |size: fn(&PoolRoom) -> u64| reports.iter().map(size).fold(0, u64::saturating_add);
        let used = sum(|report| report.total_bytes.saturating_sub(report.free_bytes));
        let mut free = bytes(sum(|report| report.free_bytes));
        if is_partial {
            free += &format!(" (on {} of {} nodes)", reports.len(), pool.nodes.len());
        }
        [bytes(used), free]
    }
}

/// The parts of a local pool on each node, after an empty line.
pub(crate) fn usage_table(nodes: &[NodePoolUsage]) -> String {
    let mut table = Table::new(&[
        "NODE",
        "SIZE",
        "DISKS",
        "SNAPSHOTS",
        "IMAGES",
        "RETAINED",
        "SAVED-BLOCKS",
        "OTHER",
        "FREE",
    ]);
    for NodePoolUsage { node, usage } in nodes {
        let sizes = usage.map(|it| {
            [
                it.total_bytes,
                it.disk_bytes,
                it.snapshot_bytes,
                it.image_bytes,
                it.retained_bytes,
                it.saved_bytes,
                it.other_bytes,
                it.free_bytes,
            ]
            .map(bytes)
        });
        let note = match usage {
            None => " (no response)",
            Some(usage) if usage.is_estimate => " (estimated)",
            Some(_) => "",
        };
        table.row(
            [
                vec![format!("{}{note}", node.name)],
                sizes.unwrap_or_default().into(),
            ]
            .concat(),
        );
    }
    match nodes.is_empty() {
        true => String::new(),
        false => format!("\n{table}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_local_pool_sums_its_nodes_and_a_shared_one_counts_once() {
        let report = PoolRoom {
            pool: "p".into(),
            total_bytes: 10 << 30,
            free_bytes: 4 << 30,
            largest_file_bytes: None,
        };
        let space = PoolSpace([("p".into(), vec![report; 2])].into());
        let columns = |id: &str, kind: &str, nodes: usize| {
            let pool = json!({
                "id": id, "name": "pool", "revision": 1, "created": "2026-01-01T00:00:00.000Z", "kind": kind,
                "path": "/pool", "nodes": vec![json!({"id": "n", "name": "n"}); nodes],
            });
            space.columns(&serde_json::from_value(pool).unwrap())
        };
        assert_eq!(columns("p", "shared", 3), ["6 GiB", "4 GiB"]);
        assert_eq!(columns("p", "local", 2), ["12 GiB", "8 GiB"]);
        assert_eq!(columns("p", "local", 3)[1], "8 GiB (on 2 of 3 nodes)");
        assert_eq!(columns("other", "local", 1), ["", ""]);
    }
}
