//! Detection of the first-boot program.

use godwit_boot_files::first_boot::{Agent, agent};

use crate::Memory;
use crate::image::{fat, gpt};

#[test]
fn the_first_boot_program_is_found_by_its_files() {
    let found = |paths: &[&str]| {
        let files: Vec<_> = paths.iter().map(|path| (*path, path.as_bytes())).collect();
        agent(&Memory(&gpt(&[fat(&[]), fat(&files)], 512))).unwrap()
    };
    let [main, early, late] = [
        "etc/cloud/cloud.cfg",
        "etc/cloud/cloud.cfg.d/01.cfg",
        "etc/cloud/cloud.cfg.d/99.cfg",
    ];
    let files = [
        late,
        early,
        main,
        "etc/cloud/cloud.cfg.d/README",
        "usr/sbin/netplan",
        "sbin/ifup",
    ];
    for (count, uses_netplan) in [(4, false), (5, true), (6, false)] {
        let configs = [main, early, late].map(String::from).into();
        let expected = Agent::CloudInit {
            configs,
            uses_netplan,
        };
        assert_eq!(found(&files[..count]), Some(expected));
    }
    assert!(matches!(
        found(&["etc/tiny-cloud.conf"]),
        Some(Agent::TinyCloud { .. })
    ));
    assert_eq!(found(&["ignition.firstboot"]), Some(Agent::Ignition));
    assert_eq!(found(&["etc/fstab"]), None);
}

#[test]
fn the_first_boot_program_is_found_by_the_partition_table() {
    for (kind, names, expected) in [
        (*b"\xb6\x7c\x6e\x51", ["", ""], Some(Agent::Nuageinit)),
        ([1; 4], ["USR-A", "USR-B"], Some(Agent::Ignition)),
        ([1; 4], ["EFI", "META"], Some(Agent::Talos)),
        ([1; 4], ["EFI", "METADATA"], None),
    ] {
        let mut disk = gpt(&[vec![0; 4096], vec![0; 4096]], 512);
        for (entry, name) in disk[1024..].chunks_mut(128).zip(names) {
            entry[..4].copy_from_slice(&kind);
            for (index, byte) in name.bytes().enumerate() {
                entry[56 + 2 * index] = byte;
            }
        }
        assert_eq!(agent(&Memory(&disk)).unwrap(), expected);
    }
}
