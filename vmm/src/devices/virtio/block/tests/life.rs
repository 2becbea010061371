//! Tests of pauses, interrupts, configuration, saved state and stopping.

use godwit_testkit::until;

use super::*;

#[test]
fn what_was_taken_before_a_pause_is_done_and_the_rest_waits() {
    for mode in modes() {
        let mut rig = Rig::new(mode);
        for round in 0..20u64 {
            let mut heads = Vec::new();
            for i in 0..64u64 {
                let data = DATA + i * 4096;
                let value = ((round * 64 + i + 1) as u32).to_le_bytes();
                rig.memory.put(data, &value.repeat(1024));
                heads.push(rig.post(i, VIRTIO_BLK_T_OUT, i * 8, &[readable(data, 4096)]));
            }
            rig.ring.kick();
            if round % 2 == 0 {
                std::thread::yield_now();
            } else {
                until("a first answer", || {
                    rig.ring.used_index() != (round * 64) as u16
                });
            }
            let queues = rig.device.quiesce();
            let queue = &queues[0].queue;
            assert_eq!(
                queue.next_avail(),
                queue.next_used(),
                "{mode:?}: nothing is in flight"
            );
            assert_eq!(rig.ring.used_index(), queue.next_used());
            let image = std::fs::read(&rig.path).unwrap();
            let count = queue.next_used().wrapping_sub((round * 64) as u16);
            for _ in 0..count {
                // In any order, because the kernel may pass a request to a thread.
                let (head, _) = rig.ring.pop_used().unwrap();
                let i = heads.iter().position(|&h| h == head).unwrap();
                let value = u32::from_le_bytes(image[i * 4096..][..4].try_into().unwrap());
                assert_eq!(
                    u64::from(value),
                    round * 64 + i as u64 + 1,
                    "{mode:?}: answered, so written"
                );
            }
            rig.activate(queues);
            // The transport signals once after a restore.
            rig.ring.kick();
            for _ in count..64 {
                rig.ring.wait_used();
            }
            assert!(rig.ring.pop_used().is_none());
        }
        assert_eq!(rig.device.counters().writes.get(), 20 * 64);
    }
}

#[test]
fn with_event_idx_a_batch_takes_one_interrupt_and_none_is_lost() {
    let mut rig = Rig::new(MODE);
    rig.device.quiesce();
    let queue = rig.ring.active(0, true);
    rig.activate(vec![queue]);
    let mut done = 0u16;
    for batch in [1u16, 32, 7, 64] {
        let before = rig.interrupt.used_count();
        // Request an interrupt when the last request of the batch is used.
        rig.ring.set_used_event(done + batch - 1);
        for i in 0..u64::from(batch) {
            rig.post(i, VIRTIO_BLK_T_IN, i, &[writable(DATA + i * 512, 512)]);
        }
        rig.ring.kick();
        done += batch;
        let interrupt = rig.interrupt.clone();
        until("the interrupt", || interrupt.used_count() == before + 1);
        assert_eq!(rig.ring.used_index(), done);
    }
    rig.device.quiesce();
    assert_eq!(rig.interrupt.used_count(), 4);
}

#[test]
fn the_configuration_space_names_capacity_block_size_and_limits() {
    let mut rig = Rig::new(MODE);
    let read = |device: &Block, offset: u64, len: usize| {
        let mut bytes = [0; 8];
        device.read_config(offset, &mut bytes[..len]);
        u64::from_le_bytes(bytes)
    };
    assert_eq!(read(&rig.device, 0, 8), SECTORS);
    assert_eq!(read(&rig.device, 12, 4), 254);
    assert_eq!(read(&rig.device, 20, 4), 512);
    assert_eq!(read(&rig.device, 24, 1), 3);
    assert_eq!(read(&rig.device, 32, 1), 1);
    assert_eq!(read(&rig.device, 36, 4), 1 << 21);
    assert_eq!(read(&rig.device, 56, 1), 1);
    assert_eq!(read(&rig.device, 57, 8), 0);
    assert_eq!(read(&rig.device, u64::MAX, 8), 0);
    // The write cache is the only writable field.
    rig.device.write_config(0, &[9; 8]);
    rig.device.write_config(u64::MAX, &[9]);
    rig.device.write_config(32, &[]);
    rig.device.write_config(32, &[0]);
    assert_eq!(read(&rig.device, 0, 8), SECTORS);
    assert_eq!(read(&rig.device, 32, 1), 0);
}

#[test]
fn a_saved_disk_is_restored_and_a_wrong_record_changes_nothing() {
    let mut first = Rig::new(MODE);
    first.device.quiesce();
    first.device.write_config(32, &[0]);
    let record = first.device.save();
    let mut second = Rig::new(MODE);
    second.device.quiesce();
    let cache = |rig: &Rig| {
        let mut byte = [9];
        rig.device.read_config(32, &mut byte);
        byte[0]
    };
    for cut in 0..record.len() {
        assert!(second.device.restore(&record[..cut]).is_err());
        let mut flipped = record.clone();
        flipped[cut] ^= 0x10;
        assert!(second.device.restore(&flipped).is_err(), "byte {cut}");
    }
    assert_eq!(cache(&second), 1);
    second.device.restore(&record).unwrap();
    assert_eq!(cache(&second), 0);
    let mut other = Rig::with(MODE, |config| truncate(&config.path, (1 << 20) - 4096));
    other.device.quiesce();
    let error = other.device.restore(&record).unwrap_err();
    let source = std::error::Error::source(&error).unwrap().to_string();
    assert!(
        source.contains("2048 sectors, but this one has 2040"),
        "{source}"
    );
}

#[test]
fn activation_without_its_queue_is_refused() {
    let mut rig = Rig::new(MODE);
    rig.device.quiesce();
    let activation = rig.interrupt.activation(&rig.memory, 0, vec![]);
    assert!(rig.device.activate(activation).is_err());
    assert!(rig.device.quiesce().is_empty());
}

#[test]
fn a_direct_disk_must_consist_of_whole_blocks() {
    let dir = directory();
    let path = dir.path().join("disk.raw");
    File::create(&path).unwrap().set_len(4096 + 100).unwrap();
    let config = BlockConfig {
        discard: false,
        cache: CacheMode::Direct,
        ..BlockConfig::writable(path)
    };
    let opened = Block::open(&config, &OpenedFiles::default());
    assert!(matches!(opened, Err(DiskError::Size { .. })));
}

#[test]
fn a_disk_behind_its_fence_begins_nothing_and_can_be_stopped() {
    for mode in modes() {
        let mut rig = Rig::new(mode);
        let fence = Arc::new(Fence::default());
        rig.restart(|device| device.fence_by(fence.clone()));
        fence.set(Some(Duration::ZERO));
        let opened = Arc::new(AtomicBool::new(false));
        let opener = {
            let (fence, opened) = (fence.clone(), opened.clone());
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_millis(100));
                opened.store(true, Ordering::Release);
                fence.set(None);
            })
        };
        assert_eq!(rig.write(0, &[7; 512]), 0);
        assert!(opened.load(Ordering::Acquire));
        opener.join().unwrap();
        fence.set(Some(Duration::ZERO));
        rig.ring.kick();
        assert_eq!(rig.device.quiesce().len(), 1);
    }
}
