//! Tests that restore saved devices, and that refuse invalid records.

use super::*;

/// A machine that was active and is paused, with a masked, pending vector.
fn paused() -> (Machine, Vec<PciDeviceState>) {
    let machine = machine();
    let driver = machine.driver(1);
    let mut rings = driver.start(VERSION_1 | EVENT_IDX, 2, SIZE);
    exchange(&driver, &mut rings[0], 0);
    exchange(&driver, &mut rings[1], 1);
    driver.program_vector(2, 0xfee0_0000, 0x102, true);
    rings[1].set_used_event(1);
    exchange(&driver, &mut rings[1], 2);
    driver.write_device_config(0, &[8, 8, 8, 8]);
    machine.root.quiesce_all();
    let (_, devices) = machine.root.save().unwrap();
    (machine, devices)
}

#[test]
fn a_restored_device_goes_on_where_the_saved_one_stopped() {
    let (source, saved) = paused();
    assert_eq!(saved[0].msix.pending, [0b100]);
    let target = successor(&source);
    target
        .root
        .restore(&Default::default(), &saved)
        .unwrap()
        .connect();
    let (_, again) = target.root.save().unwrap();
    assert_eq!(again, saved, "restoring changes nothing");
    assert_eq!(target.doorbells.addresses(), source.doorbells.addresses());
    assert_eq!(target.msi.delivered(), []);
    target.root.resume_all();

    let driver = target.driver(1);
    assert_eq!(driver.status(), 15);
    assert_eq!(driver.read_device_config(0), [8; 4]);
    assert_eq!(driver.interrupts(1), 1, "one on its way may have been lost");
    assert_eq!(driver.interrupts(2), 0);
    driver.program_vector(2, 0xfee0_0000, 0x102, false);
    assert_eq!(driver.interrupts(2), 1, "the pending one");
    let queue = saved[0].transport.queues[1];
    assert_eq!((queue.next_avail, queue.next_used), (2, 2));
    assert_works(&driver);
}

#[test]
fn a_restored_device_has_no_doorbell_and_raises_no_interrupt_until_it_is_connected() {
    let (source, mut saved) = paused();
    // Pending although open, as when the source's kernel refused the route.
    saved[0].msix.entries[2].masked = false;
    let target = successor(&source);
    let restored = target.root.restore(&Default::default(), &saved).unwrap();
    assert_eq!(target.doorbells.addresses(), [0_u64; 0]);
    assert_eq!(target.msi.delivered(), []);

    restored.connect();
    assert_eq!(target.doorbells.addresses(), source.doorbells.addresses());
    assert_eq!(target.driver(1).interrupts(2), 1);
    assert_eq!(target.root.save().unwrap().1[0].msix.pending, [0]);
}

#[test]
fn rings_continue_across_restores_without_losing_a_buffer() {
    let mut machine = machine();
    let mut ring = machine
        .driver(1)
        .start(VERSION_1 | EVENT_IDX, 2, SIZE)
        .remove(0);
    // Two buffers per machine, and more machines than the ring has entries.
    for round in 0..SIZE {
        let head = round * 2 % SIZE;
        machine.root.quiesce_all();
        // The first buffer is made available during the pause, without a doorbell.
        ring.push(head, &[(BUFFERS, 8, true)]);
        let (root, saved) = machine.root.save().unwrap();
        let target = successor(&machine);
        target.root.restore(&root, &saved).unwrap().connect();
        target.root.resume_all();
        let driver = target.driver(1);
        assert_eq!(driver.wait_used(&mut ring), (head, 0));
        exchange(&driver, &mut ring, head + 1);
        machine = target;
    }
}

#[test]
fn a_record_that_does_not_fit_is_refused_by_the_name_of_its_field() {
    type Spoil = fn(&mut PciDeviceState);
    let spoilers: [(&str, Spoil); 32] = [
        ("slot", |s| s.slot = 2),
        ("config", |s| s.config.truncate(255)),
        ("config", |s| s.config.resize(4096, 0)),
        ("config", |s| s.config[0] ^= 1),
        ("config", |s| s.config[0x10] ^= 1),
        ("msix.enabled", |s| s.msix.enabled = false),
        ("msix.function_masked", |s| s.msix.function_masked = true),
        ("msix.entries", |s| s.msix.entries.clear()),
        ("msix.entries", |s| {
            s.msix.entries.extend(s.msix.entries.clone());
        }),
        ("msix.entries.address", |s| s.msix.entries[0].address |= 1),
        ("msix.pending", |s| s.msix.pending.push(0)),
        ("msix.pending", |s| s.msix.pending.clear()),
        ("msix.pending", |s| s.msix.pending[0] = 8),
        ("transport.device_type", |s| s.transport.device_type = 2),
        ("transport.status", |s| s.transport.status = 4),
        ("transport.status", |s| s.transport.status |= 0x10),
        ("transport.negotiated_features", |s| {
            s.transport.negotiated_features |= 1 << 40;
        }),
        ("transport.negotiated_features", |s| {
            s.transport.negotiated_features &= !VERSION_1;
        }),
        ("transport.isr", |s| s.transport.isr = 4),
        ("transport.queue_vectors", |s| {
            s.transport.queue_vectors[0] = 3;
        }),
        ("transport.queue_vectors", |s| {
            s.transport.queue_vectors.truncate(1);
        }),
        ("transport.config_vector", |s| {
            s.transport.config_vector = 0xfffe;
        }),
        ("transport.queues", |s| s.transport.queues.truncate(1)),
        ("transport.queues.max_size", |s| {
            s.transport.queues[1].max_size = 32;
        }),
        ("transport.queues.event_idx_enabled", |s| {
            s.transport.queues[1].event_idx_enabled = false;
        }),
        ("transport.queues.ready", |s| s.transport.status = 3),
        ("queue 1", |s| s.transport.queues[1].size = 0),
        ("queue 1", |s| s.transport.queues[1].size = 32),
        ("queue 1", |s| s.transport.queues[1].desc_table += 8),
        ("queue 1", |s| s.transport.queues[1].used_ring = MEMORY),
        ("queue 1", |s| {
            s.transport.queues[1].avail_ring = u64::MAX - 1;
        }),
        ("Rng", |s| s.device.push(0)),
    ];
    let (source, saved) = paused();
    let target = successor(&source);
    target.root.quiesce_all();
    let before = target.root.save().unwrap();
    for (field, spoil) in spoilers {
        let mut bad = saved.clone();
        spoil(&mut bad[0]);
        let error = target
            .root
            .restore(&Default::default(), &bad)
            .err()
            .unwrap();
        let cause = match &error {
            crate::devices::pci::PciError::State { source, .. } => source.to_string(),
            other => other.to_string(),
        };
        assert!(cause.contains(field), "{field}: {cause}");
        assert_eq!(target.root.save().unwrap(), before, "{field} left a trace");
    }
    target
        .root
        .restore(&Default::default(), &saved)
        .unwrap()
        .connect();
    target.root.resume_all();
    assert_eq!(target.driver(1).status(), 15);
    let error = target.root.restore(&Default::default(), &saved);
    assert!(error.is_err(), "a device that works takes over nothing");
}
