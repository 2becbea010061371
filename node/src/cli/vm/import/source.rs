//! Reads the disks that `godwit_import` has opened.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::ops::ControlFlow;

use godwit_image::{ImageError, Limits, Source, scratch_dir, to_raw};
use godwit_import::{DiskFormat, ImportError, Layer, OpenDisk, uefi_variables};
use godwit_proto::codes::{CodedError, ErrorCode};

/// Proxmox rounds the volume of a variable store up to the allocation unit of its storage, which is far less than this.
const MAX_VARIABLES_BYTES: u64 = 256 << 20;

/// The image with its backing files, in the formats that were declared and checked.
pub(super) fn source(disk: &OpenDisk) -> Result<Source, ImageError> {
    let mut backing = None;
    for layer in disk.backing().iter().rev() {
        backing = Some(open(layer)?.with_backing(backing));
    }
    Ok(open(disk.image())?.with_backing(backing))
}

fn open(layer: &Layer) -> Result<Source, ImageError> {
    let file = layer.file.try_clone().map_err(ImageError::Read)?;
    let source = Source::from_file(file)?.with_path(layer.path.clone());
    Ok(match layer.format {
        DiskFormat::Raw => source.declared_raw(layer.length),
        _ => source,
    })
}

/// The UEFI variables in `disk`, in the layout of Godwit's flash. `None` if it holds no OVMF store.
pub(super) fn variables(disk: &OpenDisk) -> Result<Option<Vec<u8>>, CodedError> {
    let limits = Limits {
        disk_bytes: MAX_VARIABLES_BYTES,
        scratch: scratch_dir(),
    };
    let mut raw = scratch_file()?;
    to_raw(&source(disk)?, &raw, &limits, &mut |_, _| {
        ControlFlow::Continue(())
    })?;
    raw.rewind().map_err(unwritable)?;
    let mut content = Vec::new();
    let mut head = raw.take(uefi_variables::STORE_BYTES as u64);
    head.read_to_end(&mut content).map_err(unwritable)?;
    Ok(uefi_variables::convert(&content))
}

/// A file without a name, which is gone when this process ends.
pub(super) fn scratch_file() -> Result<File, CodedError> {
    tempfile::tempfile_in(scratch_dir()).map_err(unwritable)
}

pub(super) fn unwritable(error: io::Error) -> CodedError {
    coded(&ImportError::Scratch(error))
}

pub(super) fn coded(error: &ImportError) -> CodedError {
    let code = match error {
        ImportError::InUse { .. } | ImportError::Modified { .. } => ErrorCode::InUse,
        ImportError::Cancelled => ErrorCode::Cancelled,
        ImportError::Read { .. }
        | ImportError::Missing { .. }
        | ImportError::Checksum { .. }
        | ImportError::Scratch(_) => ErrorCode::Disk,
        ImportError::UnknownFormat
        | ImportError::Doctype
        | ImportError::Xml(_)
        | ImportError::Invalid(_)
        | ImportError::Unsupported { .. }
        | ImportError::Outside { .. } => ErrorCode::ConfigInvalid,
    };
    CodedError::from_error(code, error).with_fix(error.fix())
}
