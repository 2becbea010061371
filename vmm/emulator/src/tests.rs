//! Tests of interrupts at moments that a guest cannot choose: a device raises them while the guest runs between two
//! instructions, or after its processor was stopped. Also tests of guests that behave like no real system.

mod apic;
mod debug;
mod faults;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use godwit_memory::ram::MIN_BYTES;
use godwit_memory::{GuestRam, HugePages};
use godwit_proto::state::vcpu::CpuidEntry;
use godwit_vcpu_interface::bus::{Bus, BusDevice};
use godwit_vcpu_interface::{CrashCause, Exit, Outside};

use super::cpu::{CR0_PG, Cpu, EFER_LMA, RAX, RCX, RSP, Table};
use super::machine::Machine;

const VECTOR: u8 = 0x40;
/// Addresses in the guest. Its first 2 MiB are mapped to themselves, and the next 2 MiB belong to a device.
const CODE: u64 = 0x1000;
const HANDLER: u64 = 0x2000;
const STACK: u64 = 0x4000;
const GDT: u64 = 0x5000;
const IDT: u64 = 0x6000;
const TABLES: u64 = 0x1_0000;
const DEVICE_AT: u64 = 0xd000_0000;

/// `mov [0x200000], al; sti; hlt; ud2`. The address is that of the device.
const SLEEPS: &[u8] = b"\xa2\x00\x00\x20\x00\x00\x00\x00\x00\xfb\xf4\x0f\x0b";
/// The address after the HLT.
const WOKEN: u64 = CODE + 11;
/// `mov rax, [rsp]; ud2`: loads the address at which the interrupt arrived. The UD2 has no handler and ends the
/// run.
const TELLS: &[u8] = b"\x48\x8b\x04\x24\x0f\x0b";

/// A device that interrupts the guest at every write.
struct Eager {
    machine: Arc<Machine>,
    /// Whether it also stops the processor at the same moment.
    stops: bool,
}

impl BusDevice for Eager {
    fn read(&self, _: u64, _: &mut [u8]) {}

    fn write(&self, _: u64, _: &[u8]) {
        let mailbox = &self.machine.processors[0];
        mailbox.kicked.store(self.stops, Ordering::SeqCst);
        mailbox.raise(VECTOR);
    }
}

struct Guest {
    ram: GuestRam,
    cpu: Box<Cpu>,
    outside: Arc<Outside>,
}

impl Guest {
    fn new(stops: bool) -> Self {
        let ram = GuestRam::allocate(MIN_BYTES, HugePages::None).unwrap();
        let words = |at: u64, words: &[u64]| {
            for (n, word) in (0..).zip(words) {
                ram.write(at + n * 8, &word.to_le_bytes()).unwrap();
            }
        };
        words(TABLES, &[(TABLES + 0x1000) | 3]);
        words(TABLES + 0x1000, &[(TABLES + 0x2000) | 3]);
        words(TABLES + 0x2000, &[0x83, DEVICE_AT | 0x83]);
        words(GDT, &[0, 0x00af_9b00_0000_ffff, 0x00cf_9300_0000_ffff]);
        words(
            IDT + u64::from(VECTOR) * 16,
            &[HANDLER | 8 << 16 | 0x8e << 40, 0],
        );
        ram.write(CODE, SLEEPS).unwrap();
        ram.write(HANDLER, TELLS).unwrap();
        let (cpu, outside) = Self::processor(&ram, stops);
        let mut guest = Self { ram, cpu, outside };
        Self::begin(&mut guest.cpu, CODE);
        guest
    }

    fn begin(cpu: &mut Cpu, at: u64) {
        (cpu.bits, cpu.cr3, cpu.rip) = (64, TABLES, at);
        (cpu.cr0, cpu.efer) = (CR0_PG | 1, EFER_LMA);
        cpu.regs[RSP] = STACK;
        cpu.selectors = [16, 8, 16, 16, 16, 16];
        let table = |base, limit| Table { base, limit };
        (cpu.gdt, cpu.idt) = (table(GDT, 23), table(IDT, 0x40f));
    }

    fn processor(ram: &GuestRam, stops: bool) -> (Box<Cpu>, Arc<Outside>) {
        let machine = Machine::new(2, ram).unwrap();
        let mut mmio = Bus::new();
        let device = Eager {
            machine: machine.clone(),
            stops,
        };
        mmio.insert(DEVICE_AT, 0x1000, Arc::new(device)).unwrap();
        let outside = Outside {
            pio: Bus::new(),
            mmio,
            fence: Arc::default(),
            yield_requested: Arc::<AtomicBool>::default(),
        };
        (Cpu::new(machine, 0).unwrap(), Arc::new(outside))
    }

    fn run(&mut self) -> Exit {
        self.cpu.run(&self.outside, &AtomicU64::new(0))
    }

    /// Runs `code`, and fails if it has not ended after a generous timeout.
    fn finish(&mut self, code: &[u8]) {
        self.ram.write(CODE, code).unwrap();
        let machine = self.cpu.machine.clone();
        let (done, ended) = std::sync::mpsc::channel();
        let exit = scope(|threads| {
            threads.spawn(|| done.send(self.run()));
            let exit = ended.recv_timeout(Duration::from_secs(20));
            super::Kicker { machine, id: 0 }.raise();
            exit
        });
        assert_eq!(
            exit,
            Ok(Exit::Stopped(CrashCause::TripleFault)),
            "{code:x?}"
        );
    }

    /// Continues in a new machine with the current state of this one.
    fn moved(mut self) -> Self {
        let state = self.cpu.save(None);
        let (mut cpu, outside) = Self::processor(&self.ram, false);
        cpu.restore(&state, None).unwrap();
        Self {
            ram: self.ram,
            cpu,
            outside,
        }
    }

    /// Runs the guest to its end; returns the address at which the interrupt arrived.
    fn interrupted_at(&mut self) -> u64 {
        assert_eq!(self.run(), Exit::Stopped(CrashCause::TripleFault));
        self.cpu.regs[RAX]
    }
}

/// A CPUID table with only one leaf.
fn cpuid(function: u32, [eax, ebx, ecx, edx]: [u32; 4]) -> Vec<CpuidEntry> {
    vec![CpuidEntry {
        function,
        index: 0,
        flags: 0,
        eax,
        ebx,
        ecx,
        edx,
    }]
}

#[test]
fn an_interrupt_between_sti_and_hlt_ends_the_sleep() {
    assert_eq!(Guest::new(false).interrupted_at(), WOKEN);
}

#[test]
fn a_spinlock_kick_that_arrives_before_hlt_ends_the_sleep() {
    // `mov eax, 5; vmcall` kicks vCPU 0 itself. Then `jmp` to the next block: `hlt; ud2`, with interrupts disabled.
    Guest::new(false).finish(b"\xb8\x05\x00\x00\x00\x0f\x01\xc1\xeb\x00\xf4\x0f\x0b");
}

#[test]
fn a_loop_that_enables_interrupts_briefly_is_interrupted() {
    // `sti; nop; cli` and `push 0x202; popf; cli`, each with the offset of its `cli`.
    for (window, offset) in [
        (&b"\xfb\x90\xfa"[..], 2),
        (b"\x68\x02\x02\x00\x00\x9d\xfa", 6),
    ] {
        // The loop is interpreted at first, and compiled later.
        for rounds in [1, 1000] {
            // `dec ecx; jnz` back; a write to the device; `jmp` back.
            let mut code = [window, b"\xff\xc9\x75"].concat();
            code.push(!(code.len() as u8));
            code.extend([&SLEEPS[..9], b"\xeb"].concat());
            code.push(!(code.len() as u8));
            let mut guest = Guest::new(false);
            guest.cpu.regs[RCX] = rounds;
            guest.finish(&code);
            assert_eq!(
                (guest.cpu.regs[RAX], guest.cpu.regs[RCX]),
                (CODE + offset, 0)
            );
        }
    }
}

#[test]
fn an_interrupt_that_no_processor_has_seen_goes_with_the_saved_state() {
    let mut guest = Guest::new(true);
    assert_eq!(guest.run(), Exit::Kicked);
    assert_eq!(guest.cpu.rip, WOKEN - 1, "it stopped in between");
    assert_eq!(guest.moved().interrupted_at(), WOKEN);
}

#[test]
fn an_instruction_that_the_guest_was_not_shown_is_an_invalid_one() {
    let mut guest = Guest::new(false);
    let handler = HANDLER + 0x1000;
    guest.put(IDT + 6 * 16, handler | 8 << 16 | 0x8e << 40);
    // `mov rax, [rsp]; int3`.
    guest.ram.write(handler, b"\x48\x8b\x04\x24\xcc").unwrap();
    // `nop; vzeroupper`, in a guest without AVX in its CPUID table.
    guest.ram.write(CODE, b"\x90\xc5\xf8\x77").unwrap();
    assert_eq!(guest.interrupted_at(), CODE + 1);
}

#[test]
fn page_tables_that_lead_to_themselves_end_the_guest() {
    let mut guest = Guest::new(false);
    guest.put(TABLES, TABLES | 3);
    assert_eq!(guest.run(), Exit::Stopped(CrashCause::TripleFault));
}

#[test]
fn interrupts_for_processors_that_are_not_there_reach_nobody() {
    let mut guest = Guest::new(false);
    let machine = guest.cpu.machine.clone();
    // Fixed, NMI, INIT and start-up (Intel SDM vol. 3, 11.6.1).
    for command in [0x40, 0x400, 0x4500, 0x4601] {
        for destination in (2..0xff).chain([u32::MAX - 1]) {
            machine.send(0, destination, command);
        }
    }
    assert_eq!(guest.interrupted_at(), WOKEN);
}

#[test]
fn code_that_another_processor_changes_runs_as_it_is_then() {
    let mut guest = Guest::new(false);
    // `mov eax, 1; cmp eax, 2; jne` back: loops until the 1 has become a 2.
    let waits = b"\xb8\x01\x00\x00\x00\x83\xf8\x02\x75\xf6\xcc";
    guest.ram.write(CODE, waits).unwrap();
    // `mov byte ptr [CODE + 1], 2`.
    let changes = b"\xc6\x04\x25\x01\x10\x00\x00\x02\xcc";
    guest.ram.write(HANDLER, changes).unwrap();
    let machine = guest.cpu.machine.clone();
    let mut other = Cpu::new(machine.clone(), 1).unwrap();
    Guest::begin(&mut other, HANDLER);
    other.dormant = false;
    let outside = guest.outside.clone();
    let ended = Exit::Stopped(CrashCause::TripleFault);
    scope(|threads| {
        let waiting = threads.spawn(|| guest.run());
        // By then the guest runs compiled code.
        sleep(Duration::from_millis(20));
        assert_eq!(other.run(&outside, &AtomicU64::new(0)), ended);
        let deadline = Instant::now() + Duration::from_secs(20);
        while !waiting.is_finished() && Instant::now() < deadline {
            sleep(Duration::from_millis(1));
        }
        machine.processors[0].kicked.store(true, Ordering::SeqCst);
        machine.processors[0].notice();
        assert_eq!(waiting.join().unwrap(), ended);
    });
    assert_eq!(guest.cpu.regs[RAX], 2);
}

/// Runs `code`, which must end with an interrupt that nobody handles, in 32-bit protected mode without paging. The memory
/// at [`HANDLER`] holds `data`.
fn run_in_32_bits(code: &[u8], data: &[u8]) -> Guest {
    let mut guest = Guest::new(false);
    guest.put(GDT + 8, 0x00cf_9b00_0000_ffff);
    guest.ram.write(CODE, code).unwrap();
    guest.ram.write(HANDLER, data).unwrap();
    (guest.cpu.bits, guest.cpu.cr0, guest.cpu.efer) = (32, 1, 0);
    assert_eq!(guest.run(), Exit::Stopped(CrashCause::TripleFault));
    guest
}

#[test]
fn an_absolute_address_in_the_upper_half_of_32_bits_leads_to_any_register() {
    // `mov ecx, [0xd0000000]; mov [0xd0000000], cl; int3`: the device leaves the bytes as they are, all ones.
    let code = b"\x8b\x0d\x00\x00\x00\xd0\x88\x0d\x00\x00\x00\xd0\xcc";
    let guest = run_in_32_bits(code, &[]);
    assert_eq!(guest.cpu.regs[RCX], 0xffff_ffff);
    assert_eq!(guest.cpu.regs[RAX], 0);
}

#[test]
fn descriptor_tables_are_stored_with_addresses_of_the_code_s_size() {
    // `sidt [HANDLER]; sgdt [HANDLER + 6]; int3`.
    let code = b"\x0f\x01\x0d\x00\x20\x00\x00\x0f\x01\x05\x06\x20\x00\x00\xcc";
    let guest = run_in_32_bits(code, &[0xee; 16]);
    let mut stored = [0; 16];
    guest.ram.read(HANDLER, &mut stored).unwrap();
    let table =
        |limit: u16, base: u64| [&limit.to_le_bytes()[..], &base.to_le_bytes()[..4]].concat();
    let expected = [table(0x40f, IDT), table(23, GDT), vec![0xee; 4]].concat();
    assert_eq!(stored, *expected);
}

#[test]
fn a_far_return_takes_as_much_from_the_stack_as_it_says() {
    // `push dword 8; push dword 0x100b; retf 4; ud2`, then at 0x100b `mov eax, esp; int3`.
    let code = b"\x6a\x08\x68\x0b\x10\x00\x00\xca\x04\x00\x90\x89\xe0\xcc";
    let guest = run_in_32_bits(code, &[]);
    assert_eq!(guest.cpu.regs[RAX], STACK + 4);
    // `push dword 0x8100a; retf` with 16 bits, then at 0x100a the same.
    let code = b"\x68\x0a\x10\x08\x00\x66\xcb\x90\x90\x90\x89\xe0\xcc";
    let guest = run_in_32_bits(code, &[]);
    assert_eq!(guest.cpu.regs[RAX], STACK);
}

#[test]
fn a_task_register_of_32_bits_has_a_short_descriptor() {
    // `mov ax, 0x10; ltr ax; int3`. The next descriptor would be the upper half of a long one.
    let mut guest = Guest::new(false);
    guest
        .ram
        .write(CODE, b"\x66\xb8\x10\x00\x0f\x00\xd8\xcc")
        .unwrap();
    guest.put(GDT + 16, 0x0000_8912_3456_0067);
    guest.put(GDT + 24, u64::MAX);
    guest.cpu.gdt.limit = 31;
    (guest.cpu.bits, guest.cpu.cr0, guest.cpu.efer) = (32, 1, 0);
    assert_eq!(guest.run(), Exit::Stopped(CrashCause::TripleFault));
    assert_eq!(guest.cpu.tr, (16, 0x0012_3456));
}
