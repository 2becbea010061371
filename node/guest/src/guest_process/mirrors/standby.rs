//! Keeps the disks of a standby consistent with its checkpoints (REP-31).

use godwit_mirror::Mirror;
use godwit_proto::codes::CodedError;
use godwit_proto::id::NodeId;

use super::{Mirrors, disk_error};

impl Mirrors {
    /// Makes the present content of the paused VM's disks that of `checkpoint`, for the standby on `node`.
    pub(crate) fn barrier(&self, node: NodeId, checkpoint: u64) {
        for disk in self.disks() {
            disk.mirror.barrier(node, checkpoint, &self.flushes);
        }
    }

    /// Waits until the standby's replicas have every write before `checkpoint`.
    pub(crate) fn wait_barrier(
        &self,
        checkpoint: u64,
        give_up: &dyn Fn() -> bool,
    ) -> Result<(), CodedError> {
        self.disks().iter().try_for_each(|disk| {
            disk.mirror
                .wait_barrier(checkpoint, give_up)
                .map_err(|reason| disk_error(&disk.id, reason))
        })
    }

    /// Frees the undo data before a checkpoint that the standby has acknowledged.
    pub(crate) fn commit_barrier(&self, checkpoint: u64) {
        for disk in self.disks() {
            disk.mirror.commit_barrier(checkpoint);
        }
    }

    /// Frees the undo logs of a standby that can never take over. This must precede the first barrier for the next one.
    pub(crate) fn end_barriers(&self) {
        for disk in self.disks() {
            disk.mirror.end_barriers();
        }
    }

    /// The size of the undo data since the last checkpoint.
    pub(crate) fn bytes_since_barrier(&self) -> u64 {
        self.disks()
            .iter()
            .map(|disk| disk.mirror.bytes_since_barrier())
            .sum()
    }

    /// Returns a standby's disks to `checkpoint`, and becomes their writer. After an error the VM must not resume.
    pub(crate) fn take_over_at(&self, checkpoint: u64) -> Result<(), CodedError> {
        let (disks, began) = (self.disks(), std::time::Instant::now());
        let mirrors: Vec<_> = disks.iter().map(|disk| disk.mirror.clone()).collect();
        Mirror::take_over_at(&mirrors, checkpoint).map_err(|(index, error)| {
            let reason = format!("it cannot return to the last checkpoint: {error}");
            disk_error(&disks[index].id, &reason)
        })?;
        tracing::info!(checkpoint, took = ?began.elapsed(), "rewound the disks");
        Ok(())
    }
}
