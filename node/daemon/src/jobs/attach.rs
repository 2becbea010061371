//! Starts the worker that presents a disk of a backup to a VM process (BAK-43).

use std::path::Path;

use godwit_proto::cluster::MachineDisk;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_rbd::Attachment;

use super::backup_status::StatusFile;
use super::orders::vanished;
use super::protocol::Order;
use super::worker_process::Worker;
use super::{Jobs, other_error};

impl Jobs {
    /// Makes the disk available in `dir`, the directory of its VM's process. Unless it `must_work`, a target whose key this node
    /// cannot get only fails the disk's reads, so that the VM still starts, migrates and fails over.
    pub(crate) async fn present(
        &self,
        disk: &MachineDisk,
        dir: &Path,
        must_work: bool,
    ) -> Result<Attachment, CodedError> {
        let found = self
            .log
            .with_state(|state| state.volume(disk.volume)?.backup.clone());
        let found = found.ok_or_else(vanished)?;
        let access = match self.access(found.target).await {
            Err(error) if must_work => return Err(error),
            access => access.map_err(|error| error.to_string()),
        };
        let backup = found
            .backup
            .parse()
            .map_err(|_| CodedError::new(ErrorCode::RequestInvalid, "invalid backup ID"))?;
        let (device, mount) = godwit_rbd::mount()?;
        let order = Order::Present {
            access,
            backup,
            file: found.file,
            size_bytes: disk.size_bytes,
            status_path: StatusFile::path(
                dir,
                &disk.id,
                u64::from_le_bytes(godwit_system::random::bytes()?),
            ),
        };
        let mut worker = Worker::start_with(self, &order, device.into()).await?;
        worker.result::<()>(self).await?;
        worker.detach();
        let path = dir.join(disk.volume.to_string());
        // An earlier daemon may have died while it added the disk.
        let _ = std::fs::remove_file(&path);
        Attachment::link(mount, &path).map_err(other_error)
    }
}
