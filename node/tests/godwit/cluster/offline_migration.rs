//! Migrations of stopped VMs with their local disks.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use godwit_proto::api::Migration;

use super::Cluster;
use super::full_pools::SmallPool;
use super::volume_safety::incompressible;
use crate::reach::in_own_namespaces;

/// The stopped VM `db` on node a, with a disk of data and holes, and a large blank one. It would overwrite the first if it ran.
struct StoppedVm {
    ids: [String; 2],
    content: Vec<u8>,
}

impl StoppedVm {
    fn create(cluster: &Cluster) -> Self {
        let image = cluster.lab.dir().join("data.raw");
        let data = incompressible(4);
        let file = File::create(&image).unwrap();
        file.set_len(16 << 20).unwrap();
        for offset in [0, (7 << 20) + 700] {
            file.write_all_at(&data, offset).unwrap();
        }
        let from = format!("--from {}", image.display());
        let ids = [("data", &*from), ("blank", "--size 500G")].map(|(name, content)| {
            let made = cluster.run(0, &format!("volume create --node a {name} {content}"));
            made["id"].as_str().unwrap().to_owned()
        });
        let options = "--disk data --disk blank --no-start";
        cluster.create_with("db", "blk=rate:50,size:1M", options);
        Self {
            ids,
            content: fs::read(image).unwrap(),
        }
    }

    fn files(&self, cluster: &Cluster, node: usize) -> Vec<PathBuf> {
        let names = self.ids.iter().flat_map(|id| cluster.copies(node, id));
        names
            .map(|name| cluster.default_pool(node).join(name))
            .collect()
    }

    fn assert_only_on(&self, cluster: &Cluster, node: usize) {
        let pool = cluster.default_pool(node);
        let files = cluster.until("only one copy is left", |cluster| {
            let files = self.files(cluster, node);
            let is_settled = files
                .iter()
                .all(|file| file.extension().is_none_or(|found| found == "replica"));
            (is_settled && self.files(cluster, 1 - node).is_empty()).then_some(files)
        });
        assert!(
            fs::read(pool.join(&self.ids[0])).unwrap() == self.content,
            "the disk has changed"
        );
        let blocks: u64 = files
            .iter()
            .map(|file| file.metadata().unwrap().blocks())
            .sum();
        assert!(blocks * 512 < 12 << 20, "holes were filled");
        assert_eq!(cluster.vm(0, "db")["state"], "stopped");
        assert!(cluster.sockets(0).is_empty() && cluster.sockets(1).is_empty());
    }
}

/// Starts a migration to node b that would take minutes, and returns its ID once data flows.
fn begin_slowly(cluster: &Cluster) -> String {
    let begun = cluster.run(0, "vm migrate db --bandwidth 64K --detach");
    let id = begun["id"].as_str().unwrap().to_owned();
    cluster.until("data is sent", |cluster| {
        cluster.sent_bytes(0, &id) > Some(0)
    });
    id
}

fn failure_code(cluster: &Cluster, id: &str) -> u64 {
    cluster.until("the migration is aborted", |cluster| {
        cluster.api(0).show::<Migration>(id).raw().wait().ok()?["failure"]["code"].as_u64()
    })
}

#[test]
fn a_stopped_vm_migrates_with_its_disks_after_interruptions_and_in_a_drain() {
    let mut cluster = Cluster::of(2);
    let vm = StoppedVm::create(&cluster);

    let id = begin_slowly(&cluster);
    for command in [
        "vm start db",
        "vm migrate db",
        "vm delete db --volumes --yes",
    ] {
        cluster.refuses(0, command, 24, "is being migrated");
    }
    cluster.run(1, &format!("migration cancel {id}"));
    assert_eq!(failure_code(&cluster, &id), 43);
    // The daemons take no part in the copy.
    let id = begin_slowly(&cluster);
    for node in [1, 0] {
        cluster.restart(node);
    }
    (0..2).for_each(|node| cluster.until_ready(node));
    cluster.run(1, &format!("migration cancel {id}"));
    assert_eq!(failure_code(&cluster, &id), 43);
    vm.assert_only_on(&cluster, 0);

    cluster.run(0, "vm migrate db --target b");
    vm.assert_only_on(&cluster, 1);
    let plan = cluster.run(0, "node drain b --plan");
    assert_eq!(plan["steps"][0]["offline"], true, "{plan:#}");
    cluster.run(0, "node drain b");
    assert_eq!(cluster.volume(0, "data")["node"]["name"], "a");
    vm.assert_only_on(&cluster, 0);
    cluster.run(0, "vm start db");
}

#[test]
fn a_stopped_vm_stays_while_its_target_is_full_or_its_file_is_missing() {
    if !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(2);
    let pool = SmallPool::mount(&cluster, 1, 32);
    let vm = StoppedVm::create(&cluster);

    let file = &cluster.default_pool(0).join(&vm.ids[0]);
    let away = cluster.lab.dir().join("away");
    fs::rename(file, &away).unwrap();
    cluster.refuses(0, "vm migrate db", 13, "is missing");
    fs::rename(away, file).unwrap();
    cluster.until_in_sync("data");

    let id = begin_slowly(&cluster);
    pool.resize(4);
    assert_eq!(failure_code(&cluster, &id), 63);
    cluster.refuses(0, "node drain a", 63, "--skip-stopped");
    vm.assert_only_on(&cluster, 0);
    pool.resize(32);
    cluster.run(0, "node drain a --wait");
    vm.assert_only_on(&cluster, 1);
}

#[test]
fn a_leftover_file_on_the_target_is_kept_and_does_not_block_a_drain() {
    let cluster = Cluster::of(2);
    let vm = StoppedVm::create(&cluster);
    let file = cluster.default_pool(1).join(&vm.ids[0]);
    fs::write(&file, "left over").unwrap();
    cluster.run(0, "node drain a");
    assert!(
        fs::read(file).unwrap() == vm.content,
        "the disk has changed"
    );
    let mut files = vm.files(&cluster, 1).into_iter();
    let aside = files.find(|file| file.to_string_lossy().contains(".stale."));
    assert_eq!(fs::read(aside.unwrap()).unwrap(), b"left over");
}
