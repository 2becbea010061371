//! `qemu-img` reads what no library here does. It gets the format and every file from Godwit, and takes neither from the image.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::{Value, json};

use crate::convert::{Progress, report};
use crate::error::ImageError;
use crate::inspect::ImageFormat;
use crate::qcow2::Layer;

/// The time between two reports.
const PERIOD: Duration = Duration::from_millis(50);
/// The most of its messages that is passed on.
const MOST_SAID: u64 = 2048;

/// A process that does not outlive the wish for its work.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // Both fail if it has ended, and that is what they are for.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Writes the disk in `layers`, the first of which has the `format`, to the empty file `target`.
pub(crate) fn convert(
    layers: &[Layer<'_>],
    format: ImageFormat,
    target: &File,
    size: u64,
    progress: Progress<'_>,
) -> Result<(), ImageError> {
    let Some(first) = layers.first() else {
        return Ok(());
    };
    let source = first.source.get();
    let said = memfd_create("messages", MemfdFlags::CLOEXEC);
    let mut said = File::from(said.map_err(|error| ImageError::Write(error.into()))?);
    let stdio = |file: &File| file.try_clone().map(Stdio::from).map_err(ImageError::Write);
    // The size is Godwit's, so that the image can claim no other. A new file is zeros.
    target.set_len(size).map_err(ImageError::Write)?;
    let child = Command::new("qemu-img")
        .args(["convert", "-n", "--target-is-zero", "-f", driver(format)])
        .args(["-O", "raw", &format!("json:{}", image(layers, format))])
        .arg("/proc/self/fd/1")
        .env("LC_ALL", "C")
        .stdin(stdio(source.file())?)
        .stdout(stdio(target)?)
        .stderr(stdio(&said)?)
        .spawn();
    let mut child = match child {
        Ok(child) => Running(child),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(ImageError::NoConverter {
                format: format.name(),
                command: source.command(),
            });
        }
        Err(error) => return Err(ImageError::Read(error)),
    };
    let status = loop {
        let status = child.0.try_wait().map_err(ImageError::Read)?;
        let written = target.metadata().map_or(0, |found| found.blocks() * 512);
        report(progress, written.min(size), size)?;
        if let Some(status) = status {
            break status;
        }
        std::thread::sleep(PERIOD);
    };
    if status.success() {
        return Ok(());
    }
    let mut text = Vec::new();
    said.rewind().map_err(ImageError::Read)?;
    let read = said.take(MOST_SAID).read_to_end(&mut text);
    read.map_err(ImageError::Read)?;
    Err(ImageError::Converter {
        format: format.name(),
        said: match text.is_empty() {
            true => status.to_string(),
            false => String::from_utf8_lossy(&text).trim().into(),
        },
    })
}

/// The name of a format in QEMU.
const fn driver(format: ImageFormat) -> &'static str {
    match format {
        ImageFormat::Qcow2 => "qcow2",
        ImageFormat::Vmdk => "vmdk",
        ImageFormat::Vhd | ImageFormat::FixedVhd => "vpc",
        ImageFormat::Vhdx => "vhdx",
        ImageFormat::Vdi => "vdi",
        ImageFormat::Raw | ImageFormat::Iso | ImageFormat::Other(_) => "raw",
    }
}

/// The images as QEMU's block layer takes them. Where an image may name another, that name is overridden.
fn image(layers: &[Layer<'_>], format: ImageFormat) -> Value {
    let mut below = Value::Null;
    for (index, layer) in layers.iter().enumerate().rev() {
        let path = match layer.source.get().path() {
            Some(path) if index > 0 => path.display().to_string(),
            _ => "/proc/self/fd/0".into(),
        };
        let file = json!({"driver": "file", "filename": path});
        let mut node = json!({"file": file});
        let format = match (index, &layer.header) {
            (0, _) => format,
            (_, Some(_)) => ImageFormat::Qcow2,
            (_, None) => ImageFormat::Raw,
        };
        if index > 0 {
            node["driver"] = driver(format).into();
        }
        if matches!(format, ImageFormat::Qcow2 | ImageFormat::Vmdk) {
            node["backing"] = below;
        }
        below = node;
    }
    below
}
