//! Saves a guest's state as a sequence of records.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use godwit_proto::record::{Record, RecordError, RecordWriter};
use godwit_proto::state::memory::{MemoryLayout, MemoryRange};

use super::error::GuestError;
use super::{Guest, time};
use crate::devices::chipset::Chipset;
use crate::devices::tpm::Tpm;
use crate::processor::Moment;

type WriteRecord = Box<dyn FnOnce(&mut RecordWriter) -> Result<(), RecordError>>;

/// A copy of a guest's state without its memory. The guest can run while it is encoded.
pub struct SavedState(Vec<WriteRecord>);

impl SavedState {
    /// The bytes for [`Guest::take_checkpoint`].
    ///
    /// # Errors
    /// A record is too long, or there are too many.
    pub fn encode(self) -> Result<Vec<u8>, GuestError> {
        Ok(self.write()?.finish()?)
    }

    fn push(&mut self, record: impl Record + 'static) {
        self.0.push(Box::new(move |writer| writer.push(&record)));
    }

    fn extend(&mut self, records: impl IntoIterator<Item = impl Record + 'static>) {
        for record in records {
            self.push(record);
        }
    }

    fn write(self) -> Result<RecordWriter, RecordError> {
        let mut writer = RecordWriter::new();
        for write in self.0 {
            write(&mut writer)?;
        }
        Ok(writer)
    }
}

/// The state of a paused guest, as a sequence that can take more records.
pub(super) fn records(guest: &Guest) -> Result<RecordWriter, GuestError> {
    Ok(state(guest)?.write()?)
}

/// The state of a paused guest.
pub(super) fn state(guest: &Guest) -> Result<SavedState, GuestError> {
    let machine = &guest.machine;
    if machine
        .shared
        .outside
        .yield_requested
        .load(Ordering::Acquire)
    {
        // A power-off or reset is on its way to the owner and would be missing from the saved
        // state.
        return Err(GuestError::WrongState {
            request: "save",
            is: "is about to stop or reset",
        });
    }
    let mut records = SavedState(Vec::new());
    let spec = guest.spec();
    records.0.push(Box::new(move |writer| writer.push(&*spec)));
    records.push(layout(guest));
    // The moment at which all clocks are saved.
    let clock = time::date(machine.vm.save_clock()?);
    let moment = Arc::new(Moment::new(clock.clock_ns));
    // This thread saves the devices and the first vCPU, while the other vCPUs save themselves.
    let vcpus = machine.vcpus();
    let answers: Vec<_> = vcpus[1..]
        .iter()
        .map(|vcpu| vcpu.save(moment.clone()))
        .collect::<Result<_, _>>()?;
    let irqchip = machine.vm.save_irqchip()?;
    let (root, devices) = machine.pci.save()?;
    records.push(vcpus[0].save_here(&moment, &machine.vm)?);
    for answer in answers {
        records.push(answer.wait_done()?);
    }
    records.push(irqchip);
    records.push(clock);
    records.push(machine.serial.save());
    records.push(machine.power.save());
    if let Some(firmware) = &machine.firmware {
        records.push(firmware.save());
        records.extend(firmware.save_screen());
        records.extend(firmware.save_bios());
    }
    let optional = &machine.optional;
    records.extend(optional.chipset.as_ref().map(Chipset::save));
    records.extend(machine.flash.as_ref().map(|flash| flash.save()));
    records.extend(optional.hot_plug.as_ref().map(|device| device.save()));
    records.extend(optional.watchdog.as_ref().map(|(timer, _)| timer.save()));
    records.extend(machine.tpm.as_ref().map(Tpm::save));
    records.push(root);
    records.extend(devices);
    Ok(records)
}

pub(super) fn layout(guest: &Guest) -> MemoryLayout {
    let ram = &guest.machine.ram;
    MemoryLayout {
        size_bytes: ram.bytes(),
        page_size: ram.huge_pages().page_bytes() as u32,
        ranges: ram
            .slots()
            .iter()
            .map(|slot| MemoryRange {
                start: slot.guest_address,
                len: slot.len,
            })
            .collect(),
    }
}
