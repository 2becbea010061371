//! The mouse. The keyboard is tested with the other ports.

use godwit_proto::state::screen::MouseState;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::*;
use crate::bus::Bus;
use crate::devices::firmware::ConfigItems;
use crate::testing::{TestLine, read};

struct Driver {
    ports: FirmwarePorts,
    pio: Bus,
    line: Arc<TestLine>,
}

impl Driver {
    /// Enables the mouse with its wheel, at (500, 500).
    fn new() -> Self {
        let (mut pio, line) = (Bus::new(), Arc::<TestLine>::default());
        let items = ConfigItems::new(1, Vec::new(), Vec::new());
        let ports = FirmwarePorts::of_q35(
            items,
            Arc::new(|_| ()),
            Arc::<TestLine>::default(),
            &mut pio,
        )
        .unwrap();
        ports.add_mouse(line.clone());
        let driver = Self { ports, pio, line };
        driver.send(WRITE_CONFIG, INTERRUPTS | MOUSE_INTERRUPTS);
        assert_eq!(driver.send(ECHO_AS_MOUSE, 0x5a), [0x5a]);
        assert_eq!(driver.send(TO_MOUSE, RESET), [DONE, PASSED, 0]);
        driver.ports.move_mouse([500, 500], 0, 1);
        for byte in [SET_RATE, 200, SET_RATE, 100, SET_RATE, 80, 0xf4] {
            assert_eq!(driver.send(TO_MOUSE, byte), [DONE]);
        }
        assert_eq!(driver.send(TO_MOUSE, IDENTIFY), [DONE, 3]);
        driver
    }

    fn read(&self, port: u64) -> u8 {
        read::<1>(&self.pio, port)[0]
    }

    fn send(&self, command: u8, byte: u8) -> Vec<u8> {
        self.pio.write(0x64, &[command]);
        self.pio.write(0x60, &[byte]);
        self.receive()
    }

    /// Reads one byte for each interrupt.
    fn receive(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        while self.line.taken() > 0 {
            assert_eq!(self.read(0x64) & 0x21, 0x21);
            bytes.push(self.read(0x60));
        }
        bytes
    }
}

#[test]
fn a_click_follows_its_movement_also_across_a_migration() {
    let (source, target) = (Driver::new(), Driver::new());
    source.ports.move_mouse([700, 510], 0b100, 0);
    source.ports.move_mouse([700, 510], 0, 0);
    target
        .ports
        .restore_screen(&source.ports.save_screen().unwrap());
    target.ports.resume().unwrap();
    target.ports.move_mouse([699, 510], 0, 1);
    let packets = [
        [0x28, 127, 246, 0],
        [0x08, 73, 0, 0],
        [0x0a, 0, 0, 0],
        [0x08, 0, 0, 0],
        [0x18, 255, 0, 255],
    ];
    assert_eq!(target.receive(), packets.as_flattened());

    target.ports.reset();
    target.send(WRITE_CONFIG, MOUSE_INTERRUPTS);
    assert_eq!(target.send(TO_MOUSE, IDENTIFY), [DONE, 0]);
    assert_eq!(target.send(TO_MOUSE, 0xe9), [DONE, 0, 2, 100]);
}

#[test]
fn a_key_does_not_replace_the_byte_that_the_status_announced() {
    let driver = Driver::new();
    driver.ports.move_mouse([501, 500], 0, 0);
    driver.ports.send_key(&[0x1e]);
    assert_eq!(driver.receive(), [0x08]);
    assert_eq!((driver.read(0x64) & 0x21, driver.read(0x60)), (FULL, 0x1e));
    assert_eq!(driver.receive(), [1, 0, 0]);
}

#[test]
fn a_slow_driver_gets_the_last_state_of_the_buttons() {
    let driver = Driver::new();
    for buttons in [1, 0].repeat(500).into_iter().chain([0b010]) {
        driver.ports.move_mouse([500, 500], buttons, 0);
    }
    let bytes = driver.receive();
    assert!(
        bytes.len() < 300 && bytes.ends_with(&[0x0c, 0, 0, 0]),
        "{bytes:x?}"
    );
}

proptest! {
    #![proptest_config(Config { cases: 32, rng_seed: RngSeed::Fixed(71), ..Config::default() })]

    #[test]
    fn the_mouse_can_be_reset_after_any_state_and_any_access(
        (command, status, buttons, motion, queued) in any::<(u8, u8, u8, [i16; 3], u16)>(),
        actions in prop::collection::vec(any::<(u8, u8, [u16; 2])>(), 200),
    ) {
        let driver = Driver::new();
        let mut saved = driver.ports.save_screen().unwrap();
        let queue = vec![0; queued.into()];
        saved.mouse = Some(MouseState { command, status, buttons, motion, queue, ..MouseState::default() });
        driver.ports.restore_screen(&saved);
        for (action, byte, pixel) in actions {
            match action % 6 {
                0 => _ = driver.pio.write(0x64, &[byte]),
                1 => _ = driver.pio.write(0x64, &[TO_MOUSE]),
                2 | 3 => _ = driver.pio.write(0x60, &[byte | 0xe0]),
                4 => _ = driver.read(0x60),
                _ => driver.ports.move_mouse(pixel, byte, pixel[0] as i16),
            }
            prop_assert!(driver.ports.save_screen().unwrap().mouse.unwrap().queue.len() < 300);
        }
        driver.pio.write(0x64, &[TO_MOUSE]);
        driver.pio.write(0x60, &[RESET]);
        let bytes = (0..200).map(|_| (driver.read(0x64), driver.read(0x60)));
        let response: Vec<_> = bytes.filter(|(status, _)| status & FROM_MOUSE != 0).map(|(_, byte)| byte).collect();
        prop_assert_eq!(response, [DONE, PASSED, 0]);
    }
}
