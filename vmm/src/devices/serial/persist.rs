//! Saves and restores the registers and the input that the guest has not read.

use godwit_proto::state::serial::SerialState;

use super::Serial;
use super::chip::{Chip, EMPTY, ENABLE_ALL, FIFO, INPUT, INPUT_READY, NOTHING, TRANSMITTER_EMPTY};
use crate::interrupt::InterruptError;

/// Why a saved serial port was refused.
#[derive(Debug, thiserror::Error)]
pub enum SerialStateError {
    /// There is more input than the FIFO holds.
    #[error("the saved serial port has {found} bytes of input, but the FIFO holds only {FIFO}")]
    Input {
        /// Bytes of input.
        found: usize,
    },
    /// A register has a value that it can never have.
    #[error("the saved serial port has an invalid {register} value {found:#04x}")]
    Register {
        /// The field of [`SerialState`].
        register: &'static str,
        /// Its value.
        found: u8,
    },
    /// A pending interrupt could not be raised.
    #[error("cannot raise the interrupt of the restored serial port")]
    Interrupt(#[source] InterruptError),
}

impl Serial {
    /// The registers and the unread input. Only while no vCPU runs and the port is paused.
    pub fn save(&self) -> SerialState {
        self.chip().save()
    }

    /// Restores a saved state, which is untrusted, and raises the interrupt if one is pending. So
    /// the interrupt controller must be restored first. Only while no vCPU runs.
    ///
    /// # Errors
    /// [`SerialStateError`]; the port is then unchanged.
    pub fn restore(&self, state: &SerialState) -> Result<(), SerialStateError> {
        check(state)?;
        let (chip, due) = Chip::restore(state);
        let mut current = self.chip();
        if due {
            self.line.trigger().map_err(SerialStateError::Interrupt)?;
        }
        *current = chip;
        Ok(())
    }

    /// Returns to the state after power-on. Unread input is lost.
    pub fn reset(&self) {
        *self.chip() = Chip::default();
        // The FIFO is empty, so a waiting source can continue.
        self.space.signal();
    }
}

fn check(state: &SerialState) -> Result<(), SerialStateError> {
    let input = state.in_buffer.len();
    if input > FIFO {
        return Err(SerialStateError::Input { found: input });
    }
    let data = if input == 0 { 0 } else { INPUT_READY };
    for (register, found, good) in [
        (
            "interrupt_enable",
            state.interrupt_enable,
            state.interrupt_enable & !ENABLE_ALL == 0,
        ),
        (
            "interrupt_identification",
            state.interrupt_identification,
            [NOTHING, EMPTY, INPUT, EMPTY | INPUT].contains(&state.interrupt_identification),
        ),
        (
            "line_status",
            state.line_status,
            state.line_status == TRANSMITTER_EMPTY | data,
        ),
    ] {
        if !good {
            return Err(SerialStateError::Register { register, found });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::device::tests::port;
    use super::*;
    use crate::testing::read;

    #[test]
    fn unread_input_and_registers_survive_and_the_interrupt_comes_again() {
        let (source, pio, ..) = port();
        pio.write(0x3f9, &[1]);
        pio.write(0x3ff, &[0x5a]);
        assert_eq!(source.enqueue(b"unread"), 6);
        let saved = source.save();
        let (target, pio, line, tape) = port();
        target.restore(&saved).unwrap();
        assert_eq!(target.save(), saved);
        assert_eq!(line.count(), 1);
        let got: Vec<u8> = (0..6).flat_map(|_| read::<1>(&pio, 0x3f8)).collect();
        assert_eq!(got, b"unread");
        pio.write(0x3f8, b"!");
        assert_eq!(*tape.0.lock().unwrap(), b"!", "the sink stayed");
        target.reset();
        pio.write(0x3f8, b"?");
        assert_eq!(*tape.0.lock().unwrap(), b"!?");
    }

    #[test]
    fn a_state_that_cannot_be_is_refused_by_name() {
        let (serial, ..) = port();
        let before = serial.save();
        for (spoil, message) in [
            (
                (|s| s.in_buffer = vec![0; 65]) as fn(&mut SerialState),
                "the saved serial port has 65 bytes of input, but the FIFO holds only 64",
            ),
            (
                |s| s.interrupt_enable = 0x10,
                "the saved serial port has an invalid interrupt_enable value 0x10",
            ),
            (
                |s| s.interrupt_identification = 0,
                "the saved serial port has an invalid interrupt_identification value 0x00",
            ),
            (
                |s| s.line_status = 0x61,
                "the saved serial port has an invalid line_status value 0x61",
            ),
        ] {
            let mut bad = before.clone();
            spoil(&mut bad);
            assert_eq!(serial.restore(&bad).unwrap_err().to_string(), message);
            assert_eq!(serial.save(), before);
        }
    }
}
