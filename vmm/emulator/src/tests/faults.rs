//! The checks of system instructions, and the exceptions that they raise.

use super::*;
use crate::cpu::{EFER_NXE, RBX, RDI, RSI};
use crate::exception::{IOPL, RF};
use crate::mmu::Access;

pub(super) const DATA: u64 = 0x8000;
const NOT_CANONICAL: u64 = 1 << 60;

impl Guest {
    pub(super) fn put(&self, address: u64, word: u64) {
        self.ram.write(address, &word.to_le_bytes()).unwrap();
    }

    pub(super) fn word(&self, address: u64) -> u64 {
        let mut bytes = [0; 8];
        self.ram.read(address, &mut bytes).unwrap();
        u64::from_le_bytes(bytes)
    }

    /// Installs `code` as the handler of `vector`.
    pub(super) fn handle(&self, vector: u64, code: &[u8]) {
        self.ram.write(HANDLER, code).unwrap();
        self.put(IDT + vector * 16, HANDLER | 8 << 16 | 0x8e << 40);
    }

    /// Runs `code`, which must raise `vector`. Returns the error code and the offset of the instruction.
    fn faults(&mut self, vector: u64, code: &[u8]) -> (u64, u64) {
        // `pop rsi; pop rdi; lidt [0]; ud2`
        self.handle(vector, b"\x5e\x5f\x0f\x01\x1c\x25\0\0\0\0\x0f\x0b");
        self.finish(&[code, b"\x0f\x0b"].concat());
        assert_eq!(self.cpu.idt.limit, 0, "{code:x?}");
        assert_ne!(self.word(self.cpu.regs[RSP] + 8) & RF, 0);
        (self.cpu.regs[RSI], self.cpu.regs[RDI] - CODE)
    }
}

#[test]
fn invalid_operands_fault_at_their_instruction() {
    for (code, rax, vector, error) in [
        (&b"\x0f\x22\xe0"[..], 1 << 18, 13, 0), // mov cr4, rax
        (b"\x44\x0f\x22\xc0", 16, 13, 0),       // mov cr8, rax
        (b"\x0f\x23\xf8", 1 << 32, 13, 0),      // mov dr7, rax
        (b"\x8e\xd0", 3, 13, 0),                // mov ss, ax
        (b"\x8e\xd0", 0x13, 13, 0x10),
        (b"\x8e\xd0", 8, 13, 8),
        (b"\x0f\x01\x10", DATA - 2, 13, 0),      // lgdt [rax]
        (b"\xff\xe0", NOT_CANONICAL, 13, 0),     // jmp rax
        (b"\x8a\x00", NOT_CANONICAL, 13, 0),     // mov al, [rax]
        (b"\x8a\x04\x04", NOT_CANONICAL, 12, 0), // mov al, [rsp + rax]
    ] {
        let mut guest = Guest::new(false);
        guest.put(DATA, NOT_CANONICAL);
        guest.cpu.regs[RAX] = rax;
        assert_eq!(guest.faults(vector, code), (error, 0), "{code:x?}");
    }
}

#[test]
fn an_unaligned_movaps_faults_when_interpreted_and_compiled() {
    // `movaps xmm0, [rax]`, and `movaps [rax], xmm0; mov [rax + 17], bl`.
    for access in [&b"\x0f\x28\x00"[..], b"\x0f\x29\x00\x88\x58\x11"] {
        // The first page is not in the TLB.
        for (rounds, address) in [(1, DATA + 8), (100, DATA + 8), (100, 1)] {
            // `dec ecx; cmovz eax, ebx; jns` back.
            let mut code = [access, b"\xff\xc9\x0f\x44\xc3\x79"].concat();
            code.push(!(code.len() as u8));
            let mut guest = Guest::new(false);
            guest.cpu.regs[..4].copy_from_slice(&[DATA, rounds, 0, address]);
            assert_eq!(guest.faults(13, &code), (0, 0));
            assert_eq!(guest.cpu.regs[RCX], 0);
        }
    }
}

#[test]
fn a_fault_during_delivery_is_a_double_fault_only_after_a_serious_one() {
    let absent_gate = 8 << 16 | 0x0e << 40;
    let absent_code = 16 << 16 | 0x8e << 40;
    // UD2 is benign, and `div ecx` is contributory.
    for (code, gate, vector, error) in [
        (b"\x0f\x0b", absent_gate, 11, 6 * 8 + 3),
        (b"\x0f\x0b", absent_code, 11, 16 + 1),
        (b"\xf7\xf1", absent_gate, 8, 0),
    ] {
        let mut guest = Guest::new(false);
        guest.put(GDT + 16, 0x00af_1b00_0000_ffff);
        guest.put(IDT, gate);
        guest.put(IDT + 6 * 16, gate);
        assert_eq!(guest.faults(vector, code), (error, 0));
    }
}

#[test]
fn reserved_bits_in_page_tables_fault() {
    let mut guest = Guest::new(false);
    guest.cpu.set_cpuid(cpuid(0x8000_0008, [40, 0, 0, 0]));
    for (bit, efer, error) in [
        (12, 0, None),
        (13, 0, Some(9)),
        (39, 0, None),
        (40, 0, Some(9)),
        (63, EFER_NXE, None),
        (63, 0, Some(9)),
    ] {
        guest.put(TABLES + 0x2008, 0x83 | 1 << bit);
        assert!(guest.cpu.write_msr(crate::msr::EFER, efer));
        let fault = guest.cpu.translate(2 << 20, Access::Read).err();
        assert_eq!(fault.and(guest.cpu.fault.error), error, "bit {bit}");
    }
    assert!(guest.cpu.load::<u8>(2 << 20).is_err(), "the TLB is stale");
}

#[test]
fn system_instructions_accept_memory_operands() {
    let mut guest = Guest::new(false);
    guest.put(GDT + 16, 0x0000_8900_7000_0067);
    guest.put(DATA, 0x0008_0010);
    guest.cpu.regs[RBX] = DATA;
    guest.cpu.efer |= crate::cpu::EFER_LME;
    // `ltr [rbx]; lmsw [rbx + 2]; str [rbx + 6]; smsw [rbx + 4]; lsl eax, [rbx]; lar ecx, [rbx]`
    guest.finish(
        b"\x0f\x00\x1b\x0f\x01\x73\x02\x0f\x00\x4b\x06\x0f\x01\x63\x04\x0f\x03\x03\x0f\x02\x0b\xcc",
    );
    assert_eq!(guest.word(DATA), 0x0010_0019_0008_0010);
    assert_eq!(guest.cpu.regs[..2], [0x67, 0x8b00], "the segment is busy");
}

#[test]
fn user_mode_with_io_privilege_controls_interrupts_and_outputs_backward() {
    let mut guest = Guest::new(false);
    for table in [TABLES, TABLES + 0x1000, TABLES + 0x2000] {
        guest.put(table, guest.word(table) | 4);
    }
    guest.cpu.set_cpl(3);
    (guest.cpu.system_flags, guest.cpu.regs[RSI]) = (IOPL, DATA);
    // `sti; pushf; cli; popf; std; outsb`
    guest.finish(b"\xfb\x9c\xfa\x9d\xfd\x6e\xcc");
    assert_eq!(guest.cpu.regs[RSI], DATA - 1);
    assert_ne!(guest.cpu.system_flags & crate::cpu::IF, 0);
}

#[test]
fn msrs_reject_bad_addresses_and_amd_counters_are_not_saved() {
    let cpu = &mut Guest::new(false).cpu;
    assert!(!cpu.write_msr(crate::msr::GS_BASE, NOT_CANONICAL));
    assert!(cpu.write_msr(0xc001_0000, 5));
    assert_eq!(cpu.read_msr(0xc001_0000), Some(0));
    assert!(cpu.msrs.is_empty());
}

#[test]
fn the_tsc_and_its_adjustment_change_together_except_in_a_restore() {
    let mut guest = Guest::new(false);
    assert!(guest.cpu.write_msr(0x3b, 1 << 50));
    let cpu = &mut guest.moved().cpu;
    assert_eq!(cpu.tsc.now() >> 50, 1);
    assert!(cpu.write_msr(crate::msr::TSC, 7 << 49));
    assert_eq!(cpu.read_msr(0x3b).unwrap() >> 50, 3);
}

#[test]
fn a_32_bit_program_in_long_mode_has_the_legacy_instructions() {
    let mut guest = Guest::new(false);
    (guest.cpu.bits, guest.cpu.regs[RAX]) = (32, 47);
    // `bound ecx, [ebx]; into; aam`
    guest.finish(b"\x62\x0b\xce\xd4\x0a\xcc");
    assert_eq!(guest.cpu.regs[RAX], 0x407);
}
