//! Any image to a sparse raw disk.

use std::fs::File;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Mutex, PoisonError};
use std::thread;

use imago::file::File as Storage;
use imago::qcow2::Qcow2;
use imago::raw::Raw;
use imago::{DenyImplicitOpenGate, FormatAccess, FormatDriverBuilder, Mapping};
use rustix::fs::{fstatvfs, ioctl_ficlone};

use crate::clone::extents;
use crate::error::ImageError;
use crate::inspect::{ImageFormat, Kind, MOST_PACKINGS, data_bytes, in_memory, kind, virtual_size};
use crate::qcow2::{self, Layer};
use crate::source::Source;
use crate::virtual_size::{VHD_FOOTER, damaged};
use crate::{completeness, partitions, qemu_img, sparse};

/// Bytes that are copied between two reports.
const CHUNK: u64 = 2 << 20;
/// The most threads that unpack an image.
const MOST_THREADS: usize = 4;
/// A disk has whole sectors.
const SECTOR: u64 = 512;
/// How much of a packed image tells what it is.
const HEAD: usize = 64 << 10;

/// Is told how much of how much is done, in bytes of the image or of the disk, and may end the work. The total may change
/// when one step follows another.
pub type Progress<'a> = &'a mut dyn FnMut(u64, u64) -> ControlFlow<()>;

/// What a conversion may use.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The size of the largest disk, in bytes.
    pub disk_bytes: u64,
    /// Where an image is unpacked that is not raw in its archive or compressed file. The file there has no name, and is gone
    /// when the conversion ends.
    pub scratch: PathBuf,
}

/// Where images are unpacked. `/tmp` is often memory.
#[must_use]
pub fn scratch_dir() -> PathBuf {
    let named = std::env::var_os("TMPDIR").filter(|named| !named.is_empty());
    named.map_or_else(|| "/var/tmp".into(), PathBuf::from)
}

/// Writes the disk that is in `source` to `target`, a regular file, and returns its size. What `target` held is lost. Zeros
/// take no room there.
///
/// `target` is empty if it fails. A process that is killed leaves a part, so the file should get its name afterwards.
///
/// # Errors
/// The image cannot be read, is incomplete, damaged or larger than `limits`, the disk does not fit, or `progress` ends it.
pub fn to_raw(
    source: &Source,
    target: &File,
    limits: &Limits,
    progress: Progress<'_>,
) -> Result<u64, ImageError> {
    run(
        &Work {
            target,
            limits,
            may_use_qemu: true,
            scratch: &[],
        },
        source,
        progress,
    )
}

/// As [`to_raw`], for a daemon, whose rights `qemu-img` must not have on somebody else's file.
///
/// # Errors
/// As [`to_raw`], or only `qemu-img` reads the image.
pub fn to_raw_without_qemu(
    source: &Source,
    target: &File,
    limits: &Limits,
    progress: Progress<'_>,
) -> Result<u64, ImageError> {
    to_raw_in_jail(source, target, limits, &[], progress)
}

/// As [`to_raw_without_qemu`], for a process that cannot create files. `scratch` has one for each level of unpacking.
pub(crate) fn to_raw_in_jail(
    source: &Source,
    target: &File,
    limits: &Limits,
    scratch: &[File],
    progress: Progress<'_>,
) -> Result<u64, ImageError> {
    run(
        &Work {
            target,
            limits,
            may_use_qemu: false,
            scratch,
        },
        source,
        progress,
    )
}

fn run(work: &Work<'_>, source: &Source, progress: Progress<'_>) -> Result<u64, ImageError> {
    let target = work.target;
    let written = target
        .set_len(0)
        .map_err(ImageError::Write)
        .and_then(|()| work.convert(source, MOST_PACKINGS, &mut *progress));
    match written {
        // There is nothing left to end.
        Ok(size) => drop(progress(size, size)),
        // What is there could pass for a disk. The first error is the one to tell.
        Err(_) => drop(target.set_len(0)),
    }
    written
}

struct Work<'a> {
    target: &'a File,
    limits: &'a Limits,
    may_use_qemu: bool,
    scratch: &'a [File],
}

impl Work<'_> {
    fn convert(
        &self,
        source: &Source,
        packings: usize,
        progress: Progress<'_>,
    ) -> Result<u64, ImageError> {
        let format = match kind(source)? {
            Kind::Image(format) => format,
            Kind::Packed(packing) => {
                let mut unpacked = packing.open(source)?;
                let mut head = vec![0; HEAD];
                let read = unpacked.read(&mut head)?;
                head.truncate(read);
                let is_raw = matches!(
                    kind(&in_memory(&head)?)?,
                    Kind::Image(ImageFormat::Raw | ImageFormat::Iso)
                );
                let limit = self.limits.disk_bytes;
                if is_raw {
                    has_room(self.target, source.length())?;
                    let size = unpacked.write(&head, self.target, limit, progress)?;
                    return self.finish(self.without_footer(size)?);
                }
                if packings == 0 {
                    return Err(ImageError::NotOneDisk {
                        found: "nested archives".into(),
                        command: source.command(),
                    });
                }
                let scratch = match self.scratch.get(packings - 1) {
                    Some(file) => file.try_clone(),
                    None => tempfile::tempfile_in(&self.limits.scratch),
                };
                let scratch = scratch.map_err(ImageError::Write)?;
                has_room(&scratch, source.length())?;
                unpacked.write(&head, &scratch, limit, progress)?;
                return self.convert(&Source::from_file(scratch)?, packings - 1, progress);
            }
        };
        let unread = || ImageError::Unsupported {
            format: format.name(),
            what: "uses an unsupported variant of the format",
            command: source.command(),
        };
        let size = virtual_size(source, format)?.ok_or_else(unread)?;
        let limit = self.limits.disk_bytes;
        if size > limit {
            return Err(ImageError::TooLarge { size, limit });
        }
        match format {
            ImageFormat::Raw | ImageFormat::Iso | ImageFormat::FixedVhd => {
                if format == ImageFormat::Raw {
                    partitions::check(source)?;
                }
                self.raw(source, size, progress)?;
            }
            ImageFormat::Qcow2 => {
                let layers = qcow2::layers(source)?;
                let data: u64 = layers.iter().map(Layer::data_bytes).sum::<Result<_, _>>()?;
                has_room(self.target, data.min(size))?;
                let is_plain =
                    |layer: &Layer<'_>| layer.header.as_ref().is_none_or(qcow2::Header::is_plain);
                match layers.iter().all(is_plain) {
                    true => self.qcow2(&layers, size, progress)?,
                    false => self.qemu(&layers, format, size, progress)?,
                }
            }
            _ => {
                has_room(self.target, source.length().min(size))?;
                let layers = [Layer::alone(source)];
                self.qemu(&layers, format, size, progress)?;
            }
        }
        self.finish(size)
    }

    fn qemu(
        &self,
        layers: &[Layer<'_>],
        format: ImageFormat,
        size: u64,
        progress: Progress<'_>,
    ) -> Result<(), ImageError> {
        match self.may_use_qemu {
            true => {
                completeness::check(layers[0].source.get(), format)?;
                qemu_img::convert(layers, format, self.target, size, progress)
            }
            false => Err(ImageError::ConverterForbidden(format.name())),
        }
    }

    /// Gives the disk its size, in whole sectors.
    fn finish(&self, size: u64) -> Result<u64, ImageError> {
        let size = size.next_multiple_of(SECTOR);
        self.target.set_len(size).map_err(ImageError::Write)?;
        Ok(size)
    }

    /// The size of the unpacked disk without the footer that makes a raw disk a VHD.
    fn without_footer(&self, size: u64) -> Result<u64, ImageError> {
        let target = self.target.try_clone().map_err(ImageError::Write)?;
        match kind(&Source::from_file(target)?)? {
            Kind::Image(ImageFormat::FixedVhd) => Ok(size - VHD_FOOTER),
            _ => Ok(size),
        }
    }

    fn raw(&self, source: &Source, size: u64, progress: Progress<'_>) -> Result<(), ImageError> {
        if ioctl_ficlone(self.target, source.file()).is_ok() {
            return Ok(());
        }
        has_room(self.target, data_bytes(source)?)?;
        let mut buffer = vec![0; CHUNK as usize];
        for extent in extents(source.file()) {
            let extent = extent.map_err(ImageError::Read)?;
            let (mut at, end) = (extent.start, extent.end.min(size));
            while at < end {
                let part = &mut buffer[..CHUNK.min(end - at) as usize];
                source.fill(part, at)?;
                sparse::write(self.target, part, at)?;
                at += part.len() as u64;
                report(progress, at, size)?;
            }
        }
        Ok(())
    }

    fn qcow2(
        &self,
        layers: &[Layer<'_>],
        size: u64,
        progress: Progress<'_>,
    ) -> Result<(), ImageError> {
        // Unpacking takes most of the time, so several threads share it.
        let threads = thread::available_parallelism().map_or(1, |all| all.get().min(MOST_THREADS));
        let next = Mutex::new(0);
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let (done, told) = mpsc::channel();
            for _ in 0..threads {
                let done = done.clone();
                let (next, stop) = (&next, &stop);
                scope.spawn(move || {
                    let copied = self.copy_chunks(layers, size, next, stop, &done);
                    // The receiver is gone when the work is over.
                    drop(copied.or_else(|error| done.send(Err(error))));
                });
            }
            drop(done);
            let mut result = Ok(());
            let mut bytes = 0;
            for copied in told {
                let reported = copied.and_then(|copied| {
                    bytes += copied;
                    report(progress, bytes, size)
                });
                if result.is_ok()
                    && let Err(error) = reported
                {
                    stop.store(true, Ordering::Relaxed);
                    result = Err(error);
                }
            }
            result
        })
    }

    /// Copies chunks of the disk, from `next` on, until there is none or `stop`. Tells `done` of each.
    fn copy_chunks(
        &self,
        layers: &[Layer<'_>],
        size: u64,
        next: &Mutex<u64>,
        stop: &AtomicBool,
        done: &Sender<Result<u64, ImageError>>,
    ) -> Result<(), ImageError> {
        let image = open(layers).map_err(unreadable)?;
        let mut buffer = vec![0; CHUNK as usize];
        while !stop.load(Ordering::Relaxed) {
            let (at, length, is_zero) = {
                let mut next = next.lock().unwrap_or_else(PoisonError::into_inner);
                let at = *next;
                if at >= size {
                    break;
                }
                let (mapping, length) = image.get_mapping(at, size - at).map_err(unreadable)?;
                let is_zero = matches!(mapping, Mapping::Zero { .. }) && length > 0;
                let length = if is_zero {
                    length
                } else {
                    CHUNK.min(size - at)
                };
                *next = at + length;
                (at, length, is_zero)
            };
            if !is_zero {
                let part = &mut buffer[..length as usize];
                image.read(&mut *part, at).map_err(unreadable)?;
                sparse::write(self.target, part, at)?;
            }
            if done.send(Ok(length)).is_err() {
                break;
            }
        }
        Ok(())
    }
}

/// Fills `head` with the first bytes of the disk in a qcow2; those beyond its end are zeros.
pub(crate) fn read_qcow2(source: &Source, head: &mut [u8]) -> Result<(), ImageError> {
    let layers = qcow2::layers(source)?;
    let size = layers[0].header.as_ref().map_or(0, |header| header.size);
    let length = size.min(head.len() as u64) as usize;
    let image = open(&layers).map_err(unreadable)?;
    image.read(&mut head[..length], 0).map_err(unreadable)
}

pub(crate) fn report(progress: Progress<'_>, done: u64, total: u64) -> Result<(), ImageError> {
    match progress(done, total) {
        ControlFlow::Continue(()) => Ok(()),
        ControlFlow::Break(()) => Err(ImageError::Cancelled),
    }
}

/// Opens the images of `layers`, each on the next. Nothing is opened by a name that an image gives.
fn open(layers: &[Layer<'_>]) -> std::io::Result<FormatAccess<Storage>> {
    let mut below = None;
    for layer in layers.iter().rev() {
        let storage = Storage::try_from(layer.source.get().file().try_clone()?)?;
        let gate = DenyImplicitOpenGate::default();
        below = Some(match layer.header {
            None => FormatAccess::new(Raw::builder(storage).open(gate)?),
            Some(_) => {
                let image = Qcow2::<Storage>::builder(storage).backing(below.take());
                FormatAccess::new(image.data_file(None).open(gate)?)
            }
        });
    }
    below.ok_or_else(|| std::io::Error::other("no image found"))
}

/// Tells a disk that fails from an image that makes no sense.
fn unreadable(error: std::io::Error) -> ImageError {
    match error.raw_os_error() {
        Some(_) => ImageError::Read(error),
        None => damaged("qcow2", &error.to_string()),
    }
}

/// Refuses a disk of `needs` bytes if the file system of `file` has no room for it.
fn has_room(file: &File, needs: u64) -> Result<(), ImageError> {
    let found = fstatvfs(file).map_err(|error| ImageError::Write(error.into()))?;
    let free = found.f_bavail.saturating_mul(found.f_frsize);
    match needs <= free {
        true => Ok(()),
        false => Err(ImageError::NoRoom { needs, free }),
    }
}
