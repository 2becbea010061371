//! A flash chip with the commands of Intel's that OVMF uses (edk2, `OvmfPkg/QemuFlashFvbServicesRuntimeDxe`).

use std::collections::BTreeSet;

use godwit_proto::state::firmware::VariableFlashState;

use super::store;
use crate::fence::Stall;
use crate::memory::layout::VARIABLES_BYTES;

/// The block that is erased at once, and the unit in which the content is saved, bytes.
pub(super) const PAGE: usize = 4096;

/// Commands, in the first cycle of a write (Intel 28F640J3 datasheet, table 4).
const PROGRAM: u8 = 0x10;
const PROGRAM_TOO: u8 = 0x40;
const ERASE: u8 = 0x20;
const CLEAR_STATUS: u8 = 0x50;
const READ_STATUS: u8 = 0x70;
const READ_ARRAY: u8 = 0xff;
/// The second cycle of [`ERASE`].
const CONFIRM: u8 = 0xd0;
/// The bit of the status register that reports the end of an operation.
const READY: u8 = 0x80;

/// The chip. Every operation ends at once.
pub(super) struct Chip {
    content: Vec<u8>,
    /// [`PROGRAM`] or [`ERASE`] while the second cycle is due, else what reads return: [`READ_STATUS`] or
    /// [`READ_ARRAY`].
    command: u8,
    status: u8,
    /// The pages that differ from the file, or may.
    pub(super) unsaved: BTreeSet<usize>,
    /// Stops the vCPUs until the guest's last change is saved.
    pub(super) stall: Option<Stall>,
}

impl Chip {
    /// A chip with `content`, which is [`VARIABLES_BYTES`] long.
    pub(super) fn new(content: Vec<u8>) -> Self {
        assert_eq!(content.len() as u64, VARIABLES_BYTES);
        Self {
            content,
            command: READ_ARRAY,
            status: 0,
            unsaved: BTreeSet::new(),
            stall: None,
        }
    }

    /// Replaces the content by that of a new guest, if there is none yet.
    pub(super) fn begin(&mut self, variables: Option<&[u8]>) {
        if !store::is_blank(&self.content) {
            return;
        }
        match variables.filter(|own| !store::is_blank(own)) {
            Some(own) => self.content.copy_from_slice(own),
            None => self.content = store::without_variables(),
        }
        self.mark(0, self.content.len());
    }

    pub(super) fn content(&self) -> &[u8] {
        &self.content
    }

    pub(super) fn program(&mut self, offset: usize, data: &[u8]) {
        self.content[offset..][..data.len()].copy_from_slice(data);
        self.mark(offset, data.len());
    }

    pub(super) fn read(&self, offset: usize, data: &mut [u8]) {
        match self.command {
            READ_ARRAY => data.copy_from_slice(&self.content[offset..offset + data.len()]),
            _ => data.fill(self.status),
        }
    }

    /// Serves a write. Returns whether the guest has ended a series of changes, so that they should be saved.
    pub(super) fn write(&mut self, offset: usize, data: &[u8]) -> bool {
        let Some(&cycle) = data.first() else {
            return false;
        };
        self.command = match (self.command, cycle) {
            (PROGRAM, _) => {
                // A real chip only clears bits. OVMF repairs a header without erasing it, as QEMU lets it.
                self.program(offset, data);
                READ_STATUS
            }
            (ERASE, CONFIRM) => {
                let start = offset - offset % PAGE;
                self.content[start..start + PAGE].fill(0xff);
                self.mark(start, PAGE);
                READ_STATUS
            }
            (_, PROGRAM | PROGRAM_TOO) => PROGRAM,
            (_, ERASE | READ_STATUS) => cycle,
            (_, CLEAR_STATUS) => {
                self.status = 0;
                READ_ARRAY
            }
            // Unknown commands too.
            _ => READ_ARRAY,
        };
        self.command == READ_ARRAY && !self.unsaved.is_empty()
    }

    fn mark(&mut self, offset: usize, len: usize) {
        self.status |= READY;
        self.unsaved
            .extend(offset / PAGE..(offset + len).div_ceil(PAGE));
    }

    /// Returns to the state after power-on, which keeps the content.
    pub(super) fn reset(&mut self) {
        self.command = READ_ARRAY;
        self.status = 0;
    }

    pub(super) fn page(&self, number: usize) -> &[u8] {
        &self.content[number * PAGE..][..PAGE]
    }

    pub(super) fn save(&self) -> VariableFlashState {
        let pages = self.content.chunks(PAGE).enumerate();
        let written = pages.filter(|(_, page)| **page != [0xff; PAGE]);
        VariableFlashState {
            command: self.command,
            status: self.status,
            is_waiting: self.stall.is_some(),
            pages: written
                .map(|(number, page)| (number as u32, page.to_vec()))
                .collect(),
        }
    }

    /// Restores a saved state, which is untrusted. Returns the number of a page that cannot be, and then changes
    /// nothing.
    pub(super) fn restore(&mut self, state: &VariableFlashState) -> Result<(), u32> {
        let mut content = vec![0xff; self.content.len()];
        for (number, bytes) in &state.pages {
            let page = content.chunks_mut(PAGE).nth(*number as usize);
            match page.filter(|page| page.len() == bytes.len()) {
                Some(page) => page.copy_from_slice(bytes),
                None => return Err(*number),
            }
        }
        self.content = content;
        self.mark(0, self.content.len());
        self.command = match state.command {
            known @ (PROGRAM | ERASE | READ_STATUS) => known,
            _ => READ_ARRAY,
        };
        self.status = state.status;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chip() -> Chip {
        let mut chip = Chip::new(vec![0; VARIABLES_BYTES as usize]);
        chip.begin(None);
        chip.reset();
        chip.unsaved.clear();
        chip
    }

    fn byte(chip: &Chip, offset: usize) -> u8 {
        let mut data = [0];
        chip.read(offset, &mut data);
        data[0]
    }

    #[test]
    fn ovmf_finds_a_flash_here() {
        // As edk2 probes: a byte that is none of the two commands, and not zero.
        let mut chip = chip();
        let at = (0..PAGE).find(|&at| !matches!(byte(&chip, at), 0 | CLEAR_STATUS | READ_STATUS));
        let at = at.unwrap();
        let before = byte(&chip, at);
        chip.write(at, &[CLEAR_STATUS]);
        assert_eq!(byte(&chip, at), before, "neither RAM");
        chip.write(at, &[READ_STATUS]);
        assert_eq!(byte(&chip, at), 0, "nor ROM");
        assert!(!chip.write(at, &[READ_ARRAY]), "nothing to save");
        assert_eq!(byte(&chip, at), before);
    }

    #[test]
    fn bytes_are_written_and_blocks_erased_and_each_series_is_saved_at_its_end() {
        let mut chip = chip();
        for (at, value) in [(2 * PAGE - 1, 7), (2 * PAGE, PROGRAM)] {
            assert!(!chip.write(at, &[PROGRAM]));
            assert!(!chip.write(at, &[value]));
            assert_eq!(byte(&chip, at), READY);
        }
        assert!(chip.write(0, &[READ_ARRAY]));
        assert_eq!(byte(&chip, 2 * PAGE - 1), 7);
        assert_eq!(byte(&chip, 2 * PAGE), PROGRAM);
        assert!(chip.unsaved.iter().eq([&1, &2]));
        chip.unsaved.clear();

        chip.write(2 * PAGE + 5, &[ERASE]);
        chip.write(2 * PAGE + 5, &[CONFIRM]);
        assert!(chip.write(0, &[READ_ARRAY]));
        assert_eq!(
            (byte(&chip, 2 * PAGE - 1), byte(&chip, 2 * PAGE)),
            (7, 0xff)
        );
        assert!(chip.unsaved.iter().eq([&2]));
    }

    #[test]
    fn commands_that_are_unknown_or_not_confirmed_change_nothing() {
        let mut chip = chip();
        let before = chip.content.clone();
        chip.write(0, &[ERASE]);
        chip.write(0, &[0x33]);
        chip.write(0, &[0xe8, 0, 0, 0]);
        chip.write(0, &[CONFIRM]);
        chip.write(0, &[]);
        assert_eq!(chip.content, before);
        assert_eq!(chip.command, READ_ARRAY);
        // Up to the last byte.
        let last = VARIABLES_BYTES as usize - 8;
        chip.write(last, &[PROGRAM]);
        chip.write(last, &[9; 8]);
        chip.write(last + 7, &[ERASE]);
        chip.write(last + 7, &[CONFIRM]);
        chip.write(last, &[READ_ARRAY]);
        let mut data = [0; 8];
        chip.read(last, &mut data);
        assert_eq!(data, [0xff; 8]);
    }

    #[test]
    fn a_restored_chip_goes_on_between_two_cycles_and_refuses_pages_that_it_does_not_have() {
        let mut chip = chip();
        chip.write(PAGE, &[PROGRAM]);
        let mut state = chip.save();
        assert_eq!(state.pages.len(), 2, "erased pages are left out");
        let mut other = Chip::new(vec![0; VARIABLES_BYTES as usize]);
        other.restore(&state).unwrap();
        other.write(PAGE, &[5]);
        other.write(PAGE, &[READ_ARRAY]);
        assert_eq!(byte(&other, PAGE), 5);
        assert_eq!(other.page(0), chip.page(0));
        assert_eq!(other.unsaved.len(), VARIABLES_BYTES as usize / PAGE);

        for (number, len) in [(132, PAGE), (u32::MAX, PAGE), (3, PAGE - 1)] {
            state.pages = vec![(number, vec![1; len])];
            assert_eq!(other.restore(&state), Err(number));
        }
        assert_eq!(byte(&other, PAGE), 5);
    }
}
