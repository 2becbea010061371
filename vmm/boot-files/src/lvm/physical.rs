//! The label and the metadata areas of a physical volume (PV). The structures are `label_header`, `pv_header`, `mda_header`
//! and `raw_locn` of LVM2's on-disk format; all numbers are little-endian.

use super::Obstacle;
use crate::BootFilesError;
use crate::disk::{Region, le32, le64};

const PLACE: &str = "LVM metadata";
const SECTOR: u64 = 512;
/// The label is in one of the first four sectors.
const LABEL_SECTORS: u64 = 4;
const AREA_MAGIC: &[u8] = b" LVM2 x[5A%r0N*>";
/// LVM creates at most one area at each end of a PV.
const MAX_AREAS: usize = 2;
/// Set by `pvchange --metadataignore`. The area's text is outdated.
const IGNORED: u32 = 1;
/// A metadata area of the default size holds a text of at most 512 KiB.
const MAX_TEXT_BYTES: u64 = 4 << 20;

pub(crate) struct PhysicalVolume<'a> {
    pub(crate) region: Region<'a>,
    /// The UUID, without hyphens.
    pub(super) id: String,
    /// The offset and size of each metadata area.
    pub(super) areas: Vec<(u64, u64)>,
}

impl<'a> PhysicalVolume<'a> {
    /// `None` if the region has no label.
    pub(crate) fn open(region: Region<'a>) -> Result<Option<Self>, BootFilesError> {
        let damaged = |what| BootFilesError::Damaged { place: PLACE, what };
        let mut result = Ok(None);
        for sector in 0..LABEL_SECTORS.min(region.size() / SECTOR) {
            let label: [u8; SECTOR as usize] = region.read_array(PLACE, sector * SECTOR)?;
            if !label.starts_with(b"LABELONE") {
                continue;
            }
            if le32(&label, 16) != checksum(&label[20..]) {
                result = Err(damaged("wrong label checksum"));
                continue;
            }
            let header = label.get(le32(&label, 20) as usize..);
            let header = header.and_then(|header| header.split_at_checked(40));
            let is_valid = le64(&label, 8) == sector && &label[24..32] == b"LVM2 001";
            let Some((head, lists)) = header.filter(|_| is_valid) else {
                result = Err(damaged("invalid label"));
                continue;
            };
            // The data areas come first. Each list ends with an offset of zero.
            let entries = lists.as_chunks::<16>().0.iter();
            let areas = entries
                .map(|entry| (le64(entry, 0), le64(entry, 8)))
                .skip_while(|(offset, _)| *offset != 0)
                .skip(1)
                .take_while(|(offset, _)| *offset != 0);
            return Ok(Some(Self {
                region,
                id: String::from_utf8_lossy(&head[..32]).into_owned(),
                areas: areas.take(MAX_AREAS).collect(),
            }));
        }
        result
    }

    /// The committed text of a metadata area, if it has one. Its size is deducted from `budget_bytes`.
    pub(super) fn text(
        &self,
        (start, size): (u64, u64),
        budget_bytes: &mut u64,
    ) -> Result<Option<Vec<u8>>, Obstacle> {
        let area = self.region.part(start, size);
        let area = area.ok_or(Obstacle::Damaged("a metadata area is out of range"))?;
        let header: [u8; SECTOR as usize] = area.read_array(PLACE, 0)?;
        if le32(&header, 0) != checksum(&header[4..]) {
            return Err(Obstacle::Damaged("wrong header checksum"));
        }
        if &header[4..20] != AREA_MAGIC || le32(&header, 20) != 1 || le64(&header, 24) != start {
            return Err(Obstacle::Damaged("invalid header"));
        }
        let (size, offset, length) = (le64(&header, 32), le64(&header, 40), le64(&header, 48));
        if offset == 0 || le32(&header, 60) & IGNORED != 0 {
            return Ok(None);
        }
        if !(SECTOR..size).contains(&offset) || length > size - SECTOR {
            return Err(Obstacle::Damaged("the text is out of range"));
        }
        if length > MAX_TEXT_BYTES.min(*budget_bytes) {
            return Err(Obstacle::TooLarge);
        }
        *budget_bytes -= length;
        // The area after the header is a circular buffer.
        let mut text = vec![0; length as usize];
        let (first, wrapped) = text.split_at_mut(length.min(size - offset) as usize);
        area.read(PLACE, offset, first)?;
        if !wrapped.is_empty() {
            area.read(PLACE, SECTOR, wrapped)?;
        }
        if le32(&header, 56) != checksum(&text) {
            return Err(Obstacle::Damaged("wrong text checksum"));
        }
        Ok(Some(text))
    }
}

/// CRC-32 with LVM's initial value, and without the final inversion.
fn checksum(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0xf597_a6cf, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            (crc >> 1) ^ ((crc & 1) * 0xedb8_8320)
        })
    })
}
