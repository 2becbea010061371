//! Inspects and converts somebody else's image in a jail: `godwit look-at-disk --convert` (docs/SECURITY.md).
//!
//! Its standard input is the image, its standard output the raw disk, and its standard error has a line of JSON for each `Message`.
//! What it says is only a claim: the caller's limits are enforced from outside.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use godwit_proto::api::{Failure, Startup};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde::{Deserialize, Serialize};

use crate::convert::to_raw_in_jail;
use crate::inspect::ImageFormat;
use crate::inspect::MOST_PACKINGS;
use crate::{ImageError, Limits, Progress, Source};

/// The size of the largest disk.
pub const MAX_DISK_BYTES: u64 = 16 << 40;
/// How often the caller can end a process that says nothing.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
const MAX_LINE_BYTES: u64 = 16 << 10;

/// What an image says about itself.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Inspection {
    /// The size of its disk, if that is known without a conversion.
    pub size_bytes: Option<u64>,
    /// Whether the file is the disk.
    pub is_raw: bool,
    /// How it boots, if it is an ISO image.
    pub cd_startup: Option<Startup>,
}

/// Why an image cannot be used.
#[derive(Debug, Serialize, Deserialize)]
pub enum Rejection {
    /// It names another file.
    BackingFile,
    /// Any other reason.
    Other(Failure),
}

#[derive(Serialize, Deserialize)]
enum Message {
    Progress(u64, u64),
    Inspected(Inspection),
    Converted,
    Rejected(Rejection),
}

impl From<ImageError> for Rejection {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Outside { .. } => Self::BackingFile,
            other => Self::Other((&CodedError::from(other)).into()),
        }
    }
}

/// Reads the headers of an image.
///
/// # Errors
/// It is damaged, or of an unknown kind.
pub fn inspect(image: &File, scratch: &Path) -> Result<Inspection, Rejection> {
    match run(image, None, scratch, &mut |_, _| ControlFlow::Continue(()))? {
        Message::Inspected(mut found) => {
            let length = image.metadata().map_err(ImageError::Read)?.len();
            found.is_raw &= found
                .size_bytes
                .is_some_and(|size| size >= length && size - length < 512);
            Ok(found)
        }
        _ => Err(crashed()),
    }
}

/// As [`to_raw_without_qemu`](crate::to_raw_without_qemu). A nameless file in `scratch` may be needed meanwhile.
///
/// # Errors
/// As that function.
pub fn convert(
    image: &File,
    target: &File,
    scratch: &Path,
    progress: Progress<'_>,
) -> Result<u64, Rejection> {
    let converted = run(image, Some(target), scratch, progress).and_then(|last| {
        let size = target.metadata().map_err(ImageError::Write)?.len();
        let is_valid = matches!(last, Message::Converted)
            && size <= MAX_DISK_BYTES
            && size.is_multiple_of(512);
        is_valid.then_some(size).ok_or_else(crashed)
    });
    // What is there could pass for a disk.
    converted.inspect_err(|_| drop(target.set_len(0)))
}

fn crashed() -> Rejection {
    let error = CodedError::new(
        ErrorCode::Disk,
        "the image reader has crashed or reached its limits",
    )
    .with_fix("convert the image with `qemu-img convert -O raw`, and try that file");
    Rejection::Other((&error).into())
}

fn run(
    image: &File,
    target: Option<&File>,
    scratch: &Path,
    progress: Progress<'_>,
) -> Result<Message, Rejection> {
    // The jail gets this directory, and sees no other.
    let room = tempfile::Builder::new()
        .prefix(".partial-")
        .tempdir_in(scratch)
        .map_err(ImageError::Write)?;
    let output = target
        .map(File::try_clone)
        .transpose()
        .map_err(ImageError::Write)?;
    let mut child = Command::new("/proc/self/exe")
        .args([
            "look-at-disk",
            if target.is_some() {
                "--convert"
            } else {
                "--inspect"
            },
        ])
        .arg(room.path())
        .env_clear()
        .stdin(image.try_clone().map_err(ImageError::Read)?)
        .stdout(output.map_or_else(Stdio::null, Stdio::from))
        .stderr(Stdio::piped())
        .spawn()
        .map_err(ImageError::Read)?;
    let (lines, (sender, messages)) = (child.stderr.take().map(BufReader::new), sync_channel(1));
    let listen = move || {
        let (mut lines, mut line) = (lines?, Vec::new());
        while (&mut lines)
            .take(MAX_LINE_BYTES)
            .read_until(b'\n', &mut line)
            .ok()?
            > 0
        {
            // Other lines are warnings, or those of a panic.
            if let Ok(message) = serde_json::from_slice(&line) {
                sender.send(message).ok()?;
            }
            line.clear();
        }
        Some(())
    };
    let listener = std::thread::Builder::new()
        .name("image-jail".into())
        .spawn(listen);
    let mut position = (0, 0);
    let last = loop {
        match messages.recv_timeout(PROGRESS_INTERVAL) {
            Ok(Message::Progress(done, total)) => position = (done, total),
            Err(RecvTimeoutError::Timeout) => {}
            Ok(Message::Rejected(rejection)) => break Err(rejection),
            Ok(last) => break Ok(last),
            Err(RecvTimeoutError::Disconnected) => break Err(crashed()),
        }
        if progress(position.0, position.1).is_break() {
            break Err(ImageError::Cancelled.into());
        }
    };
    // It must not change the disk after this call. It has usually exited.
    let _ = child.kill();
    child.wait().map_err(ImageError::Read)?;
    drop(listener);
    last
}

/// The nameless files that a conversion may need. The jail has no directory in which it could create them.
///
/// # Errors
/// `directory` is not writable.
pub fn scratch_files(directory: &Path) -> io::Result<Vec<File>> {
    (0..MOST_PACKINGS)
        .map(|_| tempfile::tempfile_in(directory))
        .collect()
}

/// The work of the jailed process. A conversion has the result of [`scratch_files`].
///
/// # Errors
/// The caller has gone.
pub fn serve(image: File, scratch: Option<io::Result<Vec<File>>>) -> io::Result<()> {
    let send = |message: &Message| {
        io::stderr().write_all(format!("{}\n", serde_json::json!(message)).as_bytes())
    };
    let work = || {
        let source = Source::from_file(image)?;
        let Some(scratch) = scratch else {
            let info = crate::inspect(&source)?;
            return Ok(Message::Inspected(Inspection {
                size_bytes: info.virtual_size,
                is_raw: matches!(info.format, ImageFormat::Raw | ImageFormat::Iso)
                    && info.packed.is_empty(),
                cd_startup: info.cd_startup(),
            }));
        };
        let target = File::from(
            io::stdout()
                .as_fd()
                .try_clone_to_owned()
                .map_err(ImageError::Write)?,
        );
        let limits = Limits {
            disk_bytes: MAX_DISK_BYTES,
            scratch: "/".into(),
        };
        let scratch = scratch.map_err(ImageError::Write)?;
        to_raw_in_jail(
            &source,
            &target,
            &limits,
            &scratch,
            &mut |done, total| match send(&Message::Progress(done, total)) {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            },
        )?;
        Ok(Message::Converted)
    };
    send(&work().unwrap_or_else(|error: ImageError| Message::Rejected(error.into())))
}
