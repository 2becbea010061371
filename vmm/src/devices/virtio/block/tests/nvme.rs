//! Tests of the NVMe controller.

use godwit_proto::record::Record;
use godwit_proto::state::nvme::{NvmeCommand, NvmeState};
use godwit_testkit::until;

use super::buses::{Driver, Host, Io, seeded, wait_for};
use super::*;
use crate::devices::pci::{IntxLines, PciFunction, Socket};
use crate::devices::virtio::mock::TestMsi;
use crate::memory::layout::Platform;
use crate::testing::TestLevel;

const ENTRIES: u64 = 4;
const CC: u64 = 0x14;
const CSTS: u64 = 0x1c;

/// Has the admin queues and one pair of I/O queues. Each is in the page of [`RING`] that has the number of its doorbell.
pub(super) struct NvmeDriver<'a> {
    host: &'a Host,
    nvme: Arc<Nvme>,
    line: Arc<TestLevel>,
    /// How many entries the driver has processed, by doorbell.
    counts: [u64; 4],
    has_shadow: bool,
}

fn controller(host: &Host) -> (Arc<Nvme>, Arc<TestLevel>) {
    let mut socket = Socket::new(1, Platform::Direct);
    let line = Arc::<TestLevel>::default();
    socket.pin = IntxLines::new(|_| line.clone()).pin(1);
    let memory = host.memory.clone();
    let nvme = Nvme::new(socket, host.block(), memory, &TestMsi::default());
    (nvme.unwrap(), line)
}

impl<'a> NvmeDriver<'a> {
    pub(super) fn new(host: &'a Host) -> Self {
        let (nvme, line) = controller(host);
        let mut driver = Self {
            host,
            nvme,
            line,
            counts: [0; 4],
            has_shadow: false,
        };
        driver.start();
        driver
    }

    fn start(&mut self) {
        self.nvme.reset();
        self.host.put(RING, &[0; 0x4000]);
        self.counts = [0; 4];
        self.nvme.write_config(4, &[6, 0]);
        self.write(0x24, 0x3_0003);
        self.write(0x28, RING);
        self.write(0x30, RING + 0x1000);
        self.write(CC, 1);
        let completion = [RING + 0x3000, 0, 0x3_0003_0001, 0];
        assert_eq!(self.execute(0, 5, completion).0, 0);
        let submission = [RING + 0x2000, 0, 0x1_0001_0003_0001, 0];
        assert_eq!(self.execute(0, 1, submission).0, 0);
    }

    fn write(&self, register: u64, value: u64) {
        self.nvme
            .write_bar(0, register, &(value as u32).to_le_bytes());
    }

    fn read(&self, register: u64) -> u64 {
        let mut bytes = [0; 8];
        self.nvme.read_bar(0, register, &mut bytes[..4]);
        u64::from_le_bytes(bytes)
    }

    /// A word of guest memory that the controller may be changing.
    fn word(&self, address: u64) -> u32 {
        let at = GuestAddress(address);
        self.host.memory.load(at, Ordering::SeqCst).unwrap()
    }

    fn entry(&self, doorbell: usize, bytes: u64) -> u64 {
        RING + 0x1000 * doorbell as u64 + self.counts[doorbell] % ENTRIES * bytes
    }

    fn advance(&mut self, doorbell: usize) {
        let (old, offset) = (self.counts[doorbell] % ENTRIES, 4 * doorbell as u64);
        self.counts[doorbell] += 1;
        let (new, memory) = ((old + 1) % ENTRIES, &self.host.memory);
        if self.has_shadow {
            let shadow = GuestAddress(HEADER + offset);
            memory.store(new as u32, shadow, Ordering::SeqCst).unwrap();
            if self.word(STATUS + offset) != old as u32 {
                return;
            }
        }
        self.write(0x1000 + offset, new);
    }

    /// `fields` are the PRP entries and words 10 to 13.
    fn send(&mut self, queue: usize, opcode: u64, fields: [u64; 4]) {
        let entry = self.entry(2 * queue, 64);
        self.host.put(entry, &(1 << 32 | opcode).to_le_bytes());
        self.host.put_words(entry + 24, &fields);
        self.advance(2 * queue);
    }

    /// The status and the result.
    fn pop(&mut self, queue: usize) -> Option<(u32, u32)> {
        let doorbell = 2 * queue + 1;
        let [last, result] = [12, 0].map(|at: u64| self.word(self.entry(doorbell, 16) + at));
        (u64::from(last >> 16 & 1) != self.counts[doorbell] / ENTRIES % 2).then(|| {
            self.advance(doorbell);
            (last >> 17 & 0x7ff, result)
        })
    }

    fn execute(&mut self, queue: usize, opcode: u64, fields: [u64; 4]) -> (u32, u32) {
        self.send(queue, opcode, fields);
        wait_for(|| self.pop(queue))
    }

    fn is_asserted(&self) -> bool {
        self.line.is_asserted()
    }
}

impl Driver for NvmeDriver<'_> {
    fn submit(&mut self, io: Io, sector: u64) {
        let (opcode, first, second) = match io {
            Io::Flush => (0, 0, 0),
            Io::Write => (1, sector, 7),
            Io::ForcedWrite => (1, sector, 1 << 30 | 7),
            Io::Read => (2, sector, 7),
            Io::Zero => (8, sector, 7),
            Io::Discard => {
                self.host.put_words(DATA, &[8 << 32, sector]);
                (9, 4 << 32, 0)
            }
        };
        self.send(1, opcode, [DATA, 0, first, second]);
    }

    fn poll(&mut self) -> Option<u32> {
        Some(self.pop(1)?.0)
    }

    fn migrate(&mut self) {
        self.nvme.park(Pause::Full);
        self.checkpoint(true);
    }

    fn checkpoint(&mut self, takes_over: bool) {
        self.nvme.park(Pause::Light);
        let saved = self.nvme.save().unwrap().unwrap();
        if !takes_over {
            return self.nvme.unpark();
        }
        (self.nvme, self.line) = controller(self.host);
        self.nvme.restore(&saved).unwrap();
        self.nvme.connect();
        self.nvme.resume();
    }
}

#[test]
fn what_windows_asks_at_its_start_succeeds_and_event_requests_wait_for_growth() {
    let host = Host::new();
    let mut driver = NvmeDriver::new(&host);
    assert_eq!([driver.read(0x24), driver.read(0x28)], [0x3_0003, RING]);
    (0..2).for_each(|_| driver.send(0, 0x0c, [0; 4]));
    for feature in [1u64, 2, 4, 5, 6, 7, 8, 9, 10, 11] {
        let (status, value) = driver.execute(0, 0x0a, [0, 0, feature, 0]);
        assert_eq!(status, 0, "{feature}");
        let same = u64::from(value) << 32 | feature;
        assert_eq!(driver.execute(0, 9, [0, 0, same, 0]).0, 0);
    }
    assert_eq!(driver.execute(0, 9, [0, 0, 1 << 40 | 11, 0]), (0, 0));
    for sectors in [2 * SECTORS, 3 * SECTORS] {
        host.resize(sectors);
        driver.migrate();
        assert_eq!(wait_for(|| driver.pop(0)), (0, 0x4_0002));
        for page in 1..=4 {
            assert_eq!(driver.execute(0, 2, [DATA, 0, page, 0]), (0, 0));
        }
        assert_eq!(host.bytes(DATA, 4), [1, 0, 0, 0]);
        driver.execute(0, 6, [DATA, 0, 0, 0]);
        assert_eq!(host.bytes(DATA, 8), sectors.to_le_bytes());
    }
}

#[test]
fn prp_lists_are_followed_across_pages_but_not_in_circles() {
    let host = Host::new();
    let mut driver = NvmeDriver::new(&host);
    let page = |index: u64| DATA + index * 4096;
    (0..5u8).for_each(|index| host.put(page(index.into()), &[index; 4096]));
    host.put_words(HEADER - 16, &[page(1), STATUS]);
    host.put_words(STATUS, &[page(2), page(4)]);
    let (status, _) = driver.execute(1, 1, [page(4) - 512, HEADER - 16, 0, 17]);
    assert_eq!(status, 0);
    let expected = [&[3; 512][..], &[1; 4096], &[2; 4096], &[4; 512], &[0]].concat();
    let image = std::fs::read(&host.config.path).unwrap();
    assert!(image.starts_with(&expected));
    host.put(HEADER - 8, &(HEADER - 8).to_le_bytes());
    assert_eq!(driver.execute(1, 1, [DATA, HEADER - 8, 0, 31]).0, 0x13);
    assert_eq!(driver.execute(1, 2, [DATA, SEAM, 0, 15]).0, 4);
}

#[test]
fn a_full_completion_queue_delays_commands_and_keeps_the_pin_asserted() {
    for has_shadow in [false, true] {
        let host = Host::new();
        let mut driver = NvmeDriver::new(&host);
        driver.has_shadow = has_shadow && driver.execute(0, 0x7c, [HEADER, STATUS, 0, 0]).0 == 0;
        assert_eq!(driver.has_shadow, has_shadow);
        (0..3).for_each(|_| driver.submit(Io::Write, 0));
        until("three completions", || host.bytes(RING + 0x302e, 1) == [1]);
        (0..3).for_each(|_| driver.submit(Io::Write, 0));
        driver.migrate();
        for (register, level) in [(0x0c, false), (0x10, true)] {
            driver.write(register, 1);
            assert_eq!(driver.is_asserted(), level);
        }
        assert_eq!([(); 6].map(|()| driver.wait()), [0; 6]);
        assert!(!driver.is_asserted());
    }
}

#[test]
fn deleting_a_queue_and_shutting_down_wait_for_the_disk() {
    let host = Host::mirrored();
    let mut driver = NvmeDriver::new(&host);
    driver.submit(Io::Flush, 0);
    host.await_flush(1);
    driver.send(0, 0, [0, 0, 1, 0]);
    driver.migrate();
    host.await_flush(2);
    assert_eq!(driver.pop(0), None);
    host.confirm_flush(2);
    assert_eq!((wait_for(|| driver.pop(0)).0, driver.poll()), (0, Some(0)));
    driver.write(CC, 1 << 14 | 1);
    host.await_flush(3);
    driver.migrate();
    host.await_flush(4);
    assert_eq!(driver.read(CSTS), 0b0101);
    host.confirm_flush(4);
    until("the shutdown", || driver.read(CSTS) == 0b1001);
}

#[test]
fn it_works_after_random_commands_registers_and_states() {
    let (host, mut random) = (Host::mirrored(), seeded());
    host.confirm_flush(1 << 32);
    let mut driver = NvmeDriver::new(&host);
    for _ in 0..60 {
        for _ in 0..30 {
            let [first, second] = [(); 2]
                .map(|()| [DATA, DATA + random(8192), SEAM, !0 << random(13)][random(4) as usize]);
            let small = random(!0) & 0x0001_0007_0003_000f;
            let words = [small, small, small & 15, random(!0)][random(4) as usize];
            // Without the deletion of queues and requests for events, each gets a completion.
            driver.execute(
                random(2) as usize,
                1 + random(10),
                [first, second, words, random(2) * random(40)],
            );
        }
        driver.nvme.quiesce();
        let mut saved = driver.nvme.save().unwrap().unwrap();
        let mut state = NvmeState::decode(&saved.device).unwrap();
        let (inner, id, value) = (&mut state.controller, random(2) as usize, random(6) as u16);
        let queues = if random(2) == 0 {
            &mut inner.submission
        } else {
            &mut inner.completion
        };
        match random(8) {
            0 => queues[id] = None,
            1 => queues.truncate(id),
            2 => queues[id].as_mut().unwrap().entries = value,
            3 => queues[id].as_mut().unwrap().target = value,
            4 => queues[id].as_mut().unwrap().address = !random(64),
            5 => inner.shadow = Some([HEADER, random(2) * SEAM]),
            _ => inner.retries.push(NvmeCommand {
                queue: value / 2,
                words: [random(3) as u32; 16],
            }),
        }
        saved.device = state.encode().unwrap();
        let _ = driver.nvme.restore(&saved);
        driver.nvme.resume();
        for _ in 0..40 {
            let offset = random(4) * 0x1000 + random(16) * 4 + random(8) / 7;
            let mut bytes = [random(4), random(!0)][random(2) as usize].to_le_bytes();
            driver.nvme.write_bar(0, offset, &bytes[..1 << random(4)]);
            driver
                .nvme
                .read_bar(0, offset, &mut bytes[..1 << random(4)]);
        }
        // Whatever a guest has done, it can be migrated.
        driver.migrate();
        driver.start();
        assert_eq!(driver.run(Io::Read, 0), 0);
    }
}
