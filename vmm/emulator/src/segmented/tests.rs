//! Programs that start in real mode and end by writing to a port.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use godwit_memory::ram::MIN_BYTES;
use godwit_memory::{GuestRam, HugePages};
use godwit_vcpu_interface::bus::{Bus, BusDevice};
use godwit_vcpu_interface::{CrashCause, Exit, Outside};

use crate::cpu::{CR0_PG, CS, Cpu, DS, ES, RAX, RBX, RCX, RDI, RSI, RSP, SEG, SS, Table};
use crate::machine::Machine;
use crate::mmu::Access;

/// Programs start at 1000:0000.
const CODE: u64 = 0x1_0000;
const GDT: u64 = 0x5000;
/// `out 0x80, al`.
const END: &[u8] = b"\xe6\x80";

struct End(Arc<AtomicBool>);

impl BusDevice for End {
    fn read(&self, _: u64, _: &mut [u8]) {}

    fn write(&self, _: u64, _: &[u8]) {
        self.0.store(true, Ordering::SeqCst);
    }
}

struct Guest {
    ram: GuestRam,
    cpu: Box<Cpu>,
}

impl Guest {
    fn new(code: &[&[u8]]) -> Self {
        let ram = GuestRam::allocate(MIN_BYTES, HugePages::None).unwrap();
        ram.write(CODE, &code.concat()).unwrap();
        let mut cpu = Cpu::new(Machine::new(1, &ram).unwrap(), 0).unwrap();
        (cpu.selectors[CS], cpu.regs[SEG + CS], cpu.rip) = (0x1000, CODE, CODE);
        (cpu.idt.limit, cpu.regs[RSP]) = (0x3ff, 0x4000);
        Self { ram, cpu }
    }

    fn words(&self, at: u64, words: &[u64]) {
        let bytes: Vec<_> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        self.ram.write(at, &bytes).unwrap();
    }

    fn bytes<const N: usize>(&self, at: u64) -> [u8; N] {
        let mut bytes = [0; N];
        self.ram.read(at, &mut bytes).unwrap();
        bytes
    }

    /// Enters 32-bit protected mode at [`CODE`], with flat segments for the kernel (8, 0x10) and for users (0x1b, 0x23).
    fn protect(&mut self) {
        let segments = [0x9b, 0x93, 0xfb, 0xf3].map(|access| 0x00cf_0000_0000_ffff | access << 40);
        self.words(GDT + 8, &segments);
        let cpu = &mut self.cpu;
        (cpu.gdt.base, cpu.gdt.limit, cpu.selectors[CS]) = (GDT, 0x3f, 8);
        cpu.cr0 |= 1;
        cpu.load_segment(SS, 0x10).unwrap();
        cpu.go_on(segments[0], CODE);
    }

    fn exit(&mut self) -> Exit {
        let (mut pio, ended) = (Bus::new(), Arc::<AtomicBool>::default());
        pio.insert(0x80, 1, Arc::new(End(ended.clone()))).unwrap();
        let outside = Outside {
            pio,
            mmio: Bus::new(),
            fence: Arc::default(),
            yield_requested: ended,
        };
        self.cpu.run(&Arc::new(outside), &AtomicU64::new(0))
    }

    fn run(&mut self) {
        assert_eq!(self.exit(), Exit::Served);
    }
}

#[test]
fn offsets_of_16_bits_wrap_and_keep_the_upper_halves_of_their_registers() {
    // `push ax; mov [bx + si], al; mov cx, 4; rep stosb; jmp -0x10` to 1000:fffa.
    let mut guest = Guest::new(&[b"\x50\x88\x00\xb9\x04\x00\xf3\xaa\xeb\xf0"]);
    guest.ram.write(CODE + 0xfffa, END).unwrap();
    let cpu = &mut guest.cpu;
    for (segment, selector) in [(SS, 0x2000), (DS, 0x3000), (ES, 0x4000)] {
        cpu.load_segment(segment, selector).unwrap();
    }
    (cpu.regs[RAX], cpu.regs[RSP], cpu.regs[RCX]) = (0x1234, 0x7_0000, 0x7_0000);
    (cpu.regs[RBX], cpu.regs[RSI], cpu.regs[RDI]) = (0xffff, 2, 0x7_fffe);
    guest.run();
    assert_eq!(guest.bytes(0x2_fffe), [0x34, 0x12, 0, 0x34]);
    assert_eq!(guest.bytes(0x4_fffe), [0x34, 0x34, 0]);
    assert_eq!(guest.bytes(0x4_0000), [0x34, 0x34, 0]);
    let registers = [RSP, RCX, RDI].map(|register| guest.cpu.regs[register]);
    assert_eq!(registers, [0x7_fffe, 0x7_0000, 0x7_0002]);
}

#[test]
fn one_block_is_called_through_two_segments_and_as_an_interrupt_handler() {
    // `call 2000:0010; xchg ax, bx; call 2001:0000; xchg ax, cx; int 0x21`
    let calls = b"\x9a\x10\x00\x00\x20\x93\x9a\x00\x00\x01\x20\x91\xcd\x21";
    let mut guest = Guest::new(&[calls, END]);
    // `call +0; pop ax; retf`, then the handler: `pushf; push cs; call -10; popf; iret`.
    let called = b"\xe8\x00\x00\x58\xcb\x9c\x0e\xe8\xf6\xff\x9d\xcf";
    guest.ram.write(0x2_0010, called).unwrap();
    guest.words(0x21 * 4, &[0x1ff0_0115]);
    guest.run();
    let registers = [RBX, RCX, RAX, RSP].map(|register| guest.cpu.regs[register]);
    assert_eq!(registers, [0x13, 0x03, 0x113, 0x4000]);
}

#[test]
fn an_instruction_changes_the_next_one() {
    // `mov byte cs:[7], 0x2a; mov al, 1`
    let mut guest = Guest::new(&[b"\x2e\xc6\x06\x07\x00\x2a\xb0\x01", END]);
    guest.run();
    assert_eq!(guest.cpu.regs[RAX], 0x2a);
}

#[test]
fn decimal_arithmetic_has_the_results_of_the_manual() {
    for (code, ax, expected) in [
        (&b"\x04\x35\x27"[..], 0x79, 0x14), // add al, 0x35; daa
        (b"\x2c\x47\x2f", 0x35, 0x88),      // sub al, 0x47; das
        (b"\x04\x08\x37", 0x09, 0x107),     // add al, 8; aaa
        (b"\x2c\x08\x3f", 0x103, 0x05),     // sub al, 8; aas
        (b"\xd4\x0a", 47, 0x407),           // aam
        (b"\xd5\x0a", 0x407, 47),           // aad
    ] {
        let mut guest = Guest::new(&[code, END]);
        guest.cpu.regs[RAX] = ax;
        guest.run();
        assert_eq!(guest.cpu.regs[RAX], expected, "{code:x?}");
    }
}

#[test]
fn a_saved_state_has_the_limit_that_real_mode_kept_from_protected_mode() {
    let mut guest = Guest::new(&[END]);
    guest.protect();
    guest.cpu.load_segment(DS, 0x10).unwrap();
    guest.cpu.cr0 &= !1;
    guest.cpu.go_on(super::REAL_CODE | CODE << 16, 7);
    guest.cpu.load_segment(DS, 0x40).unwrap();
    let mut other = Guest::new(&[END]);
    other.cpu.restore(&guest.cpu.save(None), None).unwrap();
    let (regs, sregs) = other.cpu.registers();
    assert_eq!((regs.rip, sregs.cs.base, sregs.cs.limit), (7, CODE, 0xffff));
    assert_eq!((sregs.ds.base, sregs.ds.limit), (0x400, u32::MAX));
    assert_eq!((sregs.es.limit, sregs.ss.db), (0xffff, 1));
}

#[test]
fn an_interrupt_from_user_mode_switches_to_the_kernel_stack() {
    // `push 0x23; push 0x3000; pushfd; push 0x1b; push user; iretd; user: int 1`
    let code = b"\x6a\x23\x68\x00\x30\x00\x00\x9c\x6a\x1b\x68\x10\x00\x01\x00\xcf\xcd\x01";
    let mut guest = Guest::new(&[code, END]);
    guest.protect();
    let (base, limit) = (0x6000, 15);
    (guest.cpu.idt, guest.cpu.tr) = (Table { base, limit }, (0x28, 0x7000));
    guest.words(base + 8, &[0x0001_ee00_0008_0012]);
    guest.words(0x7004, &[0x10_0000_9000]);
    guest.run();
    assert_eq!((guest.cpu.cpl, guest.cpu.regs[RSP]), (0, 0x9000 - 20));
    let frame = [0x1_0012_u32, 0x1b, 2, 0x3000, 0x23].map(u32::to_le_bytes);
    assert_eq!(guest.bytes::<20>(0x9000 - 20), frame.as_flattened());
}

#[test]
fn virtual_8086_mode_stops_the_guest_with_a_report() {
    // `push 0x20002; push 0; push 0; iretd`
    let mut guest = Guest::new(&[b"\x68\x02\x00\x02\x00\x6a\x00\x6a\x00\xcf"]);
    guest.protect();
    let Exit::Stopped(CrashCause::NotRunnable { code }) = guest.exit() else {
        panic!("the guest continued");
    };
    assert!(code.starts_with("virtual-8086 mode"), "{code}");
}

#[test]
fn both_kinds_of_32_bit_page_tables_translate_protect_and_mark_pages() {
    // The page 0x4000_1000 is at 0x9000, and a large one follows its table's range.
    for (cr4, entries, large) in [
        (
            0x10,
            &[(0x1400, 0x0040_0083_0000_3003), (0x3004, 0x9003)][..],
            0x4040_0000,
        ),
        (
            0x20,
            &[
                (0x1008, 0x2001),
                (0x2000, 0x3003),
                (0x2008, 0x40_0083),
                (0x3008, 0x9003),
            ],
            0x4020_0000,
        ),
    ] {
        let mut guest = Guest::new(&[END]);
        guest.protect();
        for &(at, entry) in entries {
            guest.words(at, &[entry]);
        }
        let cpu = &mut guest.cpu;
        (cpu.cr0, cpu.cr3, cpu.cr4) = (CR0_PG | 1, 0x1000, cr4);
        assert_eq!(cpu.translate(0x4000_1234, Access::Write).ok(), Some(0x9234));
        assert_eq!(
            cpu.translate(large + 0x5678, Access::Read).ok(),
            Some(0x40_5678)
        );
        assert!(cpu.translate(0x4000_2000, Access::Read).is_err());
        cpu.set_cpl(3);
        assert!(cpu.translate(0x4000_1000, Access::Read).is_err());
        assert_eq!((cpu.cr2, cpu.fault.error), (0x4000_1000, Some(5)));
        assert_eq!(guest.bytes(entries[entries.len() - 1].0), [0x63, 0x90]);
    }
}
