//! Tests of the tablet behind its transport.

use super::waiting::{Event, MOST_WAITING, Waiting};
use super::{Pointer, Tablet, TabletHandle};
use crate::devices::virtio::VirtioDevice;
use crate::devices::virtio::mock::{BUFFERS, Driver, EVENT_IDX, Machine, VERSION_1};
use crate::devices::virtio::testing::TestRing;
use crate::testing::TestMemory;

/// The kind, the code and the value of an event.
type Told = (u16, u16, i32);

const END: Told = (0, 0, 0);
const LEFT: u8 = 0b001;
const RIGHT: u8 = 0b100;

fn x(value: i32) -> Told {
    (3, 0, value)
}

fn y(value: i32) -> Told {
    (3, 1, value)
}

/// A button of the driver: 0 left, 1 right, 2 middle.
fn button(number: u16, value: i32) -> Told {
    (1, 0x110 + number, value)
}

fn at(x: u16, buttons: u8) -> Pointer {
    Pointer {
        x,
        y: 7,
        buttons,
        wheel: 0,
    }
}

fn turned(x: u16, wheel: i16) -> Pointer {
    Pointer { wheel, ..at(x, 0) }
}

fn on(machine: Machine) -> (Machine, TabletHandle) {
    let tablet = Tablet::new().unwrap();
    let handle = tablet.handle();
    machine.add(1, Box::new(tablet));
    (machine, handle)
}

/// Gives the driver's buffer `head` to the device.
fn offer(driver: &Driver<'_>, ring: &mut TestRing, head: u16) {
    driver.offer(ring, head, &[(BUFFERS + u64::from(head) * 8, 8, true)]);
}

/// The next event, for which a buffer waits.
fn next(driver: &Driver<'_>, ring: &mut TestRing) -> Told {
    let (head, length) = driver.wait_used(ring);
    assert_eq!(length, 8);
    let place = BUFFERS + u64::from(head) * 8;
    let [a, b, c, d, value @ ..]: [u8; 8] = driver.machine.memory.value_at(place);
    let (kind, code) = (u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]));
    (kind, code, i32::from_le_bytes(value))
}

fn receive(driver: &Driver<'_>, ring: &mut TestRing, expected: &[Told]) {
    for expected in expected {
        offer(driver, ring, 0);
        assert_eq!(next(driver, ring), *expected);
    }
}

/// What a driver that reads everything is told.
fn told(waiting: &mut Waiting) -> Vec<Told> {
    let events = std::iter::from_fn(|| waiting.take());
    events
        .map(|Event { kind, code, value }| (kind, code, value))
        .collect()
}

#[test]
fn a_driver_finds_a_tablet_with_three_buttons_and_a_wheel() {
    let (machine, _) = on(Machine::new());
    let driver = machine.driver(1);
    let read = |select: u8, subselect: u8| {
        driver.write_device_config(0, &[select]);
        driver.write_device_config(1, &[subselect]);
        let [found @ .., size, _, _, _, _, _] = driver.read_device_config::<8>(0);
        assert_eq!(found, [select, subselect]);
        let content: [u8; 128] = driver.read_device_config(8);
        assert!(content[size.into()..].iter().all(|&byte| byte == 0));
        content[..size.into()].to_vec()
    };
    assert_eq!(read(0x01, 0), b"Godwit tablet");
    assert_eq!(read(0x03, 0), [6, 0, 0xf4, 0x1a, 0x52, 0x10, 1, 0]);
    let keys = read(0x11, 1);
    assert_eq!((keys.len(), keys[0x22]), (0x23, 0b111));
    assert_eq!(read(0x11, 2), [0, 1]);
    assert_eq!(read(0x11, 3), [0b11]);
    for axis in [0, 1] {
        let range = read(0x12, axis);
        assert_eq!(range[..8], [0, 0, 0, 0, 0xff, 0x7f, 0, 0]);
        assert_eq!(range[8..], [0; 12]);
    }
    for (select, subselect) in [(0, 0), (2, 0), (0x10, 0), (0x11, 0x11), (0x12, 2), (1, 1)] {
        assert!(read(select, subselect).is_empty(), "{select} {subselect}");
    }
}

#[test]
fn a_driver_is_told_of_each_change_once() {
    let (machine, handle) = on(Machine::new());
    let driver = machine.driver(1);
    handle.set_pointer(at(1, LEFT));
    let mut rings = driver.start(VERSION_1 | EVENT_IDX, 2, 16);
    let ring = &mut rings[0];
    for head in 0..16 {
        offer(&driver, ring, head);
    }
    handle.set_pointer(at(10, 0));
    for expected in [x(10), y(7), END] {
        assert_eq!(
            next(&driver, ring),
            expected,
            "a click without a driver counts"
        );
    }
    handle.set_pointer(at(10, LEFT | RIGHT));
    for expected in [x(10), y(7), button(0, 1), button(1, 1), END] {
        assert_eq!(next(&driver, ring), expected);
    }
    handle.set_pointer(turned(11, -1));
    for expected in [x(11), y(7), button(0, 0), button(1, 0), (2, 8, -1), END] {
        assert_eq!(next(&driver, ring), expected);
    }
}

#[test]
fn a_slow_driver_gets_the_newest_position_and_every_click() {
    let mut waiting = Waiting::default();
    (0..1000).for_each(|x| waiting.push(at(x, 0)));
    waiting.push(at(1000, LEFT));
    (1001..2000).for_each(|x| waiting.push(at(x, LEFT)));
    waiting.push(at(2000, 0));
    waiting.push(turned(2000, 1));
    waiting.push(at(2001, 0));
    waiting.push(at(2002, 0));
    let expected = [
        &[x(1000), y(7), button(0, 1), END][..],
        &[x(2000), y(7), button(0, 0), END],
        &[x(2000), y(7), (2, 8, 1), END],
        &[x(2002), y(7), END],
    ];
    assert_eq!(told(&mut waiting), expected.concat());
}

#[test]
fn a_driver_that_reads_nothing_costs_little_and_no_button_stays_pressed() {
    let mut waiting = Waiting::default();
    for _ in 0..5 * MOST_WAITING {
        waiting.push(at(1, LEFT));
        waiting.push(turned(2, 1));
    }
    assert_eq!(waiting.changes.len(), MOST_WAITING);
    let told = told(&mut waiting);
    let presses = told.iter().filter(|&&event| event == button(0, 1)).count();
    assert_eq!(presses, MOST_WAITING / 2);
    let last = told.iter().rfind(|(kind, ..)| *kind == 1);
    assert_eq!(last, Some(&button(0, 0)));
    let turns = told.iter().filter(|(kind, ..)| *kind == 2);
    assert_eq!(
        turns.map(|(.., turn)| turn).sum::<i32>(),
        5 * MOST_WAITING as i32
    );
}

#[test]
fn a_change_that_the_driver_knows_in_part_is_completed() {
    let mut waiting = Waiting::default();
    waiting.push(at(1, 0));
    assert!(waiting.take().is_some());
    waiting.push(at(2, 0));
    waiting.push(at(3, 0));
    assert_eq!(told(&mut waiting), [y(7), END, x(3), y(7), END]);
}

#[test]
fn a_pause_a_save_and_a_restore_lose_no_click_and_a_reset_forgets_them() {
    let (source, handle) = on(Machine::new());
    let driver = source.driver(1);
    driver.write_device_config(0, &[0x11, 3]);
    let mut rings = driver.start(VERSION_1, 2, 16);
    driver.write_device_config(0, &[0x11, 3]);
    handle.set_pointer(at(5, LEFT));
    receive(&driver, &mut rings[0], &[x(5), y(7)]);
    source.root.quiesce_all();
    handle.set_pointer(at(6, 0));

    let (target, moved) = on(Machine::with_memory(source.memory.clone()));
    target.restore_from(&source);
    target.root.resume_all();
    moved.set_pointer(at(8, RIGHT));
    let driver = target.driver(1);
    assert_eq!(driver.read_device_config(0), [0x11, 3, 1]);
    let rest = [button(0, 1), END, x(6), y(7), button(0, 0), END];
    receive(&driver, &mut rings[0], &rest);
    receive(&driver, &mut rings[0], &[x(8), y(7)]);

    driver.set_status(0);
    assert_eq!(driver.read_device_config(0), [0, 0, 0]);
    let mut rings = driver.start(VERSION_1, 2, 16);
    moved.set_pointer(at(9, 0));
    receive(&driver, &mut rings[0], &[x(9), y(7), END]);
}

#[test]
fn the_status_queue_takes_everything_and_a_bad_event_buffer_needs_a_reset() {
    let (machine, handle) = on(Machine::new());
    let driver = machine.driver(1);
    let bad: [&[(u64, u32, bool)]; 3] = [
        &[(BUFFERS, 7, true)],
        &[(BUFFERS, 8, false)],
        &[(BUFFERS, 8, false), (BUFFERS, 8, true)],
    ];
    for buffers in bad {
        let mut rings = driver.start(VERSION_1, 2, 16);
        driver.offer(&mut rings[1], 3, &[(BUFFERS, 8, false)]);
        assert_eq!(driver.wait_used(&mut rings[1]), (3, 0));
        handle.set_pointer(at(1, 0));
        driver.offer(&mut rings[0], 0, buffers);
        driver.wait_needs_reset();
        assert_eq!(rings[0].used_index(), 0);
    }
    let mut rings = driver.start(VERSION_1, 2, 16);
    handle.set_pointer(at(2, 0));
    receive(&driver, &mut rings[0], &[x(2), y(7), END]);
}

#[test]
fn a_record_that_does_not_fit_is_refused_and_changes_nothing() {
    use godwit_proto::record::Record;
    use godwit_proto::state::input::{InputState, PointerState};
    let mut tablet = Tablet::new().unwrap();
    let before = tablet.save();
    let with = |pointer, count| InputState {
        waiting: vec![pointer; count],
        ..Default::default()
    };
    let pointer = PointerState::default();
    let far = PointerState {
        x: 32768,
        ..pointer
    };
    let fourth = PointerState {
        buttons: 0b1000,
        ..pointer
    };
    let known = InputState {
        buttons: 0b1000,
        ..Default::default()
    };
    let many = with(pointer, MOST_WAITING + 1);
    let bad = [many, with(far, 1), with(fourth, 1), known].map(|state| state.encode().unwrap());
    for bad in bad.iter().chain([&Vec::new(), &vec![0; 100]]) {
        assert!(tablet.restore(bad).is_err());
        assert_eq!(tablet.save(), before);
    }
    // Any number of sent events is possible: the next one is then the end of the change.
    let odd = InputState {
        sent: 255,
        ..with(pointer, MOST_WAITING)
    };
    tablet.restore(&odd.encode().unwrap()).unwrap();
    assert_eq!(tablet.save(), odd.encode().unwrap());
}
