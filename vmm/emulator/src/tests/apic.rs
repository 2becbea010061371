//! The modes and priorities of the APICs, and NMIs.

use godwit_memory::layout::{IOAPIC_START, LOCAL_APIC_START as APIC};

use super::*;
use crate::msr::{APIC_BASE, TSC_DEADLINE};
use crate::smp::event;

fn read(cpu: &mut Cpu, address: u64) -> u32 {
    let mut bytes = [0; 4];
    cpu.mmio_load(address, &mut bytes);
    u32::from_le_bytes(bytes)
}

fn write(cpu: &mut Cpu, address: u64, value: u32) {
    cpu.mmio_store(address, &value.to_le_bytes());
}

/// Accepts the next interrupt.
fn take(cpu: &mut Cpu) -> Option<u8> {
    cpu.apic.collect(&cpu.machine);
    cpu.apic
        .deliverable()
        .inspect(|&vector| cpu.apic.accept(vector))
}

#[test]
fn the_base_register_selects_the_interface() {
    let cpu = &mut Guest::new(false).cpu;
    cpu.set_cpuid(cpuid(1, [0, 0, 0, 1 << 9]));
    let (off, xapic, x2apic, page) = (0, 0x800, 0xc00, 0xfed0_0000);
    for (requested, mode) in [
        (off, off),
        (x2apic, off),
        (0x801, off),
        (xapic, xapic),
        (0x400, xapic),
        (x2apic, x2apic),
        (xapic, x2apic),
    ] {
        assert_eq!(
            cpu.write_msr(APIC_BASE, page | requested),
            requested == mode
        );
        assert_eq!(read(cpu, page + 0x30) != u32::MAX, mode == xapic);
        assert_eq!(cpu.read_msr(0x803).is_some(), mode == x2apic);
        assert_eq!(cpu.cpuid_leaf(1, 0)[3] == 0, mode == off);
    }
    cpu.take_events(event::INIT);
    assert!(cpu.write_msr(0x830, 5 << 32 | 0x40));
    assert_eq!(cpu.read_msr(0x830), Some(5 << 32 | 0x40));
    assert_eq!(cpu.read_msr(0x80b), None);
    for (index, value) in [
        (0x802, 0),
        (0x80b, 1),
        (0x80e, 0),
        (0x838, 1 << 32),
        (0x83f, 0x100),
    ] {
        assert!(!cpu.write_msr(index, value), "{index:#x}");
    }
}

#[test]
fn cr8_is_the_task_priority_also_in_the_state_of_an_earlier_version() {
    let mut guest = Guest::new(false);
    // `mov al, 4; mov cr8, rax`
    guest.finish(b"\xb0\x04\x44\x0f\x22\xc0\xcc");
    let cpu = &mut guest.cpu;
    let mut state = cpu.save(None);
    assert_eq!(std::mem::take(&mut state.lapic[0x80]), 0x40);
    cpu.restore(&state, None).unwrap();
    cpu.machine.send(0, 0, VECTOR.into());
    assert_eq!(take(cpu), None);
    cpu.machine.processors[0]
        .attention
        .store(false, Ordering::SeqCst);
    write(cpu, APIC + 0x80, 0x30);
    assert!(cpu.machine.processors[0].attention.load(Ordering::SeqCst));
    assert_eq!((cpu.apic.cr8(), take(cpu)), (3, Some(VECTOR)));
    assert_eq!(read(cpu, APIC + 0xa0), 0x40);
}

#[test]
fn a_logical_destination_can_name_a_cluster() {
    let cpu = &mut Guest::new(false).cpu;
    write(cpu, APIC + 0xd0, 0x21 << 24);
    write(cpu, APIC + 0xe0, 0x0fff_ffff);
    for (destination, expected) in [(0x31, None), (0x22, None), (0x23, Some(VECTOR))] {
        cpu.machine.send(0, destination, 0x800 | u32::from(VECTOR));
        assert_eq!(take(cpu), expected);
    }
}

#[test]
fn a_change_of_mode_does_not_revive_the_timer() {
    let cpu = &mut Guest::new(false).cpu;
    write(cpu, APIC + 0x380, 1);
    sleep(Duration::from_micros(1));
    write(cpu, APIC + 0x320, 1 << 17);
    assert_eq!(cpu.apic.deadline, u64::MAX);
    write(cpu, APIC + 0x320, 2 << 17);
    assert!(cpu.write_msr(TSC_DEADLINE, 1 << 60));
    write(cpu, APIC + 0x380, 0);
    assert_eq!(cpu.apic.deadline, 1 << 60);
    write(cpu, APIC + 0x320, 0);
    assert_eq!(cpu.apic.deadline, u64::MAX);
}

#[test]
fn a_level_triggered_interrupt_repeats_until_its_line_falls() {
    let cpu = &mut Guest::new(false).cpu;
    for (offset, value) in [(0, 0x38), (0x10, 0x8040), (0, 0), (0x10, 5 << 24), (0, 2)] {
        write(cpu, IOAPIC_START + offset, value);
    }
    assert_eq!(read(cpu, IOAPIC_START + 0x10), 5 << 24, "arbitration ID");
    let line = crate::InterruptPorts(cpu.machine.clone()).level_line(20);
    for is_asserted in [true, true, false] {
        line.set_level(is_asserted).unwrap();
        write(cpu, APIC + 0xb0, 0);
        assert_eq!(take(cpu), is_asserted.then_some(VECTOR));
    }
}

#[test]
fn one_nmi_waits_for_the_handler_of_another_across_a_migration() {
    let mut guest = Guest::new(true);
    // A write to the device, which stops the vCPU; `jmp +0; add rcx, [rsp]; iretq`.
    guest.handle(
        2,
        &[&SLEEPS[..9], b"\xeb\x00\x48\x03\x0c\x24\x48\xcf"].concat(),
    );
    for _ in 0..3 {
        guest.cpu.machine.send(0, 0, 0x400);
    }
    assert_eq!(guest.run(), Exit::Kicked);
    let mut guest = guest.moved();
    guest.finish(b"\xcc");
    assert_eq!(guest.cpu.regs[RCX], 2 * CODE);
}

#[test]
fn an_nmi_waits_for_the_instruction_after_sti() {
    let mut guest = Guest::new(false);
    guest.handle(2, TELLS);
    guest.cpu.shadow = Some(CODE);
    guest.cpu.machine.send(0, 0, 0x400);
    guest.finish(b"\x90\xcc");
    assert_eq!(guest.cpu.regs[RAX], CODE + 1);
}

#[test]
fn a_periodic_timer_reloads_before_its_interrupt_is_noticed() {
    let cpu = &mut Guest::new(false).cpu;
    // Divided by 128, a period takes minutes.
    for (offset, value) in [(0x3e0, 0xa), (0x320, 1 << 17), (0x380, u32::MAX)] {
        write(cpu, APIC + offset, value);
    }
    cpu.tsc.advance((cpu.apic.deadline - cpu.tsc.now()) / 4 * 9);
    assert_eq!(read(cpu, APIC + 0x390) >> 31, 1);
    assert_eq!(cpu.save(None).lapic[0x390..0x394], [0; 4]);
}
