//! Opens the files of an offline migration, which the daemons copy because the VM has no process.

use std::fs::File;

use godwit_control_plane::volumes::{Direction, TransitName};
use godwit_image::write_sparse;
use godwit_proto::cluster::Migration;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, VolumeId};

use super::unusable;
use crate::{ImageReader, StateReader, Storage};

/// One large sync at the end could stall the Raft log on the same disk.
const SYNC_EVERY_BYTES: u64 = 32 << 20;

/// The arriving copy of a volume, which is written from start to end.
#[derive(Debug)]
pub struct VolumeWriter {
    file: File,
    name: String,
    size_bytes: u64,
    offset: u64,
    unsynced_bytes: u64,
}

impl Storage {
    /// Opens a volume that leaves by an offline `migration`.
    ///
    /// # Errors
    /// The VM could not boot from the file, or the file is larger than the volume.
    pub fn open_departing(
        &self,
        cluster: &impl StateReader,
        id: VolumeId,
        migration: &Migration,
    ) -> Result<ImageReader, CodedError> {
        self.prepare_boot(cluster, id, migration.successor)?;
        let (volume, pool) = self.find_volume(cluster, id)?;
        let failed = |error| unusable(&volume, &pool, &error);
        let file = ImageReader(pool.open_existing(&id.to_string()).map_err(failed)?);
        let (found, expected) = (file.size_bytes().map_err(failed)?, volume.size_bytes);
        if found != expected {
            let text = format!(
                "the file of volume {} has {found} bytes instead of {expected}",
                volume.meta.name
            );
            return Err(CodedError::new(ErrorCode::Disk, text)
                .with_fix("create a new volume from the file with `godwit volume create --from`"));
        }
        if let Err(error) = self.prepare_departure(cluster, id, migration.id) {
            tracing::warn!(%error, volume = %id, "the volume's file will stay on this node after the migration");
        }
        Ok(file)
    }

    /// Creates and opens the copy of a volume that arrives by an offline `migration`.
    ///
    /// # Errors
    /// As [`Storage::prepare_arrival`].
    pub fn open_arriving(
        &self,
        cluster: &impl StateReader,
        id: VolumeId,
        migration: MigrationId,
    ) -> Result<VolumeWriter, CodedError> {
        self.prepare_arrival(cluster, id, migration)?;
        let (volume, pool) = self.find_volume(cluster, id)?;
        let name = TransitName {
            volume: id,
            direction: Direction::Arriving,
            migration,
            node: self.node,
        };
        let file = pool.open_existing(&name.to_string());
        Ok(VolumeWriter {
            file: file.map_err(|error| unusable(&volume, &pool, &error))?,
            name: volume.meta.name,
            size_bytes: volume.size_bytes,
            offset: 0,
            unsynced_bytes: 0,
        })
    }
}

impl VolumeWriter {
    /// The size of the volume.
    #[must_use]
    pub const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Skips `zeros` bytes, and then writes `bytes`. Blocks of zeros become holes.
    ///
    /// # Errors
    /// The pool is full, or the file system fails.
    pub fn append(&mut self, zeros: u64, bytes: &[u8]) -> Result<(), CodedError> {
        write_sparse(&self.file, bytes, self.offset + zeros)
            .map_err(|error| self.failed(&error))?;
        self.offset += zeros + bytes.len() as u64;
        self.unsynced_bytes += bytes.len() as u64;
        if self.unsynced_bytes >= SYNC_EVERY_BYTES {
            self.unsynced_bytes = 0;
            self.file.sync_data().map_err(|error| self.failed(&error))?;
        }
        Ok(())
    }

    /// Makes the copy durable.
    ///
    /// # Errors
    /// The copy is incomplete, or cannot be synced.
    pub fn finish(self) -> Result<(), CodedError> {
        if self.offset != self.size_bytes {
            let text = format!("the copy of volume {} is incomplete", self.name);
            return Err(CodedError::new(ErrorCode::LinkLost, text));
        }
        self.file.sync_all().map_err(|error| self.failed(&error))
    }

    fn failed(&self, error: &dyn std::error::Error) -> CodedError {
        CodedError::from_error(ErrorCode::Disk, error)
            .causing(format!("cannot write the copy of volume {}", self.name))
            .with_fix("check the pool's free space and file system on the target node")
    }
}
