//! Tests of what a PC adds: legacy interrupts, and other root buses.

use super::*;
use crate::memory::layout::{PCI_ECAM_START, PCI_OTHER_BUSES};
use crate::testing::named_nic;

/// Two devices that share a line.
fn sharing(source: Option<&Machine>) -> Machine {
    let mut machine = Machine::pc(&[]);
    if let Some(source) = source {
        machine.memory = source.memory.clone();
    }
    machine.add(1, probe());
    machine.add(5, probe());
    machine
}

/// A driver without MSI-X, whose device has raised an interrupt.
fn interrupted(machine: &Machine, slot: u8) -> Driver<'_> {
    let driver = machine.driver(slot);
    let mut rings = driver.start(VERSION_1, 2, SIZE);
    driver.set_msix_control(0);
    exchange(&driver, &mut rings[0], 0);
    // Stops the worker, which interrupts after it has returned the buffer. The next driver reuses the rings.
    driver.set_command(2);
    driver
}

#[test]
fn a_shared_line_is_asserted_while_any_enabled_pin_is() {
    let machine = sharing(None);
    let (first, second) = (interrupted(&machine, 1), interrupted(&machine, 5));
    assert!(machine.is_asserted(1) && !machine.is_asserted(2));
    assert_eq!(first.isr(), 1);
    assert!(machine.is_asserted(1));

    second.set_command(0x406);
    let [status] = machine.config(5, 6);
    assert_eq!((machine.is_asserted(1), status & 8), (false, 8));
    second.set_command(6);
    assert!(machine.is_asserted(1));
    second.enable_msix();
    assert!(!machine.is_asserted(1));
    second.set_msix_control(0);
    assert!(machine.is_asserted(1));
    machine.root.eject(5);
    assert!(!machine.is_asserted(1));
}

#[test]
fn a_restore_asserts_only_the_pins_that_were_asserted() {
    let source = sharing(None);
    interrupted(&source, 1);
    let served = interrupted(&source, 5);
    served.isr();
    served.set_command(6);
    source.root.quiesce_all();
    let (root, saved) = source.root.save().unwrap();
    let target = sharing(Some(&source));
    let restored = target.root.restore(&root, &saved).unwrap();
    assert!(
        !target.is_asserted(1),
        "the local APICs are not restored yet"
    );
    restored.connect();
    target.root.resume_all();
    assert!(target.is_asserted(1));
    assert_eq!(target.driver(1).isr(), 1);
    assert!(!target.is_asserted(1));
}

#[test]
fn a_nic_is_only_at_the_address_of_its_name() {
    let machine = Machine::pc(&[named_nic(2, "enp6s18")]);
    machine.add(2, probe());
    let functions = (0..8 << 8).map(|function| PCI_ECAM_START + (function << 12));
    let virtio = Vec::from_iter(functions.filter(|at| machine.load(*at) == [0xf4, 0x1a]));
    assert_eq!(virtio, [PCI_ECAM_START + (6 << 20) + (18 << 15)]);
    let bar = PCI_OTHER_BUSES.start;
    machine.write(virtio[0] + 0x10, &(bar as u32).to_le_bytes());
    machine.write(virtio[0] + 4, &[2]);
    assert_eq!(machine.doorbells.addresses(), [bar + 0x3000, bar + 0x3004]);
}
