//! The configuration device (QEMU, `docs/specs/fw_cfg.rst`): the guest writes the number of an item to port 0x510, and
//! reads the item's bytes from port 0x511, one after the other. Direct memory access is offered only to a
//! [BIOS](super::bios). Only the setting of the [picture](super::picture) can be written.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use vm_memory::{Bytes, GuestAddress};

use super::picture::{self, PictureSetting};
use crate::bus::BusDevice;
use crate::memory::GuestRam;

const SIGNATURE: u16 = 0x00;
const FEATURES: u16 = 0x01;
const VCPUS: u16 = 0x05;
const MOST_VCPUS: u16 = 0x0f;
const DIRECTORY: u16 = 0x19;
const FIRST_FILE: u16 = 0x20;
/// Features: items are read through the ports, or by direct memory access.
const PORTS: u32 = 1;
const DMA: u32 = 1 << 1;
/// Bytes of a file's name in the directory, with the zero at its end.
const NAME_BYTES: usize = 56;

/// What firmware can read: numbered items, some of which have names.
pub(crate) struct ConfigItems {
    items: Vec<(u16, Vec<u8>)>,
    /// The number of the picture's setting.
    picture: u16,
    /// The numbers of the items whose content is in `ram`, with its address.
    in_memory: Vec<(u16, u64)>,
    ram: Weak<GuestRam>,
}

/// A file whose content is in guest memory, and so migrates with the guest.
#[derive(Clone, Copy)]
pub(crate) struct MemoryFile {
    pub(crate) name: &'static str,
    pub(crate) address: u64,
    pub(crate) len: usize,
}

impl ConfigItems {
    /// The items of a machine with `vcpus` processors, and `files` with their names. The `optional` files come last,
    /// so that the others keep their numbers when running firmware migrates from a version without them.
    pub(crate) fn new(
        vcpus: u32,
        mut files: Vec<(&'static str, Vec<u8>)>,
        optional: Vec<(&'static str, Vec<u8>)>,
    ) -> Self {
        let picture = FIRST_FILE + files.len() as u16;
        files.push((picture::FILE, vec![0; picture::SETTING_BYTES]));
        files.extend(optional);
        let vcpus = (vcpus as u16).to_le_bytes().to_vec();
        let mut directory = (files.len() as u32).to_be_bytes().to_vec();
        for (item, (name, content)) in (FIRST_FILE..).zip(&files) {
            directory.extend((content.len() as u32).to_be_bytes());
            directory.extend(item.to_be_bytes());
            directory.extend([0; 2]);
            let mut padded = [0; NAME_BYTES];
            padded[..name.len()].copy_from_slice(name.as_bytes());
            directory.extend(padded);
        }
        let mut items = vec![
            (SIGNATURE, b"QEMU".to_vec()),
            (FEATURES, PORTS.to_le_bytes().to_vec()),
            (VCPUS, vcpus.clone()),
            (MOST_VCPUS, vcpus),
            (DIRECTORY, directory),
        ];
        items.extend((FIRST_FILE..).zip(files.into_iter().map(|(_, content)| content)));
        Self {
            items,
            picture,
            in_memory: Vec::new(),
            ram: Weak::new(),
        }
    }

    /// As [`ConfigItems::new`], with direct memory access and further files that are `in_memory`.
    pub(crate) fn for_bios(
        vcpus: u32,
        files: Vec<(&'static str, Vec<u8>)>,
        ram: &Arc<GuestRam>,
        in_memory: &[MemoryFile],
    ) -> Self {
        let sized = in_memory.iter().map(|file| (file.name, vec![0; file.len]));
        let mut new = Self::new(vcpus, files, sized.collect());
        new.items.retain(|(number, _)| *number != FEATURES);
        new.items
            .push((FEATURES, (PORTS | DMA).to_le_bytes().to_vec()));
        let addresses = in_memory.iter().map(|file| file.address);
        Self {
            in_memory: (new.picture + 1..).zip(addresses).collect(),
            ram: Arc::downgrade(ram),
            ..new
        }
    }

    /// Fills `bytes` from `offset` of an item; with zeros behind its end, and for an item that does not exist.
    fn read(&self, item: u16, offset: u32, bytes: &mut [u8]) {
        bytes.fill(0);
        let found = self.items.iter().find(|(number, _)| *number == item);
        let rest = found.and_then(|(_, content)| content.get(offset as usize..));
        let rest = rest.unwrap_or_default();
        let len = rest.len().min(bytes.len());
        bytes[..len].copy_from_slice(&rest[..len]);
        if let Some((_, address)) = self.in_memory.iter().find(|(number, _)| *number == item)
            && let Some(ram) = self.ram.upgrade()
        {
            let address = GuestAddress(address + u64::from(offset));
            // Without memory there, the file reads as zeros.
            let _ = ram.memory().read_slice(&mut bytes[..len], address);
        }
    }
}

/// The two ports.
pub(super) struct ConfigPorts {
    items: Mutex<ConfigItems>,
    picture: Arc<PictureSetting>,
    /// The selected item, and how many of its bytes were read or written.
    selected: Mutex<(u16, u32)>,
}

impl ConfigPorts {
    pub(super) fn new(items: ConfigItems, picture: Arc<PictureSetting>) -> Self {
        Self {
            items: Mutex::new(items),
            picture,
            selected: Mutex::default(),
        }
    }

    pub(super) fn items(&self) -> MutexGuard<'_, ConfigItems> {
        self.items.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn select(&self, item: u16, offset: u32) {
        *self.selected.lock().unwrap_or_else(PoisonError::into_inner) = (item, offset);
    }

    /// Reads the next bytes of the selected item.
    pub(super) fn read_item(&self, bytes: &mut [u8]) {
        let mut selected = self.selected.lock().unwrap_or_else(PoisonError::into_inner);
        self.items().read(selected.0, selected.1, bytes);
        selected.1 = selected.1.saturating_add(bytes.len() as u32);
    }

    /// Writes the next bytes of the selected item, and returns whether it can be written.
    pub(super) fn write_item(&self, bytes: &[u8]) -> bool {
        let mut selected = self.selected.lock().unwrap_or_else(PoisonError::into_inner);
        let is_writable = selected.0 == self.items().picture;
        for &byte in bytes
            .iter()
            .take(picture::SETTING_BYTES)
            .filter(|_| is_writable)
        {
            self.picture.write(selected.1, byte);
            selected.1 = selected.1.saturating_add(1);
        }
        is_writable
    }

    pub(super) fn selected(&self) -> (u16, u32) {
        *self.selected.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BusDevice for ConfigPorts {
    fn read(&self, offset: u64, data: &mut [u8]) {
        data.fill(0);
        if let (1, 1) = (offset, data.len()) {
            self.read_item(data);
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        match (offset, data) {
            (0, &[low, high]) => self.select(u16::from_le_bytes([low, high]), 0),
            (1, &[_]) => {
                self.write_item(data);
            }
            _ => {}
        }
    }
}
