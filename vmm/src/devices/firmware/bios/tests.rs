//! The devices as a BIOS uses them, through their ports.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use super::*;
use crate::devices::firmware::{ConfigItems, MemoryFile};
use crate::devices::pci::PciRoot;
use crate::memory::HugePages;
use crate::memory::layout::Platform;
use crate::testing::{TestEdges, TestMemory};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Addresses in the guest.
const REQUEST: u64 = 0x1000;
const BUFFER: u64 = 0x2000;
const ROM: u64 = 0x3000;

struct Machine {
    ports: FirmwarePorts,
    pio: Bus,
    ram: Arc<GuestRam>,
    events: Receiver<PowerEvent>,
    interrupts: Receiver<()>,
}

impl Machine {
    /// Its configuration has the files 0x20 (three bytes), 0x21 (the picture) and 0x22 (four bytes at [`ROM`]).
    fn new() -> Self {
        let ram = GuestRam::for_platform(Platform::Bios, 128 << 20, HugePages::None);
        let ram = Arc::new(ram.unwrap());
        let ((power, events), (line, interrupts)) = (channel(), channel());
        let line = Arc::new(TestEdges(line));
        let rom = MemoryFile {
            name: "rom",
            address: ROM,
            len: 4,
        };
        let items = ConfigItems::for_bios(1, vec![("etc/a", vec![1, 2, 3])], &ram, &[rom]);
        let power: PowerListener = Arc::new(move |event| power.send(event).unwrap());
        let mut pio = Bus::new();
        let ports = FirmwarePorts::of_q35(items, power, line.clone(), &mut pio).unwrap();
        let pci = PciRoot::new(Platform::Bios);
        pci.register(&mut pio, &mut Bus::new()).unwrap();
        let cmos = Cmos::start(&Platform::Bios.ram_ranges(6 << 30), line).unwrap();
        ports.add_bios(Some(cmos), &ram, &mut pio).unwrap();
        Self {
            ports,
            pio,
            ram,
            events,
            interrupts,
        }
    }

    fn read<const N: usize>(&self, port: u64) -> [u8; N] {
        let mut bytes = [0; N];
        assert!(self.pio.read(port, &mut bytes));
        bytes
    }

    fn cmos(&self, index: u8) -> u8 {
        self.pio.write(0x70, &[index]);
        self.read::<1>(0x71)[0]
    }

    /// Makes a request, and returns its result and the first bytes at [`BUFFER`].
    fn dma(&self, control: u32, len: u32, buffer: u64) -> (u32, [u8; 5]) {
        let memory = self.ram.memory();
        let request = u128::from(control) << 96 | u128::from(len) << 64 | u128::from(buffer);
        self.ram.write(REQUEST, &request.to_be_bytes()).unwrap();
        self.pio.write(0x518, &(REQUEST as u32).to_be_bytes());
        let result = u32::from_be_bytes(memory.value_at(REQUEST));
        (result, memory.value_at(BUFFER))
    }

    /// A new machine with the BIOS state of this one.
    fn restored(&self) -> Self {
        let other = Self::new();
        other.ports.restore_bios(&self.ports.save_bios().unwrap());
        other
    }
}

#[test]
fn cmos_memory_has_the_size_of_ram_and_keeps_writes_until_a_reset() {
    let machine = Machine::new();
    // 2 GiB without the first 16 MiB, and the rest without the firmware's 4 MiB.
    assert_eq!([0x34, 0x35].map(|at| machine.cmos(at)), [0x00, 0x7f]);
    assert_eq!(
        [0x5b, 0x5c, 0x5d].map(|at| machine.cmos(at)),
        [0xc0, 0xff, 0]
    );
    assert_eq!([0x30, 0x31].map(|at| machine.cmos(at)), [0xff, 0xff]);
    machine.pio.write(0x70, &[0x8f, 0x0a]);
    machine.pio.write(0x67a, &[0x20, 0x01]);
    let other = machine.restored();
    assert_eq!((other.cmos(0x0f), other.read(0x67a)), (0x0a, [0x20, 0x01]));
    other.ports.reset();
    assert_eq!((other.cmos(0x0f), other.read(0x67a)), (0, [0, 0]));
}

#[test]
fn the_periodic_interrupt_waits_for_its_acknowledgment_and_is_repeated_after_a_restore() {
    let machine = Machine::new();
    machine.pio.write(0x70, &[0x0b, 0x42]);
    machine.interrupts.recv_timeout(TIMEOUT).unwrap();
    let unacknowledged = machine.interrupts.recv_timeout(Duration::from_millis(20));
    assert!(unacknowledged.is_err());
    let other = machine.restored();
    other.ports.resume().unwrap();
    other.interrupts.try_recv().unwrap();
    assert_eq!((other.cmos(0x0b), other.cmos(0x0c)), (0x42, 0xc0));
    other.interrupts.recv_timeout(TIMEOUT).unwrap();
}

#[test]
fn direct_memory_access_reads_and_skips_files_and_writes_only_the_picture() {
    let machine = Machine::new();
    assert_eq!(machine.dma(0x01_000a, 4, BUFFER), (0, [3, 0, 0, 0, 0]));
    assert_eq!(machine.dma(0x20_000c, 1, 0).0, 0);
    assert_eq!(machine.dma(0x02, 3, BUFFER), (0, [2, 3, 0, 0, 0]));
    machine.ram.write(ROM, b"abcde").unwrap();
    assert_eq!(machine.dma(0x22_000a, 5, BUFFER), (0, *b"abcd\0"));
    assert_eq!(machine.dma(0x20_0018, 3, BUFFER).0, 1);
    assert_eq!(machine.dma(0x21_0018, 3, BUFFER).0, 0);
    assert_eq!(machine.ports.save_screen().unwrap().picture[..4], *b"abc\0");
}

#[test]
fn a_request_that_is_too_long_or_outside_of_memory_fails() {
    let machine = Machine::new();
    assert_eq!(machine.dma(0x20_000a, u32::MAX, BUFFER), (1, [0; 5]));
    assert_eq!(machine.dma(0x20_000a, 3, u64::MAX).0, 1);
    machine.pio.write(0x514, &[0xff; 4]);
    assert_eq!(machine.dma(0x20_000a, 3, BUFFER), (0x20_000a, [0; 5]));
    assert_eq!(machine.dma(0x20_000a, 3, BUFFER), (0, [1, 2, 3, 0, 0]));
}

#[test]
fn the_guest_resets_and_powers_off_and_still_reaches_the_pci_configuration() {
    let machine = Machine::new();
    // The second byte of an address is no request for a reset.
    machine.pio.write(0xcf8, &0x8000_0490_u32.to_le_bytes());
    machine.pio.write(0xcf8, &0x8000_0090_u32.to_le_bytes());
    assert_eq!(machine.read(0xcfc), [0x30, 0x33, 0x33, 0x33], "shadow RAM");
    machine.pio.write(0xcf9, &[0x02]);
    machine.pio.write(0x67c, &[0x01, 0x14]);
    assert!(machine.events.try_recv().is_err());
    machine.pio.write(0xcf9, &[0x06]);
    machine.pio.write(0x67c, &[0x01, 0x34]);
    let events: Vec<_> = machine.events.try_iter().collect();
    assert_eq!(events, [PowerEvent::Reset, PowerEvent::PowerOff]);
}
