use std::sync::Mutex;
use std::time::Duration;

use super::*;
use crate::devices::power::PowerEvent;
use crate::testing::{TestLine, read};

struct Machine {
    ports: FirmwarePorts,
    pio: Bus,
    events: Arc<Mutex<Vec<PowerEvent>>>,
    interrupts: Arc<TestLine>,
}

fn machine() -> Machine {
    let events = Arc::<Mutex<Vec<_>>>::default();
    let seen = events.clone();
    let mut pio = Bus::new();
    let files = vec![("etc/a", vec![1, 2, 3]), ("etc/b", vec![4])];
    let items = ConfigItems::new(3, files, Vec::new());
    let listener: PowerListener = Arc::new(move |event| seen.lock().unwrap().push(event));
    let interrupts = Arc::<TestLine>::default();
    let ports = FirmwarePorts::of_q35(items, listener, interrupts.clone(), &mut pio).unwrap();
    Machine {
        ports,
        pio,
        events,
        interrupts,
    }
}

fn item(pio: &Bus, number: u16, len: usize) -> Vec<u8> {
    pio.write(0x510, &number.to_le_bytes());
    (0..len).map(|_| read::<1>(pio, 0x511)[0]).collect()
}

#[test]
fn a_machine_that_is_no_q35_has_a_clock_and_a_timer_but_no_screen() {
    let mut pio = Bus::new();
    let ports = FirmwarePorts::new(&mut pio).unwrap();
    pio.write(0x70, &[0x0d]);
    assert_eq!(read(&pio, 0x71), [1 << 7], "the battery is good");
    std::thread::sleep(Duration::from_millis(2));
    assert_ne!(read(&pio, 0x608), [0; 4]);
    for port in [0x60, 0x64, 0x510, 0x511, 0x604] {
        assert_eq!(read(&pio, port), [0xff], "{port:#x}");
    }
    assert_eq!(ports.save_screen(), None);
    let saved = ports.save();
    assert_eq!((saved.config_item, saved.cmos_index), (0, 0x0d));
}

#[test]
fn firmware_finds_files_by_their_names_in_the_directory() {
    let Machine { pio, .. } = machine();
    assert_eq!(item(&pio, 0, 5), b"QEMU\0");
    assert_eq!(item(&pio, 5, 2), [3, 0]);
    let directory = item(&pio, 0x19, 4 + 3 * 64);
    assert_eq!(directory[..4], 3u32.to_be_bytes());
    let second = &directory[4 + 64..];
    assert_eq!(second[..4], 1u32.to_be_bytes());
    assert_eq!(second[8..14], *b"etc/b\0");
    let number = u16::from_be_bytes([second[4], second[5]]);
    assert_eq!(item(&pio, number, 3), [4, 0, 0]);
    assert_eq!(item(&pio, 0xffff, 2), [0, 0], "there is no such item");
}

#[test]
fn a_state_that_was_saved_in_the_middle_of_an_item_goes_on_there() {
    let source = machine();
    assert_eq!(item(&source.pio, 0x20, 2), [1, 2]);
    source.pio.write(0x70, &[0x0d]);
    std::thread::sleep(Duration::from_millis(2));
    let saved = source.ports.save();
    assert!(saved.timer_ticks >= 7000, "{saved:?}");
    let target = machine();
    target.ports.restore(&saved);
    assert_eq!(read(&target.pio, 0x511), [3]);
    assert_eq!(read(&target.pio, 0x71), [0x80]);
    let ticks = u32::from_le_bytes(read(&target.pio, 0x608));
    assert!(ticks >= saved.timer_ticks);
    target.ports.reset();
    assert_eq!(read(&target.pio, 0x511), *b"Q");
}

#[test]
fn only_soft_off_turns_the_machine_off() {
    let Machine { pio, events, .. } = machine();
    for value in 0..=u16::MAX {
        pio.write(0x604, &value.to_le_bytes());
        let count = events.lock().unwrap().drain(..).count();
        assert_eq!(count, usize::from(value & 0x3c00 == 0x2000), "{value:#x}");
    }
    assert_eq!(read(&pio, 0x604), [1, 0]);
}

#[test]
fn the_clock_shows_the_date_in_decimal_digits() {
    let at = |seconds| {
        let now = Duration::from_secs(seconds);
        [0x32, 9, 8, 7, 4, 2, 0, 6].map(|index| clock::register(index, now))
    };
    // `date -u -d @N +%C%y-%m-%d,%T,%w`, whose Sunday is 0.
    assert_eq!(at(0), [0x19, 0x70, 1, 1, 0, 0, 0, 5]);
    assert_eq!(at(951_782_399), [0x20, 0, 2, 0x28, 0x23, 0x59, 0x59, 2]);
    assert_eq!(at(951_782_400), [0x20, 0, 2, 0x29, 0, 0, 0, 3]);
    assert_eq!(
        at(1_798_761_599),
        [0x20, 0x26, 0x12, 0x31, 0x23, 0x59, 0x59, 5]
    );
    let ending = Duration::from_micros(999_800);
    assert_eq!(clock::register(0x0a, ending), 0xa6, "about to change");
}

#[test]
fn messages_without_an_end_do_not_collect() {
    let Machine { pio, .. } = machine();
    (0..10_000).for_each(|_| assert!(pio.write(0x402, b"x")));
}

#[test]
fn the_guest_says_where_its_picture_is_and_nothing_else() {
    let Machine { ports, pio, .. } = machine();
    assert_eq!(ports.picture(), None);
    let directory = item(&pio, 0x19, 4 + 3 * 64);
    let last = &directory[4 + 2 * 64..];
    assert_eq!(
        (&last[..4], &last[8..18]),
        (&[0, 0, 0, 28][..], &b"etc/ramfb\0"[..])
    );
    let write = |number: u16, bytes: &[u8]| {
        pio.write(0x510, &number.to_le_bytes());
        bytes
            .iter()
            .for_each(|byte| assert!(pio.write(0x511, &[*byte])));
    };
    let format = u32::from_le_bytes(*b"XR24");
    let fields = [0, 0x7e00_0000, format, 0, 800, 600, 3200].map(u32::to_be_bytes);
    let number = u16::from_be_bytes([last[4], last[5]]);
    write(number, fields.as_flattened());
    let picture = ports.picture().unwrap();
    assert_eq!(
        (picture.address, picture.width, picture.height),
        (0x7e00_0000, 800, 600)
    );
    write(0x20, &[9, 9, 9]);
    assert_eq!(
        item(&pio, 0x20, 3),
        [1, 2, 3],
        "the other items cannot be written"
    );

    let moved = machine();
    moved.ports.restore_screen(&ports.save_screen().unwrap());
    assert_eq!(moved.ports.picture(), Some(picture));
    ports.reset();
    assert_eq!(ports.picture(), None);
}

/// What the guest reads from the keyboard until its controller has nothing more.
fn typed(pio: &Bus) -> Vec<u8> {
    let has_more = || read::<1>(pio, 0x64)[0] & 1 != 0;
    std::iter::from_fn(|| has_more().then(|| read::<1>(pio, 0x60)[0])).collect()
}

#[test]
fn the_keyboard_answers_as_drivers_expect() {
    let Machine {
        ports,
        pio,
        events,
        interrupts,
    } = machine();
    let ask = |port, byte| {
        pio.write(port, &[byte]);
        typed(&pio)
    };
    assert_eq!(ask(0x64, 0xaa), [0x55]);
    assert_eq!(ask(0x64, 0xab), [0]);
    assert_eq!(ask(0x64, 0x20), [0x64], "translates, tested, no mouse");
    assert_eq!(interrupts.taken(), 0, "interrupts are off");
    assert!(ask(0x64, 0x60).is_empty());
    assert!(ask(0x60, 0x01).is_empty());
    assert_eq!(ask(0x64, 0x20), [0x61]);
    assert_eq!(interrupts.taken(), 1);
    assert_eq!(ask(0x60, 0xf2), [0xfa, 0xab, 0x41]);
    assert_eq!(ask(0x60, 0xff), [0xfa, 0xaa]);
    // The lights: a command with an argument.
    assert_eq!((ask(0x60, 0xed), ask(0x60, 2)), (vec![0xfa], vec![0xfa]));
    assert_eq!(ask(0x60, 0x12), [0xfe], "no command");
    assert!(events.lock().unwrap().is_empty());
    ask(0x64, 0xfe);
    assert_eq!(*events.lock().unwrap(), [PowerEvent::Reset]);
    drop(ports);
}

#[test]
fn keys_wait_for_the_guest_also_across_a_move_and_do_not_collect() {
    let Machine {
        ports,
        pio,
        interrupts,
        ..
    } = machine();
    pio.write(0x64, &[0x60]);
    pio.write(0x60, &[0x01]);
    ports.send_key(&[0xe0, 0x48]);
    assert_eq!(interrupts.taken(), 1);
    // An answer comes first, and the key is not lost.
    pio.write(0x60, &[0xf4]);
    let target = machine();
    target.ports.restore_screen(&ports.save_screen().unwrap());
    target.ports.resume().unwrap();
    assert_eq!(target.interrupts.taken(), 1);
    assert_eq!(typed(&target.pio), [0xfa, 0xe0, 0x48]);
    assert_eq!(target.interrupts.taken(), 2, "one for each further byte");
    target.ports.resume().unwrap();
    assert_eq!(target.interrupts.taken(), 0);
    (0..1000).for_each(|_| target.ports.send_key(&[0xe0, 0x48]));
    assert_eq!(typed(&target.pio).len(), 16);
    (0..1000).for_each(|_| assert!(target.pio.write(0x60, &[0xf2])));
    assert!(typed(&target.pio).len() <= 64);
    // Nothing comes while the interface is off, and nothing is lost.
    target.pio.write(0x64, &[0xad]);
    target.ports.send_key(&[0x1e]);
    assert!(typed(&target.pio).is_empty());
    target.pio.write(0x64, &[0xae]);
    assert_eq!(typed(&target.pio), [0x1e]);
}
