//! The two cascaded interrupt controllers of a PC (Intel 8259A datasheet). Their state has KVM's format.
//!
//! Devices only send edges, so the registers that select level triggering merely hold their values.

use kvm_bindings::kvm_pic_state;
use zerocopy::{FromBytes, IntoBytes};

/// The master's input to which the slave is connected.
const CASCADE: u8 = 2;
/// The input that is reported if the request has gone.
const SPURIOUS: u8 = 7;
/// The inputs that can be level-triggered (Intel ICH9 datasheet, 13.4.10 and 13.4.11).
const LEVEL_INPUTS: [u8; 2] = [0xf8, 0xde];

/// `init_state`: the initialization word that the data port expects.
const READY: u8 = 0;
const ICW2: u8 = 1;
const ICW3: u8 = 2;
const ICW4: u8 = 3;

/// The master and the slave.
pub(super) struct Pic([Chip; 2]);

#[derive(Clone, Copy)]
struct Chip(kvm_pic_state);

impl Pic {
    pub(super) fn new() -> Self {
        Self(LEVEL_INPUTS.map(|elcr_mask| {
            Chip(kvm_pic_state {
                elcr_mask,
                ..Default::default()
            })
        }))
    }

    /// Handles an edge on `line`, 0 to 15.
    pub(super) fn raise(&mut self, line: usize) {
        self.0[line / 8].0.irr |= 1 << (line % 8);
    }

    /// Passes the slave's request to the master, and returns whether the master interrupts the processor.
    pub(super) fn update(&mut self) -> bool {
        let [master, slave] = &mut self.0;
        let request = u8::from(slave.pending().is_some());
        master.0.irr = master.0.irr & !(1 << CASCADE) | request << CASCADE;
        master.pending().is_some()
    }

    /// The vector of the pending interrupt, which is then in service.
    pub(super) fn acknowledge(&mut self) -> Option<u8> {
        let [master, slave] = &mut self.0;
        Some(match master.acknowledge()? {
            CASCADE => slave.0.irq_base & 0xf8 | slave.acknowledge().unwrap_or(SPURIOUS),
            input => master.0.irq_base & 0xf8 | input,
        })
    }

    /// Reads the command port of a chip, or its data port.
    pub(super) fn read(&mut self, chip: usize, is_data: bool) -> u8 {
        let chip = &mut self.0[chip];
        if std::mem::take(&mut chip.0.poll) != 0 {
            return chip.acknowledge().map_or(0, |input| 0x80 | input);
        }
        match (is_data, chip.0.read_reg_select) {
            (true, _) => chip.0.imr,
            (false, 0) => chip.0.irr,
            (false, _) => chip.0.isr,
        }
    }

    pub(super) fn write(&mut self, chip: usize, is_data: bool, value: u8) {
        match is_data {
            true => self.0[chip].data(value),
            false => self.0[chip].command(value),
        }
    }

    pub(super) fn trigger_modes(&self, chip: usize) -> u8 {
        self.0[chip].0.elcr
    }

    pub(super) fn set_trigger_modes(&mut self, chip: usize, value: u8) {
        self.0[chip].0.elcr = value & LEVEL_INPUTS[chip];
    }

    /// The unions of `kvm_irqchip` for the master and the slave.
    pub(super) fn save(&self) -> [[u8; 512]; 2] {
        self.0.map(|chip| {
            let mut bytes = [0; 512];
            bytes[..size_of::<kvm_pic_state>()].copy_from_slice(chip.0.as_bytes());
            bytes
        })
    }

    /// Restores a saved state, which is untrusted; every value is possible.
    pub(super) fn restore(saved: [&[u8; 512]; 2]) -> Self {
        Self(saved.map(|bytes| {
            let read = kvm_pic_state::read_from_prefix(bytes);
            let (state, _) = read.expect("the union is larger than its member");
            // KVM ignores an edge on an input that it has last seen high.
            Chip(kvm_pic_state {
                last_irr: 0,
                ..state
            })
        }))
    }
}

impl Chip {
    /// The rank of the input in `inputs` that has the highest priority: 0 is the highest, and 8 means none.
    fn rank(&self, inputs: u8) -> u8 {
        let by_priority = inputs.rotate_right(self.0.priority_add.into());
        by_priority.trailing_zeros() as u8
    }

    fn input(&self, rank: u8) -> Option<u8> {
        (rank < 8).then(|| rank.wrapping_add(self.0.priority_add) & 7)
    }

    /// The input whose request outranks all that are in service.
    fn pending(&self) -> Option<u8> {
        let mut in_service = self.0.isr;
        if self.0.special_mask != 0 {
            in_service &= !self.0.imr;
        }
        if self.0.special_fully_nested_mode != 0 {
            in_service &= !(1 << CASCADE);
        }
        let rank = self.rank(self.0.irr & !self.0.imr);
        self.input(rank).filter(|_| rank < self.rank(in_service))
    }

    fn acknowledge(&mut self) -> Option<u8> {
        let input = self.pending()?;
        self.0.irr &= !(1 << input);
        match self.0.auto_eoi {
            0 => self.0.isr |= 1 << input,
            _ => self.end(input, self.0.rotate_on_auto_eoi != 0),
        }
        Some(input)
    }

    /// Ends the service of `input`. With `rotates`, it gets the lowest priority.
    fn end(&mut self, input: u8, rotates: bool) {
        self.0.isr &= !(1 << input);
        if rotates {
            self.0.priority_add = (input + 1) & 7;
        }
    }

    fn command(&mut self, value: u8) {
        let bit = |at: u8| value >> at & 1;
        if bit(4) == 1 {
            // ICW1
            self.0 = kvm_pic_state {
                init_state: ICW2,
                init4: bit(0),
                irq_base: self.0.irq_base,
                elcr: self.0.elcr,
                elcr_mask: self.0.elcr_mask,
                ..Default::default()
            };
        } else if bit(3) == 1 {
            // OCW3
            self.0.poll = bit(2);
            if bit(1) == 1 {
                self.0.read_reg_select = bit(0);
            }
            if bit(6) == 1 {
                self.0.special_mask = bit(5);
            }
        } else {
            // OCW2: whether to rotate, whether an input is named, and whether an interrupt ends.
            match (bit(7) == 1, bit(6) == 1, bit(5) == 1) {
                (rotates, true, true) => self.end(value & 7, rotates),
                (rotates, false, true) => {
                    if let Some(input) = self.input(self.rank(self.0.isr)) {
                        self.end(input, rotates);
                    }
                }
                (true, true, false) => self.0.priority_add = (value + 1) & 7,
                (false, true, false) => {}
                (rotates, false, false) => self.0.rotate_on_auto_eoi = rotates.into(),
            }
        }
    }

    fn data(&mut self, value: u8) {
        let chip = &mut self.0;
        match std::mem::replace(&mut chip.init_state, READY) {
            ICW2 => (chip.irq_base, chip.init_state) = (value & 0xf8, ICW3),
            // The wiring of the cascade is fixed.
            ICW3 if chip.init4 != 0 => chip.init_state = ICW4,
            ICW3 => {}
            ICW4 => {
                chip.special_fully_nested_mode = value >> 4 & 1;
                chip.auto_eoi = value >> 1 & 1;
            }
            _ => chip.imr = value,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const END_OF_INTERRUPT: u8 = 0x20;

    /// The controllers as a BIOS sets them up.
    fn initialized() -> Pic {
        let mut pic = Pic::new();
        for (chip, words) in [[0x08, 0x04, 0x01], [0x70, 0x02, 0x01]].iter().enumerate() {
            pic.write(chip, false, 0x11);
            words.iter().for_each(|&word| pic.write(chip, true, word));
        }
        pic
    }

    fn next(pic: &mut Pic) -> Option<u8> {
        pic.update();
        pic.acknowledge()
    }

    #[test]
    fn an_interrupt_in_service_holds_back_lower_priorities_until_it_ends() {
        let mut pic = initialized();
        pic.raise(4);
        pic.raise(8);
        assert_eq!(next(&mut pic), Some(0x70));
        assert_eq!(next(&mut pic), None);
        pic.raise(0);
        assert_eq!(next(&mut pic), Some(0x08));
        pic.write(0, false, END_OF_INTERRUPT);
        assert_eq!(next(&mut pic), None, "the cascade is still in service");
        pic.write(0, false, END_OF_INTERRUPT);
        assert_eq!(next(&mut pic), Some(0x0c));
    }

    #[test]
    fn a_masked_request_survives_a_restore_and_arrives_when_it_is_unmasked() {
        let mut pic = initialized();
        pic.write(0, true, 0x02);
        pic.raise(1);
        let [master, slave] = pic.save();
        let mut pic = Pic::restore([&master, &slave]);
        assert_eq!((pic.read(0, false), pic.read(0, true)), (0x02, 0x02));
        assert_eq!(next(&mut pic), None);
        pic.write(0, true, 0);
        assert_eq!(next(&mut pic), Some(0x09));
    }

    proptest! {
        #[test]
        fn initialization_recovers_from_any_state_and_any_writes(
            saved in any::<[u8; 16]>(),
            writes in proptest::collection::vec((0..2_usize, any::<bool>(), any::<u8>()), 0..50),
        ) {
            let mut bytes = [0; 512];
            bytes[..16].copy_from_slice(&saved);
            let mut pic = Pic::restore([&bytes, &bytes]);
            for (chip, is_data, value) in writes {
                next(&mut pic);
                pic.read(chip, is_data);
                pic.write(chip, is_data, value);
            }
            pic.write(0, false, 0x11);
            [0x20, 0x04, 0x01].into_iter().for_each(|word| pic.write(0, true, word));
            pic.raise(0);
            prop_assert_eq!(next(&mut pic), Some(0x20));
        }
    }
}
