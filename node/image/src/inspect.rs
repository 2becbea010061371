//! What an image holds, before anything is copied.

use std::fmt;
use std::fs::File;

use rustix::fs::{MemfdFlags, memfd_create};

use crate::clone::extents;
pub use crate::decompress::Packing;
use crate::disk_format::Format;
use crate::error::ImageError;
use crate::layout::{HEAD as HEAD_OF_DISK, Layout};
use crate::qcow2::Layer;
use crate::source::Source;
use crate::virtual_size::{self, VHD_FOOTER};
use crate::{convert, el_torito, partitions, qcow2, sparse};

/// How much of a packed image is unpacked to look at it: VHDX has its metadata behind the second MiB.
const HEAD: usize = 4 << 20;
/// Files in files, at most: a disk in a `.tar.xz` is the second.
pub(crate) const MOST_PACKINGS: usize = 4;
/// Where an ISO 9660 file system has its name (ECMA-119, 8.4.2).
const ISO_AT: u64 = 0x8001;

/// The format of a disk image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageFormat {
    /// The bytes of a disk.
    Raw,
    /// A CD or DVD, which is also raw.
    Iso,
    /// QEMU's, versions 2 and 3.
    Qcow2,
    /// VMware's.
    Vmdk,
    /// Microsoft's older one, with its data in blocks.
    Vhd,
    /// The same, with its data as on the disk.
    FixedVhd,
    /// Microsoft's.
    Vhdx,
    /// VirtualBox's.
    Vdi,
    /// One that is not read, by its name.
    Other(&'static str),
}

impl fmt::Display for ImageFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl ImageFormat {
    /// The name by which people know the format.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Iso => "ISO 9660",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "VMDK",
            Self::Vhd | Self::FixedVhd => "VHD",
            Self::Vhdx => "VHDX",
            Self::Vdi => "VDI",
            Self::Other(name) => name,
        }
    }
}

/// What an image holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageInfo {
    /// The format of the disk image, inside of what it is packed in.
    pub format: ImageFormat,
    /// What the image is packed in, the outermost first: compressed files, archives.
    pub packed: Vec<Packing>,
    /// The size of the disk in bytes. A compressed raw disk does not say it.
    pub virtual_size: Option<u64>,
    /// How much of the disk is there at most, in bytes; the rest is zeros.
    pub data_bytes: Option<u64>,
    /// How the disk is divided and started, if its beginning can be read without a conversion.
    pub layout: Option<Layout>,
}

/// What a file is, by its bytes.
pub(crate) enum Kind {
    Image(ImageFormat),
    Packed(Packing),
}

pub(crate) fn kind(source: &Source) -> Result<Kind, ImageError> {
    if source.is_declared_raw() {
        return Ok(Kind::Image(ImageFormat::Raw));
    }
    let format = Format::of(source.file()).map_err(ImageError::Read)?;
    let Some(format) = format else {
        let is_iso = source.length() > ISO_AT + 5 && source.bytes_at(ISO_AT)? == *b"CD001";
        return Ok(Kind::Image(match is_iso {
            true => ImageFormat::Iso,
            false => ImageFormat::Raw,
        }));
    };
    if let Some(packing) = Packing::named(format.name) {
        return Ok(Kind::Packed(packing));
    }
    Ok(Kind::Image(match format.name {
        "qcow2" => ImageFormat::Qcow2,
        "VMDK" => ImageFormat::Vmdk,
        "VHD" if source.bytes_at(0)? == *b"conectix" => ImageFormat::Vhd,
        "VHD" => ImageFormat::FixedVhd,
        "VHDX" => ImageFormat::Vhdx,
        "VDI" => ImageFormat::Vdi,
        name => ImageFormat::Other(name),
    }))
}

/// Looks at the first bytes of an image and at its tables, never at its name.
///
/// # Errors
/// The image cannot be read, is incomplete or damaged, or consists of several files.
pub fn inspect(source: &Source) -> Result<ImageInfo, ImageError> {
    let mut packed = Vec::new();
    let mut length = Some(source.length());
    let mut head = None;
    loop {
        let part = head.as_ref().unwrap_or(source);
        match kind(part)? {
            Kind::Packed(packing) if packed.len() < MOST_PACKINGS => {
                let mut unpacked = packing.open(part)?;
                let mut bytes = vec![0; HEAD];
                // Of a file in a file only the beginning is there.
                let read = match unpacked.read(&mut bytes) {
                    Err(ImageError::Cut { .. }) if !packed.is_empty() => 0,
                    read => read?,
                };
                length = unpacked.length;
                packed.push(packing);
                drop(unpacked);
                head = Some(in_memory(&bytes[..read])?);
            }
            Kind::Packed(packing) => {
                return Ok(ImageInfo {
                    format: ImageFormat::Other(packing.name()),
                    packed,
                    virtual_size: None,
                    data_bytes: None,
                    layout: None,
                });
            }
            Kind::Image(format) => {
                let (virtual_size, data_bytes) = match packed.is_empty() {
                    true => sizes(part, format)?,
                    false => (size_in_head(part, format, length)?, None),
                };
                return Ok(ImageInfo {
                    format,
                    packed,
                    virtual_size,
                    data_bytes,
                    layout: layout(part, format),
                });
            }
        }
    }
}

fn layout(source: &Source, format: ImageFormat) -> Option<Layout> {
    let mut head = vec![0; HEAD_OF_DISK];
    match format {
        ImageFormat::Raw | ImageFormat::Iso | ImageFormat::FixedVhd => {
            head.truncate(source.length().min(HEAD_OF_DISK as u64) as usize);
            source.fill(&mut head, 0).ok()?;
        }
        ImageFormat::Qcow2 => convert::read_qcow2(source, &mut head).ok()?,
        _ => return None,
    }
    let mut layout = Layout::of(&head);
    if format == ImageFormat::Iso
        && let Ok((bios, uefi)) = el_torito::platforms(source)
    {
        layout.bios |= bios;
        layout.uefi |= uefi;
    }
    Some(layout)
}

/// A file of its own with `bytes`.
pub(crate) fn in_memory(bytes: &[u8]) -> Result<Source, ImageError> {
    let file = memfd_create("image", MemfdFlags::CLOEXEC);
    let file = File::from(file.map_err(|error| ImageError::Read(error.into()))?);
    sparse::write(&file, bytes, 0)?;
    file.set_len(bytes.len() as u64)
        .map_err(ImageError::Write)?;
    Source::from_file(file)
}

/// The size of the disk, and how much of it is there.
fn sizes(source: &Source, format: ImageFormat) -> Result<(Option<u64>, Option<u64>), ImageError> {
    let size = virtual_size(source, format)?;
    if format == ImageFormat::Raw {
        partitions::check(source)?;
    }
    let data = match format {
        ImageFormat::Raw | ImageFormat::Iso | ImageFormat::FixedVhd => Some(data_bytes(source)?),
        ImageFormat::Qcow2 => {
            let layers = qcow2::layers(source)?;
            let sum: u64 = layers.iter().map(Layer::data_bytes).sum::<Result<_, _>>()?;
            Some(size.map_or(sum, |size| sum.min(size)))
        }
        _ => None,
    };
    Ok((size, data))
}

/// The same when only the beginning of the image is there, and perhaps its length is known.
fn size_in_head(
    head: &Source,
    format: ImageFormat,
    length: Option<u64>,
) -> Result<Option<u64>, ImageError> {
    match format {
        ImageFormat::Raw | ImageFormat::Iso | ImageFormat::FixedVhd => Ok(length),
        format => match virtual_size(head, format) {
            Err(ImageError::Truncated { .. }) => Ok(None),
            size => size,
        },
    }
}

/// The size of the disk in bytes, as the image says it.
pub(crate) fn virtual_size(
    source: &Source,
    format: ImageFormat,
) -> Result<Option<u64>, ImageError> {
    let size = match format {
        ImageFormat::Raw | ImageFormat::Iso => Ok(source.length()),
        ImageFormat::FixedVhd => Ok(source.length() - VHD_FOOTER),
        ImageFormat::Qcow2 => qcow2::Header::read(source).map(|header| header.size),
        ImageFormat::Vmdk => virtual_size::vmdk(source),
        ImageFormat::Vhd => virtual_size::vhd(source),
        ImageFormat::Vhdx => virtual_size::vhdx(source),
        ImageFormat::Vdi => virtual_size::vdi(source),
        ImageFormat::Other(_) => return Ok(None),
    };
    size.map(Some)
}

/// How much of a raw disk is no hole.
pub(crate) fn data_bytes(source: &Source) -> Result<u64, ImageError> {
    let lengths = extents(source.file()).map(|extent| extent.map(|part| part.end - part.start));
    lengths.sum::<Result<_, _>>().map_err(ImageError::Read)
}
