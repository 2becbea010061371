//! Partition tables: GPT (UEFI 2.10, section 5.3) and MBR with extended partitions.

use crate::BootFilesError;
use crate::disk::{Region, le16, le32};
use crate::gpt::{Header, partition_sectors, partition_uuid};

/// A partition, or the whole disk if it has no table.
pub(crate) struct Partition<'a> {
    /// As GRUB names it, such as `hd0,gpt2`.
    pub(crate) name: String,
    /// The `PARTUUID`, as `blkid` prints it.
    pub(crate) uuid: Option<String>,
    pub(crate) region: Region<'a>,
}

/// Linux has the same limit.
const MOST_LOGICAL: u32 = 60;

const DISK_ID_OFFSET: usize = 440;
const SIGNATURE_OFFSET: usize = 510;
const SIGNATURE: u16 = 0xaa55;
const FIRST_ENTRY: usize = 446;
const ENTRY_SIZE: usize = 16;
/// Kinds of extended partitions.
const EXTENDED: [u8; 3] = [0x05, 0x0f, 0x85];
/// The kind of the entry that protects a GPT from old tools.
const PROTECTIVE: u8 = 0xee;

/// Every partition; the whole disk comes last, for a file system without a table.
pub(crate) fn list(disk: Region<'_>) -> Result<Vec<Partition<'_>>, BootFilesError> {
    let mut found = Vec::new();
    if disk.size() >= 512 {
        // A disk of 4096-byte sectors has the table's header in the second of those.
        for sector in [512, 4096] {
            gpt(disk, sector, &mut found)?;
            if !found.is_empty() {
                break;
            }
        }
        if found.is_empty() {
            mbr(disk, &mut found)?;
        }
    }
    found.push(Partition {
        name: "hd0".to_owned(),
        uuid: None,
        region: disk,
    });
    Ok(found)
}

fn gpt<'a>(
    disk: Region<'a>,
    sector: u64,
    found: &mut Vec<Partition<'a>>,
) -> Result<(), BootFilesError> {
    const PLACE: &str = "partition table";
    if disk.size() < sector * 2 {
        return Ok(());
    }
    let Some(header) = Header::parse(&disk.read_array(PLACE, sector)?) else {
        return Ok(());
    };
    if !header.has_valid_entry_size() {
        let what = "invalid entry size";
        return Err(BootFilesError::Damaged { place: PLACE, what });
    }
    for (index, offset) in header.entry_offsets(sector).enumerate() {
        let entry = disk.read_array(PLACE, offset)?;
        let sectors = partition_sectors(&entry);
        let Some((first, last)) = sectors.filter(|(first, last)| first <= last) else {
            continue;
        };
        let size = (last - first).saturating_add(1).saturating_mul(sector);
        if let Some(region) = disk.part(first.saturating_mul(sector), size) {
            let name = format!("hd0,gpt{}", index + 1);
            let uuid = Some(partition_uuid(&entry));
            found.push(Partition { name, uuid, region });
        }
    }
    Ok(())
}

/// Kind, first sector and number of sectors of an entry.
fn entry(table: &[u8; 512], index: usize) -> (u8, u64, u64) {
    let entry = &table[FIRST_ENTRY + index * ENTRY_SIZE..][..ENTRY_SIZE];
    (entry[4], le32(entry, 8).into(), le32(entry, 12).into())
}

fn mbr<'a>(disk: Region<'a>, found: &mut Vec<Partition<'a>>) -> Result<(), BootFilesError> {
    let table: [u8; 512] = disk.read_array("partition table", 0)?;
    // The boot sector of a file system has the same signature, and code or text where entries would be.
    let is_table = (0..4).all(|index| table[FIRST_ENTRY + index * ENTRY_SIZE] & 0x7f == 0);
    if le16(&table, SIGNATURE_OFFSET) != SIGNATURE || !is_table {
        return Ok(());
    }
    let mut add = |number: u32, first: u64, count: u64| {
        if let Some(region) = disk.part(first * 512, count * 512) {
            let name = format!("hd0,msdos{number}");
            let uuid = Some(format!("{:08x}-{number:02x}", le32(&table, DISK_ID_OFFSET)));
            found.push(Partition { name, uuid, region });
        }
    };
    let mut extended = None;
    for index in 0..4 {
        let (kind, first, count) = entry(&table, index);
        if EXTENDED.contains(&kind) {
            extended.get_or_insert(first);
        } else if kind != 0 && kind != PROTECTIVE && count > 0 && first > 0 {
            add(index as u32 + 1, first, count);
        }
    }
    // Each logical partition has a table of its own, with a link to the next, counted from the extended partition.
    let Some(extended) = extended else {
        return Ok(());
    };
    let mut at = extended;
    for number in 5..5 + MOST_LOGICAL {
        if disk
            .part(at * 512, 512)
            .is_none_or(|part| part.size() < 512)
        {
            break;
        }
        let table: [u8; 512] = disk.read_array("partition table", at * 512)?;
        if le16(&table, SIGNATURE_OFFSET) != SIGNATURE {
            break;
        }
        let (kind, first, count) = entry(&table, 0);
        if kind != 0 && count > 0 {
            add(number, at + first, count);
        }
        match entry(&table, 1) {
            (kind, next, _) if EXTENDED.contains(&kind) && next > 0 => at = extended + next,
            _ => break,
        }
    }
    Ok(())
}
