//! A VGA adapter with the Bochs extensions for VBE modes (QEMU, `docs/specs/standard-vga.rst`), without the optional MMIO BAR.
//!
//! ```text
//! ports 0x3b0..0x3df, 0x1ce --> registers -----------------+
//! 0xa0000..0xbffff -----------> window --> video memory ---+--> render --> viewer
//! BAR 0, mapped without exits ---------------^
//! ```
//!
//! Video memory is a range of guest memory, so it is logged, migrated and saved with the rest. The saved state has only the
//! registers. Nothing is rendered without a viewer.

mod dispi;
mod registers;
mod render;
#[cfg(test)]
mod tests;
mod window;

use std::sync::{Arc, Mutex, MutexGuard};

use godwit_proto::record::Record;
use godwit_proto::state::pci::PciDeviceState;
use godwit_proto::state::vga::VgaState;

use crate::bus::{Bus, BusDevice, BusError};
use crate::devices::pci::{
    BarKind, COMMAND_IO, ConfigSpace, Endpoint, Identity, Msix, PciFunction, Socket, StateError,
};
use crate::locked;
use crate::memory::layout::{VGA_WINDOW, VIDEO_BYTES, VIDEO_PARKED};
pub(crate) use window::VideoMemory;

/// What the VGA BIOS and the drivers of GRUB and Linux look for.
const IDENTITY: Identity = Identity {
    vendor: 0x1234,
    device: 0x1111,
    revision: 0,
    class: 0x03_00_00,
    subsystem_vendor: 0x1af4,
    subsystem: 0x1100,
};

/// Makes video memory appear at a guest physical address.
pub(crate) type MoveMemory = Box<dyn Fn(u64) + Send + Sync>;

pub(crate) struct Vga {
    endpoint: Mutex<Endpoint>,
    state: Mutex<VgaState>,
    memory: VideoMemory,
    move_memory: MoveMemory,
}

impl Vga {
    pub(crate) fn new(socket: Socket, memory: VideoMemory, move_memory: MoveMemory) -> Arc<Self> {
        let mut config = ConfigSpace::new(&IDENTITY);
        config.add_bar(0, BarKind::Prefetchable32, 0, VIDEO_BYTES);
        config.allow_command(COMMAND_IO);
        Arc::new(Self {
            endpoint: Mutex::new(Endpoint::new(socket, config, Msix::default())),
            state: Mutex::default(),
            memory,
            move_memory,
        })
    }

    /// Registers the fixed addresses.
    pub(crate) fn register(
        self: &Arc<Self>,
        pio: &mut Bus,
        mmio: &mut Bus,
    ) -> Result<(), BusError> {
        pio.insert(
            registers::FIRST_PORT,
            registers::PORTS,
            Arc::new(Ports(self.clone())),
        )?;
        pio.insert(
            dispi::FIRST_PORT,
            dispi::PORTS,
            Arc::new(DispiPorts(self.clone())),
        )?;
        mmio.insert(
            VGA_WINDOW.start,
            VGA_WINDOW.end - VGA_WINDOW.start,
            Arc::new(Window(self.clone())),
        )
    }

    /// The width and height of the picture in pixels; `None` if the screen is blank.
    pub(crate) fn size(&self) -> Option<(u16, u16)> {
        render::size(&self.state())
    }

    /// Draws the picture in the format of [`Screen::copy`](crate::guest::Screen::copy), and returns its size.
    pub(crate) fn render(&self, pixels: &mut Vec<u8>) -> Option<(u16, u16)> {
        // A copy, so that no vCPU waits for a viewer.
        let state = self.state().clone();
        render::render(&state, &self.memory, pixels)
    }

    /// Changes the configuration space, and lets video memory follow its BAR.
    fn configure(&self, change: impl FnOnce(&mut Endpoint)) {
        let mut endpoint = locked(&self.endpoint);
        change(&mut endpoint);
        (self.move_memory)(endpoint.decoder().base(0).unwrap_or(VIDEO_PARKED));
    }

    fn state(&self) -> MutexGuard<'_, VgaState> {
        locked(&self.state)
    }
}

impl PciFunction for Vga {
    fn read_config(&self, offset: usize, data: &mut [u8]) {
        locked(&self.endpoint).read_config(offset, data);
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        self.configure(|endpoint| endpoint.write_config(offset, data));
    }

    fn reset(&self) {
        *self.state() = VgaState::default();
        self.configure(Endpoint::reset);
    }

    fn save(&self) -> Result<Option<PciDeviceState>, StateError> {
        let record = self
            .state()
            .encode()
            .expect("the record has a small, fixed size");
        Ok(Some(locked(&self.endpoint).save(record)))
    }

    fn restore(&self, saved: &PciDeviceState) -> Result<(), StateError> {
        let mut endpoint = locked(&self.endpoint);
        endpoint.check(saved)?;
        *self.state() = VgaState::decode(&saved.device)?;
        endpoint.restore(saved);
        Ok(())
    }

    fn connect(&self) {
        self.configure(Endpoint::connect);
    }
}

/// The VGA's ports. A wide access reaches consecutive ones, usually an index and its data.
struct Ports(Arc<Vga>);

impl BusDevice for Ports {
    fn read(&self, offset: u64, data: &mut [u8]) {
        let mut state = self.0.state();
        for (port, byte) in (registers::FIRST_PORT + offset..).zip(data) {
            *byte = registers::read(&mut state, port);
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let mut state = self.0.state();
        for (port, &byte) in (registers::FIRST_PORT + offset..).zip(data) {
            registers::write(&mut state, port, byte);
        }
    }
}

/// The Bochs index and data ports, which are adjacent although both have 16 bits.
struct DispiPorts(Arc<Vga>);

impl BusDevice for DispiPorts {
    fn read(&self, offset: u64, data: &mut [u8]) {
        let state = self.0.state();
        match (offset, data.len()) {
            (0, 2) => data.copy_from_slice(&state.dispi_index.to_le_bytes()),
            (1, 2) => data.copy_from_slice(&dispi::read(&state).to_le_bytes()),
            _ => data.fill(0xff),
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let mut state = self.0.state();
        match (offset, data.try_into().map(u16::from_le_bytes)) {
            (0, Ok(index)) => state.dispi_index = index,
            (1, Ok(value)) => dispi::write(&mut state, &self.0.memory, value),
            _ => {}
        }
    }
}

struct Window(Arc<Vga>);

impl BusDevice for Window {
    fn read(&self, offset: u64, data: &mut [u8]) {
        let mut state = self.0.state();
        for (offset, byte) in (offset as usize..).zip(data) {
            *byte = window::read(&mut state, &self.0.memory, offset);
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let state = self.0.state();
        for (offset, &byte) in (offset as usize..).zip(data) {
            window::write(&state, &self.0.memory, offset, byte);
        }
    }
}
