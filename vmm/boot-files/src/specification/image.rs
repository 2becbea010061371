//! Unified kernel images: PE files with a kernel and what belongs to it, each in a section of its own.

use std::ops::Range;

use crate::BootFilesError;
use crate::disk::{le16, le32};
use crate::volumes::{LONGEST_TEXT, Volume};

const MACHINE_X86_64: u16 = 0x8664;
/// As Windows has it.
const MOST_SECTIONS: u16 = 96;
const SECTION_SIZE: u64 = 40;

#[derive(Default)]
pub(super) struct Image {
    pub(super) linux: Option<Range<u64>>,
    /// Microcode comes before the initial RAM disk.
    pub(super) microcode: Option<Range<u64>>,
    pub(super) initrd: Option<Range<u64>>,
    pub(super) cmdline: String,
    pub(super) os_release: String,
}

/// The parts of an image; `None` if the file is something else or for another processor.
pub(super) fn open(volume: &Volume<'_>, path: &str) -> Result<Option<Image>, BootFilesError> {
    let read = |offset: u64, length: u64| {
        let bytes = volume.read_part(path, offset..offset.saturating_add(length), LONGEST_TEXT);
        bytes.map(Option::unwrap_or_default)
    };
    let start = read(0, 64)?;
    if !start.starts_with(b"MZ") {
        return Ok(None);
    }
    let header_at = u64::from(le32(&start, 0x3c));
    let header = read(header_at, 24)?;
    if !header.starts_with(b"PE\0\0") || le16(&header, 4) != MACHINE_X86_64 {
        return Ok(None);
    }
    let count = le16(&header, 6).min(MOST_SECTIONS);
    let table_at = header_at + 24 + u64::from(le16(&header, 20));
    let table = read(table_at, u64::from(count) * SECTION_SIZE)?;
    let mut image = Image::default();
    let mut profiles = 0;
    for section in table.as_chunks::<{ SECTION_SIZE as usize }>().0 {
        let name = section[..8].split(|byte| *byte == 0).next();
        let start = u64::from(le32(section, 20));
        // On the disk a section is padded, and in memory it may be longer by zeros.
        let length = u64::from(le32(section, 8).min(le32(section, 16)));
        let place = start..start + length;
        let text = || {
            let bytes = read(place.start, length)?;
            let text = String::from_utf8_lossy(&bytes);
            Ok::<_, BootFilesError>(text.trim_end_matches(['\0', '\n', ' ']).to_owned())
        };
        match name {
            // What comes before the first profile is for all, and the first profile is the default.
            Some(b".profile") => {
                profiles += 1;
                if profiles > 1 {
                    break;
                }
            }
            Some(b".linux") => image.linux = Some(place),
            Some(b".ucode") => image.microcode = Some(place),
            Some(b".initrd") => image.initrd = Some(place),
            Some(b".cmdline") => image.cmdline = text()?,
            Some(b".osrel") => image.os_release = text()?,
            _ => {}
        }
    }
    Ok(image.linux.is_some().then_some(image))
}
