//! Drains whose copies were made ahead of time (`docs/spec/prepared-drain.md`).

use std::fs;

use godwit_guest::guest_process::retained_memory;
use godwit_proto::id::MigrationId;
use serde_json::Value;

use super::Cluster;
use super::volume_safety::assert_no_write_lost;
use crate::support::items;

/// 16 MiB of random memory, of which little changes, and a disk.
const WORKLOAD: &str =
    "heartbeat=1000 tick=20000 every=200 check=16M,rate:20,verify:2000 blk=rate:20,size:1M,flush:1";

impl Cluster {
    /// The copies of memory that a node lists, and whether each has its keeper.
    fn prepared_copies(&self, node: usize) -> Vec<(MigrationId, bool)> {
        let markers = fs::read_dir(self.nodes[node].dir.join("prepared-memory"));
        let markers = markers.into_iter().flatten().flatten();
        let ids = markers.map(|one| one.file_name().to_str().unwrap().parse().unwrap());
        ids.map(|id| (id, retained_memory::exists(id))).collect()
    }

    fn until_copy_other_than(&self, earlier: Option<MigrationId>) -> MigrationId {
        self.until("the target retains a new copy", |cluster| {
            let [(id, true)] = cluster.prepared_copies(1)[..] else {
                return None;
            };
            let status = cluster.run(0, "node drain a --prepare --plan");
            (Some(id) != earlier && status["guests"][0]["state"] == "prepared").then_some(id)
        })
    }

    fn last_report(&self) -> Value {
        let list = self.run(0, "migration list");
        let last = items(&list)
            .iter()
            .max_by_key(|one| one["revision"].as_u64());
        self.receipt(0, last.unwrap())
    }
}

#[test]
fn a_prepared_drain_sends_only_changes_and_lost_copies_are_replaced() {
    let mut cluster = Cluster::of(2);
    cluster.until_current_level();
    let (volume, content) = cluster.import_volume();
    cluster.run_with_volume(WORKLOAD);
    cluster.until_line(0, "check ");
    cluster.run(0, "node drain a --prepare");
    let first = cluster.until_copy_other_than(None);

    // The next daemon releases what the previous one has retained.
    cluster.restart(1);
    cluster.run(0, "node drain a --prepare --abort");
    cluster.await_only_copy(0, &volume);
    cluster.until("the memory is released", |cluster| {
        cluster.prepared_copies(1).is_empty() && !retained_memory::exists(first)
    });

    cluster.run(0, "node drain a --prepare");
    let second = cluster.until_copy_other_than(None);
    drop(retained_memory::take(second).unwrap());
    cluster.until_copy_other_than(Some(second));

    // The digests outlast a reset, after which the guest writes other data.
    cluster.run(0, "vm reset g");
    cluster.until("the guest has booted again", |cluster| {
        let log = cluster.serial_logs(0).concat();
        log.matches("heartbeat seq=2 ").count() == 2
    });
    cluster.run(0, "node drain a --prepare");
    cluster.run(0, "vm migrate g --target b --verify");
    let report = cluster.last_report();
    let sent = report["bytes"].as_object().unwrap().values();
    let sent: u64 = sent.filter_map(Value::as_u64).sum();
    assert!(
        report["retained_memory"] == true && sent < 4 << 20,
        "{report:#}"
    );
    cluster.await_only_copy(1, &volume);
    let arrived = fs::read(cluster.default_pool(1).join(&volume)).unwrap();
    assert!(arrived[1 << 20..] == content[1 << 20..]);
    assert_no_write_lost(&cluster.until_line(1, "blk "));
}
