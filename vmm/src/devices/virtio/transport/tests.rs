//! Tests of the transport with well-behaved and hostile drivers.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use proptest::prelude::*;
use virtio_queue::{QueueOwnedT, QueueT};

use crate::devices::virtio::mock::{BUFFERS, Driver, EVENT_IDX, MEMORY, Machine, VERSION_1};
use crate::devices::virtio::requests::read_config;
use crate::devices::virtio::testing::TestRing;
use crate::devices::virtio::worker::{Handler, Poller, Source, Worker, WorkerControl};
use crate::devices::virtio::{
    ActivateError, Activation, ActiveQueue, DeviceType, RestoreError, VirtioDevice, VirtioInterrupt,
};
use godwit_proto::state::pci::PciDeviceState;

mod pc;
mod random;
mod restored;

const SIZE: u16 = 16;
/// A feature bit of the probe.
const PROBE_FEATURE: u64 = 1 << 5;

/// A device that returns every buffer unused, on two queues, with four bytes of writable
/// configuration.
struct Probe {
    config: [u8; 4],
    refuse: Arc<AtomicBool>,
    interrupt: Arc<OnceLock<Arc<dyn VirtioInterrupt>>>,
    worker: Option<Worker<Echo>>,
}

struct Echo(Activation);

impl Handler for Echo {
    fn sources(&self) -> Vec<Source> {
        (0..)
            .zip(&self.0.queues)
            .map(|(token, q)| Source::kick(&q.kick, token))
            .collect()
    }

    fn handle(&mut self, token: u64, _: &mut Poller) -> ControlFlow<()> {
        let echoed = self.echo(token as usize);
        self.0.interrupt.continue_or_reset(echoed)
    }
}

impl Echo {
    fn echo(&mut self, queue: usize) -> Result<(), virtio_queue::Error> {
        let (active, memory) = (&mut self.0.queues[queue], &self.0.memory);
        let before = active.queue.next_used();
        loop {
            while let Some(chain) = active.queue.iter(memory)?.next() {
                active.queue.add_used(memory, chain.head_index(), 0)?;
            }
            if !active.queue.enable_notification(memory).unwrap() {
                break;
            }
        }
        if active.queue.next_used() != before && active.queue.needs_notification(memory).unwrap() {
            self.0.interrupt.used(active.index).unwrap();
        }
        Ok(())
    }
}

impl VirtioDevice for Probe {
    fn device_type(&self) -> DeviceType {
        DeviceType::Rng
    }
    fn features(&self) -> u64 {
        PROBE_FEATURE
    }
    fn queue_sizes(&self) -> &[u16] {
        &[SIZE, SIZE]
    }
    fn read_config(&self, offset: u64, data: &mut [u8]) {
        read_config(&self.config, offset, data);
    }
    fn write_config(&mut self, offset: u64, data: &[u8]) {
        for (at, byte) in (offset..).zip(data) {
            if let Some(place) = self.config.get_mut(at as usize) {
                *place = *byte;
            }
        }
    }
    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        if self.refuse.load(Ordering::SeqCst) || activation.queues.is_empty() {
            return Err(activation.wrong_queues(DeviceType::Rng, "a queue"));
        }
        let _ = self.interrupt.set(activation.interrupt.clone());
        self.worker = Some(Worker::spawn("probe", Echo(activation)).unwrap());
        Ok(())
    }
    fn worker(&self) -> Option<&dyn WorkerControl> {
        Some(self.worker.as_ref()?)
    }
    fn quiesce(&mut self) -> Vec<ActiveQueue> {
        self.worker
            .take()
            .map_or_else(Vec::new, |worker| worker.stop().0.queues)
    }
    fn save(&self) -> Vec<u8> {
        self.config.to_vec()
    }
    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError> {
        self.config = state
            .try_into()
            .map_err(|error| RestoreError::new(DeviceType::Rng, error))?;
        Ok(())
    }
}

fn probe() -> Box<Probe> {
    Box::new(Probe {
        config: [1, 2, 3, 4],
        refuse: Arc::default(),
        interrupt: Arc::default(),
        worker: None,
    })
}

fn machine() -> Machine {
    Machine::with_device(probe())
}

/// A machine into which the state of `source` can be restored.
fn successor(source: &Machine) -> Machine {
    let target = Machine::with_memory(source.memory.clone());
    target.add(1, probe());
    target
}

/// Resets the device and checks that it returns a buffer.
fn assert_works(driver: &Driver<'_>) {
    let mut rings = driver.start(VERSION_1, 2, SIZE);
    exchange(driver, &mut rings[1], 3);
}

fn exchange(driver: &Driver<'_>, ring: &mut TestRing, head: u16) {
    driver.offer(ring, head, &[(BUFFERS, 8, true)]);
    assert_eq!(driver.wait_used(ring), (head, 0));
}

#[test]
fn a_driver_finds_the_structures_negotiates_and_exchanges_buffers() {
    let machine = machine();
    let driver = machine.driver(1);
    assert_eq!(
        driver.offered(),
        PROBE_FEATURE | 7 << 28 & !(1 << 30) | VERSION_1
    );
    assert_eq!(u16::from_le_bytes(driver.read_common(0x12)), 2);
    let mut rings = driver.start(VERSION_1 | PROBE_FEATURE, 2, SIZE);
    for round in 0..40 {
        exchange(&driver, &mut rings[round % 2], round as u16 % SIZE);
    }
    // The worker raises the interrupt after it has put one or several buffers into the ring.
    machine.root.quiesce_all();
    assert!((1..=20).contains(&driver.interrupts(1)));
    assert!((1..=20).contains(&driver.interrupts(2)));
    assert_eq!(driver.interrupts(0), 0);
    assert_eq!(driver.isr(), 0, "with MSI-X the ISR says nothing");
}

#[test]
fn device_configuration_is_the_devices_and_ends_in_zeros() {
    let machine = machine();
    let driver = machine.driver(1);
    assert_eq!(driver.read_device_config(2), [3, 4, 0, 0]);
    driver.write_device_config(1, &[9, 9]);
    assert_eq!(driver.read_device_config(0), [1, 9, 9, 4]);
}

#[test]
fn features_must_be_offered_and_include_version_1() {
    let machine = machine();
    let driver = machine.driver(1);
    assert!(!driver.negotiate(0));
    assert!(!driver.negotiate(PROBE_FEATURE));
    assert!(!driver.negotiate(VERSION_1 | 1 << 6));
    assert!(driver.negotiate(VERSION_1));
    driver.accept(VERSION_1 | 1 << 6);
    driver.write_common(0x08, &0u32.to_le_bytes());
    assert_eq!(driver.read_common(0x0c), [0; 4], "they are frozen");
    driver.write_common(0x00, &2u32.to_le_bytes());
    assert_eq!(u32::from_le_bytes(driver.read_common(0x04)), 0);
}

#[test]
fn status_bits_stick_in_their_order_only() {
    let machine = machine();
    let driver = machine.driver(1);
    driver.accept(VERSION_1);
    let (written, read) = ([2, 8, 4, 1, 8, 4, 3, 4], [0, 0, 0, 1, 1, 1, 3, 3]);
    for (wanted, found) in written.into_iter().zip(read) {
        driver.set_status(wanted);
        assert_eq!(driver.status(), found, "after writing {wanted}");
    }
    driver.set_status(0x80);
    assert_eq!(driver.status(), 0x83, "FAILED is always possible");
    driver.set_status(0);
    assert_eq!(driver.status(), 0);
    driver.accept(VERSION_1);
    driver.set_status(11);
    let status = driver.status();
    assert_eq!(status, 11, "several bits at once count in their order");
}

#[test]
fn a_queue_is_set_up_between_features_ok_and_driver_ok_only() {
    let machine = machine();
    let driver = machine.driver(1);
    driver.set_status(3);
    driver.describe_queue(0, 4);
    driver.enable_queue(0);
    assert_eq!(driver.read_common(0x18), SIZE.to_le_bytes());
    assert_eq!(driver.read_common(0x1c), [0, 0]);
    assert_eq!(driver.read_common(0x20), [0; 8]);

    let rings = driver.start(VERSION_1, 1, 8);
    driver.select(0);
    driver.write_common(0x18, &4u16.to_le_bytes());
    driver.write_common(0x28, &[0; 8]);
    driver.write_common(0x1c, &[0, 0]);
    assert_eq!(driver.read_common(0x18), 8u16.to_le_bytes());
    assert_ne!(driver.read_common(0x28), [0; 8]);
    assert_eq!(driver.read_common(0x1c), [1, 0]);
    driver.select(1);
    driver.enable_queue(1);
    assert_eq!(driver.read_common(0x1c), [0, 0]);
    driver.select(2);
    assert_eq!(driver.read_common(0x18), [0, 0], "there is no third queue");
    driver.write_common(0x18, &4u16.to_le_bytes());
    driver.write_common(0x1a, &[0, 0]);
    driver.enable_queue(2);
    drop(rings);
}

#[test]
fn a_ring_that_cannot_be_used_is_not_enabled_and_a_reset_cures_the_device() {
    let machine = machine();
    let driver = machine.driver(1);
    for size in [0, 3, 32, 0x8000, 0xffff] {
        assert!(driver.negotiate(VERSION_1));
        driver.describe_queue(0, size);
        driver.enable_queue(0);
        assert_eq!(driver.read_common(0x1c), [0, 0], "size {size}");
        assert_eq!(driver.status(), 0x4b, "size {size}");
        driver.set_status(15);
        driver.kick(0);
        assert_works(&driver);
    }
    for (register, address) in [
        (0x20, 0x10_0008u64),
        (0x28, 0x10_0001),
        (0x30, 0x10_0002),
        (0x20, MEMORY),
        (0x20, MEMORY - 0x80),
        (0x28, MEMORY - 8),
        (0x30, MEMORY - 8),
        (0x30, !3u64),
        (0x28, !1u64),
        (0x20, !15u64),
        (0x28, 0),
    ] {
        assert!(driver.negotiate(VERSION_1));
        driver.describe_queue(0, SIZE);
        driver.write_common(register, &address.to_le_bytes());
        assert_eq!(driver.read_common(register), address.to_le_bytes());
        driver.enable_queue(0);
        let case = format!("{register:#x} {address:#x}");
        assert_eq!(driver.read_common(0x1c), [0, 0], "{case}");
        assert_eq!(driver.status(), 0x4b, "{case}");
    }
    assert_works(&driver);
}

#[test]
fn without_msix_the_isr_says_what_happened_until_it_is_read() {
    let probe = probe();
    let interrupt = probe.interrupt.clone();
    let machine = Machine::with_device(probe);
    let driver = machine.driver(1);
    let mut rings = driver.start(VERSION_1, 1, SIZE);
    driver.set_msix_control(0);
    exchange(&driver, &mut rings[0], 0);
    let mut isr = 0;
    assert!(machine.msi.wait(|| {
        isr |= driver.isr();
        isr == 1
    }));
    assert_eq!(driver.isr(), 0);
    let generation = driver.read_common::<1>(0x15)[0];
    interrupt.get().unwrap().config_changed().unwrap();
    assert_eq!(driver.isr(), 2);
    assert_eq!(driver.read_common::<1>(0x15)[0], generation.wrapping_add(1));
}

#[test]
fn a_configuration_change_raises_its_own_vector() {
    let probe = probe();
    let interrupt = probe.interrupt.clone();
    let machine = Machine::with_device(probe);
    let driver = machine.driver(1);
    driver.start(VERSION_1, 1, SIZE);
    assert_eq!(driver.interrupts(0), 0);
    let interrupt = interrupt.get().unwrap();
    interrupt.config_changed().unwrap();
    assert_eq!(driver.interrupts(0), 1);
    driver.write_common(0x10, &5u16.to_le_bytes());
    let vector = driver.read_common(0x10);
    assert_eq!(vector, [0xff; 2], "vector 5 does not exist");
    interrupt.config_changed().unwrap();
    assert_eq!(driver.interrupts(0), 1);
}

#[test]
fn doorbells_follow_the_bar_and_memory_decoding() {
    let machine = machine();
    let mut driver = machine.driver(1);
    let at = |bar: u64| vec![bar + 0x3000, bar + 0x3004];
    assert_eq!(machine.doorbells.addresses(), at(driver.bar));
    driver.set_command(4);
    assert!(machine.doorbells.addresses().is_empty());
    let data = machine.load(driver.bar + 0x14);
    assert_eq!(data, [0xff], "nothing answers while memory decoding is off");

    // Probe the size as kernels do, then move the BAR.
    machine.ecam_write(1, 0x10, &[0xff; 4]);
    machine.ecam_write(1, 0x14, &[0xff; 4]);
    let probe = machine.config(1, 0x10);
    assert_eq!(u64::from_le_bytes(probe) & !0xf, !0x7fff);
    assert_eq!(probe[0] & 0xf, 4);
    let old = driver.bar;
    driver.bar = 0xdfff_8000;
    machine.ecam_write(1, 0x10, &driver.bar.to_le_bytes());
    driver.set_command(6);
    assert_eq!(machine.doorbells.addresses(), at(driver.bar));
    assert_eq!(machine.load(old + 0x14), [0xff]);
    let mut rings = driver.start(VERSION_1, 1, SIZE);
    exchange(&driver, &mut rings[0], 0);

    // Move the BAR of an active device in two halves: in between it is outside the window.
    machine.ecam_write(1, 0x14, &1u32.to_le_bytes());
    assert!(machine.doorbells.addresses().is_empty());
    machine.ecam_write(1, 0x10, &0xc800_0000u32.to_le_bytes());
    machine.ecam_write(1, 0x14, &0u32.to_le_bytes());
    driver.bar = 0xc800_0000;
    assert_eq!(machine.doorbells.addresses(), at(driver.bar));
    exchange(&driver, &mut rings[0], 1);
}

#[test]
fn a_doorbell_that_the_kernel_refuses_rings_through_an_exit() {
    let machine = machine();
    machine.doorbells.refuse();
    let driver = machine.driver(1);
    assert!(machine.doorbells.addresses().is_empty());
    let mut rings = driver.start(VERSION_1, 1, SIZE);
    exchange(&driver, &mut rings[0], 0);
    machine.write(driver.doorbell(200), &[0; 4]);
}

#[test]
fn the_configuration_window_reaches_the_bar() {
    let machine = machine();
    let driver = machine.driver(1);
    let mut rings = driver.start(VERSION_1, 1, SIZE);
    let aim = |bar: u8, offset: u32, len: u32| {
        machine.port_write(1, driver.window as u8 + 4, &[bar]);
        machine.port_write(1, driver.window as u8 + 8, &offset.to_le_bytes());
        machine.port_write(1, driver.window as u8 + 12, &len.to_le_bytes());
    };
    let peek = || {
        let mut data = [0; 4];
        machine.port_read(1, driver.window as u8 + 16, &mut data);
        data
    };
    aim(0, 0x14, 1);
    assert_eq!(peek()[0], 15);
    aim(0, 0x12, 2);
    assert_eq!(peek()[..2], [2, 0]);
    rings[0].push(0, &[(BUFFERS, 8, true)]);
    aim(0, 0x3000, 2);
    machine.port_write(1, driver.window as u8 + 16, &[0, 0]);
    assert_eq!(driver.wait_used(&mut rings[0]), (0, 0));
    // While the window is invalid, the data register just holds its value.
    for (bar, offset, len) in [
        (1, 0x14, 1),
        (0, 0x14, 3),
        (0, 0x15, 2),
        (0, 0x8000, 4),
        (0, u32::MAX, 1),
    ] {
        aim(bar, offset, len);
        machine.port_write(1, driver.window as u8 + 16, &[7; 4]);
        assert_eq!(peek(), [7; 4]);
    }
    aim(0, 0x14, 1);
    machine.port_write(1, driver.window as u8 + 16, &[0]);
    assert_eq!(driver.status(), 0, "a write through the window resets too");
}

#[test]
fn a_device_works_only_while_it_is_bus_master() {
    let machine = machine();
    let driver = machine.driver(1);
    let mut rings = driver.start(VERSION_1, 1, SIZE);
    exchange(&driver, &mut rings[0], 0);
    driver.set_command(2);
    driver.offer(&mut rings[0], 1, &[(BUFFERS, 8, true)]);
    assert_eq!(rings[0].used_index(), 1, "its worker is gone");
    driver.set_command(6);
    assert_eq!(driver.wait_used(&mut rings[0]), (1, 0));
}

#[test]
fn used_event_holds_interrupts_back_until_it_is_passed() {
    let machine = machine();
    let driver = machine.driver(1);
    let mut rings = driver.start(VERSION_1 | EVENT_IDX, 1, SIZE);
    let ring = &mut rings[0];
    ring.set_used_event(5);
    for head in 0..10 {
        driver.offer(ring, head, &[(BUFFERS, 8, true)]);
        driver.wait_used(ring);
    }
    // The worker decides about the interrupt after it has put the buffer into the ring; quiescing
    // waits for that.
    machine.root.quiesce_all();
    assert_eq!(driver.interrupts(1), 1);
}

#[test]
fn an_available_index_from_nowhere_needs_a_reset_and_says_so() {
    let machine = machine();
    let driver = machine.driver(1);
    let rings = driver.start(VERSION_1, 1, SIZE);
    rings[0].set_avail_index(SIZE + 1);
    driver.kick(0);
    driver.wait_needs_reset();
    assert!(machine.msi.wait(|| driver.interrupts(0) == 1));
    driver.kick(0);
    driver.set_status(15);
    assert_eq!(driver.status(), 0x4f, "only a reset cures it");
    assert_works(&driver);
}

#[test]
fn a_device_that_cannot_start_needs_a_reset() {
    let device = probe();
    let refuse = device.refuse.clone();
    let machine = Machine::with_device(device);
    let driver = machine.driver(1);
    refuse.store(true, Ordering::SeqCst);
    driver.negotiate(VERSION_1);
    driver.describe_queue(0, SIZE);
    driver.enable_queue(0);
    driver.set_status(15);
    assert_eq!(driver.status(), 0x4f);
    refuse.store(false, Ordering::SeqCst);
    driver.set_command(2);
    driver.set_command(6);
    assert_eq!(driver.status(), 0x4f);
    assert_works(&driver);
}

#[test]
fn a_machine_reset_leaves_a_function_as_after_power_on() {
    let machine = machine();
    let fresh: [u8; 256] = machine.config(1, 0);
    let driver = machine.driver(1);
    driver.start(VERSION_1, 2, SIZE);
    machine.root.reset();
    assert_eq!(machine.config(1, 0), fresh);
    assert!(machine.doorbells.addresses().is_empty());
    let driver = machine.driver(1);
    assert_eq!(driver.status(), 0);
    let control = machine.load(driver.bar + driver.msix_table + 12);
    assert_eq!(control, [1, 0, 0, 0], "every vector is masked again");
    assert_works(&driver);
}

#[test]
fn a_kick_during_a_pause_is_served_on_resume() {
    let machine = machine();
    let driver = machine.driver(1);
    let mut rings = driver.start(VERSION_1, 2, SIZE);
    assert!(machine.root.save().is_err(), "it still works");
    for head in 0..5 {
        machine.root.quiesce_all();
        driver.offer(&mut rings[1], head, &[(BUFFERS, 8, true)]);
        assert_eq!(rings[1].used_index(), head);
        machine.root.resume_all();
        assert_eq!(driver.wait_used(&mut rings[1]), (head, 0));
    }
}
