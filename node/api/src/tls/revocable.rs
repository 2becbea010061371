//! A connection that ends when the CA of its client is no longer trusted. TLS checks the certificate only once.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use godwit_peers::identity::Certificates;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// Lets the request that has dropped the CA get its response.
const GRACE: Duration = Duration::from_secs(1);

/// A stream that fails once it is revoked.
pub struct Revocable<S> {
    stream: S,
    /// `None` once it has completed.
    revocation: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl<S> Revocable<S> {
    /// `issuer` is the CA of the client's certificate, if it has one.
    pub(super) fn new(
        stream: S,
        issuer: Option<Vec<u8>>,
        mut own: watch::Receiver<Certificates>,
    ) -> Self {
        let revocation = async move {
            let is_dropped = |own: &Certificates| {
                issuer
                    .as_ref()
                    .is_some_and(|ca| !own.trusted().contains(ca))
            };
            let has_no_sender = own.wait_for(is_dropped).await.is_err();
            if has_no_sender {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(GRACE).await;
        };
        Self {
            stream,
            revocation: Some(Box::pin(revocation)),
        }
    }

    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if let Some(revocation) = &mut self.revocation
            && revocation.as_mut().poll(context).is_pending()
        {
            return Ok(());
        }
        self.revocation = None;
        Err(io::Error::other("the client's CA has been replaced"))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
