//! Tests of the disk through a ring: against a model, and with drivers that violate the rules.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use godwit_testkit::until;
use proptest::prelude::*;
use virtio_bindings::bindings::virtio_blk::*;
use virtio_queue::QueueT;
use vm_memory::{Bytes, GuestAddress};

use super::*;
use crate::devices::Pause;
use crate::devices::virtio::testing::*;
use crate::devices::virtio::{ActiveQueue, VirtioDevice};
use crate::fence::Fence;
use crate::memory::GuestMemory;
use crate::opened::OpenedFiles;
use crate::testing::TestMemory;

mod buses;
mod chains;
mod life;
mod mirrored;
mod multiqueue;
mod nvme;
mod random;
mod rate_limit;
mod requests;
mod scsi;

const RING: u64 = 0x10_0000;
const HEADER: u64 = 0x20_0000;
const STATUS: u64 = 0x20_1000;
const DATA: u64 = 0x40_0000;
/// The border of the two memory regions; some data lies across it.
const SEAM: u64 = 0x80_0000;
const SECTORS: u64 = 2048;

/// A configuration in which the tests run a disk.
#[derive(Clone, Copy, Debug)]
struct Mode {
    ring: bool,
    cache: CacheMode,
    features: u64,
}

fn bit(feature: u32) -> u64 {
    1 << feature
}

const MODE: Mode = Mode {
    ring: true,
    cache: CacheMode::Host,
    features: 1 << VIRTIO_BLK_F_FLUSH | 1 << VIRTIO_BLK_F_DISCARD | 1 << VIRTIO_BLK_F_WRITE_ZEROES,
};

fn modes() -> Vec<Mode> {
    let mut all = Vec::new();
    for ring in [true, false] {
        for cache in [CacheMode::Host, CacheMode::Direct] {
            for flush in [0, bit(VIRTIO_BLK_F_FLUSH)] {
                let features = MODE.features & !bit(VIRTIO_BLK_F_FLUSH) | flush;
                all.push(Mode {
                    ring,
                    cache,
                    features,
                });
            }
        }
    }
    all
}

/// A directory for disks, next to the test program: the system's temporary directory may be a
/// tmpfs, which may not support direct I/O.
fn directory() -> tempfile::TempDir {
    let program = std::env::current_exe().unwrap();
    tempfile::tempdir_in(program.parent().unwrap()).unwrap()
}

struct Rig {
    memory: GuestMemory,
    ring: TestRing,
    interrupt: Arc<Recorder>,
    device: Block,
    path: PathBuf,
    mode: Mode,
    _dir: tempfile::TempDir,
}

impl Rig {
    fn new(mode: Mode) -> Self {
        Self::with(mode, |_| ())
    }

    fn with(mode: Mode, change: impl Fn(&mut BlockConfig)) -> Self {
        let dir = directory();
        let path = dir.path().join("disk.raw");
        File::create(&path).unwrap().set_len(SECTORS * 512).unwrap();
        let mut config = BlockConfig {
            cache: mode.cache,
            ..BlockConfig::writable(path.clone())
        };
        change(&mut config);
        let memory = GuestMemory::from_ranges(&[
            (GuestAddress(0), SEAM as usize),
            (GuestAddress(SEAM), SEAM as usize),
        ])
        .unwrap();
        let mut device = Block::open(&config, &OpenedFiles::default()).unwrap();
        if !mode.ring {
            device.use_system_calls();
        }
        let mut rig = Self {
            ring: TestRing::new(&memory, RING, 256),
            memory,
            interrupt: Arc::default(),
            device,
            path,
            mode,
            _dir: dir,
        };
        let queue = rig.ring.active(0, false);
        rig.activate(vec![queue]);
        rig
    }

    fn activate(&mut self, queues: Vec<ActiveQueue>) {
        let activation = self
            .interrupt
            .activation(&self.memory, self.mode.features, queues);
        self.device.activate(activation).unwrap();
    }

    /// Applies `change` during a pause.
    fn restart(&mut self, change: impl FnOnce(&mut Block)) {
        let queues = self.device.quiesce();
        change(&mut self.device);
        self.activate(queues);
    }

    fn header(&self, at: u64, kind: u32, sector: u64) {
        let mut header = [0; 16];
        header[..4].copy_from_slice(&kind.to_le_bytes());
        header[8..].copy_from_slice(&sector.to_le_bytes());
        self.memory.put(at, &header);
    }

    /// Makes a request available without a kick, with its header and status in the `index`th place. Returns its head.
    fn post(&mut self, index: u64, kind: u32, sector: u64, data: &[Desc]) -> u16 {
        let (header, status) = (HEADER + index * 32, writable(STATUS + index, 1));
        self.header(header, kind, sector);
        let chain = [&[readable(header, 16)], data, &[status]].concat();
        self.ring.post(&chain)
    }

    /// Sends one request with the given data buffers and waits for its status and used length.
    fn request(&mut self, kind: u32, sector: u64, data: &[Desc]) -> (u32, u32) {
        self.memory.write_obj(0xffu8, GuestAddress(STATUS)).unwrap();
        let head = self.post(0, kind, sector, data);
        self.ring.kick();
        let (used, len) = self.ring.wait_used();
        assert_eq!(used, head);
        let status: u8 = self.memory.value_at(STATUS);
        (status.into(), len)
    }

    fn write(&mut self, sector: u64, bytes: &[u8]) -> u32 {
        self.memory.put(DATA, bytes);
        let data = [readable(DATA, bytes.len() as u32)];
        self.request(VIRTIO_BLK_T_OUT, sector, &data).0
    }

    fn read(&mut self, sector: u64, bytes: usize) -> (u32, Vec<u8>) {
        let data = [writable(DATA, bytes as u32)];
        let (status, _) = self.request(VIRTIO_BLK_T_IN, sector, &data);
        let seen = self.memory.bytes_at(DATA, bytes);
        (status, seen)
    }

    fn flush(&mut self) -> u32 {
        self.request(VIRTIO_BLK_T_FLUSH, 0, &[]).0
    }

    /// Discards or zeroes ranges, given as first sector, sectors and flags.
    fn clear(&mut self, kind: u32, list: &[(u64, u32, u32)]) -> u32 {
        let list = ranges(self, list);
        self.request(kind, 0, &[list]).0
    }

    /// Sends one raw chain and waits until the device reports a violation by the driver.
    fn expect_reset(&mut self) -> String {
        self.ring.kick();
        let interrupt = self.interrupt.clone();
        until("the device needs a reset", || {
            interrupt.reset_cause().is_some()
        });
        assert_eq!(self.device.quiesce().len(), 1, "the queue must come back");
        self.interrupt.reset_cause().unwrap()
    }
}

fn ranges(rig: &Rig, list: &[(u64, u32, u32)]) -> Desc {
    let mut bytes = Vec::new();
    for (sector, sectors, flags) in list {
        bytes.extend(sector.to_le_bytes());
        bytes.extend(sectors.to_le_bytes());
        bytes.extend(flags.to_le_bytes());
    }
    rig.memory.put(DATA, &bytes);
    readable(DATA, bytes.len() as u32)
}

fn truncate(path: &Path, bytes: u64) {
    let file = File::options().write(true).open(path).unwrap();
    file.set_len(bytes).unwrap();
}
