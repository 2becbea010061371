use super::*;
use crate::memory::{GuestRam, HugePages};
use crate::testing::{TestMemory, segment};

const MIB: u64 = 1 << 20;

/// 16 MiB without a zero byte.
fn full() -> (Arc<GuestRam>, BalloonService) {
    let ram = Arc::new(GuestRam::allocate(16 * MIB, HugePages::None).unwrap());
    ram.write(0, &vec![7; 16 << 20]).unwrap();
    let service = Balloon::new(Discarder::new(&ram)).service(STATISTICS);
    (ram, service)
}

fn report(address: u64, len: u32) -> Chain {
    Chain {
        writable: vec![segment(address, len)],
        ..Chain::default()
    }
}

#[test]
fn only_whole_reported_pages_return_to_the_host() {
    let (ram, mut service) = full();
    let unaligned = report(4 * MIB - 1, (2 << 20) + 2);
    assert_eq!(service.take_report(&unaligned), Answer::Done(0));
    assert_eq!(ram.resident_bytes(), 14 * MIB);
    let edges = [4 * MIB - 1, 4 * MIB, 6 * MIB - 1, 6 * MIB];
    let bytes = edges.map(|at| ram.memory().value_at::<u8>(at));
    assert_eq!(bytes, [7, 0, 0, 7]);
}

#[test]
fn a_report_waits_for_a_migration_and_then_leaves_memory_alone() {
    let (ram, mut service) = full();
    let migration = ram.untracked_writers().suspend();
    let later = Answer::Later(REPORT_RETRY);
    assert_eq!(service.take_report(&report(0, 2 << 20)), later);
    service.report_waits_since = Instant::now().checked_sub(REPORT_PATIENCE);
    assert_eq!(service.take_report(&report(0, 2 << 20)), Answer::Done(0));
    assert_eq!(service.inflate(&5_u32.to_le_bytes()), later);
    assert_eq!(ram.resident_bytes(), 16 * MIB);
    drop(migration);
    service.take_report(&report(0, 2 << 20));
    assert_eq!(ram.resident_bytes(), 14 * MIB);
}

#[test]
fn poisoned_pages_are_kept() {
    let (ram, mut service) = full();
    service.handle.lock().state.poison = 0xaaaa_aaaa;
    service.take_report(&report(0, 2 << 20));
    assert_eq!(ram.resident_bytes(), 16 * MIB);
}

#[test]
fn a_lying_guest_affects_only_its_own_memory_and_figures() {
    let (ram, mut service) = full();
    let pages = [u32::MAX, 4096, 3, 3, 4, 0xc_0000].map(u32::to_le_bytes);
    service.inflate(&pages.as_flattened()[..23]);
    assert_eq!(ram.resident_bytes(), 16 * MIB - 2 * PAGE_SIZE);
    let entry = |tag: u16| [&tag.to_le_bytes()[..], &[0xff; 8]].concat();
    service.read_statistics(&[entry(TOTAL_TAG), entry(AVAILABLE_TAG), vec![1, 2, 3]].concat());
    service.handle.lock().state.actual_pages = u32::MAX;
    assert_eq!(
        service.handle.values(16 * MIB).map(|(_, value)| value),
        [0, 16 * MIB, 16 * MIB, 16 * MIB]
    );
}
