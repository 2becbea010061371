//! What a user sees when stored data is damaged. The chaos step `rot-data` covers all kinds of copies.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use godwit_proto::api::{Job, RetainedCopy};
use serde_json::Value;

use super::Cluster;
use crate::support::{assert_contains, items, string};

/// Inverts a byte in the first region, and leaves the file's status as it is.
fn rot(path: &Path) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let (modified, mut byte) = (file.metadata().unwrap().modified().unwrap(), [0]);
    file.read_exact_at(&mut byte, 5000).unwrap();
    file.write_all_at(&[!byte[0]], 5000).unwrap();
    file.set_modified(modified).unwrap();
    file.sync_all().unwrap();
}

fn file_name(volume: &Value) -> String {
    string(volume.get("file_id").unwrap_or(&volume["id"]))
}

impl Cluster {
    fn until_covered(&self, volume: &str) {
        self.until("all data has digests", |cluster| {
            let usage = cluster.api(0).volume_usage(volume).wait().ok()?;
            (usage.covered_percent == Some(100)).then_some(())
        });
    }
}

#[test]
fn a_job_fails_once_at_damage_and_then_copies_it_with_a_warning() {
    let cluster = Cluster::of(1);
    cluster.run(0, "cluster settings --digest-delay 1s");
    let (id, _) = cluster.import_volume();
    cluster.create_with("g", "heartbeat=200", "--disk v --no-start");
    cluster.until_covered("v");
    cluster.run(0, "vm clone g intact");
    rot(&cluster.default_pool(0).join(id));
    cluster.fails(
        0,
        "vm clone g copy",
        "volume v is damaged within bytes 0 to 4194303",
    );
    assert_contains(&cluster.answered(0, "vm clone g copy").stderr, "damage");
    let export = format!("volume export v {}/v.raw", cluster.lab.dir().display());
    // An image would lose the mark.
    cluster.fails(0, "image create base --from-vm g", "godwit volume export");
    assert_contains(&cluster.answered(0, &export).stderr, "marked as damaged");
    cluster.run(
        0,
        &format!(
            "image import {}/v.raw --name base",
            cluster.lab.dir().display()
        ),
    );
    for (vm, damaged_bytes) in [("intact", 0), ("g", 4 << 20), ("copy", 4 << 20)] {
        let volume = cluster.volume(0, &cluster.disk_of(vm));
        let found = volume["replication"]["scrub_damaged_bytes"].as_u64();
        assert_eq!(found.unwrap_or(0), damaged_bytes, "{vm}");
    }
}

#[test]
fn a_node_scrub_repairs_snapshots_and_images_and_reports_retained_copies() {
    let mut cluster = Cluster::of(2);
    cluster.run(0, "cluster settings --digest-delay 1s");
    let (retained, content) = cluster.import_volume();
    cluster.run(0, "volume set v --replicas 2");
    cluster.until_in_sync("v");
    cluster.create_with("g", "heartbeat=200", "--disk v --no-start");
    cluster.until_covered("v");
    cluster.run(0, "image create base --from-vm g");
    cluster.run(0, "vm snapshot g s");
    cluster.run(0, "vm rollback g s --yes --no-start");
    let image =
        Path::new("disk-images").join(string(&items(&cluster.run(0, "image list"))[0]["id"]));
    cluster.until("the image has two copies", |cluster| {
        cluster.nodes[1].dir.join(&image).exists()
    });
    let pool = cluster.default_pool(1);
    let retained = cluster.until("the old disk is retained", |_| {
        let names = fs::read_dir(&pool)
            .ok()?
            .flatten()
            .map(|entry| entry.path());
        let prefix = format!("{retained}.retained.");
        let mut copies = names.filter(|path| path.to_string_lossy().contains(&prefix));
        copies.find(|path| fs::read(path).is_ok_and(|found| found == content))
    });
    let snapshot = pool.join(file_name(&cluster.volume(0, &cluster.latest_snapshot())));
    let repairable = [snapshot, cluster.nodes[1].dir.join(&image)];
    repairable
        .iter()
        .chain([&retained])
        .for_each(|path| rot(path));

    cluster.kill(1);
    let stamp = File::create(cluster.nodes[1].dir.join("disk-images/.scrubbed"));
    stamp.unwrap().set_modified(UNIX_EPOCH).unwrap();
    cluster.start(1);
    for path in repairable {
        cluster.until(&format!("{} is repaired", path.display()), |_| {
            fs::read(&path).is_ok_and(|found| found == content)
        });
    }
    cluster.until("the retained copy on b is marked", |cluster| {
        let copies = cluster.api(0).list::<RetainedCopy>().wait().ok()?.items;
        let marked = copies.iter().filter(|copy| copy.damaged);
        marked
            .map(|copy| &*copy.node.as_ref().unwrap().name)
            .eq(["b"])
            .then_some(())
    });
}

#[test]
fn a_rollback_to_damaged_memory_fails_before_it_discards_anything() {
    let cluster = Cluster::of(1);
    let (id, _) = cluster.import_volume();
    cluster.run_with_volume("heartbeat=200");
    cluster.run(0, "vm snapshot g warm --memory");
    let snapshots = cluster.run(0, "vm snapshots");
    let memory = string(&items(&snapshots)[0]["volumes"][1]["id"]);
    rot(&cluster
        .default_pool(0)
        .join(file_name(&cluster.volume(0, &memory))));
    cluster.fails(
        0,
        "vm rollback g warm --yes",
        "the memory in the snapshot is damaged",
    );
    assert_eq!(
        (file_name(&cluster.volume(0, "v")), cluster.runs_on(0, "g")),
        (id, Some(0))
    );
    cluster.run(0, "vm rollback g warm --yes --no-start");
    cluster.run(0, "vm start g");
}

#[test]
fn a_rollback_has_damaged_memory_repaired_on_the_node_that_resumes_the_vm() {
    let cluster = Cluster::of(2);
    cluster.import_volume();
    cluster.run(0, "volume set v --replicas 2");
    cluster.until_in_sync("v");
    cluster.run_with_volume("heartbeat=200");
    // A region has no digest for a moment after its repair, so each node gets its own snapshot.
    let [on_a, on_b] = [("first", 0), ("second", 1)].map(|(name, node)| {
        cluster.run(0, &format!("vm snapshot g {name} --memory"));
        cluster.until_in_sync(&format!("g.{name}.disk0"));
        let memory = format!("g.{name}..memory");
        cluster.until_in_sync(&memory);
        cluster.until_covered(&memory);
        cluster
            .default_pool(node)
            .join(file_name(&cluster.volume(0, &memory)))
    });
    let intact = [&on_a, &on_b].map(|path| fs::read(path).unwrap());
    rot(&on_a);
    cluster.run(0, "vm rollback g first --yes");
    assert!(fs::read(&on_a).unwrap() == intact[0]);
    cluster.until_in_sync("v");

    // The job runs on a, which is cordoned while the new disk is copied to b.
    rot(&on_b);
    cluster.run(0, "cluster settings --resync-rate 64K");
    let id = string(&cluster.run(0, "vm rollback g second --yes --no-wait")["id"]);
    cluster.until("the job runs on a", |cluster| {
        cluster.show::<Job>(0, &id)["node"]["name"] == "a"
    });
    cluster.run(0, "node cordon a");
    cluster.run(0, "cluster settings --resync-rate 0");
    cluster.run(0, &format!("job wait {id}"));
    cluster.until_running_on(0, "g", |node| node == 1);
    assert!(fs::read(&on_b).unwrap() == intact[1]);
}

#[test]
fn a_rollback_whose_vm_boots_instead_of_resuming_has_failed() {
    let cluster = Cluster::of(1);
    cluster.import_volume();
    cluster.run_with_volume("heartbeat=200");
    cluster.run(0, "vm snapshot g warm --memory");
    let memory = file_name(&cluster.volume(0, "g.warm..memory"));
    // This changes the file's time, so its digests no longer count, and only the VM's process finds the damage.
    let file = File::options()
        .write(true)
        .open(cluster.default_pool(0).join(memory))
        .unwrap();
    file.write_all_at(b"damage", 5000).unwrap();
    file.set_modified(UNIX_EPOCH).unwrap();
    let id = string(&cluster.run(0, "vm rollback g warm --yes --no-wait")["id"]);
    cluster.fails(
        0,
        &format!("job wait {id}"),
        "did not resume from its memory",
    );
    assert_eq!(cluster.show::<Job>(0, &id)["state"], "failed");
    cluster.until_running(0, "g");
}
