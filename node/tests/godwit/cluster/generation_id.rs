//! The VM generation ID as a guest sees it.

use std::fs;
use std::path::Path;

use godwit_testkit::skipped;

use super::Cluster;
use crate::reach::{in_own_namespaces, shell};
use crate::run_boot_source::OVMF;

/// Firmware that prints the ID when it starts, and again at each notification.
const CODE: [&[u8]; 11] = [
    // Copy itself to 0x1000, and continue there.
    b"\xbe\x00\xff\xbf\x00\x10\xb9\x00\x01\x2e\xf3\xa4\xea\x11\x10\x00\x00",
    // Load a GDT with a flat data segment.
    b"\x66\xc7\x06\x08\x00\xff\xff\x00\x00\x66\xc7\x06\x0c\x00\x00\x92\xcf\x00\xc7\x06\x00\x00\x0f\x00\x0f\x01\x16\x00\x00",
    // Load that into FS, and return to real mode.
    b"\x0f\x20\xc0\x40\x0f\x22\xc0\x6a\x08\x0f\xa1\x48\x0f\x22\xc0",
    // Disable the local APIC. Only on KVM does it pass the PICs' interrupts after a reset.
    b"\x66\xb9\x1b\x00\x00\x00\x0f\x32\x80\xe4\xf7\x0f\x30",
    // Initialize the PICs with vectors from 0x70.
    b"\xb0\x11\xe6\x20\xe6\xa0\xb0\x70\xe6\x21\xe6\xa1\xb0\x04\xe6\x21\xb0\x02\xe6\xa1",
    // Select automatic EOI, and unmask only the SCI.
    b"\xb0\x03\xe6\x21\xe6\xa1\xb0\xfb\xe6\x21\xb0\xfd\xe6\xa1",
    // The handler of the SCI is what follows.
    b"\xc7\x06\xc4\x01\x72\x10",
    // Clear and enable GPE 2.
    b"\xba\x2c\x06\x66\xb8\x04\x00\x04\x00\x66\xef",
    // Read the start of the ID, and print `=`.
    b"\x66\xbb\x00\x00\xd6\xfe\x64\x67\x66\x8b\x1b\xba\xf8\x03\xb0\x3d\xee\xb9\x08\x00",
    // Print each four bits as a letter.
    b"\x88\xd8\x24\x0f\x04\x61\xee\x66\xc1\xeb\x04\xe2\xf3",
    // Print a newline, and wait.
    b"\xb0\x0a\xee\xfb\xf4\xeb\xfc",
];

#[test]
fn the_generation_id_changes_only_with_a_rollback_or_a_clone() {
    if !Path::new(OVMF).exists() {
        skipped!("ovmf is not installed");
        return;
    }
    if !in_own_namespaces() {
        return;
    }
    shell("mount -t tmpfs none /usr/share/OVMF");
    let mut firmware = [&[0; 40][..], b"_FVH", &[0; 0xf00 - 44], &CODE.concat()].concat();
    firmware.resize(4096, 0);
    // The reset vector jumps to the code.
    firmware[0xff0..0xff3].copy_from_slice(b"\xe9\x0d\xff");
    fs::write(OVMF, firmware).unwrap();
    let cluster = Cluster::of(1);
    let run = |command: &str| cluster.run(0, command);
    let id_after = |command: &str| {
        run(command);
        cluster.until("the guest prints its ID", |cluster| {
            cluster.last_line(0, "=").filter(|line| line.len() == 9)
        })
    };
    let stop = || {
        run("vm stop g --force");
        cluster.until("its process is gone", |cluster| {
            cluster.sockets(0).is_empty()
        });
    };

    run("volume create disk --size 1M --node a");
    let mut seen = vec![id_after(
        "vm create g --memory 128M --firmware auto --disk disk",
    )];
    run("vm snapshot g warm --memory");
    run("vm snapshot g cold");
    for snapshot in ["warm", "cold"] {
        stop();
        let id = id_after(&format!("vm rollback g {snapshot} --yes --start"));
        assert!(!seen.contains(&id), "{id} in {seen:?}");
        stop();
        assert_eq!(id_after("vm start g"), id);
        seen.push(id);
    }
    stop();
    run("vm clone g copy");
    assert!(!seen.contains(&id_after("vm start copy")));
}
