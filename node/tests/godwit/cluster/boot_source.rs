//! VMs that are created from volumes boot what is on them.

use std::fs;

use godwit_guest::guest_process::client::Client;

use super::Cluster;
use crate::reach::in_own_namespaces;
use crate::run_boot_source::{OVMF, printed_uuid, uefi_disk_and_firmware};
use crate::run_image::image;

impl Cluster {
    fn migrate_and_reset(&self, target: usize) {
        self.migrate(0, "web", target);
        self.until("the VM is reset", |cluster| {
            let mut client = Client::connect(cluster.sockets(target).first()?).ok()?;
            client.reset().ok()
        });
    }

    fn delete_web(&self) {
        self.run(0, "vm stop web --force");
        self.run(0, "vm delete web");
        self.until("its logs are gone", |cluster| {
            (0..2).all(|node| cluster.sockets(node).is_empty())
        });
    }

    /// Whether the kernel on the disk was booted. It is the test guest too, but it reports the `console=` option that
    /// only kernels from disks get.
    fn booted_from_disk(&self, node: usize) -> bool {
        self.until_line(node, "heartbeat seq=1 ");
        let log = self.sockets(node)[0].with_file_name("serial.log");
        fs::read_to_string(log).unwrap().contains("option=ttyS0")
    }
}

#[test]
fn a_vm_created_from_volumes_boots_their_os_also_after_a_migration() {
    if !in_own_namespaces() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (Some(system), Some(uefi)) = (image(dir.path()), uefi_disk_and_firmware(dir.path())) else {
        return;
    };
    let cluster = Cluster::of(2);
    for (name, file) in [("system", &system), ("uefi", &uefi)] {
        cluster.run(0, &format!("image import {file}"));
        cluster.run(0, &format!("volume create {name} --image {name} --node a"));
    }
    cluster.run(0, "volume create blank --size 1M --node a");

    for disks in ["blank", "system --payload"] {
        cluster.run(0, &format!("vm create web --memory 32M --disk {disks}"));
        assert!(!cluster.booted_from_disk(0), "{disks}");
        cluster.delete_web();
    }

    cluster.run(0, "vm create web --memory 32M --disk blank --disk system");
    assert!(cluster.booted_from_disk(0));
    cluster.migrate_and_reset(1);
    assert!(cluster.booted_from_disk(1));
    cluster.delete_web();

    let vm = cluster.run(
        0,
        "vm create web --memory 128M --kernel disk --disk uefi,slot=9",
    );
    let uuid = |node| printed_uuid(&cluster.until_line(node, "="));
    assert_eq!(vm["id"], uuid(0));
    cluster.migrate_and_reset(1);
    assert_eq!(vm["id"], uuid(1));

    fs::remove_file(OVMF).unwrap();
    let reason = "none is installed on the target node";
    cluster.fails(0, "vm migrate web --target a", reason);
    assert_eq!(cluster.runs_on(0, "web"), Some(1));
}
