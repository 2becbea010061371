//! Imports an image file that the page sends.
//!
//! The file is completed on disk first, because image formats cannot be read in one pass. The temporary files have no name,
//! so nothing is left of them however the upload ends.

use std::fs::File;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Request};
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::{SinkExt, StreamExt};
use godwit_api::{ApiError, Connection};
use godwit_client::{Client, NewImage};
use godwit_image::jailed::{self, MAX_DISK_BYTES, Rejection};
use godwit_image::{inspect_system, scratch_dir, write_sparse};
use godwit_proto::api::{Provisioning, Startup};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, interval, sleep, timeout};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::auth::Authenticated;
use crate::export::{PROGRESS_INTERVAL, check_reserve};
use crate::websocket::{WebSocket, fail, send, upgrade};

/// A browser that has lost its network closes nothing.
const MAX_SILENCE: Duration = Duration::from_mins(2);
/// How long a received file waits for other imports on the node.
const MAX_WAIT: Duration = Duration::from_hours(1);
/// Each rejected attempt is an audit record.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// The latest line for the page. It is closed when the page has gone.
type Progress = watch::Sender<Value>;

/// `GET /ui/upload/{name}/{size}`: a WebSocket that takes the file as binary messages. Each is acknowledged with a line of
/// progress, which lets the page bound what it has in flight.
pub(crate) async fn receive(
    user: Authenticated,
    Path((name, size)): Path<(String, u64)>,
    connection: Connection,
    request: Request,
) -> Result<Response, ApiError> {
    upgrade(request, connection, async move |socket| {
        carry(socket, user, name, size).await
    })
}

async fn carry(
    mut socket: WebSocket,
    user: Authenticated,
    name: String,
    size: u64,
) -> Result<(), Error> {
    if let Some(visit) = &user.visit
        && let Err(error) = visit.check_upload().await
    {
        return fail(socket, error.status(), &error.failure()).await;
    }
    let last = match upload(&mut socket, &user.client, &name, size).await {
        Ok(written) => json!({"type": "done", "written": written}),
        Err(error) => {
            let failure = godwit_proto::api::Failure::from(&error);
            json!({"type": "failure", "status": StatusCode::CONFLICT.as_u16(), "failure": failure})
        }
    };
    send(&mut socket, &last).await?;
    socket.close().await?;
    // Closing a connection with unread data resets it, and the page could lose the last line.
    let rest = async { while let Some(Ok(_)) = socket.next().await {} };
    let _ = timeout(MAX_SILENCE, rest).await;
    Ok(())
}

async fn upload(
    socket: &mut WebSocket,
    client: &Client,
    name: &str,
    size: u64,
) -> Result<Value, CodedError> {
    let file = spool(socket, size).await?;
    let (progress, latest) = watch::channel(line("converting", 0, size));
    let mut import = std::pin::pin!(import(client, name, file, progress));
    let mut ticks = interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            written = &mut import => return written,
            _ = ticks.tick() => {
                let line = latest.borrow().clone();
                send(socket, &line).await.map_err(|_| interrupted())?;
            }
            message = socket.next() => if !matches!(message, Some(Ok(Message::Ping(_) | Message::Pong(_)))) {
                return Err(interrupted());
            },
        }
    }
}

/// Receives exactly `size` bytes into a temporary file.
async fn spool(socket: &mut WebSocket, size: u64) -> Result<File, CodedError> {
    if !(1..=MAX_DISK_BYTES).contains(&size) {
        let text = "the file is empty or larger than 16 TiB";
        return Err(CodedError::new(ErrorCode::RequestInvalid, text)
            .with_fix("choose a disk image or an ISO image"));
    }
    let file = tempfile::tempfile_in(scratch_dir()).map_err(unwritable)?;
    file.set_len(size).map_err(unwritable)?;
    let shared = Arc::new(file.try_clone().map_err(unwritable)?);
    let mut done = 0;
    while done < size {
        send(socket, &line("uploading", done, size))
            .await
            .map_err(|_| interrupted())?;
        let data = loop {
            match timeout(MAX_SILENCE, socket.next()).await {
                Ok(Some(Ok(Message::Binary(data)))) => break data,
                Ok(Some(Ok(Message::Ping(_) | Message::Pong(_)))) => {}
                _ => return Err(interrupted()),
            }
        };
        let (file, offset) = (shared.clone(), done);
        done += data.len() as u64;
        if done > size {
            let text = format!("the file has more than the announced {size} bytes");
            return Err(CodedError::new(ErrorCode::RequestInvalid, text));
        }
        blocking(move || {
            check_reserve(&file).map_err(unwritable)?;
            Ok(write_sparse(&file, &data, offset)?)
        })
        .await?;
    }
    Ok(file)
}

async fn import(
    client: &Client,
    name: &str,
    file: File,
    progress: Progress,
) -> Result<Value, CodedError> {
    let converting = progress.clone();
    let disk = blocking(move || convert(file, &converting)).await?;
    let (file, size_bytes) = (Arc::new(disk.file), disk.size_bytes);
    let deadline = Instant::now() + MAX_WAIT;
    let mut pause = Duration::from_secs(1);
    loop {
        let image = NewImage {
            name,
            size_bytes,
            startup: disk.startup,
            provisioning: &disk.provisioning,
        };
        let content = FileReader {
            file: file.clone(),
            offset: 0,
        };
        let storing = progress.clone();
        let written = client.import_image(image, content, move |done| {
            storing.send_replace(line("storing", done, size_bytes));
        });
        match written.await {
            // A node imports one image per user at a time (API-22). Failing would discard a complete upload.
            Err(error) if error.code() == ErrorCode::Busy && Instant::now() < deadline => {
                progress.send_replace(line("waiting", 0, size_bytes));
                sleep(pause).await;
                pause = MAX_RETRY_INTERVAL.min(pause * 2);
            }
            written => return Ok(written?.raw().clone()),
        }
    }
}

/// Has its own offset, because the thread of a rejected attempt may still be reading the file.
struct FileReader {
    file: Arc<File>,
    offset: u64,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(buffer, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}

struct RawDisk {
    file: File,
    size_bytes: u64,
    startup: Option<Startup>,
    provisioning: Provisioning,
}

fn convert(mut file: File, progress: &Progress) -> Result<RawDisk, CodedError> {
    let info = jailed::inspect(&file, &scratch_dir()).map_err(unusable)?;
    let size_bytes = if let Some(size) = info.size_bytes.filter(|_| info.is_raw) {
        size
    } else {
        let raw = tempfile::tempfile_in(scratch_dir()).map_err(unwritable)?;
        let image = std::mem::replace(&mut file, raw);
        let mut room = Ok(());
        let size = jailed::convert(&image, &file, &scratch_dir(), &mut |done, total| {
            room = check_reserve(&file);
            match room.is_ok() && progress.send(line("converting", done, total)).is_ok() {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        });
        room.map_err(unwritable)?;
        size.map_err(unusable)?
    };
    let (startup, provisioning) = match info.cd_startup {
        None => inspect_system(&file),
        cd => (cd, Provisioning::default()),
    };
    Ok(RawDisk {
        file,
        size_bytes,
        startup,
        provisioning,
    })
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CodedError> + Send + 'static,
) -> Result<T, CodedError> {
    spawn_blocking(work)
        .await
        .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?
}

fn line(phase: &str, done: u64, total: u64) -> Value {
    json!({"type": "progress", "phase": phase, "done_bytes": done, "total_bytes": total})
}

fn interrupted() -> CodedError {
    CodedError::new(ErrorCode::RequestInvalid, "the upload was interrupted")
        .with_fix("upload the file again")
}

fn unusable(error: Rejection) -> CodedError {
    match error {
        // An upload has no directory in which to put that file.
        Rejection::BackingFile => CodedError::new(
            ErrorCode::RequestInvalid,
            "an image with a backing file cannot be uploaded",
        )
        .with_fix("merge the files with `qemu-img convert`, or use `godwit image import --follow-backing`"),
        Rejection::Other(failure) => failure.into(),
    }
}

fn unwritable(error: impl Into<io::Error>) -> CodedError {
    let text = format!(
        "cannot write a temporary file in {}: {}",
        scratch_dir().display(),
        error.into()
    );
    CodedError::new(ErrorCode::Disk, text)
        .with_fix("set TMPDIR of `godwit ui` or of the node to a directory with free space, or use `godwit image import`")
}
