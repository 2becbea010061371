//! Tests of the SCSI disk.

use godwit_proto::record::Record;
use godwit_proto::state::block::ScsiDiskState;
use godwit_testkit::until;

use super::buses::{Driver, Host, Io, seeded};
use super::*;

pub(super) struct ScsiDriver<'a> {
    host: &'a Host,
    disk: ScsiDisk,
    /// Control, events and requests.
    rings: [TestRing; 3],
    interrupt: Arc<Recorder>,
}

impl<'a> ScsiDriver<'a> {
    pub(super) fn new(host: &'a Host) -> Self {
        let rings = [0, 1, 2].map(|index| TestRing::new(&host.memory, RING + index * 0x4000, 64));
        let queues = (0..)
            .zip(&rings)
            .map(|(index, ring)| ring.active(index, false))
            .collect();
        let mut driver = Self {
            host,
            disk: ScsiDisk::new(host.block()),
            rings,
            interrupt: Arc::default(),
        };
        driver.activate(queues);
        driver
    }

    fn activate(&mut self, queues: Vec<ActiveQueue>) {
        let (memory, features) = (&self.host.memory, self.disk.features());
        let activation = self.interrupt.activation(memory, features, queues);
        self.disk.activate(activation).unwrap();
        self.rings[2].kick();
    }

    /// Sends a command with buffers of these lengths.
    fn send(&mut self, command: &[u8], output: u32, input: u32) {
        let at = HEADER + u64::from(self.rings[2].next_head()) * 256;
        self.host
            .put(at, &unit::structure(51, &[(0, &[1]), (19, command)]));
        self.rings[2].post(&[
            readable(at, 51),
            readable(DATA, output),
            writable(at + 64, 108),
            writable(DATA, input),
        ]);
        self.rings[2].kick();
    }

    fn query(&mut self, command: &[u8], len: u32) -> Vec<u8> {
        self.send(command, 0, len);
        assert_eq!(self.wait(), 0);
        self.host.bytes(DATA, len as usize)
    }
}

impl Driver for ScsiDriver<'_> {
    fn submit(&mut self, io: Io, sector: u64) {
        let extent = [&sector.to_be_bytes()[..], &[0, 0, 0, 8]].concat();
        let command = |opcode: u8, flags: u8| [&[opcode, flags][..], &extent].concat();
        match io {
            Io::Read => self.send(&command(0x88, 0), 0, 4096),
            // The buffer is longer than the data.
            Io::Write => self.send(&command(0x8a, 0), 8192, 0),
            Io::ForcedWrite => self.send(&command(0x8a, 8), 4096, 0),
            Io::Zero => self.send(&command(0x93, 0), 512, 0),
            Io::Flush => self.send(&[0x35], 0, 0),
            Io::Discard => {
                self.host
                    .put(DATA, &[&[0, 22, 0, 16, 0, 0, 0, 0][..], &extent].concat());
                self.send(&[0x42, 0, 0, 0, 0, 0, 0, 0, 24], 24, 0);
            }
        }
    }

    /// The virtio response, the status, the sense key and the sense code.
    fn poll(&mut self) -> Option<u32> {
        let (head, _) = self.rings[2].pop_used()?;
        let response = self.host.bytes(HEADER + u64::from(head) * 256 + 64, 30);
        Some(u32::from_be_bytes(
            [11, 10, 14, 24].map(|at: usize| response[at]),
        ))
    }

    fn checkpoint(&mut self, takes_over: bool) {
        let (mut positions, saved) = (self.disk.park(Pause::Light).unwrap(), self.disk.save());
        if !takes_over {
            return self.disk.unpark();
        }
        self.disk = ScsiDisk::new(self.host.block());
        self.disk.restore(&saved).unwrap();
        positions.sort_by_key(|at| at.index);
        let queues = self.rings.iter().zip(positions).map(|(ring, at)| {
            let mut active = ring.active(at.index, false);
            active.queue.set_next_avail(at.next_avail);
            active.queue.set_next_used(at.next_used);
            active
        });
        let queues = queues.collect();
        self.activate(queues);
    }

    fn migrate(&mut self) {
        let (queues, saved) = (self.disk.quiesce(), self.disk.save());
        self.disk = ScsiDisk::new(self.host.block());
        self.disk.restore(&saved).unwrap();
        self.activate(queues);
    }
}

#[test]
fn a_grown_disk_is_announced_once_and_needs_long_addresses() {
    let host = Host::new();
    let mut driver = ScsiDriver::new(&host);
    assert_eq!(driver.query(&[0x25], 8), [0, 0, 7, 255, 0, 0, 2, 0]);
    host.resize((1 << 32) + 8);
    driver.migrate();
    assert_eq!(driver.query(&[0x25], 8)[..4], [255; 4]);
    assert_eq!(driver.run(Io::Read, 1 << 32), 0);
    for _ in 0..2 {
        driver.rings[1].post(&[writable(DATA, 16)]);
        driver.migrate();
    }
    driver.rings[1].wait_used();
    assert_eq!(host.bytes(DATA + 12, 2), [0x2a, 9]);
    assert_eq!(
        driver.query(&[0x12, 1, 0x80, 0, 255], 7),
        b"\0\x80\0\x03vda"
    );
    assert_eq!(driver.rings[1].pop_used(), None);
}

#[test]
fn disabling_the_cache_flushes_it_and_an_abort_waits_for_that() {
    let host = Host::mirrored();
    let mut driver = ScsiDriver::new(&host);
    host.put(DATA + 4, &[8, 18]);
    driver.send(&[0x15, 0x10, 0, 0, 24], 24, 0);
    driver.rings[0].post(&[readable(0, 24), writable(24, 1)]);
    driver.rings[0].kick();
    host.await_flush(1);
    assert_eq!(driver.rings[0].pop_used(), None);
    host.confirm_flush(1);
    driver.rings[0].wait_used();
    assert_eq!(driver.poll(), Some(0));
    driver.migrate();
    assert_eq!(
        driver.query(&[0x1a, 8, 8, 0, 7], 7),
        [23, 0, 0x10, 0, 8, 18, 0]
    );
    driver.submit(Io::Write, 0);
    host.await_flush(2);
}

#[test]
fn random_commands_and_states_get_responses() {
    let (host, mut random) = (Host::mirrored(), seeded());
    host.confirm_flush(1 << 32);
    let mut driver = ScsiDriver::new(&host);
    let opcodes =
        b"\x03\x08\x0a\x12\x15\x1a\x25\x28\x2a\x2f\x41\x42\x55\x5a\x88\x8a\x93\x9e\xa0\xa8\xaa\xff";
    for round in 0..1500 {
        let mut bytes =
            [(); 64].map(|()| [0, 0, 0, 0, 1, 8, 0x10, random(256) as u8][random(8) as usize]);
        bytes[0] = opcodes[round % opcodes.len()];
        host.put(DATA, &bytes[16..]);
        driver.send(&bytes[..16], random(5000) as u32, random(5000) as u32);
        driver.wait();
        if round % 100 == 0 {
            let queues = driver.disk.quiesce();
            let mut state = ScsiDiskState::decode(&driver.disk.save()).unwrap();
            state.unit.block_bytes = 512 * random(5) as u32;
            state.unit.sectors = random(SECTORS + 500);
            let is_valid =
                state.unit.block_bytes.is_power_of_two() && state.unit.sectors <= SECTORS;
            assert_eq!(
                driver.disk.restore(&state.encode().unwrap()).is_ok(),
                is_valid
            );
            driver.activate(queues);
        }
    }
    let queues = driver.disk.quiesce();
    driver.disk.write_config(20, &[0xff; 4]);
    driver.activate(queues);
    driver.submit(Io::Read, 0);
    until("it needs a reset", || {
        driver.interrupt.reset_cause().is_some()
    });
}
