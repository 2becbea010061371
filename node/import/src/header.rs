//! What the header of a disk image says about its format and about other files.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::archive::Span;
use crate::error::{ImportError, quoted};
use crate::text;
use crate::vm::DiskFormat;

/// qcow2 keeps its header, extensions and backing file name in the first cluster, which has up to 2 MiB.
const HEAD_BYTES: u64 = 2 << 20;
const SECTOR: u64 = 512;
/// The qcow2 header extension with the format of the backing file (QEMU, `docs/interop/qcow2.rst`).
const BACKING_FORMAT: u64 = 0xe279_2aca;

/// The first and last bytes of an image.
pub(crate) struct Header<'a> {
    path: &'a Path,
    head: Vec<u8>,
    footer: Vec<u8>,
}

/// Where an image has its data.
pub(crate) enum Layout {
    /// In this file, in the image's format.
    Complete,
    /// In this file, raw, followed by one sector of metadata.
    RawWithFooter,
    /// Partly in a backing file.
    Overlay {
        name: String,
        format: Option<String>,
    },
    /// In another file, raw.
    Flat { name: String, length: u64 },
}

impl<'a> Header<'a> {
    pub(crate) fn read(file: &File, span: Span, path: &'a Path) -> Result<Self, ImportError> {
        let read = |at: u64, length: u64| {
            let part = Span {
                offset: span.offset + at,
                length: length.min(span.length),
            };
            let mut bytes = Vec::new();
            let read = part.reader(file).read_to_end(&mut bytes);
            read.map(|_| bytes).map_err(ImportError::read(path))
        };
        Ok(Self {
            path,
            head: read(0, HEAD_BYTES)?,
            footer: read(span.length.saturating_sub(SECTOR), SECTOR)?,
        })
    }

    /// The format that the content suggests. A guest can make its raw disk look like any of them.
    pub(crate) fn probe(&self) -> DiskFormat {
        use DiskFormat::{Qcow2, Raw, Vdi, Vhd, Vhdx, Vmdk};
        let mut formats = [Vhd, Qcow2, Vmdk, Vhdx, Vdi].into_iter();
        formats.find(|format| self.matches(*format)).unwrap_or(Raw)
    }

    pub(crate) fn matches(&self, format: DiskFormat) -> bool {
        let has = |at: usize, magic: &[u8]| self.head.get(at..at + magic.len()) == Some(magic);
        match format {
            DiskFormat::Raw => true,
            DiskFormat::Qcow2 => has(0, b"QFI\xfb"),
            DiskFormat::Vmdk => has(0, b"KDMV") || has(0, b"# Disk DescriptorFile"),
            DiskFormat::Vdi => has(0x40, b"\x7f\x10\xda\xbe"),
            DiskFormat::Vhd => self.footer.starts_with(b"conectix"),
            DiskFormat::Vhdx => has(0, b"vhdxfile"),
        }
    }

    /// The number of internal snapshots of a qcow2 image.
    pub(crate) fn snapshots(&self) -> u64 {
        big_endian(&self.head, 60, 4)
    }

    pub(crate) fn layout(&self, format: DiskFormat) -> Result<Layout, ImportError> {
        match format {
            DiskFormat::Qcow2 => self.qcow2(),
            DiskFormat::Vmdk => self.vmdk(),
            // "Disk Type" in the Virtual Hard Disk Image Format Specification.
            DiskFormat::Vhd => match big_endian(&self.footer, 60, 4) {
                2 => Ok(Layout::RawWithFooter),
                3 if self.head.starts_with(b"conectix") => Ok(Layout::Complete),
                _ => Err(self.unsupported("is a differencing or damaged VHD")),
            },
            DiskFormat::Raw | DiskFormat::Vdi | DiskFormat::Vhdx => Ok(Layout::Complete),
        }
    }

    fn qcow2(&self) -> Result<Layout, ImportError> {
        let field = |at, length| big_endian(&self.head, at, length);
        let is_version_3 = field(4, 4) >= 3;
        if field(32, 4) != 0 {
            return Err(self.unsupported("is encrypted"));
        }
        if is_version_3 && field(72, 8) & 1 << 2 != 0 {
            return Err(self.unsupported("keeps its data in an external data file"));
        }
        let (name_at, name_length) = (field(8, 8), field(16, 4));
        if name_at == 0 || name_length == 0 {
            return Ok(Layout::Complete);
        }
        let name = self.text(name_at, name_length);
        let name = name.ok_or_else(|| self.unsupported("has an invalid backing file name"))?;
        let mut at = if is_version_3 { field(100, 4) } else { 72 };
        let format = loop {
            let length = field(at + 4, 4);
            match field(at, 4) {
                0 => break None,
                BACKING_FORMAT => break self.text(at + 8, length),
                _ => at += 8 + length.next_multiple_of(8),
            }
        };
        Ok(Layout::Overlay { name, format })
    }

    /// VMware, "Virtual Disk Format 5.0".
    fn vmdk(&self) -> Result<Layout, ImportError> {
        let field = |at: usize| {
            let bytes = self.head.get(at..).and_then(<[u8]>::first_chunk);
            bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes))
        };
        let is_sparse = self.head.starts_with(b"KDMV");
        let start = if is_sparse {
            field(28).saturating_mul(SECTOR)
        } else {
            0
        };
        let descriptor = self.head.get(start as usize..).unwrap_or_default();
        let descriptor = descriptor.split(|byte| *byte == 0).next();
        let descriptor = String::from_utf8_lossy(descriptor.unwrap_or_default());
        if descriptor
            .to_ascii_lowercase()
            .contains("parentfilenamehint")
        {
            return Err(self.unsupported("holds only the differences from another VMDK"));
        }
        // With a capacity in its header, a sparse file holds the data itself, whatever its descriptor names.
        if is_sparse && field(12) != 0 {
            return Ok(Layout::Complete);
        }
        let is_extent = |line: &&str| ["RW ", "RDONLY "].iter().any(|mode| line.starts_with(mode));
        let extents: Vec<_> = descriptor
            .lines()
            .map(str::trim)
            .filter(is_extent)
            .collect();
        if let [extent] = extents[..]
            && let [before, name, offset] = extent.split('"').collect::<Vec<_>>()[..]
            && let [_, sectors, "FLAT" | "VMFS"] = before.split_whitespace().collect::<Vec<_>>()[..]
            && ["", "0"].contains(&offset.trim())
        {
            let length = text::number::<u64>("VMDK extent size", sectors)?.saturating_mul(SECTOR);
            let name = name.into();
            return Ok(Layout::Flat { name, length });
        }
        Err(self.unsupported("is a VMDK that is split into several files"))
    }

    fn text(&self, at: u64, length: u64) -> Option<String> {
        let bytes = self.head.get(at as usize..)?.get(..length as usize)?;
        String::from_utf8(bytes.to_vec()).ok()
    }

    fn unsupported(&self, problem: &str) -> ImportError {
        let fix = format!(
            "if you trust the image, convert it with `qemu-img convert -O raw {} FILE`, and add --disk ID=FILE \
             --disk-format ID=raw",
            quoted(&self.path.to_string_lossy())
        );
        ImportError::unsupported(format!("{:?} {problem}", self.path), fix)
    }
}

/// Bytes past the end count as zeros.
fn big_endian(bytes: &[u8], at: u64, length: u64) -> u64 {
    let bytes = (at..at + length).map(|at| bytes.get(at as usize).copied().unwrap_or(0));
    bytes.fold(0, |number, byte| number << 8 | u64::from(byte))
}
