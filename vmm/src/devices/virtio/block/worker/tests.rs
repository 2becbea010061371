//! How the worker completes requests.

use virtio_bindings::bindings::virtio_blk::{VIRTIO_BLK_F_CONFIG_WCE, VIRTIO_BLK_F_FLUSH};
use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress};

use std::sync::atomic::Ordering;

use super::*;
use crate::devices::virtio::block::config::BlockConfig;
use crate::devices::virtio::block::virtio_blk::VirtioBlk;
use crate::devices::virtio::testing::{Recorder, TestRing, readable, writable};
use crate::opened::OpenedFiles;

fn worker(dir: &tempfile::TempDir, features: u64) -> (BlockWorker, GuestMemory) {
    worker_with(dir, features, false)
}

fn worker_with(
    dir: &tempfile::TempDir,
    features: u64,
    retries_errors: bool,
) -> (BlockWorker, GuestMemory) {
    let path = dir.path().join("disk.raw");
    std::fs::write(&path, [0; 4096]).unwrap();
    let mut disk = Disk::open(&BlockConfig::writable(path), &OpenedFiles::default()).unwrap();
    disk.retries_errors = retries_errors;
    let disk = Arc::new(disk);
    let shared = Shared {
        mirror: None,
        hints: None,
        account: Account::default(),
        id: "vda".into(),
        history: super::super::DiskHistory::new(&disk),
        disk,
        counters: Arc::default(),
        fence: Arc::default(),
        write_cache: Arc::default(),
    };
    let memory = GuestMemory::from_ranges(&[(GuestAddress(0), 0x10000)]).unwrap();
    let queues = vec![
        TestRing::new(&memory, 0, 16).active(0, false),
        TestRing::new(&memory, 0x4000, 16).active(1, false),
    ];
    let activation = Arc::<Recorder>::default().activation(&memory, features, queues);
    let frontend = Box::new(VirtioBlk::new(shared.clone(), activation));
    let worker = BlockWorker::new(shared, frontend, memory.clone(), false);
    (worker, memory)
}

/// A request at the start of the disk that must be durable when it completes.
fn durable(kind: Kind, bytes: u64, origin: Origin) -> Pending {
    Pending {
        ticket: None,
        bypass: None,
        is_sync: false,
        buffers: Vec::new(),
        mirrored_pieces: None,
        origin,
        is_durable: true,
        kind,
        offset: 0,
        bytes,
    }
}

fn with_status(status: GuestAddress) -> Origin {
    Origin {
        status,
        ..Origin::default()
    }
}

/// The heads of the chains that the next worker would take.
fn available(queue: &mut Queue, memory: &GuestMemory) -> Vec<u16> {
    let mut chain = Chain::default();
    std::iter::from_fn(|| chain.pop(queue, memory).unwrap().then_some(chain.head)).collect()
}

#[test]
fn a_flush_on_a_full_host_is_an_io_error_with_its_own_count_and_an_unsupported_discard_is_none() {
    let dir = tempfile::tempdir().unwrap();
    let (mut worker, memory) = worker(&dir, 0);
    let counters = worker.shared.counters.clone();
    let status = GuestAddress(0x8000);
    for (kind, errno, expected, io_errors, no_space) in [
        (Kind::Flush, libc::ENOSPC, Status::IoError, 1, 1),
        (Kind::Flush, libc::EDQUOT, Status::IoError, 2, 2),
        (Kind::Read, libc::EIO, Status::IoError, 3, 2),
        (Kind::Discard, libc::EOPNOTSUPP, Status::Unsupported, 4, 2),
        (Kind::Read, libc::EOPNOTSUPP, Status::IoError, 5, 2),
    ] {
        let pending = durable(kind, 512, with_status(status));
        let failed = Err(io::Error::from_raw_os_error(errno));
        worker.conclude(&pending, failed).unwrap();
        assert_eq!(memory.read_obj::<u8>(status).unwrap(), expected as u8);
        assert_eq!(counters.io_errors.get(), io_errors);
        assert_eq!(counters.no_space.get(), no_space);
    }
    assert_eq!(
        worker.finish::<VirtioBlk>().queues.into_active()[0]
            .queue
            .next_used(),
        5
    );
}

#[test]
fn writes_without_space_stall_the_vcpus_and_return_to_the_ring_in_their_order() {
    let dir = tempfile::tempdir().unwrap();
    let (mut worker, memory) = worker(&dir, 0);
    let (fence, counters) = (worker.shared.fence.clone(), worker.shared.counters.clone());
    let mut ring = TestRing::new(&memory, 0x4000, 16);
    let heads: Vec<u16> = (0..5)
        .map(|_| ring.post(&[readable(0x9000, 16), writable(0x8000, 1)]))
        .collect();
    let origins = [(); 4].map(|()| {
        worker
            .frontend
            .take(&mut worker.chain)
            .unwrap()
            .unwrap()
            .origin
    });
    // As with io_uring: out of order, and some of them succeed.
    for (index, errno) in [(2, libc::EDQUOT), (1, 0), (0, libc::ENOSPC), (3, 0)] {
        let pending = durable(Kind::Write, 512, origins[index]);
        let result = match errno {
            0 => Ok(()),
            errno => Err(io::Error::from_raw_os_error(errno)),
        };
        worker.conclude(&pending, result).unwrap();
        assert!(fence.is_stalled());
    }
    assert_eq!(
        (counters.io_errors.get(), counters.space_waits.get()),
        (0, 1)
    );

    let mut queue = worker
        .finish::<VirtioBlk>()
        .queues
        .into_active()
        .remove(1)
        .queue;
    assert!(!fence.is_stalled());
    assert_eq!(counters.space_waits_ended.get(), 1);
    assert_eq!(queue.next_used(), 2);
    let left = available(&mut queue, &memory);
    assert_eq!(left, [heads[0], heads[2], heads[4]]);
}

#[test]
fn writes_are_durable_unless_the_driver_can_flush_and_wants_a_cache() {
    let dir = tempfile::tempdir().unwrap();
    let flush = 1u64 << VIRTIO_BLK_F_FLUSH;
    let optional = 1u64 << VIRTIO_BLK_F_CONFIG_WCE;
    for (features, cache, durable) in [
        (0, true, true),
        (0, false, true),
        (optional, true, true),
        (flush, true, false),
        (flush, false, false),
        (flush | optional, true, false),
        (flush | optional, false, true),
    ] {
        let (worker, _) = worker(&dir, features);
        worker.shared.write_cache.store(cache, Ordering::Relaxed);
        assert_eq!(
            worker.finish::<VirtioBlk>().durable(),
            durable,
            "{features:#x} {cache}"
        );
    }
}

#[test]
fn the_next_flush_of_the_guest_fails_after_one_for_the_host_has() {
    let dir = tempfile::tempdir().unwrap();
    let (mut worker, memory) = worker(&dir, 0);
    worker
        .shared
        .disk
        .lost_writes(None)
        .store(true, Ordering::Relaxed);
    let status = GuestAddress(0x8000);
    for expected in [Status::IoError, Status::Ok] {
        let pending = durable(Kind::Flush, 0, with_status(status));
        worker.conclude(&pending, Ok(())).unwrap();
        assert_eq!(memory.read_obj::<u8>(status).unwrap(), expected as u8);
    }
}

#[test]
fn an_error_of_a_shared_disk_is_retried_unless_it_is_of_a_flush_or_the_guests_own() {
    let dir = tempfile::tempdir().unwrap();
    let (mut worker, memory) = worker_with(&dir, 0, true);
    let (fence, counters) = (worker.shared.fence.clone(), worker.shared.counters.clone());
    let mut ring = TestRing::new(&memory, 0x4000, 16);
    let mut retried = Vec::new();
    for (kind, errno, is_retried) in [
        (Kind::Write, libc::ESTALE, true),
        (Kind::Flush, libc::EIO, false),
        (Kind::Read, libc::EFAULT, false),
        (Kind::Read, libc::EIO, true),
    ] {
        let head = ring.post(&[readable(0x9000, 16), writable(0x8000, 1)]);
        retried.extend(is_retried.then_some(head));
        let request = worker.frontend.take(&mut worker.chain).unwrap().unwrap();
        let pending = Pending {
            kind,
            ..Pending::new(&request)
        };
        let failed = Err(io::Error::from_raw_os_error(errno));
        worker.conclude(&pending, failed).unwrap();
        assert_eq!(counters.since_error.is_active(), errno != libc::ESTALE);
    }
    assert!(!fence.is_stalled(), "the guest can still use its network");
    assert!(counters.io_errors.get() == 2 && counters.since_retry.is_active());
    worker.note_unanswered();
    std::thread::sleep(Duration::from_millis(5));
    assert!(counters.stall_time() >= Duration::from_millis(4));

    // The target of a migration finds them in the ring.
    let mut queues = worker.finish::<VirtioBlk>().queues.into_active();
    assert_eq!(counters.stall_time(), Duration::ZERO);
    assert_eq!(available(&mut queues[1].queue, &memory), retried);
}
