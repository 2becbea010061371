//! Checks the files of a running VM's primary on another thread. If their disk hangs, the supervisor must still reach the VM
//! (REP-33).

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use godwit_control_plane::volumes::ReplicaAction;
use godwit_proto::cluster::{Pool, ReplicaProblem, Volume, VolumeReplica};
use tokio::task::spawn_blocking;

use super::Replicas;

const TIMEOUT: Duration = Duration::from_millis(500);

type Checked = Result<ReplicaAction, ReplicaProblem>;

/// The check that has not ended in time, and the volume that it was given. No other begins until it has.
#[derive(Default)]
pub(super) struct PrimaryCheck(Option<(Receiver<Checked>, Volume)>);

impl PrimaryCheck {
    /// As [`godwit_storage::Storage::check_replica`]. `None` while the disk does not respond.
    pub(super) fn run(
        &mut self,
        node: &Arc<Replicas>,
        (pool, volume, replica): (&Pool, &Volume, &VolumeReplica),
    ) -> Option<Checked> {
        if let Some((result, known)) = &self.0 {
            match result.recv_timeout(Duration::ZERO) {
                Err(RecvTimeoutError::Timeout) => return None,
                Ok(checked) if known == volume => {
                    self.0 = None;
                    return Some(checked);
                }
                _ => self.0 = None,
            }
        }
        let (sender, result) = sync_channel(1);
        let (node, files) = (
            node.clone(),
            (pool.clone(), volume.clone(), replica.clone()),
        );
        // The supervisor may have ended.
        spawn_blocking(move || {
            drop(sender.send(node.storage.check_replica(&files.0, &files.1, &files.2)));
        });
        let checked = result.recv_timeout(TIMEOUT).ok();
        self.0 = checked.is_none().then(|| (result, volume.clone()));
        checked
    }
}
