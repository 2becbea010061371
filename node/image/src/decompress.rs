//! Images in compressed files and archives.

use std::fs::File;
use std::io::{self, ErrorKind, Read};

use crate::convert::{Progress, report};
use crate::error::ImageError;
use crate::source::{Place, Source};
use crate::sparse;
use crate::virtual_size::damaged;

/// Bytes that are unpacked at once.
const CHUNK: usize = 1 << 20;
/// Memory for the decoder of xz, in KiB: enough for `xz -9`, which takes 65 MiB.
const XZ_MEMORY: u32 = 256 << 10;
/// Members of an archive that are looked at.
const MOST_MEMBERS: usize = 1000;
/// How the names of disks end, in lower case.
const DISKS: [&str; 9] = [
    ".vmdk", ".qcow2", ".img", ".raw", ".vhd", ".vhdx", ".vdi", ".gz", ".xz",
];

/// What an image is packed in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packing {
    /// `.gz`
    Gzip,
    /// `.xz`
    Xz,
    /// `.zst`
    Zstd,
    /// `.bz2`
    Bzip2,
    /// `.tar`, and `.ova`, which is one
    Tar,
}

impl Packing {
    /// The packing that has this name among the formats of disks.
    pub(crate) fn named(format: &str) -> Option<Self> {
        Some(match format {
            "gzip" => Self::Gzip,
            "xz" => Self::Xz,
            "zstd" => Self::Zstd,
            "bzip2" => Self::Bzip2,
            "tar" => Self::Tar,
            _ => return None,
        })
    }

    /// Its name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Xz => "xz",
            Self::Zstd => "zstd",
            Self::Bzip2 => "bzip2",
            Self::Tar => "tar",
        }
    }

    /// Opens what is packed in `source`.
    pub(crate) fn open(self, source: &Source) -> Result<Unpacked<'_>, ImageError> {
        let mut reader = source.reader(0, source.length());
        let mut length = None;
        if self == Self::Tar {
            let (at, size) = disk_in_archive(source)?;
            length = Some(size);
            reader = source.reader(at, size);
        }
        let place = reader.place();
        let data: Box<dyn Read + '_> = match self {
            Self::Gzip => Box::new(flate2::read::MultiGzDecoder::new(reader)),
            Self::Xz => Box::new(lzma_rust2::XzReader::new_mem_limit(reader, true, XZ_MEMORY)),
            Self::Zstd => Box::new(zstd::Decoder::new(reader).map_err(ImageError::Read)?),
            Self::Bzip2 => Box::new(bzip2::read::MultiBzDecoder::new(reader)),
            Self::Tar => Box::new(reader),
        };
        Ok(Unpacked {
            data,
            place,
            length,
            packing: self,
            ends: source.length(),
        })
    }
}

/// The unpacked bytes of an image.
pub(crate) struct Unpacked<'a> {
    data: Box<dyn Read + 'a>,
    place: Place,
    /// How many they are, if that is known.
    pub(crate) length: Option<u64>,
    packing: Packing,
    ends: u64,
}

impl Unpacked<'_> {
    /// Fills `buffer`, or less of it at the end.
    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> Result<usize, ImageError> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.data.read(&mut buffer[filled..]) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(self.failed(&error)),
            }
        }
        Ok(filled)
    }

    /// What an error of a decoder means for the file.
    fn failed(&self, error: &io::Error) -> ImageError {
        let format = self.packing.name();
        match error.kind() {
            ErrorKind::UnexpectedEof => ImageError::Cut {
                format,
                ends: self.ends,
            },
            _ => damaged(format, &error.to_string()),
        }
    }

    /// Writes the bytes to `into`, after `head`, which was read already. Returns how many there are.
    pub(crate) fn write(
        mut self,
        head: &[u8],
        into: &File,
        limit: u64,
        progress: Progress<'_>,
    ) -> Result<u64, ImageError> {
        sparse::write(into, head, 0)?;
        let mut at = head.len() as u64;
        let mut buffer = vec![0; CHUNK];
        loop {
            let read = self.read(&mut buffer)?;
            if at + read as u64 > limit {
                let size = at + read as u64;
                return Err(ImageError::TooLarge { size, limit });
            }
            sparse::write(into, &buffer[..read], at)?;
            at += read as u64;
            let (done, total) = self.place.get();
            report(progress, done, total)?;
            if read < buffer.len() {
                into.set_len(at).map_err(ImageError::Write)?;
                return Ok(at);
            }
        }
    }
}

/// Where the one disk of a tar archive lies.
fn disk_in_archive(source: &Source) -> Result<(u64, u64), ImageError> {
    let damaged = |error: io::Error| damaged("tar", &error.to_string());
    let mut archive = tar::Archive::new(source.reader(0, source.length()));
    let mut disks = Vec::new();
    for entry in archive
        .entries_with_seek()
        .map_err(damaged)?
        .take(MOST_MEMBERS)
    {
        let entry = entry.map_err(damaged)?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let lower = name.to_lowercase();
        // macOS puts a file with attributes beside each file.
        let is_extra = lower
            .rsplit('/')
            .next()
            .is_some_and(|own| own.starts_with("._"));
        let is_disk = DISKS.iter().any(|end| lower.ends_with(end)) && !is_extra;
        if entry.header().entry_type().is_file() && is_disk {
            let (at, size) = (entry.raw_file_position(), entry.size());
            source.needs(at.saturating_add(size))?;
            disks.push((name, at, size));
        }
    }
    match &disks[..] {
        [(_, at, size)] => Ok((*at, *size)),
        several => {
            let names: Vec<_> = several.iter().take(8).map(|disk| disk.0.as_str()).collect();
            Err(ImageError::NotOneDisk {
                found: match several.len() {
                    0 => "none".into(),
                    count => format!("{count} ({})", names.join(", ")),
                },
                command: source.command(),
            })
        }
    }
}
