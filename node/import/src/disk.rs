//! The open and locked files of a disk.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;

use crate::archive::{Span, outside_package};
use crate::error::{ImportError, quoted};
use crate::header::{Header, Layout};
use crate::lock;
use crate::search::Scope;
use crate::stamp::Stamp;
use crate::vm::{DiskFormat, Location, Loss};

/// The longest backing chain, which also ends a circular one.
const MAX_LAYERS: usize = 16;
/// Extraction leaves a hole for each piece of this size that is all zeros.
const PIECE_BYTES: u64 = 64 << 10;

/// The files of a disk. No process that respects locks can write to them while this exists.
#[derive(Debug)]
pub struct OpenDisk {
    id: String,
    /// The image, followed by its backing files. Never empty.
    layers: Vec<Layer>,
    /// The backing files as the headers name them.
    backing_names: Vec<String>,
    packing: Option<Packing>,
    /// What is lost by copying the disk.
    pub losses: Vec<Loss>,
}

/// One file of a disk.
#[derive(Debug)]
pub struct Layer {
    /// The file, open for reading.
    pub file: File,
    /// The canonical path. For a member of an OVA, that of the archive followed by the member's name.
    pub path: PathBuf,
    /// The format. A raw file must be copied as it is, whatever its content looks like.
    pub format: DiskFormat,
    /// The length of the image, which may be less than that of a raw file.
    pub length: u64,
    stamp: Option<Stamp>,
}

/// How an image that cannot be read in place is stored in its file.
#[derive(Clone, Copy, Debug)]
struct Packing {
    span: Span,
    gzip: bool,
    declared: Option<DiskFormat>,
}

impl Layer {
    pub(crate) fn open(path: PathBuf) -> Result<Self, ImportError> {
        Self::new(lock::open(&path)?, path)
    }

    pub(crate) fn new(mut file: File, path: PathBuf) -> Result<Self, ImportError> {
        // The metadata of a block device has no length.
        let length = file.seek(SeekFrom::End(0));
        Ok(Self {
            length: length.map_err(ImportError::read(&path))?,
            stamp: Stamp::of(&file),
            format: DiskFormat::Raw,
            file,
            path,
        })
    }
}

impl OpenDisk {
    /// The image in `layer`, with the files that it refers to. Without a `scope`, it must refer to none.
    pub(crate) fn new(
        id: &str,
        layer: Layer,
        declared: Option<DiskFormat>,
        scope: Option<&Scope>,
    ) -> Result<Self, ImportError> {
        let mut disk = Self::empty(id, None);
        let span = Span::whole(layer.length);
        disk.add(layer, span, declared, scope)?;
        Ok(disk)
    }

    /// The image in a part of `layer`, or in a compressed file.
    pub(crate) fn packed(
        id: &str,
        mut layer: Layer,
        span: Span,
        gzip: bool,
        declared: Option<DiskFormat>,
    ) -> Result<Self, ImportError> {
        let packing = Packing {
            span,
            gzip,
            declared,
        };
        let mut disk = Self::empty(id, Some(packing));
        layer.length = span.length;
        if gzip {
            layer.format = declared.unwrap_or(DiskFormat::Raw);
            disk.layers.push(layer);
        } else {
            disk.add(layer, span, declared, None)?;
        }
        Ok(disk)
    }

    /// The image.
    #[must_use]
    pub fn image(&self) -> &Layer {
        &self.layers[0]
    }

    /// The backing files, nearest first.
    #[must_use]
    pub fn backing(&self) -> &[Layer] {
        &self.layers[1..]
    }

    /// The paths of the image and its backing files.
    #[must_use]
    pub fn paths(&self) -> Vec<PathBuf> {
        self.layers.iter().map(|layer| layer.path.clone()).collect()
    }

    /// Whether the image can be read only after [`Self::extract`].
    #[must_use]
    pub const fn is_packed(&self) -> bool {
        self.packing.is_some()
    }

    /// Whether both disks are the same image.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        let identity = |disk: &Self| {
            let metadata = disk.image().file.metadata().ok()?;
            let offset = disk.packing.map(|packing| packing.span.offset);
            Some((metadata.dev(), metadata.ino(), offset))
        };
        identity(self).is_some_and(|own| Some(own) == identity(other))
    }

    /// Copies the image to the empty file `scratch`, and returns it as a disk. `progress` gets the bytes written so far.
    ///
    /// # Errors
    /// The image is unreadable, larger than `limit_bytes` or refers to other files, or `progress` ends the work.
    pub fn extract(
        &self,
        scratch: File,
        limit_bytes: u64,
        mut progress: impl FnMut(u64) -> ControlFlow<()>,
    ) -> Result<Self, ImportError> {
        let image = self.image();
        let packing = self.packing.unwrap_or(Packing {
            span: Span::whole(image.length),
            gzip: false,
            declared: Some(image.format),
        });
        let stored = packing.span.reader(&image.file);
        let mut content: Box<dyn Read + '_> = match packing.gzip {
            true => Box::new(MultiGzDecoder::new(stored)),
            false => Box::new(stored),
        };
        let (mut piece, zeros) = (Vec::new(), vec![0; PIECE_BYTES as usize]);
        let mut at = 0;
        loop {
            piece.clear();
            let read = (&mut content).take(PIECE_BYTES).read_to_end(&mut piece);
            if read.map_err(ImportError::read(&image.path))? == 0 {
                break;
            }
            if !zeros.starts_with(&piece) {
                scratch
                    .write_all_at(&piece, at)
                    .map_err(ImportError::Scratch)?;
            }
            at += piece.len() as u64;
            if at > limit_bytes {
                let text = format!("{:?} is larger than {limit_bytes} bytes", image.path);
                return Err(ImportError::Invalid(text));
            }
            if progress(at).is_break() {
                return Err(ImportError::Cancelled);
            }
        }
        scratch.set_len(at).map_err(ImportError::Scratch)?;
        let layer = Layer::new(scratch, image.path.clone())?;
        Self::new(&self.id, layer, packing.declared, None)
    }

    /// Detects a writer whose locks are absent or invisible, after the disk has been copied.
    ///
    /// # Errors
    /// A file was modified after it was opened.
    pub fn check_unchanged(&self) -> Result<(), ImportError> {
        let mut layers = self.layers.iter();
        match layers.find(|layer| Stamp::of(&layer.file) != layer.stamp) {
            Some(layer) => Err(ImportError::Modified {
                path: layer.path.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Checks that the headers lead to the backing files that the configuration declares, which are those that the guest
    /// has seen. `is_replaced` says that the user has named the image.
    pub(crate) fn check_chain(
        &mut self,
        declared: &[Location],
        is_replaced: bool,
    ) -> Result<(), ImportError> {
        let names = &self.backing_names;
        let mut links = declared.iter().zip(names).zip(self.backing());
        if declared.len() == names.len()
            && links.all(|((declared, name), layer)| is_declared(declared, name, &layer.path))
        {
            return Ok(());
        }
        if is_replaced && names.is_empty() {
            self.lose(
                "the backing files in the XML; the file given with --disk must be a flattened copy",
            );
            return Ok(());
        }
        let path = &self.image().path;
        // `qemu-img convert` follows the headers, and would produce the same wrong data.
        Err(ImportError::unsupported(
            format!(
                "the backing chain in the XML differs from that in the header of {path:?}, which is {names:?}"
            ),
            "flatten the image with `virsh blockpull` or `virsh blockcopy`, not with `qemu-img`, and dump the XML again",
        ))
    }

    fn empty(id: &str, packing: Option<Packing>) -> Self {
        Self {
            id: id.into(),
            layers: Vec::new(),
            backing_names: Vec::new(),
            packing,
            losses: Vec::new(),
        }
    }

    /// Adds a file, and then those that it refers to.
    fn add(
        &mut self,
        mut layer: Layer,
        span: Span,
        declared: Option<DiskFormat>,
        scope: Option<&Scope>,
    ) -> Result<(), ImportError> {
        let path = layer.path.clone();
        if self.layers.len() == MAX_LAYERS {
            let text = format!("the backing chain of {path:?} is circular or too long");
            return Err(ImportError::Invalid(text));
        }
        let header = Header::read(&layer.file, span, &path)?;
        layer.format = self.format(&header, &path, declared)?;
        if layer.format == DiskFormat::Qcow2 && header.snapshots() > 0 {
            self.lose("snapshots in the image; only the current state is imported");
        }
        let open = |name: &str| {
            let scope = scope.ok_or_else(|| outside_package(Path::new(name)))?;
            Layer::open(scope.file(&self.id, name, path.parent())?)
        };
        match header.layout(layer.format)? {
            Layout::Complete => self.layers.push(layer),
            Layout::RawWithFooter => {
                layer.format = DiskFormat::Raw;
                layer.length = layer.length.saturating_sub(512);
                self.layers.push(layer);
            }
            Layout::Flat { name, length } => {
                let extent = open(&name)?;
                if extent.length < length {
                    return Err(ImportError::Invalid(format!(
                        "{:?} is truncated",
                        extent.path
                    )));
                }
                self.layers.push(Layer { length, ..extent });
            }
            Layout::Overlay { name, format } => {
                let backing = open(&name)?;
                let format = match format.as_deref() {
                    None => None,
                    Some("raw") => Some(DiskFormat::Raw),
                    Some("qcow2") => Some(DiskFormat::Qcow2),
                    Some(other) => {
                        let what = format!("the backing file of {path:?} has the format {other:?}");
                        return Err(ImportError::unsupported(what, self.flatten()));
                    }
                };
                self.layers.push(layer);
                self.backing_names.push(name);
                let span = Span::whole(backing.length);
                self.add(backing, span, format, scope)?;
            }
        }
        Ok(())
    }

    /// The format of the next layer.
    fn format(
        &mut self,
        header: &Header<'_>,
        path: &Path,
        declared: Option<DiskFormat>,
    ) -> Result<DiskFormat, ImportError> {
        let (found, is_backing) = (header.probe(), !self.layers.is_empty());
        let option = format!("--disk-format {}={}", quoted(&self.id), found.name());
        match declared {
            // A guest may have written this header, to have another VM's disk read as its backing file.
            None if is_backing && found != DiskFormat::Raw => {
                let what = format!("the format of the backing file {path:?} is not declared");
                Err(ImportError::unsupported(what, self.flatten()))
            }
            None => Ok(found),
            Some(DiskFormat::Raw) if found != DiskFormat::Raw && !is_backing => {
                let name = found.name();
                self.lose(&format!(
                    "copied as raw, as declared, although it looks like {name}; if it is {name}, add {option}"
                ));
                Ok(DiskFormat::Raw)
            }
            Some(format) if header.matches(format) => Ok(format),
            Some(format) => Err(ImportError::unsupported(
                format!(
                    "{path:?} is declared as {}, but is not in that format",
                    format.name()
                ),
                match is_backing {
                    true => "check that it is the right backing file".into(),
                    false => format!("if it is the right file, add {option}"),
                },
            )),
        }
    }

    fn flatten(&self) -> String {
        let id = quoted(&self.id);
        format!(
            "merge the chain into a new file with `qemu-img convert -O qcow2`, and add --disk {id}=FILE"
        )
    }

    fn lose(&mut self, detail: &str) {
        self.losses.push(Loss::new(&self.id, detail, false));
    }
}

/// Whether the backing file that a header calls `name`, and that was found at `path`, is the `declared` one.
fn is_declared(declared: &Location, name: &str, path: &Path) -> bool {
    let (Location::Path(declared) | Location::Volume { name: declared, .. }) = declared else {
        return false;
    };
    let declared = Path::new(declared);
    match declared.canonicalize() {
        Ok(found) if declared.is_absolute() => found == path,
        // Files that were copied from another host keep only their names.
        _ => declared.file_name() == Path::new(name).file_name(),
    }
}
