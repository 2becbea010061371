//! Reads the content of a volume, or files in a backup.

use std::fmt;

use godwit_proto::api::{BackupFileQuery, BackupTarget, EXPORT_FAILED, Failure, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use hyper::Method;
use tokio::io::AsyncReadExt;

use crate::{Client, Error, Stream};

const MAX_PART_BYTES: u32 = 1 << 20;

/// The content of a volume at one moment. It is valid only if [`Part::End`] arrives.
pub struct Export {
    stream: Box<dyn Stream>,
    buffer: Vec<u8>,
}

/// A part of an [`Export`]. What no part covers is zero.
#[derive(Debug)]
pub enum Part<'a> {
    /// The bytes at an offset.
    Data(u64, &'a [u8]),
    /// The end, with the size of the volume.
    End(u64),
}

impl Client {
    /// Starts reading files in a backup. [`FileRecord`](godwit_proto::api::FileRecord) describes the parts.
    ///
    /// # Errors
    /// The backup does not exist, or its target fails.
    pub async fn query_backup_files(
        &self,
        target: &str,
        query: &BackupFileQuery,
    ) -> Result<Export, Error> {
        let call = self
            .action::<BackupTarget, ()>(Method::GET, target, "files")
            .param("backup", Some(&query.backup))
            .param("path", Some(&query.path))
            .param("disk", query.disk.as_ref())
            .param("partition", query.partition)
            .flag("content", query.content)
            .flag("lost", query.lost);
        Ok(Export {
            stream: self.upgrade(&call).await?,
            buffer: Vec::new(),
        })
    }

    /// Starts reading a volume. Its VM may be running.
    ///
    /// # Errors
    /// No node can read the volume now.
    pub async fn export_volume(&self, volume: &str) -> Result<Export, Error> {
        let stream = self
            .upgrade(&self.action::<Volume, ()>(Method::GET, volume, "export"))
            .await?;
        Ok(Export {
            stream,
            buffer: Vec::new(),
        })
    }
}

impl Export {
    /// Reads the next part.
    ///
    /// # Errors
    /// The connection is lost, or the volume's VM has started, stopped or migrated.
    pub async fn next(&mut self) -> Result<Part<'_>, CodedError> {
        let lost = |error| {
            CodedError::new(
                ErrorCode::LinkLost,
                format!("the export was interrupted: {error}"),
            )
            .with_fix("try again")
        };
        let invalid =
            || CodedError::new(ErrorCode::PeerProtocol, "the daemon sent an invalid export");
        let offset = self.stream.read_u64_le().await.map_err(lost)?;
        match self.stream.read_u32_le().await.map_err(lost)? {
            0 => Ok(Part::End(offset)),
            length @ 1..=MAX_PART_BYTES => {
                self.buffer.resize(length as usize, 0);
                self.stream
                    .read_exact(&mut self.buffer)
                    .await
                    .map_err(lost)?;
                Ok(Part::Data(offset, &self.buffer))
            }
            EXPORT_FAILED => {
                self.buffer.clear();
                let mut rest = (&mut self.stream).take(MAX_PART_BYTES.into());
                // The stream may end with a reset.
                let _ = rest.read_to_end(&mut self.buffer).await;
                Err(serde_json::from_slice::<Failure>(&self.buffer)
                    .map_or_else(|_| invalid(), Into::into))
            }
            _ => Err(invalid()),
        }
    }
}

impl fmt::Debug for Export {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Export").finish_non_exhaustive()
    }
}
