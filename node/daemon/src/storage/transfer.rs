//! Sends an image to another node: parts with data, and between them how many zeros there are.
//! [`ReadImage`](godwit_proto::peer::PeerRequest::ReadImage) describes the format.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use godwit_peers::peers::Duplex;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_storage::{ImageReader, ImageWriter};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

/// The most bytes of a part.
const PART: u64 = 1 << 20;
/// Parts that wait to be written.
const QUEUED: usize = 8;
/// How long the other node may take for a part.
const PAUSE: Duration = Duration::from_secs(30);
const ZEROS: [u8; 4096] = [0; 4096];

/// The longest time that a sender reads zeros without sending a part.
const KEEPALIVE: Duration = Duration::from_secs(1);

/// A stream with the content of `file`.
pub(super) fn stream(file: ImageReader) -> Box<dyn Duplex> {
    let (here, there) = duplex(PART as usize);
    tokio::spawn(async move {
        if let Err(error) = send(Arc::new(file), here).await {
            tracing::info!(%error, "stopped sending a disk to another node");
        }
    });
    Box::new(there)
}

async fn send(file: Arc<ImageReader>, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let size = file.size_bytes()?;
    let (mut at, mut sent_to, mut sent_at) = (0, 0, Instant::now());
    while at < size {
        let from = file.clone();
        let part = spawn_blocking(move || {
            // The last byte is sent in any case, so that the receiver knows that it has everything.
            let start = from.next_data(at).unwrap_or(size).clamp(at, size - 1);
            let mut part = vec![0; (size - start).min(PART) as usize];
            from.read_exact_at(&mut part, start).map(|()| (start, part))
        });
        let (start, part) = part.await??;
        let length = part.len() as u64;
        at = start + length;
        let is_zero = |block: &[u8]| *block == ZEROS[..block.len()];
        if at < size && sent_at.elapsed() < KEEPALIVE && part.chunks(ZEROS.len()).all(is_zero) {
            continue;
        }
        sent_at = Instant::now();
        to.write_u64_le(start - sent_to).await?;
        to.write_u32_le(length as u32).await?;
        to.write_all(&part).await?;
        sent_to = at;
    }
    to.shutdown().await
}

/// Receives an image of `size` bytes with this digest into `new`.
///
/// # Errors
/// The other node stops sending, or sends something else. Nothing of it stays.
pub(super) async fn receive(
    from: impl AsyncRead + Unpin,
    mut new: ImageWriter,
    size: u64,
    digest: [u8; 32],
) -> Result<(), CodedError> {
    let (parts, mut received) = mpsc::channel::<(u64, Vec<u8>)>(QUEUED);
    let writing = spawn_blocking(move || {
        while let Some((zeros, part)) = received.blocking_recv() {
            new.skip(zeros)?;
            new.write(&part)?;
            new.check_reserve()?;
        }
        new.finish(Some(digest)).map(drop)
    });
    let read = read(from, size, parts).await;
    let written = writing.await;
    // If the other node stops, that is why the content is incomplete.
    read.map_err(|error| {
        let error = match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                io::Error::other("the node stopped sending before the image was complete")
            }
            _ => error,
        };
        CodedError::from_error(ErrorCode::LinkLost, &error).with_fix("try again")
    })?;
    written.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?
}

async fn read(
    mut from: impl AsyncRead + Unpin,
    size: u64,
    to: mpsc::Sender<(u64, Vec<u8>)>,
) -> io::Result<()> {
    let mut left = size;
    while left > 0 {
        let part = async {
            let zeros = from.read_u64_le().await?;
            let length = u64::from(from.read_u32_le().await?);
            let taken = zeros.checked_add(length).filter(|taken| *taken <= left);
            let Some(taken) = taken.filter(|_| (1..=PART).contains(&length)) else {
                let text = format!("invalid image chunk: {length} bytes after {zeros} zero bytes");
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            };
            let mut part = vec![0; length as usize];
            from.read_exact(&mut part).await?;
            Ok((taken, (zeros, part)))
        };
        let (taken, part) = timeout(PAUSE, part).await??;
        left -= taken;
        // If the writer has ended, it knows why.
        if to.send(part).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use godwit_peers::identity::sha256;
    use godwit_proto::id::ImageId;

    use super::*;
    use crate::fixtures::data_dir;
    use crate::storage::open_for_test;

    const IMAGE: ImageId = ImageId::from_bytes([1; 16]);

    #[tokio::test(flavor = "multi_thread")]
    async fn an_image_arrives_as_it_was_sent_and_its_zeros_are_not_sent() {
        let (_dir, data) = data_dir();
        let storage = open_for_test(&data, None);
        let mut image = vec![0; (9 << 20) + 700];
        image[5 << 20] = 7;
        for end in [image.len(), 8 << 20, 100] {
            let image = &image[..end];
            let size = image.len() as u64;
            let mut original = storage.create_image(IMAGE, size).unwrap();
            original.write(image).unwrap();
            original.finish(None).unwrap();
            let file = storage.open_image(IMAGE).unwrap().unwrap();
            storage.delete_image(IMAGE).unwrap();
            let mut sent = Vec::new();
            stream(file).read_to_end(&mut sent).await.unwrap();
            assert!(sent.len() < (2 << 20) + 100, "{} bytes", sent.len());
            let new = storage.create_image(IMAGE, size).unwrap();
            receive(&sent[..], new, size, sha256(image)).await.unwrap();
            let path = data.images().join(IMAGE.to_string());
            assert!(std::fs::read(path).unwrap() == image);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_sends_something_else_leaves_nothing() {
        let (_dir, data) = data_dir();
        let storage = open_for_test(&data, None);
        let part = |zeros: u64, length: u32, bytes: &[u8]| {
            [&zeros.to_le_bytes()[..], &length.to_le_bytes(), bytes].concat()
        };
        let digest = sha256(b"\0image");
        for (sent, fault) in [
            (part(0, 6, b"\0imagx"), "SHA-256"),
            (part(1, 4, b"imag"), "stopped sending"),
            (part(1, 5, b"ima"), "stopped sending"),
            (part(2, 5, b"image"), "invalid image chunk"),
            (part(u64::MAX, 5, b"image"), "invalid image chunk"),
            (part(0, 0, b""), "invalid image chunk"),
            (part(0, u32::MAX, b""), "invalid image chunk"),
            (Vec::new(), "stopped sending"),
        ] {
            let new = storage.create_image(IMAGE, 6).unwrap();
            let error = receive(&sent[..], new, 6, digest).await.unwrap_err();
            assert!(error.to_string().contains(fault), "{fault}: {error}");
            assert_eq!(std::fs::read_dir(data.images()).unwrap().count(), 0);
        }
        let new = storage.create_image(IMAGE, 6).unwrap();
        let sent = part(1, 5, b"image");
        receive(&sent[..], new, 6, digest).await.unwrap();
    }
}
