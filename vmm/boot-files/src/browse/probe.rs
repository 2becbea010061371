//! Recognizes the content of a partition, a whole disk or a logical volume.

use crate::BootFilesError;
use crate::disk::{Region, le64};
use crate::lvm::PhysicalVolume;
use crate::tree::{Tree, uuid_text};
use crate::volumes::open_tree;

/// Covers every signature below.
const HEAD_BYTES: u64 = 68 << 10;
/// Smaller volumes of an unknown type are boot loader areas or reserved partitions.
const MIN_ROOT_BYTES: u64 = 32 << 20;

pub(super) enum Content<'a> {
    Files(Box<dyn Tree + 'a>),
    Physical(PhysicalVolume<'a>),
    Opaque(Opaque),
}

/// Content whose files cannot be listed.
pub(super) struct Opaque {
    pub(super) reason: String,
    pub(super) class: Class,
    /// As `blkid` prints it.
    pub(super) uuid: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// A known file system or container, which may be damaged.
    Recognized,
    /// Data of an unknown type, which may be a root file system.
    Unrecognized,
    /// Cannot be a root file system.
    Irrelevant,
}

impl Opaque {
    pub(super) fn new(reason: impl Into<String>, class: Class) -> Self {
        Self {
            reason: reason.into(),
            class,
            uuid: None,
        }
    }
}

impl<'a> Content<'a> {
    pub(super) fn probe(region: Region<'a>) -> Self {
        let read = || -> Result<Self, BootFilesError> {
            if let Some(tree) = open_tree(region)? {
                return Ok(Self::Files(tree));
            }
            if let Some(volume) = PhysicalVolume::open(region)? {
                return Ok(Self::Physical(volume));
            }
            let mut head = vec![0; region.size().min(HEAD_BYTES) as usize];
            region.read("disk", 0, &mut head)?;
            Ok(Self::Opaque(classify(&head, region.size())))
        };
        read()
            .unwrap_or_else(|error| Self::Opaque(Opaque::new(error.to_string(), Class::Recognized)))
    }

    pub(super) fn is_recognized(&self) -> bool {
        !matches!(self, Self::Opaque(opaque) if opaque.class != Class::Recognized)
    }
}

fn classify(head: &[u8], size: u64) -> Opaque {
    const RAID: &[u8] = b"\xfc\x4e\x2b\xa9";
    let from = |offset: usize| head.get(offset..).unwrap_or_default();
    let has = |offset, magic: &[u8]| from(offset).starts_with(magic);
    let (kind, uuid) = if has(3, b"NTFS    ") {
        ("NTFS", Some(format!("{:016X}", le64(head, 0x48))))
    } else if has(3, b"EXFAT   ") {
        ("exFAT", None)
    } else if has(3, b"-FVE-FS-") {
        ("BitLocker", None)
    } else if has(0x1_0040, b"_BHRfS_M") {
        ("Btrfs", from(0x1_0020).first_chunk().map(uuid_text))
    } else if has(0, b"LUKS\xba\xbe") {
        let uuid = from(168).get(..36).map(String::from_utf8_lossy);
        ("an encrypted volume in LUKS format", uuid.map(String::from))
    } else if has(0, RAID) || has(4096, RAID) {
        ("software RAID", None)
    } else if has(1024, b"\x10\x20\xf5\xf2") {
        ("F2FS", None)
    } else if has(0, b"QFI\xfb") {
        ("a qcow2 image", None)
    } else if has(4086, b"SWAPSPACE2") {
        return Opaque::new("swap space", Class::Irrelevant);
    } else if has(0x8001, b"CD001") {
        return Opaque::new("ISO 9660, not supported", Class::Irrelevant);
    } else if size < MIN_ROOT_BYTES || head.iter().all(|byte| *byte == 0) {
        return Opaque::new("no known file system", Class::Irrelevant);
    } else {
        return Opaque::new("no known file system", Class::Unrecognized);
    };
    Opaque {
        uuid,
        ..Opaque::new(format!("{kind}, not supported"), Class::Recognized)
    }
}
