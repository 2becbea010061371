//! Volumes grow and keep their content (REP-13, REP-14).

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use super::Cluster;
use super::volume_safety::WRITES;
use crate::support::open_for_writing;

impl Cluster {
    /// Waits until `file` has `content`, followed by zeros up to `mib`.
    fn await_grown(&self, file: &Path, content: &[u8], mib: usize) {
        let expected = [content, &vec![0; (mib << 20) - content.len()]].concat();
        self.until("the file has grown", |_| {
            (fs::read(file).ok()? == expected).then_some(())
        });
    }
}

#[test]
fn a_single_file_grows_unless_it_is_incomplete_or_larger() {
    let cluster = Cluster::of(1);
    let (volume, content) = cluster.import_volume();
    let file = cluster.default_pool(0).join(&volume);
    let inode = fs::metadata(&file).unwrap().ino();
    cluster.fails(0, "volume resize v --size 2M", "at least");
    cluster.fails(0, "volume resize v --size 200T", "at most");
    cluster.run(0, "volume resize v --size 6M");
    assert_eq!(cluster.volume(0, "v")["size_bytes"], 6 << 20);
    cluster.await_grown(&file, &content, 6);
    assert_eq!(fs::metadata(&file).unwrap().ino(), inode);

    for (length, reason) in [(9 << 20, "already has"), (5 << 20, "incomplete")] {
        open_for_writing(&file).set_len(length).unwrap();
        cluster.fails(0, "volume resize v --size 8M", reason);
        assert_eq!(fs::metadata(&file).unwrap().len(), length);
    }
    assert_eq!(cluster.volume(0, "v")["size_bytes"], 6 << 20);

    let shared = cluster.create_pool("nfs", "shared");
    let blank = cluster.run(0, "volume create w --pool nfs --size 1M");
    cluster.run(0, "volume resize w --size 3M");
    cluster.await_grown(&shared.join(blank["id"].as_str().unwrap()), &[], 3);
}

#[test]
fn replicas_grow_with_their_content_also_on_a_node_that_was_down() {
    let mut cluster = Cluster::with_short_leases(3);
    let (volume, mut content) = cluster.import_volume();
    let files = [0, 1, 2].map(|node| cluster.default_pool(node).join(&volume));
    // The volume takes over what an operator has appended.
    open_for_writing(&files[0])
        .write_all_at(b"appended", 4 << 20)
        .unwrap();
    content.extend(b"appended");
    cluster.run(1, "volume resize v --size 5M");
    cluster.run(0, "volume set v --replicas 3");
    cluster.await_in_sync(0, 3);

    cluster.lab.kill_node(2);
    cluster.until_lost(0, 2);
    cluster.run(1, "volume resize v --size 20M");
    cluster.await_grown(&files[1], &content, 20);
    cluster.start(2);
    for file in &files {
        cluster.await_grown(file, &content, 20);
    }
    cluster.await_in_sync(0, 3);
    for node in 0..3 {
        let copies = cluster.copies(node, &volume);
        assert_eq!(copies.len(), 2, "a replica was replaced: {copies:?}");
    }
}

/// A resize that loses a race for the quota leaves such a file.
#[test]
fn a_project_cannot_use_a_file_that_is_larger_than_its_volume() {
    let cluster = Cluster::of(2);
    cluster.run(0, "project create red --disk 2M");
    let blank = cluster.run(0, "volume create red/data --size 1M --node a");
    cluster.run(0, "volume resize red/data --size 2M");
    let file = cluster.default_pool(0).join(blank["id"].as_str().unwrap());
    open_for_writing(&file).set_len(3 << 20).unwrap();
    cluster.run(
        0,
        "vm create red/web --memory 64M --disk red/data --no-start",
    );
    // A volume that has had a second replica boots by other rules.
    for count in [2, 1] {
        cluster.run(0, &format!("volume set red/data --replicas {count}"));
        cluster.until("the number of replicas has changed", |cluster| {
            let volume = cluster.volume(0, "red/data");
            (volume["replication"]["replicas"].as_array()?.len() == count).then_some(())
        });
    }
    cluster.fails(0, "vm start red/web", "godwit volume resize red/data");
    // The cluster would repeat the start during the clone.
    cluster.run(0, "vm stop red/web --force");
    cluster.fails(0, "volume resize red/data --size 3M", "quota");
    // There is room for a copy of the volume, but not of its file.
    cluster.run(0, "project set red --disk 4M");
    cluster.fails(
        0,
        "vm clone red/web red/copy",
        "godwit volume resize red/data",
    );
}

#[test]
fn the_disk_of_a_stopped_vm_grows_after_a_migration_and_migrates_again() {
    let cluster = Cluster::of(2);
    let (volume, content) = cluster.import_volume();
    cluster.run_with_volume(WRITES);
    let flushed = cluster.await_flush(0);
    cluster.run(0, "vm stop g --force");
    cluster.run(0, "vm migrate g --to b");
    cluster.await_only_copy(1, &volume);

    cluster.run(0, "volume resize v --size 20M");
    cluster.run(0, "vm start g");
    assert!(cluster.found_after_boot(1) >= flushed);
    cluster.run(0, "vm migrate g --to a");
    cluster.await_flush(0);
    let found = fs::read(cluster.default_pool(0).join(&volume)).unwrap();
    assert_eq!(found.len(), 20 << 20);
    // The guest writes only to the start.
    assert!(found[2 << 20..4 << 20] == content[2 << 20..]);
    assert!(found[4 << 20..] == vec![0; 16 << 20]);
}
