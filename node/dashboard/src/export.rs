//! Exports a volume as a download.
//!
//! The image is completed in a temporary file first: qcow2 cannot be streamed, the page can show why an export has failed,
//! and the VM does not keep old data for as long as a slow download takes. A browser sends no secret with a download, so the
//! page gets a ticket for one use.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{Path, Request, State as Of};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::{SinkExt, StreamExt, stream};
use godwit_api::{ApiError, Connection};
use godwit_client::{Client, Part};
use godwit_image::{DiskWriter, scratch_dir};
use godwit_proto::api::Volume;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::auth::{Authenticated, Secret};
use crate::server::App;
use crate::websocket::{WebSocket, fail, send, upgrade};

/// A node may have to attach an RBD image, and to wait for the guest agent.
const START_TIMEOUT: Duration = Duration::from_secs(90);
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
const TICKET_LIFETIME: Duration = Duration::from_secs(60);
/// The temporary directory may share its file system with a pool, whose VMs would pause if it became full.
const RESERVE_BYTES: u64 = 1 << 30;
const CHUNK_BYTES: u64 = 1 << 20;

/// The complete images that no browser has asked for yet, each with the time at which its ticket expires.
#[derive(Default)]
pub(crate) struct Downloads(Mutex<Vec<(Download, Instant)>>);

struct Download {
    ticket: Secret,
    name: String,
    file: File,
}

impl Downloads {
    fn all(&self) -> MutexGuard<'_, Vec<(Download, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the ticket.
    fn offer(&self, download: Download, now: Instant) -> String {
        let ticket = download.ticket.text.clone();
        self.all().push((download, now + TICKET_LIFETIME));
        ticket
    }

    /// Removes the download even if it has expired.
    fn take(&self, ticket: &str, now: Instant) -> Option<Download> {
        let (download, expires) = self
            .all()
            .extract_if(.., |(download, _)| download.ticket.is(ticket))
            .next()?;
        (now < expires).then_some(download)
    }
}

/// `GET /ui/export/{volume}/{format}`: a WebSocket with the progress, and then the address of the download.
pub(crate) async fn prepare(
    Of(app): Of<App>,
    user: Authenticated,
    Path((volume, format)): Path<(String, String)>,
    connection: Connection,
    request: Request,
) -> Result<Response, ApiError> {
    if !["raw", "qcow2"].contains(&&*format) {
        return Err(ApiError::invalid("the format must be raw or qcow2"));
    }
    upgrade(request, connection, async move |socket| {
        carry(socket, app, user, volume, format).await
    })
}

async fn carry(
    mut socket: WebSocket,
    app: App,
    user: Authenticated,
    volume: String,
    format: String,
) -> Result<(), Error> {
    let turn = match &user.visit {
        Some(visit) => visit.begin_export().await.map(Some),
        None => Ok(None),
    };
    let _turn = match turn {
        Ok(turn) => turn,
        Err(error) => return fail(socket, error.status(), &error.failure()).await,
    };
    let (progress, mut reports) = mpsc::channel(1);
    let client = user.client.with_timeout(START_TIMEOUT);
    let mut export = std::pin::pin!(export(&client, &volume, &format, &progress));
    let exported = loop {
        tokio::select! {
            exported = &mut export => break exported,
            Some((done, total)) = reports.recv() => {
                send(&mut socket, &json!({"type": "progress", "done_bytes": done, "total_bytes": total})).await?;
            }
            // The page has nothing to say: it closes the socket to cancel.
            message = socket.next() => if matches!(message, None | Some(Err(_) | Ok(Message::Close(_)))) {
                return Ok(());
            },
        }
    };
    let download = match exported {
        Ok(download) => download,
        Err(error) => return fail(socket, StatusCode::CONFLICT, &(&error).into()).await,
    };
    let ticket = app.downloads.offer(download, Instant::now());
    let ready = json!({"type": "ready", "path": format!("/ui/download/{ticket}")});
    // Frees the file's space if no browser asks for it.
    tokio::spawn(async move {
        tokio::time::sleep(TICKET_LIFETIME).await;
        app.downloads.take(&ticket, Instant::now());
    });
    send(&mut socket, &ready).await?;
    socket.close().await
}

async fn export(
    client: &Client,
    volume: &str,
    format: &str,
    progress: &mpsc::Sender<(u64, u64)>,
) -> Result<Download, CodedError> {
    let volume: Volume = client.show(volume).await?;
    let mut export = client.export_volume(&volume.id).await?;
    let (parts, queued) = mpsc::channel(4);
    let qcow2_bytes = (format == "qcow2").then_some(volume.size_bytes);
    let written = spawn_blocking(move || write(queued, qcow2_bytes));
    let mut reported = Instant::now();
    // A writer that has ended knows why.
    loop {
        let (offset, data) = match export.next().await? {
            Part::Data(offset, data) => (offset, Some(data.to_vec())),
            Part::End(size) => (size, None),
        };
        let is_last = data.is_none();
        if parts.send((offset, data)).await.is_err() || is_last {
            break;
        }
        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            // A page that is slow misses a report.
            let _ = progress.try_send((offset, volume.size_bytes));
        }
    }
    let file = written
        .await
        .unwrap_or_else(|error| Err(error.into()))
        .map_err(|error| {
            let dir = scratch_dir();
            let text = format!("cannot write a temporary file in {}: {error}", dir.display());
            let fix = "set TMPDIR of `godwit ui` or of the node to a directory with free space, or use `godwit volume export`";
            CodedError::new(ErrorCode::Disk, text).with_fix(fix)
        })?;
    // The name goes into a header.
    let stem = volume
        .name
        .replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
    Ok(Download {
        ticket: Secret::draw()?,
        name: format!("{stem}.{format}"),
        file,
    })
}

/// The last part has no data, and the size as its offset.
fn write(
    mut parts: mpsc::Receiver<(u64, Option<Vec<u8>>)>,
    qcow2_bytes: Option<u64>,
) -> io::Result<File> {
    let file = tempfile::tempfile_in(scratch_dir())?;
    let writer = match qcow2_bytes {
        Some(size_bytes) => DiskWriter::qcow2(file.try_clone()?, size_bytes)?,
        None => DiskWriter::raw(file.try_clone()?),
    };
    loop {
        match parts.blocking_recv().ok_or(io::ErrorKind::UnexpectedEof)? {
            (size_bytes, None) => return writer.finish(size_bytes).map(|()| file),
            (offset, Some(data)) => writer.write(offset, &data)?,
        }
        check_reserve(&file)?;
    }
}

/// Fails if the file system of a temporary file is nearly full.
pub(crate) fn check_reserve(file: &File) -> io::Result<()> {
    let space = rustix::fs::fstatvfs(file)?;
    if space.f_blocks > 0 && space.f_bavail.saturating_mul(space.f_frsize) < RESERVE_BYTES {
        return Err(io::Error::other("less than 1 GiB is free"));
    }
    Ok(())
}

/// `GET /ui/download/{ticket}`.
pub(crate) async fn download(
    Of(app): Of<App>,
    Path(ticket): Path<String>,
) -> Result<Response, ApiError> {
    let download = app.downloads.take(&ticket, Instant::now());
    let Download { name, file, .. } = download.ok_or_else(|| {
        CodedError::new(ErrorCode::NotFound, "this download has expired or was used")
            .with_fix("export the volume again")
    })?;
    let length = file
        .metadata()
        .map_err(|error| CodedError::from_error(ErrorCode::Disk, &error))?
        .len();
    let file = Arc::new(file);
    let chunks = stream::iter((0..length).step_by(CHUNK_BYTES as usize)).then(move |offset| {
        let (file, mut chunk) = (
            file.clone(),
            vec![0; (length - offset).min(CHUNK_BYTES) as usize],
        );
        async move {
            spawn_blocking(move || file.read_exact_at(&mut chunk, offset).map(|()| chunk)).await?
        }
    });
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, length.to_string()),
        (
            header::CONTENT_DISPOSITION,
            format!("attachment; filename=\"{name}\""),
        ),
        (header::CACHE_CONTROL, "no-store".to_owned()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
    ];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_ticket_expires_after_60_seconds() {
        let (downloads, now) = (Downloads::default(), Instant::now());
        let [early, late] = ["early", "late"].map(|name| {
            let download = Download {
                ticket: Secret::draw().unwrap(),
                name: name.into(),
                file: tempfile::tempfile().unwrap(),
            };
            downloads.offer(download, now)
        });
        let expiry = now + Duration::from_secs(60);
        assert!(downloads.take(&late, expiry).is_none());
        let download = downloads.take(&early, expiry - Duration::from_millis(1));
        assert_eq!(download.unwrap().name, "early");
        assert!(downloads.all().is_empty(), "an expired file stays open");
    }
}
