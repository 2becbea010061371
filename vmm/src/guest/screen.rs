//! A guest's screen, keyboard and pointer, for a viewer.

use std::sync::{Arc, Weak};

use vm_memory::{Bytes, GuestAddress};

use super::OutputGate;
use super::error::GuestError;
use crate::bus::Bus;
use crate::devices::firmware::{FirmwarePorts, PIXEL_BYTES};
use crate::devices::pci::{PciRoot, Socket, chipset_function};
use crate::devices::vga::{Vga, VideoMemory};
use crate::devices::virtio::input::{Pointer, TabletHandle};
use crate::memory::GuestRam;
use crate::processor::Vm;

/// What is on the screen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    /// The guest has ended.
    Gone,
    /// The guest has no picture yet, or one outside its memory.
    Nothing,
    /// A picture of this width and height, in pixels.
    Picture(u16, u16),
}

/// The screen, the keyboard and the pointer. It does not keep the guest alive.
#[derive(Clone)]
pub struct Screen {
    ram: Weak<GuestRam>,
    ports: Arc<FirmwarePorts>,
    tablet: TabletHandle,
    vga: Weak<Vga>,
    output: Arc<OutputGate>,
}

impl Screen {
    pub(super) fn new(
        ram: &Arc<GuestRam>,
        ports: Arc<FirmwarePorts>,
        tablet: TabletHandle,
        vga: Weak<Vga>,
        output: Arc<OutputGate>,
    ) -> Self {
        Self {
            ram: Arc::downgrade(ram),
            ports,
            tablet,
            vga,
            output,
        }
    }

    /// Copies the picture to `pixels`, row after row: blue, green, red and a byte without a meaning for each pixel. The guest
    /// may be drawing meanwhile.
    pub fn copy(&self, pixels: &mut Vec<u8>) -> Shown {
        let Some(ram) = self.ram.upgrade() else {
            return Shown::Gone;
        };
        if let Some(vga) = self.vga.upgrade() {
            return vga
                .render(pixels)
                .map_or(Shown::Nothing, |(width, height)| {
                    Shown::Picture(width, height)
                });
        }
        let Some(picture) = self.ports.picture() else {
            return Shown::Nothing;
        };
        let row = usize::from(picture.width) * PIXEL_BYTES;
        pixels.resize(row * usize::from(picture.height), 0);
        for (number, row) in (0..).zip(pixels.chunks_exact_mut(row)) {
            let offset = number * u64::from(picture.row_bytes);
            let address = picture.address.checked_add(offset).map(GuestAddress);
            let read = address.map(|address| ram.memory().read_slice(row, address));
            if !matches!(read, Some(Ok(()))) {
                return Shown::Nothing;
            }
        }
        Shown::Picture(picture.width, picture.height)
    }

    /// The gate for which a copied picture must wait.
    pub fn output(&self) -> &OutputGate {
        &self.output
    }

    /// Calls `send` unless the VM is paused, and returns whether it did. A migration would leave later input behind.
    pub fn if_running(&self, send: impl FnOnce()) -> bool {
        let running = self.ports.running();
        running.then(send).is_some()
    }

    /// Sends the code of a key that was pressed or released (scan code set 1). Codes are lost if the guest does not read
    /// them.
    pub fn send_key(&self, code: &[u8]) {
        self.ports.send_key(code);
    }

    /// Moves the pointer, and presses or releases its buttons. A guest that is slow gets every change of a button but only the
    /// newest position. While the tablet has no driver, the PS/2 mouse moves instead, if there is one.
    pub fn set_pointer(&self, pointer: Pointer) {
        if self.tablet.has_driver() {
            return self.tablet.set_pointer(pointer);
        }
        let size = match self.vga.upgrade() {
            Some(vga) => vga.size(),
            None => self
                .ports
                .picture()
                .map(|picture| (picture.width, picture.height)),
        };
        // Movement must also wake a blank screen.
        let pixel = pointer.pixel(size.unwrap_or((1024, 768)));
        self.ports.move_mouse(pixel, pointer.buttons, pointer.wheel);
    }
}

/// Adds a VGA adapter if `ram` has memory for one. The buses own it.
pub(super) fn add_vga(
    ram: &Arc<GuestRam>,
    vm: Arc<Vm>,
    pci: &PciRoot,
    pio: &mut Bus,
    mmio: &mut Bus,
) -> Result<Weak<Vga>, GuestError> {
    let Some(memory) = VideoMemory::of(ram) else {
        return Ok(Weak::new());
    };
    let move_memory = move |address| {
        if let Err(error) = vm.move_video_memory(address) {
            tracing::warn!(?error, address, "the screen may stay blank");
        }
    };
    let slot = chipset_function(1);
    let vga = Vga::new(
        Socket::new(slot, ram.platform()),
        memory,
        Box::new(move_memory),
    );
    vga.register(pio, mmio)?;
    pci.add(slot, vga.clone())?;
    Ok(Arc::downgrade(&vga))
}
