//! The configuration device (QEMU, `docs/specs/fw_cfg.rst`): the guest writes the number of an item to port 0x510, and
//! reads the item's bytes from port 0x511, one after the other. Direct memory access is not offered. Only the setting of the
//! [picture](super::picture) can be written.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::picture::{self, PictureSetting};
use crate::bus::BusDevice;

const SIGNATURE: u16 = 0x00;
const FEATURES: u16 = 0x01;
const VCPUS: u16 = 0x05;
const MOST_VCPUS: u16 = 0x0f;
const DIRECTORY: u16 = 0x19;
const FIRST_FILE: u16 = 0x20;
/// The only feature: items are read through the ports.
const PORTS: u32 = 1;
/// Bytes of a file's name in the directory, with the zero at its end.
const NAME_BYTES: usize = 56;

/// What firmware can read: numbered items, some of which have names.
pub(crate) struct ConfigItems {
    items: Vec<(u16, Vec<u8>)>,
    /// The number of the picture's setting.
    picture: u16,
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
        Self { items, picture }
    }

    /// The byte at `offset` of an item; zero behind its end, and for an item that does not exist.
    fn byte(&self, item: u16, offset: u32) -> u8 {
        let found = self.items.iter().find(|(number, _)| *number == item);
        let byte = found.and_then(|(_, content)| content.get(offset as usize));
        byte.copied().unwrap_or(0)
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

    pub(super) fn selected(&self) -> (u16, u32) {
        *self.selected.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BusDevice for ConfigPorts {
    fn read(&self, offset: u64, data: &mut [u8]) {
        data.fill(0);
        if let (1, [byte]) = (offset, data) {
            let mut selected = self.selected.lock().unwrap_or_else(PoisonError::into_inner);
            *byte = self.items().byte(selected.0, selected.1);
            selected.1 = selected.1.saturating_add(1);
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        match (offset, data) {
            (0, &[low, high]) => self.select(u16::from_le_bytes([low, high]), 0),
            (1, &[byte]) => {
                let mut selected = self.selected.lock().unwrap_or_else(PoisonError::into_inner);
                if selected.0 == self.items().picture {
                    self.picture.write(selected.1, byte);
                    selected.1 = selected.1.saturating_add(1);
                }
            }
            _ => {}
        }
    }
}
