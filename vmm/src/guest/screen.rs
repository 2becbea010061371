//! A guest's screen, keyboard and pointer, for a viewer.

use std::sync::{Arc, Weak};

use vm_memory::{Bytes, GuestAddress};

use crate::devices::firmware::{FirmwarePorts, PIXEL_BYTES};
use crate::devices::virtio::input::{Pointer, TabletHandle};
use crate::memory::GuestRam;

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
}

impl Screen {
    pub(super) fn new(
        ram: &Arc<GuestRam>,
        ports: Arc<FirmwarePorts>,
        tablet: TabletHandle,
    ) -> Self {
        Self {
            ram: Arc::downgrade(ram),
            ports,
            tablet,
        }
    }

    /// Copies the picture to `pixels`, row after row: blue, green, red and a byte without a meaning for each pixel. The guest
    /// may be drawing meanwhile.
    pub fn copy(&self, pixels: &mut Vec<u8>) -> Shown {
        let Some(ram) = self.ram.upgrade() else {
            return Shown::Gone;
        };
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
    /// newest position; a guest without a driver for the pointer gets nothing.
    pub fn set_pointer(&self, pointer: Pointer) {
        self.tablet.set_pointer(pointer);
    }
}
