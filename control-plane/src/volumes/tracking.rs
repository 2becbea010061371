//! Decides whose records tell what has changed on a VM's disks since an earlier backup (BAK-08).

use std::fmt;
use std::str::FromStr;

use godwit_proto::cluster::{JobSource, Tracking};
use godwit_proto::id::{Epoch, JobId, NodeId};

/// The place of a running VM's backup in the history of its disks. That of a stopped VM has none: its files may not be
/// what any process has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupPoint {
    /// [`Tracking::chain`].
    pub chain: JobId,
    /// The epoch of the process that was captured.
    pub epoch: Epoch,
    /// The number of the capture in that process.
    pub capture: u32,
    /// No other process up to this epoch writes afterwards. It is above `epoch` after an aborted migration.
    pub settled: Epoch,
}

impl BackupPoint {
    /// The point of a capture, given the VM's `tracking` at a later time at which `source` is still intact.
    #[must_use]
    pub fn new(tracking: &Tracking, source: &JobSource, capture: u32) -> Self {
        let settled = tracking
            .runs
            .iter()
            .map(|(_, epoch)| *epoch)
            .fold(source.epoch, Epoch::max);
        Self {
            chain: tracking.chain,
            epoch: source.epoch,
            capture,
            settled,
        }
    }

    /// The processes that may have written since, each with the capture after which its writes count. `None` if they are
    /// not known.
    #[must_use]
    pub fn writers_since(&self, tracking: &Tracking) -> Option<Vec<(NodeId, Epoch, u32)>> {
        let writers = tracking
            .runs
            .iter()
            .filter_map(|&(node, epoch)| match epoch == self.epoch {
                true => Some((node, epoch, self.capture)),
                false => (epoch > self.settled).then_some((node, epoch, 0)),
            });
        (self.chain == tracking.chain && self.epoch >= tracking.complete_from)
            .then(|| writers.collect())
    }
}

impl fmt::Display for BackupPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{}/{}/{}",
            self.chain, self.epoch, self.capture, self.settled
        )
    }
}

impl FromStr for BackupPoint {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let [chain, epoch, capture, settled] = text.split('/').collect::<Vec<_>>()[..] else {
            return Err(());
        };
        let parse = |epoch: &str| epoch.parse().map(Epoch::new).map_err(drop);
        Ok(Self {
            chain: chain.parse().map_err(drop)?,
            epoch: parse(epoch)?,
            capture: capture.parse().map_err(drop)?,
            settled: parse(settled)?,
        })
    }
}
