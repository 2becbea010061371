//! The 16550A, connected to a sink, an interrupt line and an input port.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use crate::bus::{Bus, BusDevice, BusError};
use crate::interrupt::IrqLine;
use crate::memory::layout::SERIAL_PORT;

use super::chip::{Chip, Effect, FIFO, MODEM_CONTROL};
use crate::devices::terminal::{InputPort, Sink};

/// Number of ports of a 16550.
const PORTS: u64 = 8;

/// A serial port.
pub struct Serial {
    chip: Mutex<Chip>,
    /// Locked only while the chip is locked.
    sink: Mutex<Box<dyn Sink>>,
    pub(super) line: Arc<dyn IrqLine>,
    pub(super) space: Space,
    /// While set, no input is accepted, so that none is lost between a save and the end of the guest in this process.
    paused: AtomicBool,
}

impl Serial {
    /// Creates a port with the interrupt `line` (`SERIAL_IRQ`).
    ///
    /// # Errors
    /// The kernel's error when no eventfd can be created.
    pub fn new(line: Arc<dyn IrqLine>, sink: Box<dyn Sink>) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            chip: Mutex::default(),
            sink: Mutex::new(sink),
            line,
            space: Space {
                event: EventFd::new(EFD_NONBLOCK)?,
                wanted: AtomicBool::new(false),
            },
            paused: AtomicBool::new(false),
        }))
    }

    /// Registers the port's registers on the port bus.
    ///
    /// # Errors
    /// `BusError` when another device has one of the ports.
    pub fn register(self: &Arc<Self>, pio: &mut Bus) -> Result<(), BusError> {
        pio.insert(u64::from(SERIAL_PORT), PORTS, self.clone())
    }

    /// Accepts no input until [`Serial::resume`]; the input stays in its source.
    pub fn pause(&self) {
        // The lock waits for an offer that is in progress.
        let _chip = self.chip();
        self.paused.store(true, Ordering::Relaxed);
    }

    /// Has the sink deliver the output so far.
    pub fn flush_output(&self) {
        let _chip = self.chip();
        let mut sink = self.sink.lock().unwrap_or_else(PoisonError::into_inner);
        sink.flush();
    }

    /// Accepts input again.
    pub fn resume(&self) {
        let _chip = self.chip();
        self.paused.store(false, Ordering::Relaxed);
        self.space.signal();
    }

    /// Passes up to 64 bytes of input to the guest and returns how many were accepted. See [`InputPort`].
    pub(crate) fn enqueue(&self, bytes: &[u8]) -> usize {
        let mut chip = self.chip();
        let taken = match self.paused.load(Ordering::Relaxed) || chip.is_looped() {
            true => 0,
            false => chip.room().min(bytes.len()),
        };
        if chip.receive(&bytes[..taken]) {
            self.interrupt();
        }
        if taken < bytes.len() {
            self.space.wanted.store(true, Ordering::Relaxed);
        }
        taken
    }

    fn interrupt(&self) {
        if let Err(error) = self.line.trigger() {
            tracing::warn!(%error, "cannot raise a serial port interrupt");
        }
    }

    pub(super) fn chip(&self) -> MutexGuard<'_, Chip> {
        self.chip.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl InputPort for Serial {
    fn offer(&self, bytes: &[u8]) -> usize {
        self.enqueue(bytes)
    }

    fn space(&self) -> &EventFd {
        &self.space.event
    }
}

impl BusDevice for Serial {
    fn read(&self, offset: u64, data: &mut [u8]) {
        let mut chip = self.chip();
        for (at, byte) in (offset..).zip(data) {
            *byte = chip.read(at as u8);
        }
        if chip.room() == FIFO {
            self.space.signal();
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let mut chip = self.chip();
        for (at, &byte) in (offset..).zip(data) {
            let Effect { sent, interrupt } = chip.write(at as u8, byte);
            if let Some(byte) = sent {
                let mut sink = self.sink.lock().unwrap_or_else(PoisonError::into_inner);
                sink.write(&[byte]);
            }
            if interrupt {
                self.interrupt();
            }
            if at == u64::from(MODEM_CONTROL) || chip.room() == FIFO {
                // Loopback, which accepts no input, may have ended, or the FIFO was cleared.
                self.space.signal();
            }
        }
    }
}

/// Signals the source of input that there is room, if the source waits for it.
pub(super) struct Space {
    event: EventFd,
    wanted: AtomicBool,
}

impl Space {
    pub(super) fn signal(&self) {
        if self.wanted.swap(false, Ordering::Relaxed) {
            // A write fails only when the counter is full, and then the event is signalled already.
            let _ = self.event.write(1);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::testing::{Tape, TestLine};

    pub(crate) fn port() -> (Arc<Serial>, Bus, Arc<TestLine>, Tape) {
        let (line, tape) = (Arc::new(TestLine::default()), Tape::default());
        let serial = Serial::new(line.clone(), Box::new(tape.clone())).unwrap();
        let mut pio = Bus::new();
        serial.register(&mut pio).unwrap();
        (serial, pio, line, tape)
    }

    fn read(pio: &Bus, port: u64) -> u8 {
        crate::testing::read::<1>(pio, port)[0]
    }

    #[test]
    fn output_reaches_the_sink_byte_by_byte() {
        let (_serial, pio, line, tape) = port();
        for byte in b"godwit" {
            assert_eq!(read(&pio, 0x3fd) & 0x20, 0x20, "the transmitter is empty");
            pio.write(0x3f8, &[*byte]);
        }
        assert_eq!(*tape.0.lock().unwrap(), b"godwit");
        assert_eq!(line.count(), 0, "interrupts are off");
    }

    #[test]
    fn input_interrupts_and_is_taken_as_far_as_the_fifo_goes() {
        let (serial, pio, line, _) = port();
        pio.write(0x3f9, &[1]);
        let sent: Vec<u8> = (0..100).collect();
        assert_eq!(serial.enqueue(&sent), 64);
        assert_eq!(serial.enqueue(&sent[64..]), 0);
        assert_eq!(serial.enqueue(&[]), 0);
        assert_eq!(line.count(), 1);
        assert!(serial.space().read().is_err(), "there is no room yet");
        let mut got = Vec::new();
        while read(&pio, 0x3fd) & 1 == 1 {
            got.push(read(&pio, 0x3f8));
        }
        assert_eq!(serial.space().read().unwrap(), 1);
        assert_eq!(serial.enqueue(&sent[64..]), 36);
        while read(&pio, 0x3fd) & 1 == 1 {
            got.push(read(&pio, 0x3f8));
        }
        assert_eq!(got, sent);
        assert!(serial.space().read().is_err(), "nobody waits for room");
    }

    #[test]
    fn a_paused_port_takes_no_input_and_asks_for_it_afterwards() {
        let (serial, ..) = port();
        serial.pause();
        assert_eq!(serial.enqueue(b"x"), 0);
        assert_eq!(serial.save().in_buffer, b"");
        serial.resume();
        assert_eq!(serial.space().read().unwrap(), 1);
        assert_eq!(serial.enqueue(b"x"), 1);
    }

    #[test]
    fn input_waits_while_the_guest_tests_the_port_in_loopback() {
        let (serial, pio, ..) = port();
        pio.write(0x3fc, &[0x10]);
        assert_eq!(serial.enqueue(b"x"), 0);
        pio.write(0x3f8, b"y");
        assert_eq!(read(&pio, 0x3f8), b'y');
        assert_eq!(serial.space().read().unwrap(), 1);
        assert_eq!(serial.enqueue(b"x"), 0);
        pio.write(0x3fc, &[0]);
        assert_eq!(serial.space().read().unwrap(), 1);
        assert_eq!(serial.enqueue(b"x"), 1);
    }

    const IDENTIFICATION: u64 = 0x3fa;

    /// Drivers that rely on the identification, as those of FreeBSD and Windows, handle one interrupt at a time. So
    /// each must be identified on its own, and must stay pending until it is handled.
    #[test]
    fn input_during_output_is_named_first_and_neither_interrupt_is_lost() {
        let (serial, pio, ..) = port();
        pio.write(0x3f9, &[3]);
        pio.write(0x3f8, b"o");
        serial.enqueue(b"in");
        assert_eq!(read(&pio, IDENTIFICATION), 0xc4);
        assert_eq!(read(&pio, 0x3f8), b'i');
        assert_eq!(read(&pio, IDENTIFICATION), 0xc4, "there is more");
        assert_eq!(read(&pio, 0x3f8), b'n');
        assert_eq!(read(&pio, IDENTIFICATION), 0xc2);
        assert_eq!(read(&pio, IDENTIFICATION), 0xc1);
    }

    /// Linux reads at most 256 bytes at a time, then checks the identification for more.
    #[test]
    fn an_interrupt_handler_that_stops_half_way_is_told_of_the_rest() {
        let (serial, pio, line, _) = port();
        pio.write(0x3f9, &[1]);
        assert_eq!(serial.enqueue(b"half way"), 8);
        assert_eq!(line.count(), 1);
        let mut got = Vec::new();
        while read(&pio, IDENTIFICATION) & 1 == 0 {
            got.extend((0..4).map(|_| read(&pio, 0x3f8)));
        }
        assert_eq!(got, b"half way");
    }

    #[test]
    fn an_interrupt_that_met_a_masked_line_comes_again_when_it_is_enabled_again() {
        for (enable, input) in [(2, ""), (1, "x")] {
            let (serial, pio, line, _) = port();
            serial.enqueue(input.as_bytes());
            for edges in 1..4 {
                pio.write(0x3f9, &[enable]);
                assert_eq!(line.count(), edges);
                pio.write(0x3f9, &[0]);
                assert_eq!(read(&pio, IDENTIFICATION), 0xc1, "nothing is enabled");
            }
        }
    }
}
