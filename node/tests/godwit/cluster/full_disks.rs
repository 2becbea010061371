//! Nodes whose disk is full.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::time::Duration;

use godwit_proto::api::Cordon;
use godwit_proto::codes::ErrorCode;
use godwit_proto::process::GuestState;
use godwit_testkit::stays_true;
use rustix::fs::{FallocateFlags, fallocate};

use super::{Cluster, HEARTBEAT, NAMES};
use crate::reach::{in_own_namespaces, shell};
use crate::support::PATIENCE;

impl Cluster {
    /// Puts a node's files on a file system of 16 MiB, which is gone with this test.
    fn move_to_small_disk(&mut self, index: usize) {
        self.kill(index);
        let dir = self.nodes[index].dir.display().to_string();
        shell(&format!(
            "mv {dir} {dir}.before
             mkdir -m 700 {dir}
             mount -t tmpfs -o size=16m none {dir}
             cp -a {dir}.before/. {dir}/"
        ));
        self.start(index);
        self.until_ready(index);
    }

    fn fault(&self, index: usize) -> Option<String> {
        self.status(index)["fault"].as_str().map(str::to_owned)
    }
}

/// Takes the room back that the log has reserved, but for some commits.
fn take_back_room(log: &Path) {
    /// What is written meanwhile goes before it.
    const LEFT_BYTES: u64 = 16 << 10;
    let last = std::fs::read_dir(log)
        .unwrap()
        .map(|file| file.unwrap().path());
    let last = last.max().unwrap();
    let bytes = std::fs::read(&last).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64;
    let from = used.next_multiple_of(4096) + LEFT_BYTES;
    let file = File::options().write(true).open(last).unwrap();
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&file, hole, from, bytes.len() as u64 - from).unwrap();
}

/// Leaves no byte free.
pub(super) fn fill(path: &Path) {
    let mut file = File::create(path).unwrap();
    // Writing all of it would stall the disk under the other tests.
    let mut end = 0;
    while fallocate(&file, FallocateFlags::empty(), end, 4 << 20).is_ok() {
        end += 4 << 20;
    }
    file.seek(SeekFrom::Start(end)).unwrap();
    for size in [1 << 20, 4096, 1] {
        while file.write_all(&vec![1; size]).is_ok() {}
    }
}

#[test]
fn a_node_whose_disk_is_full_keeps_its_guests_and_goes_on_when_there_is_room() {
    if !in_own_namespaces() {
        return;
    }
    let mut cluster = Cluster::with_short_leases(3);
    cluster.create_with("ha", HEARTBEAT, "--failover restart --no-start");
    let (home, ask, other) = (0, 1, NAMES[2]);
    cluster.move_to_small_disk(home);
    cluster.run(ask, &format!("node cordon {}", NAMES[ask]));
    cluster.run(ask, &format!("node cordon {other}"));
    cluster.run(ask, "vm start ha");
    cluster.until_running_on(ask, "ha", |host| host == home);
    let guest = cluster.process_ids(home);

    take_back_room(&cluster.nodes[home].dir.join("replica/log"));
    let filler = cluster.nodes[home].dir.join("filler");
    fill(&filler);
    // Others decide, also if it led.
    let api = cluster.api(ask).with_retries(PATIENCE);
    let fault = (0..1000).find_map(|_| {
        let reason = "to fill the log".into();
        api.uncordon_node(other).wait().unwrap();
        api.cordon_node(other, &Cordon { reason }).wait().unwrap();
        cluster.fault(home)
    });
    let fault = fault.expect("the log fills the disk");
    assert!(fault.contains("No space left on device"), "{fault}");
    let refused = cluster.ask(home, "vm list");
    let store = i32::from(ErrorCode::Store.exit_code());
    assert_eq!(refused.code, Some(store), "{}", refused.stderr);
    assert!(refused.stderr.contains("free space"), "{}", refused.stderr);

    // For more than two leases.
    stays_true(Duration::from_secs(7), "the VM runs where it was", || {
        api.uncordon_node(NAMES[ask]).wait().unwrap();
        cluster.processes(home) == [GuestState::Running] && cluster.runs_on(ask, "ha") == Some(home)
    });
    let refused = cluster.ask(home, &format!("node uncordon {other}"));
    assert_eq!(refused.code, Some(store), "{}", refused.stderr);

    std::fs::remove_file(&filler).unwrap();
    assert_eq!(cluster.ended(home), Some(store));
    cluster.start(home);
    cluster.until("it has caught up", |cluster| {
        let list = cluster.ask(home, "vm list");
        list.code == Some(0) && cluster.fault(home).is_none()
    });
    assert_eq!(cluster.process_ids(home), guest, "the guest ran on");
    assert_eq!(cluster.processes(home), [GuestState::Running]);
}

#[test]
fn an_image_import_stops_at_the_reserve() {
    if !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(1);
    let images = cluster.nodes[0].dir.join("disk-images");
    let file = cluster.lab.dir().join("large.raw");
    shell(&format!(
        "mkdir -p {0}; mount -t tmpfs -o size=8m,mode=700 none {0}",
        images.display()
    ));
    // It would fit, but leave less than a twentieth.
    std::fs::write(&file, vec![1; (8 << 20) - (128 << 10)]).unwrap();
    let import = format!("image import {}", file.display());
    let said = cluster.refused(0, &import, ErrorCode::Disk.exit_code().into());
    let left = std::fs::read_dir(&images).unwrap().count();
    shell(&format!("umount -l {}", images.display()));
    assert!(said.contains("reserved"), "{said}");
    assert_eq!(left, 0);
}
