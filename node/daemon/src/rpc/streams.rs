//! Adapters for the byte streams of consoles and forwarded ports.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use godwit_peers::peers::Duplex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Keeps `guard` until the stream is dropped.
pub(super) fn guarded(
    stream: impl Duplex + 'static,
    guard: impl Send + Unpin + 'static,
) -> Box<dyn Duplex> {
    let (reader, writer) = tokio::io::split(stream);
    Box::new(tokio::io::join(
        Guarded {
            reader,
            _guard: guard,
        },
        writer,
    ))
}

struct Guarded<R, G> {
    reader: R,
    _guard: G,
}

impl<R: AsyncRead + Unpin, G: Unpin> AsyncRead for Guarded<R, G> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(cx, buffer)
    }
}

/// A stream whose failures appear only as the end of its output. A process closes a session with input unread, and an error
/// would make a copy in both directions drop the last events.
pub(super) struct Draining(pub(super) Box<dyn Duplex>);

impl AsyncRead for Draining {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer).map(|_| Ok(()))
    }
}

impl AsyncWrite for Draining {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0)
            .poll_write(cx, bytes)
            .map(|written| Ok(written.unwrap_or(bytes.len())))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx).map(|_| Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx).map(|_| Ok(()))
    }
}
