//! What must hold for both SCSI and NVMe disks.

use std::sync::atomic::Ordering::SeqCst;

use godwit_testkit::until;
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::mirrored::Remote;
use super::nvme::NvmeDriver;
use super::scsi::ScsiDriver;
use super::*;

/// What a controller is built from.
pub(super) struct Host {
    pub(super) memory: GuestMemory,
    pub(super) config: BlockConfig,
    remote: Arc<Remote>,
    fence: Arc<Fence>,
    _dir: tempfile::TempDir,
}

impl Host {
    pub(super) fn new() -> Self {
        let dir = directory();
        let host = Self {
            memory: GuestMemory::from_ranges(&[(GuestAddress(0), SEAM as usize)]).unwrap(),
            config: BlockConfig::writable(dir.path().join("disk.raw")),
            remote: Remote::new(),
            fence: Arc::default(),
            _dir: dir,
        };
        host.remote.is_alone.store(true, SeqCst);
        host.resize(SECTORS);
        host
    }

    pub(super) fn mirrored() -> Self {
        let host = Self::new();
        host.remote.is_alone.store(false, SeqCst);
        host
    }

    pub(super) fn block(&self) -> Block {
        let mut block = Block::open_unclaimed(&self.config, &OpenedFiles::default()).unwrap();
        block.set_mirror(Some(self.remote.clone()));
        block.fence_by(self.fence.clone());
        block
    }

    pub(super) fn resize(&self, sectors: u64) {
        File::create(&self.config.path)
            .unwrap()
            .set_len(sectors * 512)
            .unwrap();
    }

    pub(super) fn put(&self, address: u64, bytes: &[u8]) {
        self.memory.put(address, bytes);
    }

    pub(super) fn put_words(&self, address: u64, words: &[u64]) {
        let bytes = words.iter().flat_map(|word| word.to_le_bytes());
        self.put(address, &Vec::from_iter(bytes));
    }

    pub(super) fn bytes(&self, address: u64, len: usize) -> Vec<u8> {
        self.memory.bytes_at(address, len)
    }

    /// Waits until a flush waits for the other replica, and a little longer.
    pub(super) fn await_flush(&self, ticket: u64) {
        until("a flush", || self.remote.synced.load(SeqCst) == ticket);
        std::thread::sleep(Duration::from_millis(5));
    }

    pub(super) fn confirm_flush(&self, ticket: u64) {
        self.remote.flushed.store(ticket, SeqCst);
        self.remote.notify();
    }
}

/// A command for eight sectors, with its data at [`DATA`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Io {
    Read,
    Write,
    ForcedWrite,
    Zero,
    Discard,
    Flush,
}

pub(super) trait Driver {
    fn submit(&mut self, io: Io, sector: u64);
    /// The error code of the next completion; 0 for success.
    fn poll(&mut self) -> Option<u32>;
    /// Replaces the controller with a restored one.
    fn migrate(&mut self);
    /// Takes a checkpoint, and continues with a controller that is restored from it, or with the same one.
    fn checkpoint(&mut self, takes_over: bool);

    fn wait(&mut self) -> u32 {
        wait_for(|| self.poll())
    }

    fn run(&mut self, io: Io, sector: u64) -> u32 {
        self.submit(io, sector);
        self.wait()
    }
}

pub(super) fn wait_for<T>(poll: impl FnMut() -> Option<T>) -> T {
    until("a completion", poll)
}

/// Numbers below a bound, the same in each run.
pub(super) fn seeded() -> impl FnMut(u64) -> u64 {
    let mut random = TestRng::deterministic_rng(RngAlgorithm::XorShift);
    move |bound| random.next_u64() % bound
}

fn on_each_bus(host: fn() -> Host, test: fn(&Host, &mut dyn Driver)) {
    let (first, second) = (host(), host());
    test(&first, &mut ScsiDriver::new(&first));
    test(&second, &mut NvmeDriver::new(&second));
}

#[test]
fn changes_reach_exactly_their_sectors() {
    on_each_bus(Host::new, |host, driver| {
        let mut model = vec![0; SECTORS as usize * 512];
        let changes = [
            (Io::Write, 3, 1),
            (Io::ForcedWrite, 11, 2),
            (Io::Write, SECTORS - 8, 3),
            (Io::Zero, 5, 0),
            (Io::Discard, 16, 0),
        ];
        for (io, sector, byte) in changes {
            host.put(DATA, &[byte; 4096]);
            assert_eq!(driver.run(io, sector), 0, "{io:?}");
            model[sector as usize * 512..][..4096].fill(byte);
            for beyond in [SECTORS - 7, 1 << 55, u64::MAX] {
                assert_ne!(driver.run(io, beyond), 0, "{io:?}");
            }
            driver.migrate();
        }
        assert!(std::fs::read(&host.config.path).unwrap() == model);
        assert_eq!(driver.run(Io::Read, 9), 0);
        assert_eq!(host.bytes(DATA, 4096), model[9 * 512..][..4096]);
    });
}

#[test]
fn a_read_only_disk_rejects_changes() {
    let host = || {
        let mut host = Host::mirrored();
        host.config.read_only = true;
        host
    };
    on_each_bus(host, |host, driver| {
        assert_ne!(driver.run(Io::Write, 0), 0);
        assert_ne!(driver.run(Io::Zero, 0), 0);
        driver.run(Io::Discard, 0);
        assert_eq!(driver.run(Io::Read, 0), 0);
        assert!(host.remote.changes.lock().unwrap().is_empty());
    });
}

#[test]
fn a_flush_or_forced_write_waits_for_the_mirror_and_is_repeated_after_a_migration() {
    on_each_bus(Host::mirrored, |host, driver| {
        for (io, ticket) in [(Io::Flush, 1), (Io::ForcedWrite, 3)] {
            driver.submit(io, 0);
            host.await_flush(ticket);
            assert_eq!(driver.run(Io::Write, 8), 0, "it overtakes");
            driver.migrate();
            host.await_flush(ticket + 1);
            assert_eq!(driver.poll(), None);
            host.confirm_flush(ticket + 1);
            assert_eq!(driver.wait(), 0);
        }
        host.remote.has_lost_writes.store(true, SeqCst);
        host.confirm_flush(5);
        assert_ne!(driver.run(Io::Flush, 0), 0);
    });
}

#[test]
fn writes_wait_for_space_in_their_order_across_a_migration() {
    on_each_bus(Host::mirrored, |host, driver| {
        host.remote.is_full.store(true, SeqCst);
        driver.submit(Io::Write, 8);
        driver.submit(Io::Write, 0);
        until("the vCPUs stall", || host.fence.is_stalled());
        driver.migrate();
        assert_eq!(driver.poll(), None);
        host.remote.is_full.store(false, SeqCst);
        assert_eq!([driver.wait(), driver.wait()], [0, 0]);
        assert!(!host.fence.is_stalled());
        let changes = host.remote.changes.lock().unwrap();
        assert_eq!((changes.len(), changes[0].0.start), (8, 4096));
    });
}

#[test]
fn a_held_flush_keeps_its_ticket_across_a_checkpoint_and_is_repeated_after_a_takeover() {
    on_each_bus(Host::mirrored, |host, driver| {
        for (takes_over, first, last) in [(false, 1, 1), (true, 2, 3)] {
            driver.submit(Io::Flush, 0);
            host.await_flush(first);
            assert_eq!(driver.run(Io::Write, 8), 0, "it overtakes");
            driver.checkpoint(takes_over);
            host.await_flush(last);
            assert_eq!(driver.poll(), None);
            host.confirm_flush(last);
            assert_eq!(driver.wait(), 0);
        }
    });
}
