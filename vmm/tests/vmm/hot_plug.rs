//! Hot plug, added memory, the balloon and the watchdog, driven by the built-in guest.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use godwit_proto::device::DiskBus::Virtio;
use godwit_proto::guest::{DiskSpec, GuestSpec, HugePages, NetSpec};
use godwit_proto::hardware::Headroom;
use godwit_proto::process::DeviceStats;
use godwit_vmm::devices::virtio::net::{ETHERNET_MTU, NetConfig, make_tap};
use godwit_vmm::guest::{Attachments, GuestEvent};

use crate::support::{Running, field, restore, spec};

const MIB: u64 = 1 << 20;
const BOOT_MEMORY: u64 = 64 * MIB;
const SLOT: u8 = 9;

/// A VM with all optional hardware.
fn pluggable(cmdline: &str) -> GuestSpec {
    let mut spec = spec(&format!("heartbeat=100 every=50 {cmdline}"));
    let hardware = &mut spec.hardware;
    (hardware.hot_plug, hardware.balloon, hardware.watchdog) = (true, true, true);
    hardware.headroom = Some(Headroom {
        max_vcpus: 4,
        queues: 1,
        boot_memory_bytes: BOOT_MEMORY,
        added_memory_bytes: 128 * MIB,
    });
    spec
}

/// A disk whose file is in `dir`. A new file has 1 MiB of zeros.
fn disk(dir: &Path, id: &str) -> DiskSpec {
    if !dir.join(id).exists() {
        File::create(dir.join(id)).unwrap().set_len(MIB).unwrap();
    }
    crate::support::disk(id, dir.join(id))
}

fn set_len(disk: &DiskSpec, bytes: u64) {
    let file = File::options().write(true).open(&disk.path).unwrap();
    file.set_len(bytes).unwrap();
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    Vec::from_iter(causes.map(ToString::to_string)).join(": ")
}

impl Running {
    /// As [`Running::line`], but fails at the first error that the guest reports.
    fn expect(&mut self, prefix: &str) -> String {
        let deadline = Instant::now() + crate::support::PATIENCE / 3;
        loop {
            let line = self.line("");
            if line.starts_with(prefix) {
                return line;
            }
            let is_error = line.starts_with("error ") || line.starts_with("panic ");
            let log = || {
                self.log
                    .iter()
                    .filter(|line| !line.starts_with("heartbeat "))
            };
            assert!(
                !is_error && Instant::now() < deadline,
                "no line {prefix:?}; the last ones, backwards: {:#?}",
                Vec::from_iter(log().rev().take(20))
            );
        }
    }

    fn plug(&self, slot: u8, disk: DiskSpec) {
        self.guest.plug_disk((slot, Virtio), disk, None).unwrap();
    }

    fn restored_from(self, dir: &Path) -> Self {
        self.guest.pause().unwrap();
        self.through_snapshot(dir, false)
    }

    /// Waits until the guest has flushed more writes to the disk in `SLOT`, and returns the last one.
    fn await_flush(&mut self) -> u64 {
        let mut first = None;
        loop {
            let line = self.expect(&format!("added-blk slot={SLOT} "));
            let wrong = ["lost", "repeated", "foreign", "errors"].map(|key| field(&line, key));
            assert_eq!(wrong, [0; 4], "{line}");
            let durable = field(&line, "durable");
            if durable > *first.get_or_insert(durable) {
                return durable;
            }
        }
    }

    /// Has the guest eject the disk in `SLOT`, and returns its last write.
    fn eject(&mut self, id: &str) -> u64 {
        self.guest.request_removal(id, true);
        self.expect(&format!("hot-plug ejected slot={SLOT}"));
        assert!(self.guest.has_ejected(id));
        let mut log = self.log.iter();
        let line = log.rfind(|line| line.starts_with("added-blk ")).unwrap();
        assert_eq!(field(line, "durable"), field(line, "last"), "{line}");
        field(line, "last")
    }

    /// Waits until the guest has read an added disk, and returns the last write with none missing before it.
    fn await_verify(&mut self) -> u64 {
        let line = self.expect("added-blk-verify ");
        assert_eq!(field(&line, "bad"), 0, "{line}");
        field(&line, "complete")
    }

    /// Waits until the guest has `bytes` of added memory, and has verified all of it once more.
    fn await_memory(&mut self, bytes: u64) {
        let mut first = None;
        loop {
            let line = self.expect(&format!("added-memory bytes={bytes} "));
            assert_eq!(field(&line, "wrong"), 0, "{line}");
            let passes = field(&line, "passes");
            if bytes == 0 || passes > *first.get_or_insert(passes) + 1 {
                break;
            }
        }
        let status = self.guest.hardware_status();
        assert_eq!(status.plugged_memory_bytes, BOOT_MEMORY + bytes);
    }

    fn await_vcpu(&mut self, vcpu: u32) {
        let line = self.expect(&format!("hot-plug added vcpu={vcpu} "));
        assert_eq!(field(&line, "online"), 1, "{line}");
    }

    fn counter(&self, name: &str) -> u64 {
        let devices = self.guest.stats().devices;
        devices.iter().map(|device| device.counter(name)).sum()
    }
}

#[test]
fn a_disk_is_added_grown_removed_and_added_again_with_all_its_writes() {
    let dir = tempfile::tempdir().unwrap();
    let data = disk(dir.path(), "data");
    let mut vm = Running::start(&pluggable(""));
    vm.expect("heartbeat ");
    vm.plug(SLOT, data.clone());
    assert!(vm.expect("added-blk-verify ").contains(" serial=data "));
    vm.await_flush();

    let other = disk(dir.path(), "other");
    let plug = |slot, disk| vm.guest.plug_disk((slot, Virtio), disk, None);
    plug(SLOT, other).expect_err("a taken slot");
    plug(SLOT + 1, data.clone()).expect_err("a taken ID");
    let removed = vm.guest.unplug("data");
    removed.expect_err("the guest has not ejected it");
    let grown = vm.guest.grow_disk("data", 2 * MIB);
    grown.expect_err("the file has not grown");
    assert_eq!(vm.guest.hardware_status().devices, ["data"]);

    set_len(&data, 2 * MIB);
    vm.guest.grow_disk("data", 2 * MIB).unwrap();
    assert_eq!(field(&vm.expect("hot-plug grown "), "bytes"), 2 * MIB);
    vm.await_flush();

    // More often than the guest has room for disks.
    for _ in 0..5 {
        let last = vm.eject("data");
        vm.guest.unplug("data").unwrap();
        assert_eq!(vm.guest.hardware_status().devices, [""; 0]);
        vm.plug(SLOT, data.clone());
        assert_eq!(vm.await_verify(), last);
        vm.await_flush();
    }

    // A removal can be canceled even after the eject.
    let last = vm.eject("data");
    vm.guest.request_removal("data", false);
    assert_eq!(vm.await_verify(), last);
    vm.await_flush();
}

#[test]
fn the_guest_does_not_write_to_an_added_disk_with_other_data() {
    let dir = tempfile::tempdir().unwrap();
    let content = vec![7; MIB as usize];
    fs::write(dir.path().join("data"), &content).unwrap();
    let mut vm = Running::start(&pluggable(""));
    vm.plug(SLOT, disk(dir.path(), "data"));
    assert!(vm.expect("hot-plug unused ").ends_with("reason=has-data"));
    vm.guest.request_removal("data", true);
    vm.expect("hot-plug ejected ");
    assert!(fs::read(dir.path().join("data")).unwrap() == content);
}

#[test]
fn a_nic_is_added_and_removed_with_its_tap() {
    let probe = "ip link add br0 type bridge && test -w /dev/net/tun";
    let succeeds =
        |command: &mut Command| command.output().is_ok_and(|output| output.status.success());
    if !succeeds(Command::new("unshare").args(["-n", "sh", "-c", probe])) {
        return godwit_testkit::skipped!("needs root, `unshare`, `ip` and /dev/net/tun");
    }
    if !godwit_testkit::in_own_process_under(&["unshare", "-n"]) {
        return;
    }
    let ip = |arguments: &str| succeeds(Command::new("ip").args(arguments.split(' ')));
    assert!(ip("link add br0 type bridge"));
    let config = NetConfig {
        id: "net0".into(),
        tap: "tap0".into(),
        mac: None,
        queue_pairs: 1,
        offload: true,
        mtu: None,
    };
    let net = NetSpec {
        id: config.id.clone(),
        tap: config.tap.clone(),
        mac: None,
        queue_pairs: 1,
        offload: true,
    };
    let mut vm = Running::start(&pluggable(""));
    let queues = make_tap(&config, "br0").unwrap();
    vm.guest.plug_nic(SLOT, net, ETHERNET_MTU, queues).unwrap();
    vm.expect(&format!("hot-plug added slot={SLOT} type=1"));
    assert!(ip("link show tap0"));
    vm.guest.request_removal("net0", true);
    vm.expect(&format!("hot-plug ejected slot={SLOT}"));
    vm.guest.unplug("net0").unwrap();
    assert!(!ip("link show tap0"));
}

#[test]
fn vcpus_and_memory_come_and_go_also_across_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let mut vm = Running::start(&pluggable(""));
    vm.expect("heartbeat ");
    assert!(vm.guest.request_vcpus(5).is_err(), "above the maximum");
    vm.guest.request_vcpus(3).unwrap();
    vm.await_vcpu(2);
    vm.guest.request_memory(BOOT_MEMORY + 32 * MIB);
    vm.await_memory(32 * MIB);

    let mut vm = vm.restored_from(&dir.path().join("snapshot"));
    assert_eq!(vm.guest.hardware_status().vcpus, 3);
    vm.await_memory(32 * MIB);

    let resident = vm.guest.ram().resident_bytes();
    vm.guest.request_memory(BOOT_MEMORY + 8 * MIB);
    vm.await_memory(8 * MIB);
    assert!(vm.guest.ram().resident_bytes() <= resident - 20 * MIB);
    vm.guest.request_memory(BOOT_MEMORY);
    vm.await_memory(0);

    vm.guest.request_vcpus(1).unwrap();
    vm.expect("hot-plug ejected vcpu=2");
    vm.guest.remove_ejected_vcpus().unwrap();
    assert_eq!(vm.guest.hardware_status().vcpus, 1);
    vm.guest.request_vcpus(2).unwrap();
    vm.await_vcpu(1);
    vm.guest.request_memory(BOOT_MEMORY + 4 * MIB);
    vm.await_memory(4 * MIB);
}

#[test]
fn what_is_ejected_but_not_removed_stays_so_after_a_migration_or_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let mut vm = Running::start(&pluggable(""));
    vm.plug(SLOT, disk(dir.path(), "data"));
    vm.await_flush();
    vm.guest.request_vcpus(2).unwrap();
    vm.await_vcpu(1);
    let last = vm.eject("data");
    vm.guest.request_vcpus(1).unwrap();
    vm.expect("hot-plug ejected vcpu=1");
    vm.guest.pause().unwrap();
    vm.guest.snapshot(&dir.path().join("snapshot")).unwrap();

    let mut target = Running::build_waiting(&vm.guest.spec());
    let mut memory = vec![0; BOOT_MEMORY as usize];
    vm.guest.ram().read(0, &mut memory).unwrap();
    target.guest.ram().write(0, &memory).unwrap();
    target.guest.take_state(&vm.guest.save().unwrap()).unwrap();
    drop(vm);
    target.guest.resume().unwrap();
    target.expect("heartbeat ");
    target.guest.unplug("data").unwrap();
    target.guest.remove_ejected_vcpus().unwrap();
    let status = target.guest.hardware_status();
    assert_eq!(
        (status.devices.len(), status.vcpus, status.has_ejected),
        (0, 1, false)
    );
    target.expect("heartbeat ");
    drop(target);

    let mut restored = Running::resume_from(&dir.path().join("snapshot"), false);
    restored.expect("heartbeat ");
    assert!(restored.guest.has_ejected("data"));
    restored.guest.request_vcpus(2).unwrap();
    restored.await_vcpu(1);
    restored.guest.request_removal("data", false);
    assert_eq!(restored.await_verify(), last);
    restored.await_flush();
}

#[test]
fn a_reset_completes_the_removals_that_the_guest_has_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let mut vm = Running::start(&pluggable("hot-plug=eject:off,adopt:on"));
    vm.plug(SLOT, disk(dir.path(), "kept"));
    vm.plug(SLOT + 1, disk(dir.path(), "gone"));
    vm.guest.request_vcpus(3).unwrap();
    vm.guest.request_memory(BOOT_MEMORY + 8 * MIB);
    vm.await_memory(8 * MIB);

    vm.guest.request_removal("gone", true);
    vm.guest.request_vcpus(2).unwrap();
    vm.guest.request_memory(BOOT_MEMORY + 4 * MIB);
    vm.expect("hot-plug ignored vcpu=2");
    vm.await_memory(8 * MIB);
    let flushed = vm.await_flush();
    assert!(!vm.guest.hardware_status().has_ejected);

    vm.guest.reset().unwrap();
    assert_eq!(field(&vm.expect("godwit-payload "), "cpus"), 2);
    let boot = vm.log.len();
    assert!(vm.await_verify() >= flushed);
    vm.await_memory(4 * MIB);
    vm.guest.unplug("gone").unwrap();
    vm.guest.remove_ejected_vcpus().unwrap();
    assert_eq!(vm.guest.hardware_status().vcpus, 2);
    vm.await_flush();
    let mut log = vm.log[boot..].iter();
    assert!(log.all(|line| !line.contains("serial=gone")));
}

#[test]
fn neither_side_removes_a_device_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = pluggable("hot-plug=eject:unasked blk=rate:40,size:256K,flush:2");
    spec.vcpus = 2;
    spec.disks.push(disk(dir.path(), "boot"));
    let mut vm = Running::start(&spec);
    assert_eq!(field(&vm.expect("hot-plug unasked "), "ejected"), 0);
    vm.guest.request_removal("boot", true);
    vm.expect("hot-plug busy slot=1");
    vm.guest.request_vcpus(1).unwrap();
    vm.expect("hot-plug busy vcpu=1");
    assert!(!vm.guest.hardware_status().has_ejected);
    assert_eq!(field(&vm.expect("blk writes="), "errors"), 0);
}

#[test]
fn a_restored_disk_may_have_grown_but_not_shrunk() {
    let dir = tempfile::tempdir().unwrap();
    let (data, snapshot) = (disk(dir.path(), "data"), dir.path().join("snapshot"));
    let mut vm = Running::start(&pluggable(""));
    vm.plug(SLOT, data.clone());
    vm.await_flush();
    vm.guest.pause().unwrap();
    vm.guest.snapshot(&snapshot).unwrap();
    drop(vm);

    set_len(&data, MIB / 2);
    let restored = restore(&snapshot, false, Attachments::default());
    let error = error_chain(&restored.err().unwrap());
    assert!(
        error.contains("2048 sectors, but this one has 1024"),
        "{error}"
    );

    set_len(&data, 3 * MIB);
    let mut vm = Running::resume_from(&snapshot, false);
    assert_eq!(field(&vm.expect("hot-plug grown "), "bytes"), 3 * MIB);
    vm.await_flush();
}

#[test]
fn reported_pages_return_to_the_host_and_the_others_stay_intact() {
    let dir = tempfile::tempdir().unwrap();
    let mut vm = Running::start(&pluggable("every=200 balloon=32M"));
    for generation in ["first", "second"] {
        for _ in 0..2 {
            let line = vm.expect("balloon ");
            assert_eq!(
                ["zeroed_bytes", "wrong"].map(|key| field(&line, key)),
                [16 * MIB, 0]
            );
        }
        vm = vm.restored_from(&dir.path().join(generation));
    }

    // The guest reads one page of each reported range, which would bring a whole huge page back.
    let mut spec = pluggable("every=60000 balloon=32M");
    spec.memory.huge_pages = HugePages::None;
    let mut vm = Running::start(&spec);
    vm.expect("balloon ");
    let resident = vm.guest.ram().resident_bytes();
    assert!((16 * MIB..28 * MIB).contains(&resident), "{resident}");
}

#[test]
fn a_watchdog_without_pings_resets_the_guest_and_a_panic_is_counted() {
    let dir = tempfile::tempdir().unwrap();
    let mut vm = Running::start(&pluggable("watchdog=2,for:100 pvpanic"));
    vm.expect("pvpanic reported ");
    assert_eq!(vm.counter(DeviceStats::PANICS), 1);
    vm.guest.forget_reported(1, 0);
    assert_eq!(vm.counter(DeviceStats::PANICS), 0);

    let mut vm = vm.restored_from(&dir.path().join("snapshot"));
    assert_eq!(vm.event(), GuestEvent::Reset);
    assert_eq!(vm.counter(DeviceStats::WATCHDOG_RESETS), 1);
    vm.guest.reset().unwrap();
    assert_eq!(field(&vm.expect("watchdog started "), "fired"), 1);
}

#[test]
fn checkpoints_do_not_stop_the_watchdog() {
    let mut vm = Running::start(&pluggable("watchdog=2,for:100"));
    vm.expect("watchdog started ");
    vm.guest.dirty_log().start().unwrap();
    vm.guest.output().hold(Box::new(|| ()));
    let event = (0..50).find_map(|_| {
        vm.guest.checkpoint(|| ()).unwrap();
        vm.wait_ms(550)
    });
    assert_eq!(event, Some(GuestEvent::Reset));
}

#[test]
fn a_held_guest_does_not_trip_its_watchdog() {
    let mut vm = Running::start(&pluggable("watchdog=2"));
    vm.expect("watchdog started ");
    vm.guest.hold(true);
    assert_eq!(vm.wait_ms(300), None);
    vm.drain();
    assert_eq!(vm.wait_ms(2800), None);
    assert_eq!(vm.drain(), [""; 0]);
    vm.guest.hold(false);
    assert_eq!(vm.wait_ms(600), None);
    vm.expect("heartbeat ");
}
