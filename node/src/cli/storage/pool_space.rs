//! The used and free space of pools, which each node measures itself.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use godwit_proto::api::{Node, NodePoolUsage, NodeState, Pool, PoolKind, PoolRoom};
use godwit_system::size::bytes;

use crate::cli::common::session::Session;
use crate::cli::common::table::Table;

/// Each node costs a request.
const MAX_NODES: usize = 64;
/// A node that has used this much of a pool is listed even if another is fuller.
const NEARLY_FULL_PERCENT: u64 = 90;
/// Further nodes that are nearly full are only counted.
const MAX_LISTED: usize = 3;

/// What the nodes report, by pool ID, with their names.
#[derive(Default)]
pub(crate) struct PoolSpace(BTreeMap<String, Vec<(String, PoolRoom)>>);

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
                space
                    .0
                    .entry(report.pool.clone())
                    .or_default()
                    .push((node.name.clone(), report));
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
        let sum = |size: fn(&PoolRoom) -> u64| {
            reports
                .iter()
                .map(|(_, report)| size(report))
                .fold(0, u64::saturating_add)
        };
        let used = sum(|report| report.total_bytes.saturating_sub(report.free_bytes));
        let mut free = bytes(sum(|report| report.free_bytes));
        if is_partial {
            free += &format!(" (on {} of {} nodes)", reports.len(), pool.nodes.len());
        }
        [bytes(used), free]
    }

    /// The node that has used the largest share of a local pool, and others that are nearly full. The sums hide them.
    pub(crate) fn fullest(&self, pool: &Pool) -> String {
        let reports = self
            .0
            .get(&pool.id)
            .filter(|_| pool.kind == PoolKind::Local);
        let mut nodes = Vec::from_iter(reports.into_iter().flatten().map(|(node, report)| {
            let used = u128::from(report.total_bytes.saturating_sub(report.free_bytes));
            let percent = (used * 100 / u128::from(report.total_bytes)) as u64;
            (Reverse(percent), report.free_bytes, node)
        }));
        nodes.sort();
        let count = nodes
            .iter()
            .filter(|(Reverse(percent), ..)| *percent >= NEARLY_FULL_PERCENT)
            .count();
        let listed = nodes.iter().take(count.clamp(1, MAX_LISTED));
        let listed = listed.map(|(Reverse(percent), free, node)| {
            format!("{node} {percent}% ({} free)", bytes(*free))
        });
        let text = Vec::from_iter(listed).join(", ");
        match count.saturating_sub(MAX_LISTED) {
            0 => text,
            more => format!("{text} and {more} more"),
        }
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

    /// Pool `p` has 10 GiB on each node, of which this many MiB are free.
    fn space(free_mib: &[u64]) -> PoolSpace {
        let reports = free_mib.iter().zip('a'..).map(|(free, node)| {
            let report = PoolRoom {
                pool: "p".into(),
                total_bytes: 10 << 30,
                free_bytes: free << 20,
                largest_file_bytes: None,
            };
            (node.to_string(), report)
        });
        PoolSpace([("p".into(), reports.collect())].into())
    }

    fn pool(id: &str, kind: &str, nodes: usize) -> Pool {
        let pool = json!({
            "id": id, "name": "pool", "revision": 1, "created": "2026-01-01T00:00:00.000Z", "kind": kind,
            "path": "/pool", "nodes": vec![json!({"id": "n", "name": "n"}); nodes],
        });
        serde_json::from_value(pool).unwrap()
    }

    #[test]
    fn a_local_pool_sums_its_nodes_and_a_shared_one_counts_once() {
        let columns = |id, kind, nodes| space(&[4096, 4096]).columns(&pool(id, kind, nodes));
        assert_eq!(columns("p", "shared", 3), ["6 GiB", "4 GiB"]);
        assert_eq!(columns("p", "local", 2), ["12 GiB", "8 GiB"]);
        assert_eq!(columns("p", "local", 3)[1], "8 GiB (on 2 of 3 nodes)");
        assert_eq!(columns("other", "local", 1), ["", ""]);
    }

    #[test]
    fn no_full_node_is_hidden_in_the_sum() {
        let fullest = |free: &[u64]| space(free).fullest(&pool("p", "local", free.len()));
        assert_eq!(fullest(&[8192, 4096]), "b 60% (4 GiB free)");
        assert_eq!(
            fullest(&[512, 8192, 1]),
            "c 99% (1 MiB free), a 95% (512 MiB free)"
        );
        assert!(fullest(&[1; 5]).ends_with("c 99% (1 MiB free) and 2 more"));
        assert_eq!(space(&[1]).fullest(&pool("p", "shared", 1)), "");
    }
}
