//! Where the guest has its picture: in its own memory, so that the picture moves with it.
//!
//! Firmware writes the setting to a file of the configuration device (QEMU, `hw/display/ramfb.c`), and hands the picture
//! on to the system that it starts.

use std::sync::{Mutex, PoisonError};

/// The name of the file, which firmware knows.
pub(crate) const FILE: &str = "etc/ramfb";
/// The length of the setting: an address (u64), then the format, flags, width, height and the bytes of a row (u32 each), all
/// big-endian.
pub(crate) const SETTING_BYTES: usize = 28;

/// 32 bits for each pixel: blue, green, red, and one byte without a meaning (Linux, `drm_fourcc.h`).
const XRGB8888: u32 = u32::from_le_bytes(*b"XR24");
pub(crate) const PIXEL_BYTES: usize = 4;
/// The largest picture that is shown. It bounds the memory that a guest can make this process use.
const MOST_PIXELS: (u32, u32) = (3840, 2160);

/// Where a picture is, and its size in pixels. Whether the guest has memory there is not checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Picture {
    pub(crate) address: u64,
    pub(crate) width: u16,
    pub(crate) height: u16,
    /// Bytes from the start of a row to the next.
    pub(crate) row_bytes: u32,
}

/// The setting, which the guest writes byte by byte.
#[derive(Default)]
pub(super) struct PictureSetting(Mutex<[u8; SETTING_BYTES]>);

impl PictureSetting {
    pub(super) fn write(&self, offset: u32, byte: u8) {
        if let Some(place) = self.lock().get_mut(offset as usize) {
            *place = byte;
        }
    }

    pub(super) fn get(&self) -> [u8; SETTING_BYTES] {
        *self.lock()
    }

    pub(super) fn set(&self, setting: [u8; SETTING_BYTES]) {
        *self.lock() = setting;
    }

    /// The picture; `None` before the guest has one, or if it has one that cannot be shown.
    pub(super) fn picture(&self) -> Option<Picture> {
        let setting = self.get();
        let (address, rest) = setting.split_at(8);
        let address = u64::from_be_bytes(address.try_into().ok()?);
        let mut numbers = rest
            .as_chunks::<4>()
            .0
            .iter()
            .copied()
            .map(u32::from_be_bytes);
        let mut next = || numbers.next().expect("a setting has five numbers");
        let (format, _flags, width, height, row_bytes) = (next(), next(), next(), next(), next());
        let fits = (1..=MOST_PIXELS.0).contains(&width) && (1..=MOST_PIXELS.1).contains(&height);
        let packed = width.saturating_mul(PIXEL_BYTES as u32);
        (format == XRGB8888 && fits).then_some(Picture {
            address,
            width: width as u16,
            height: height as u16,
            row_bytes: if row_bytes == 0 { packed } else { row_bytes },
        })
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, [u8; SETTING_BYTES]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn picture(width: u32, height: u32, format: &[u8; 4]) -> Option<Picture> {
        let setting = PictureSetting::default();
        let format = u32::from_le_bytes(*format);
        let numbers = [format, 0, width, height, width.wrapping_mul(4)];
        let address = 0x7e00_0000u64.to_be_bytes();
        let numbers = numbers.map(u32::to_be_bytes);
        for (at, byte) in (0..).zip(address.iter().chain(numbers.as_flattened())) {
            setting.write(at, *byte);
        }
        setting.write(SETTING_BYTES as u32, 1);
        setting.picture()
    }

    #[test]
    fn only_a_picture_that_can_be_shown_counts() {
        let found = picture(800, 600, b"XR24").unwrap();
        assert_eq!(
            (found.width, found.height, found.row_bytes),
            (800, 600, 3200)
        );
        assert_eq!(found.address, 0x7e00_0000);
        for (width, height, format) in [
            (0, 600, b"XR24"),
            (800, 0, b"XR24"),
            (3841, 600, b"XR24"),
            (u32::MAX, u32::MAX, b"XR24"),
            (800, 600, b"RG16"),
        ] {
            assert_eq!(picture(width, height, format), None);
        }
    }
}
