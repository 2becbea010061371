//! Tests of the controller, as a driver uses it.

use godwit_proto::record::Record;
use godwit_proto::state::ahci::AhciState;
use godwit_testkit::until;
use proptest::prelude::*;

use super::AhciCdrom;
use super::registers::*;
use crate::devices::pci::bar_address;
use crate::devices::virtio::cdrom::tests::{block, content};
use crate::devices::virtio::mock::{MEMORY, Machine};
use crate::testing::TestMemory;

const HEADERS: u64 = 0x1000;
const AREA: u64 = 0x2000;
const TABLE: u64 = 0x3000;
const DATA: u64 = 0x2_0000;
const PACKET_DMA: [u8; 4] = [0x27, 0x80, 0xa0, 1];
const READ_TWO: [u8; 9] = [0x28, 0, 0, 0, 0, 1, 0, 0, 2];

struct Host(Machine);

impl Host {
    fn with_cd(machine: Machine, cd: &[u8]) -> Self {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, cd).unwrap();
        let (socket, memory) = (machine.socket(1), machine.memory.clone());
        let drive = AhciCdrom::new(socket, block(file.path()), memory);
        machine.root.add(1, drive.unwrap()).unwrap();
        Self(machine)
    }

    fn started() -> Self {
        let host = Self::with_cd(Machine::pc(&[]), &content());
        host.start();
        host
    }

    fn start(&self) {
        self.0.ecam_write(1, 4, &[7]);
        for control in [1, 2] {
            self.0.write(bar_address(1) + CONTROL, &[control]);
        }
        self.0.write(register(LIST), &HEADERS.to_le_bytes());
        self.0.write(register(RECEIVED), &AREA.to_le_bytes());
        self.set(EVENTS_ENABLED, u32::MAX);
        self.set(COMMAND, START | RECEIVE);
    }

    fn migrate(&self, change: impl FnOnce(&mut AhciState)) -> Self {
        self.0.root.quiesce_all();
        let (root, mut saved) = self.0.root.save().unwrap();
        let mut own = AhciState::decode(&saved[0].device).unwrap();
        change(&mut own);
        saved[0].device = own.encode().unwrap();
        let mut machine = Machine::pc(&[]);
        machine.memory = self.0.memory.clone();
        let target = Self::with_cd(machine, &content());
        target.0.root.restore(&root, &saved).unwrap().connect();
        assert_eq!(target.0.root.save().unwrap(), (root, saved));
        target.0.root.resume_all();
        target
    }

    fn get(&self, index: usize) -> u32 {
        u32::from_le_bytes(self.0.load(register(index)))
    }

    fn set(&self, index: usize, value: u32) {
        self.0.write(register(index), &value.to_le_bytes());
    }

    fn put(&self, address: u64, bytes: &[u8]) {
        self.0.memory.put(address, bytes);
    }

    fn bytes(&self, address: u64, len: usize) -> Vec<u8> {
        self.0.memory.bytes_at(address, len)
    }

    /// Restarts the port, and issues a command in slot 5.
    fn issue(&self, fis: &[u8], packet: &[u8], buffers: &[(u64, u64)]) {
        self.set(COMMAND, RECEIVE);
        self.set(COMMAND, START | RECEIVE);
        self.set(EVENTS, u32::MAX);
        let pair = |words: [u64; 2]| words.map(u64::to_le_bytes).concat();
        let flags = (buffers.len() as u64) << 16 | 0x25;
        self.put(HEADERS + 5 * 32, &pair([flags, TABLE]));
        self.put(TABLE, &[0; 0x80]);
        self.put(TABLE, fis);
        self.put(TABLE + 0x40, packet);
        for (at, (address, len)) in (TABLE + 0x80..).step_by(16).zip(buffers) {
            self.put(at, &pair([*address, (len - 1) << 32]));
        }
        self.set(ISSUED, 1 << 5);
    }

    fn wait(&self) -> u32 {
        until("the command ends", || {
            self.get(EVENTS) != 0 || self.get(ISSUED) == 0
        });
        self.get(EVENTS)
    }

    fn run(&self, fis: &[u8], packet: &[u8]) -> u32 {
        self.issue(fis, packet, &[(DATA, 4096)]);
        self.wait()
    }
}

fn register(index: usize) -> u64 {
    bar_address(1) + PORT + 4 * index as u64
}

#[test]
fn each_reset_ends_with_the_signature_of_a_packet_device() {
    let host = Host::started();
    let assert_signature = || {
        assert_eq!(
            [SIGNATURE, LINK_STATUS, TASK_FILE].map(|index| host.get(index)),
            [0xeb14_0101, 0x113, 0x100]
        );
        assert_eq!(host.bytes(AREA + 0x44, 3), [1, 0x14, 0xeb]);
        host.put(AREA, &[0; 256]);
    };
    assert_signature();
    host.set(LINK_CONTROL, 1);
    assert_eq!(host.get(LINK_STATUS), 0);
    host.set(LINK_CONTROL, 0);
    assert_signature();
    assert_eq!(host.run(&[&[0x27][..], &[0; 14], &[4]].concat(), &[]), 0);
    host.run(&[0x27], &[]);
    assert_signature();
    assert_ne!(host.run(&[0x27, 0x80, 0xec], &[]) & TASK_FILE_ERROR, 0);
    assert_ne!(host.run(&[0x27, 0x80, 0xa1], &[]) & PIO_SETUP_FIS, 0);
    assert_eq!(host.bytes(DATA + 20, 8), b"dcor0m  ");
}

#[test]
fn a_read_that_was_issued_before_a_migration_interrupts_after_it() {
    let source = Host::started();
    source.0.root.quiesce_all();
    let buffers = Vec::from_iter((0..2048).map(|index| (DATA + 2 * index, 2)));
    source.issue(&PACKET_DMA, &READ_TWO, &buffers);
    let host = source.migrate(|own| assert_eq!(own.registers.port[ISSUED], 1 << 5));
    assert_eq!((host.wait(), host.get(ISSUED)), (REGISTER_FIS, 0));
    assert_eq!(host.bytes(DATA, 4096), content()[2048..6144]);
    assert_eq!(host.bytes(HEADERS + 5 * 32 + 4, 4), 4096u32.to_le_bytes());
    let host = host.migrate(|_| ());
    assert!(host.0.is_asserted(1));
    host.set(EVENTS, REGISTER_FIS);
    assert!(!host.0.is_asserted(1));
}

#[test]
fn a_failed_command_halts_the_port_and_leaves_its_sense_data() {
    let host = Host::started();
    host.issue(&PACKET_DMA, &READ_TWO, &[(MEMORY - 2048, 4096)]);
    assert_eq!(host.wait(), BUS_ERROR);
    host.issue(&PACKET_DMA, &READ_TWO, &[(DATA, 2048)]);
    assert_ne!(host.wait() & TASK_FILE_ERROR, 0);
    let host = host.migrate(|_| ());
    assert_eq!((host.get(ISSUED), host.get(TASK_FILE)), (1 << 5, 0x5051));
    for code in [0x24, 0] {
        host.run(&PACKET_DMA, &[3, 0, 0, 0, 18]);
        assert_eq!(host.bytes(DATA + 12, 1), [code]);
    }
}

#[test]
fn an_ejected_cd_stays_out_until_the_tray_is_closed() {
    let host = Host::started();
    host.run(&PACKET_DMA, &[0x1b, 0, 0, 0, 2]);
    let host = host.migrate(|_| ());
    host.0.root.reset();
    host.start();
    host.run(&PACKET_DMA, &READ_TWO);
    assert_eq!(host.get(TASK_FILE), 0x2051, "not ready");
    host.run(&PACKET_DMA, &[0x1b, 0, 0, 0, 3]);
    assert_eq!(host.run(&PACKET_DMA, &READ_TWO), REGISTER_FIS);
}

#[test]
fn the_index_data_pair_follows_its_bar() {
    let host = Host::started();
    let data = |port: u64| {
        host.0.pio.write(port + 0x10, &0x124u16.to_le_bytes());
        u32::from_le_bytes(crate::testing::read(&host.0.pio, port + 0x14))
    };
    for (new, old) in [(0xd00u32, 0xffe0), (0xffe0, 0xd00)] {
        host.0.ecam_write(1, 0x20, &new.to_le_bytes());
        assert_eq!((data(new.into()), data(old)), (0xeb14_0101, u32::MAX));
    }
}

#[test]
fn a_state_with_another_cd_is_rejected() {
    let source = Host::started();
    source.0.root.quiesce_all();
    let (root, saved) = source.0.root.save().unwrap();
    let target = Host::with_cd(Machine::pc(&[]), &[0; 2048]);
    let error = target.0.root.restore(&root, &saved).err();
    assert!(format!("{error:?}").contains("attach the ISO image"));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, rng_seed: proptest::test_runner::RngSeed::Fixed(71), ..ProptestConfig::default() })]

    #[test]
    fn the_drive_works_again_after_any_commands_registers_and_saved_state(
        commands in prop::collection::vec((
            prop_oneof![Just(0xa0), any::<u8>()],
            prop_oneof![Just(READ_TWO), any::<[u8; 9]>()],
            prop::collection::vec((prop_oneof![4 => 0..MEMORY, 1 => any::<u64>()], 1..1u64 << 32), 0..3),
        ), 8),
        writes in prop::collection::vec((prop_oneof![1 => 0..0x14u64, 6 => PORT..PORT + 0x44], prop::collection::vec(any::<u8>(), 1..=8)), 20),
        port in any::<[u32; 15]>(),
    ) {
        let host = Host::started();
        for (command, packet, buffers) in commands {
            host.issue(&[0x27, 0x80, command], &packet, &buffers);
            prop_assert_ne!(host.wait(), 0);
        }
        for (offset, mut data) in writes {
            host.0.write(bar_address(1) + offset, &data);
            host.0.read(bar_address(1) + offset, &mut data);
        }
        let host = host.migrate(|own| (own.registers.port, own.is_open) = (port, false));
        host.start();
        prop_assert_eq!(host.run(&PACKET_DMA, &READ_TWO), REGISTER_FIS);
        prop_assert_eq!(host.bytes(DATA, 4096), &content()[2048..6144]);
    }
}
