//! Uploads a disk image.

use std::io::{self, Read};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::thread;

use godwit_proto::api::{Image, Provisioner, Provisioning, Resource, Startup, Written};
use hyper::Method;
use hyper::body::{Body, Bytes, Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use tokio::sync::{mpsc, oneshot};

use crate::call::decode;
use crate::transport::collect;
use crate::{Client, Document, Error};

/// Bytes that are read at once.
const PART: usize = 256 << 10;
/// Parts that wait to be sent.
const QUEUED: usize = 8;

/// A raw disk image to import.
#[derive(Clone, Copy, Debug)]
pub struct NewImage<'a> {
    /// The name.
    pub name: &'a str,
    /// The size of the disk.
    pub size_bytes: u64,
    /// How its VMs boot, unless that is from a Linux kernel in the image.
    pub startup: Option<Startup>,
    /// How it configures itself at first boot. Must be empty below feature level 3.
    pub provisioning: &'a Provisioning,
}

/// A request body that another thread reads.
struct Content {
    parts: mpsc::Receiver<io::Result<Bytes>>,
    left: u64,
}

impl Body for Content {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let part = std::task::ready!(self.parts.poll_recv(context));
        if let Some(Ok(part)) = &part {
            self.left = self.left.saturating_sub(part.len() as u64);
        }
        Poll::Ready(part.map(|part| part.map(Frame::data)))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }
}

impl Client {
    /// Imports the disk image in `content`, in one attempt and without a timeout. `progress` receives the number of bytes
    /// read so far.
    ///
    /// # Errors
    /// The image was rejected, or the upload was interrupted.
    pub async fn import_image(
        &self,
        image: NewImage<'_>,
        content: impl Read + Send + 'static,
        progress: impl FnMut(u64) + Send + 'static,
    ) -> Result<Document<Written<Image>>, Error> {
        let size = image.size_bytes;
        let call = self
            .call::<()>(Method::POST, &[Image::COLLECTION])
            .param("name", Some(image.name))
            .param("size_bytes", Some(size))
            .param("startup", image.startup.map(Startup::name))
            .param(
                "provisioner",
                image.provisioning.provisioner.map(Provisioner::name),
            )
            .param("default_user", image.provisioning.default_user.as_deref());
        self.upload(&call, size, content, progress).await
    }

    /// Sends `size` bytes of `content` as the body of `call`.
    pub(crate) async fn upload<T: serde::de::DeserializeOwned>(
        &self,
        call: &crate::Call<()>,
        size: u64,
        content: impl Read + Send + 'static,
        progress: impl FnMut(u64) + Send + 'static,
    ) -> Result<T, Error> {
        let mut request = call.request()?;
        let binary = HeaderValue::from_static("application/octet-stream");
        request.headers_mut().insert(CONTENT_TYPE, binary);
        let (sender, parts) = mpsc::channel(QUEUED);
        // A daemon keeps reading a rejected body for a while, so the thread must notice that this call has ended.
        let (call, _running) = oneshot::channel();
        thread::spawn(move || read(content.take(size), &sender, &call, progress));
        let request = request.map(|_| Content { parts, left: size });
        let mut connection = self.open().await?;
        let (status, body) = collect(connection.send(request).await?).await?;
        match status.is_success() {
            true => decode(&body),
            false => Err(Error::from_body(status, &body)),
        }
    }
}

fn read(
    mut from: impl Read,
    to: &mpsc::Sender<io::Result<Bytes>>,
    call: &oneshot::Sender<()>,
    mut progress: impl FnMut(u64),
) {
    let mut done = 0;
    loop {
        let mut part = vec![0; PART];
        let part = from.read(&mut part).map(|length| {
            part.truncate(length);
            Bytes::from(part)
        });
        if part.as_ref().is_ok_and(Bytes::is_empty) {
            return;
        }
        done += part.as_ref().map_or(0, |part| part.len() as u64);
        let failed = part.is_err();
        // The server may have rejected the rest.
        if to.blocking_send(part).is_err() || failed || call.is_closed() {
            return;
        }
        progress(done);
    }
}
