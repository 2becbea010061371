//! The dirty log is complete: a copy that is updated only from the log equals the guest's memory.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::thread::sleep;
use std::time::Duration;

use godwit_proto::PageSet;
use godwit_proto::guest::{GuestSpec, HugePages};
use godwit_testkit::skipped;
use godwit_vmm::guest::{Attachments, DirtyTracking};
use godwit_vmm::kvm::Hypervisor;
use godwit_vmm::memory::GuestRam;

use crate::support::{Running, disk, spec, start_logging};

const PAGE: u64 = 4096;

fn start(spec: &GuestSpec, dirty_tracking: DirtyTracking) -> Running {
    let attachments = Attachments {
        dirty_tracking,
        ..Attachments::default()
    };
    Running::build_with(spec, attachments).resumed()
}

fn copy_pages(ram: &GuestRam, pages: &PageSet, copy: &File) {
    let mut buffer = vec![0; PAGE as usize];
    for page in pages.runs().flat_map(|(first, count)| first..first + count) {
        ram.file().read_exact_at(&mut buffer, page * PAGE).unwrap();
        copy.write_all_at(&buffer, page * PAGE).unwrap();
    }
}

/// Updates a copy of the guest's memory only from the log, and compares them at the end.
fn assert_the_log_is_complete(spec: &GuestSpec, tracking: DirtyTracking) {
    let mut guest = start(spec, tracking);
    guest.line("check id=0 cpu=");
    let ram = guest.guest.ram().clone();
    let log = guest.guest.dirty_log().clone();
    let copy = tempfile::tempfile().unwrap();
    copy.set_len(ram.bytes()).unwrap();

    let mut dirty = start_logging(&guest.guest);
    let mut all = vec![0; 1 << 20];
    for offset in (0..ram.bytes()).step_by(1 << 20) {
        ram.file().read_exact_at(&mut all, offset).unwrap();
        copy.write_all_at(&all, offset).unwrap();
    }
    // The rounds below are short, and a busy host may not run the guest in any of them.
    guest.drain();
    for _ in 0..2 {
        guest.report("check id=", "written");
    }
    let mut seen = 0;
    for _ in 0..5 {
        sleep(Duration::from_millis(60));
        dirty.clear();
        log.collect(&mut dirty).unwrap();
        seen += dirty.count();
        log.arm(&dirty).unwrap();
        copy_pages(&ram, &dirty, &copy);
    }
    guest.guest.pause().unwrap();
    dirty.clear();
    log.collect(&mut dirty).unwrap();
    copy_pages(&ram, &dirty, &copy);
    log.stop().unwrap();

    assert!(seen > 0, "a busy guest dirties pages");
    let (mut ours, mut theirs) = (vec![0; PAGE as usize], vec![0; PAGE as usize]);
    for offset in (0..ram.bytes()).step_by(PAGE as usize) {
        ram.file().read_exact_at(&mut ours, offset).unwrap();
        copy.read_exact_at(&mut theirs, offset).unwrap();
        assert!(
            ours == theirs,
            "the page at {offset:#x} was written and not logged"
        );
    }
    guest.guest.resume().unwrap();
    guest.drain();
    assert_eq!(guest.report("check id=", "wrong"), 0);
}

fn busy() -> GuestSpec {
    spec("every=20 check=12M,rate:30000 dirty=8M,rate:20000,pattern:random")
}

#[test]
fn the_bitmap_is_complete() {
    for vcpus in [1, 2] {
        let spec = GuestSpec { vcpus, ..busy() };
        assert_the_log_is_complete(&spec, DirtyTracking::Bitmap);
    }
}

/// Whether dirty rings are available. Without KVM a bitmap is used instead.
fn has_rings() -> bool {
    Hypervisor::open().map_or(true, |kvm| kvm.dirty_log().ring_max_entries > 0)
}

#[test]
fn the_ring_is_complete_also_when_it_overflows() {
    if !has_rings() {
        skipped!("this KVM has no dirty ring");
        return;
    }
    for vcpus in [1, 2] {
        let spec = GuestSpec { vcpus, ..busy() };
        assert_the_log_is_complete(&spec, DirtyTracking::Ring);
    }
    // The guest writes more pages between two collections than a ring has entries.
    let mut large = spec("every=20 check=300M,rate:0,verify:1");
    large.memory.size_bytes = 384 << 20;
    assert_the_log_is_complete(&large, DirtyTracking::Ring);
}

#[test]
fn small_pages_change_nothing() {
    let mut spec = busy();
    spec.memory.huge_pages = HugePages::None;
    assert_the_log_is_complete(&spec, DirtyTracking::Auto);
}

#[test]
fn what_devices_write_is_in_the_log() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(16 << 20).unwrap();
    for tracking in [DirtyTracking::Bitmap, DirtyTracking::Ring] {
        if tracking == DirtyTracking::Ring && !has_rings() {
            skipped!("this KVM has no dirty ring");
            continue;
        }
        let mut spec = spec("every=20 check=4M,rate:1000 blk=size:2M");
        spec.vcpus = 2;
        spec.disks = vec![disk("d", &file)];
        assert_the_log_is_complete(&spec, tracking);
    }
}

#[test]
fn the_ring_of_a_large_guest_has_only_what_was_written() {
    if !has_rings() {
        skipped!("this KVM has no dirty ring");
        return;
    }
    let mut spec = spec("heartbeat=20");
    spec.memory.size_bytes = 65 << 30;
    let guest = start(&spec, DirtyTracking::Ring);
    let (ram, log) = (guest.guest.ram(), guest.guest.dirty_log());
    log.start().unwrap();
    ram.write(ram.bytes() - 1, &[1]).unwrap();
    let mut dirty = PageSet::empty(ram.bytes() / PAGE);
    log.collect(&mut dirty).unwrap();
    assert!(dirty.contains(dirty.capacity() - 1));
    assert!(dirty.count() < 10_000, "{}", dirty.count());
}

#[test]
fn a_reset_leaves_no_page_out_of_the_log() {
    let guest = Running::start(&spec("heartbeat=20"));
    let (ram, log) = (guest.guest.ram(), guest.guest.dirty_log());
    let mut dirty = start_logging(&guest.guest);
    guest.guest.reset().unwrap();
    log.collect(&mut dirty).unwrap();
    assert_eq!(dirty.count(), ram.bytes() / PAGE);
}

#[test]
fn writes_on_both_sides_of_a_slot_boundary_are_logged() {
    // High RAM starts at 4 GiB, and a slot has 8 GiB.
    const START: u64 = (12 << 30) - 8 * PAGE;
    for tracking in [DirtyTracking::Bitmap, DirtyTracking::Ring] {
        if tracking == DirtyTracking::Ring && !has_rings() {
            skipped!("this KVM has no dirty ring");
            continue;
        }
        let mut spec = spec(&format!(
            "every=20 dirty=64K,at:{START},rate:2000,pattern:seq"
        ));
        spec.memory.size_bytes = 12 << 30;
        let mut guest = start(&spec, tracking);
        let (ram, log) = (guest.guest.ram().clone(), guest.guest.dirty_log().clone());
        let high = ram.slots().last().unwrap();
        let first = high.first_page + (START - high.guest_address) / PAGE;
        let mut dirty = start_logging(&guest.guest);
        let is_logged = (0..1000).any(|_| {
            guest.line("dirty id=0 cpu=");
            log.collect(&mut dirty).unwrap();
            (first..first + 16).all(|page| dirty.contains(page))
        });
        assert!(is_logged, "{tracking:?}");
        assert!(dirty.count() < 10_000, "{}", dirty.count());
    }
}
