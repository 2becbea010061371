//! Virtio devices behind PCI, driven by the built-in guest. On KVM this tests MSI-X through irqfds
//! and doorbells through ioeventfds.

use std::time::Duration;

use godwit_proto::record::RecordReader;
use godwit_proto::state::pci::PciDeviceState;

use crate::support::{Running, disk, field, spec};

/// The built-in guest with an entropy device, from which it reads `bytes`.
fn drawing(bytes: u64) -> godwit_proto::guest::GuestSpec {
    let mut spec = spec(&format!("rng=bytes:{bytes}"));
    spec.rng = true;
    spec
}

#[test]
fn the_guest_draws_entropy_through_msix_and_doorbells() {
    let mut guest = Running::start(&drawing(1 << 18));
    let line = guest.line("rng ");
    assert!(line.contains("check=ok"), "{line}");
    assert_eq!(field(&line, "bytes"), 1 << 18);
    assert_eq!(field(&line, "errors"), 0);
}

#[test]
fn pauses_lose_neither_a_doorbell_nor_an_interrupt() {
    let mut guest = Running::start(&drawing(1 << 22));
    guest.line("godwit-payload ");
    for _ in 0..50 {
        guest.guest.pause().unwrap();
        guest.guest.resume().unwrap();
        std::thread::sleep(Duration::from_millis(2));
    }
    let line = guest.line("rng ");
    assert!(line.contains("check=ok"), "{line}");
}

#[test]
fn a_device_at_work_goes_on_after_a_snapshot_is_restored() {
    let directory = tempfile::tempdir().unwrap();
    let mut guest = Running::start(&drawing(1 << 24));
    guest.line("godwit-payload ");
    for generation in 0..3 {
        let snapshot = directory.path().join(generation.to_string());
        std::thread::sleep(Duration::from_millis(10));
        guest.guest.pause().unwrap();
        assert!(guest.drain().iter().all(|line| !line.starts_with("rng ")));
        guest = guest.through_snapshot(&snapshot, false);
    }
    let line = guest.line("rng ");
    assert!(line.contains("check=ok"), "{line}");
    assert_eq!(field(&line, "bytes"), 1 << 24);
}

#[test]
fn a_guest_finds_its_devices_in_slots_with_gaps_also_after_a_restore() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let mut spec = spec("every=50 blk=size:1M,flush:7");
    spec.rng = true;
    for id in ["high", "low"] {
        std::fs::write(path(id), vec![0; 2 << 20]).unwrap();
        spec.disks.push(disk(id, path(id)));
    }
    spec.slots = spec
        .device_set()
        .request(&[("high", 31), ("low", 7)])
        .unwrap();
    let mut guest = Running::start(&spec);
    let mut writes = 0;
    for generation in ["first", "second"] {
        let before = writes;
        while writes <= before {
            let line = guest.line("blk writes=");
            assert_eq!(field(&line, "lost") + field(&line, "errors"), 0, "{line}");
            writes = field(&line, "writes");
        }
        guest.guest.pause().unwrap();
        let state = guest.guest.save().unwrap();
        let saved: Vec<PciDeviceState> = RecordReader::new(&state).unwrap().many().unwrap();
        let saved = saved.iter().map(|d| (d.slot, d.transport.device_type));
        assert_eq!(saved.collect::<Vec<_>>(), [(1, 4), (7, 2), (31, 2)]);
        guest = guest.through_snapshot(&path(generation), false);
    }
    // The guest writes to the first disk that it finds on the bus.
    let is_written = |id| {
        std::fs::read(path(id))
            .unwrap()
            .iter()
            .any(|byte| *byte != 0)
    };
    assert!(is_written("low") && !is_written("high"));
}
