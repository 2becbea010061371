use super::*;
use crate::memory::layout::Platform;
use crate::memory::size::RamSize;
use crate::memory::{GuestRam, HugePages};

const SIZE: RamSize = RamSize {
    has_video: false,
    boot: 16 << 20,
    added: 128 << 20,
};

fn device() -> (Arc<GuestRam>, MemoryDevice, u64) {
    let ram = Arc::new(GuestRam::for_platform(Platform::Direct, SIZE, HugePages::None).unwrap());
    let range = SIZE.added_range(Platform::Direct).unwrap();
    let device = MemoryDevice::new(range, Discarder::new(&ram));
    (ram, device, range.start)
}

#[test]
fn a_guest_gets_no_more_than_it_was_given_and_only_in_its_range() {
    let (_ram, device, start) = device();
    let handle = device.handle();
    assert_eq!(handle.execute(PLUG, start, 1).0, Reply::Nack);
    handle.request(4 * BLOCK);
    assert_eq!(handle.execute(PLUG, start + BLOCK, 3).0, Reply::Ack);
    assert_eq!(handle.execute(PLUG, start + 8 * BLOCK, 2).0, Reply::Nack);
    for (kind, address, count) in [
        (PLUG, start + BLOCK, 1),
        (PLUG, start + 1, 1),
        (PLUG, start, 0),
        (UNPLUG, 0, 1),
        (UNPLUG, start, 2),
        (UNPLUG, u64::MAX, 0xffff),
        (STATE, start + 63 * BLOCK, 2),
        (9, start, 1),
    ] {
        let (reply, _) = handle.execute(kind, address, count);
        assert_eq!(reply, Reply::Error, "{kind} {address:#x} {count}");
    }
    assert_eq!(handle.execute(STATE, start, 2), (Reply::Ack, MIXED));
    assert_eq!(handle.bytes(), (3 * BLOCK, 4 * BLOCK));
}

#[test]
fn unplugged_memory_returns_to_the_host_but_not_during_a_migration() {
    let (ram, device, start) = device();
    let handle = device.handle();
    handle.request(2 * BLOCK);
    handle.execute(PLUG, start, 2);
    ram.write(SIZE.boot, &vec![1; 2 * BLOCK as usize]).unwrap();
    handle.request(0);
    let migration = ram.untracked_writers().suspend();
    assert_eq!(handle.execute(UNPLUG, start, 1).0, Reply::Busy);
    assert_eq!(
        (ram.resident_bytes(), handle.bytes().1),
        (2 * BLOCK, 2 * BLOCK)
    );
    drop(migration);
    assert_eq!(handle.execute(UNPLUG, start, 1).0, Reply::Ack);
    assert_eq!((ram.resident_bytes(), handle.bytes().1), (BLOCK, BLOCK));
}

#[test]
fn saved_blocks_are_restored_unless_they_are_out_of_range() {
    let (_ram, source, start) = device();
    source.handle().request(8 * BLOCK);
    source.handle().execute(PLUG, start + 5 * BLOCK, 3);
    let (_ram, mut target, _) = device();
    target.restore(&source.save()).unwrap();
    assert_eq!(
        target.handle().execute(STATE, start + 5 * BLOCK, 3),
        (Reply::Ack, PLUGGED)
    );
    for plugged in [vec![(63, 2)], vec![(1, u64::MAX)], vec![(4, 2), (0, 1)]] {
        let state = MemoryDeviceState {
            requested_blocks: 0,
            plugged,
        };
        assert!(target.restore(&state.encode().unwrap()).is_err());
    }
    assert_eq!(target.handle().bytes(), (3 * BLOCK, 8 * BLOCK));
}
