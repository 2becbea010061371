use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::*;
use crate::devices::pci::chipset_function;
use crate::memory::layout::{PAGE_SIZE, Platform};
use crate::memory::size::RamSize;
use crate::memory::{GuestRam, HugePages};

const SEQUENCER: u64 = 0x3c4;
const GRAPHICS: u64 = 0x3ce;

struct Machine {
    vga: Arc<Vga>,
    ram: Arc<GuestRam>,
    pio: Bus,
    mmio: Bus,
}

impl Machine {
    /// The screen is on, and writes reach all bits of all planes.
    fn new() -> Self {
        let size = RamSize {
            boot: 128 << 20,
            added: 0,
            has_video: true,
        };
        let ram = Arc::new(GuestRam::for_platform(Platform::Bios, size, HugePages::None).unwrap());
        let check_address = |address: u64| assert!((0x8000_0000..0xfe00_0000).contains(&address));
        let socket = Socket::new(chipset_function(1), Platform::Bios);
        let memory = VideoMemory::of(&ram).unwrap();
        let vga = Vga::new(socket, memory, Box::new(check_address));
        let (mut pio, mut mmio) = (Bus::new(), Bus::new());
        vga.register(&mut pio, &mut mmio).unwrap();
        pio.write(0x3c0, &[0x20]);
        pio.write(0x3c2, &[1]);
        pio.write(SEQUENCER, &[2, 0xf]);
        pio.write(SEQUENCER, &[4, 4]);
        pio.write(GRAPHICS, &[8, 0xff]);
        Self {
            vga,
            ram,
            pio,
            mmio,
        }
    }

    fn set_dispi(&self, index: u16, value: u16) {
        self.pio.write(0x1ce, &index.to_le_bytes());
        self.pio.write(0x1cf, &value.to_le_bytes());
    }

    fn load(&self, offset: u64) -> u8 {
        crate::testing::read::<1>(&self.mmio, VGA_WINDOW.start + offset)[0]
    }
}

#[test]
fn each_write_mode_combines_the_data_with_the_latches() {
    let latches = [0x00, 0xff, 0x0f, 0x55];
    for (registers, expected) in [
        (&[][..], [0x36; 4]),
        (&[[3, 4]], [0x63; 4]),
        (&[[3, 0x08]], [0x00, 0x36, 0x06, 0x14]),
        (&[[3, 0x10]], [0x36, 0xff, 0x3f, 0x77]),
        (&[[3, 0x18]], [0x36, 0xc9, 0x39, 0x63]),
        (&[[0, 0b0101], [1, 0b0011]], [0xff, 0x00, 0x36, 0x36]),
        (&[[5, 1]], latches),
        (&[[5, 2], [8, 0xf0]], [0x00, 0xff, 0xff, 0x05]),
        (&[[5, 3], [0, 0b0001]], [0x36, 0xc9, 0x09, 0x41]),
    ] {
        let machine = Machine::new();
        machine.vga.memory.write(0, &latches);
        machine.load(0);
        for register in registers {
            machine.pio.write(GRAPHICS, register);
        }
        machine.mmio.write(VGA_WINDOW.start + 1, &[0x36]);
        let planes = [0, 1, 2, 3].map(|plane| {
            machine.pio.write(GRAPHICS, &[4, plane]);
            machine.load(1)
        });
        assert_eq!(planes, expected, "{registers:x?}");
    }
}

#[test]
fn a_read_can_compare_colors() {
    let machine = Machine::new();
    machine.vga.memory.write(0, &[0xf0, 0xcc, 0xaa, 0xff]);
    for register in [[5, 8], [2, 0b0001], [7, 0b0011]] {
        machine.pio.write(GRAPHICS, &register);
    }
    assert_eq!(machine.load(0), 0x30);
}

#[test]
fn banks_and_offsets_address_the_linear_framebuffer() {
    let machine = Machine::new();
    // 8x2 pixels of 32 bits at (1, 16), in rows of 4 KiB, with bank 1 in the window.
    let geometry = [(1, 8), (2, 2), (3, 32), (4, 1), (5, 1), (6, 1024)];
    for (index, value) in geometry.into_iter().chain([(8, 1), (9, 16)]) {
        machine.set_dispi(index, value);
    }
    machine
        .mmio
        .write(VGA_WINDOW.start + 4096 + 4, &[1, 2, 3, 0]);
    let mut pixels = Vec::new();
    assert_eq!(machine.vga.render(&mut pixels), Some((8, 2)));
    assert_eq!(pixels[32..36], [1, 2, 3, 0]);
}

proptest! {
    #![proptest_config(Config { cases: 48, rng_seed: RngSeed::Fixed(71), ..Config::default() })]

    #[test]
    fn no_access_or_saved_state_reaches_beyond_video_memory(
        actions in prop::collection::vec(any::<(u8, u16, [u8; 4])>(), 300),
    ) {
        let machine = Machine::new();
        for (action, number, bytes) in actions {
            machine.act(action, number, bytes);
        }
        let (saved, target) = (machine.vga.save().unwrap().unwrap(), Machine::new());
        target.vga.restore(&saved).unwrap();
        prop_assert_eq!(target.vga.save().unwrap(), Some(saved));

        // A few lines suffice.
        let mut state = machine.vga.state().clone();
        state.attribute.index |= 0x20;
        state.crt.values[0x07] &= !0x42;
        state.crt.values[0x12] %= 8;
        state.dispi[2] %= 8;
        let mut pixels = Vec::new();
        let (width, height) = render::render(&state, &machine.vga.memory, &mut pixels).unwrap_or_default();
        prop_assert_eq!(pixels.len(), usize::from(width) * usize::from(height) * 4);

        let start = machine.ram.video_slot().unwrap().first_page * PAGE_SIZE;
        prop_assert!(machine.ram.next_data(0) >= Some(start));
        prop_assert_eq!(machine.ram.next_data(start + VIDEO_BYTES), Some(machine.ram.bytes()));
    }
}

impl Machine {
    fn act(&self, action: u8, number: u16, mut bytes: [u8; 4]) {
        let [first, second, ..] = bytes;
        let data = &mut bytes[..1 << (action % 3)];
        let port = 0x3b0 + u64::from(number % 0x30);
        let address = VGA_WINDOW.start + u64::from(number) * 2;
        match action % 10 {
            0 => _ = self.pio.read(port, data),
            1 => _ = self.pio.write(port, data),
            2 => {
                let port = [SEQUENCER, GRAPHICS][usize::from(number % 2)];
                self.pio.write(port, &[first % 10, second]);
            }
            3 => _ = self.pio.write(0x3d4, &[first % 26, second]),
            4 => _ = self.mmio.read(address, data),
            5 => _ = self.mmio.write(address, data),
            6 => {
                self.set_dispi(u16::from(first % 12), number >> (second % 16));
                self.pio.read(0x1cf, data);
            }
            7 => self.set_dispi(3, [4, 8, 15, 16, 24, 32][usize::from(number % 6)]),
            8 => self.vga.write_config(usize::from(number % 0x18), data),
            _ if first < 64 => {
                let mut saved = self.vga.save().unwrap().unwrap();
                let at = usize::from(number) % saved.device.len();
                saved.device[at] = second;
                let _may_be_rejected = self.vga.restore(&saved);
            }
            _ => _ = self.pio.write(0x3c0, &[second]),
        }
    }
}
