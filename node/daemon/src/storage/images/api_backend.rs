//! Implements the API's operations on the content of images and volumes.

use std::sync::Arc;
use std::time::Instant;

use godwit_api::{BoxFuture, Bytes, Images, Pull, StoredImage};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{ImageId, NodeId, VolumeId};
use godwit_proto::peer::NewVolume;
use tokio::sync::mpsc;

use super::UNDECIDED;
use crate::rpc::api_backend::ApiBackend;
use crate::threads::{locked, run_blocking};

impl Images for ApiBackend {
    fn image_room(&self, size_bytes: u64) -> Result<Option<String>, CodedError> {
        self.0.storage.check_image_size(size_bytes)
    }

    fn receive_image(
        &self,
        image: ImageId,
        size_bytes: u64,
        mut content: mpsc::Receiver<Bytes>,
    ) -> BoxFuture<'_, Result<[u8; 32], CodedError>> {
        let images = self.0.images.clone();
        Box::pin(async move {
            let written = run_blocking(move || {
                let mut new = images.create_image(image, size_bytes)?;
                while let Some(part) = content.blocking_recv() {
                    new.write(&part)?;
                    new.check_reserve()?;
                }
                // Until then the file is not taken for that of a deleted image.
                locked(&images.imported).insert(image, Instant::now() + UNDECIDED);
                new.finish(None)
            });
            written.await?
        })
    }

    fn pull_image(&self, pull: Arc<Pull>) -> BoxFuture<'_, Result<StoredImage, CodedError>> {
        let images = self.0.images.clone();
        Box::pin(async move { run_blocking(move || images.pull(&pull)).await? })
    }

    fn settle_image(&self, image: ImageId, created: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let images = &self.0.images;
            if created {
                locked(&images.imported).remove(&image);
            } else if let Err(error) = images.discard_image(image).await {
                tracing::info!(%error, %image, "image was not created; its file will be removed later");
            }
        })
    }

    fn make_volume(
        &self,
        node: NodeId,
        volume: NewVolume,
    ) -> BoxFuture<'_, Result<u64, CodedError>> {
        Box::pin(self.0.images.make_volume(node, volume))
    }

    fn prepare_growth(
        &self,
        node: NodeId,
        volume: VolumeId,
        size_bytes: u64,
    ) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(self.0.images.prepare_growth(node, volume, size_bytes))
    }

    fn settle_volume(&self, node: NodeId, volume: VolumeId, created: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = self.0.images.settle_volume(node, volume, created).await {
                tracing::info!(%error, %volume, created, "cannot report the result of a volume creation to its node; \
                 the node will check later");
            }
        })
    }
}
