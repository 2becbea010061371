//! Upgrades a running VM: a new process takes over the memory of the old one.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use godwit_control_plane::agent::Doing;
use godwit_control_plane::feature_level::unsupported_process;
use godwit_guest::guest_process::client::Client;
use godwit_proto::cluster::DiskOwner;
use godwit_proto::codes::CodedError;
use godwit_proto::id::GuestId;

use super::Guests;
use crate::host::binary;

impl Guests {
    /// Whether the source of a migration is on this node.
    pub(crate) fn is_own(&self, source: DiskOwner) -> bool {
        source.node == self.node
    }

    /// The directory of a migration's source process, if that is on this node.
    pub(super) fn source_dir(
        &self,
        guest: GuestId,
        source: DiskOwner,
    ) -> io::Result<Option<PathBuf>> {
        if !self.is_own(source) {
            return Ok(None);
        }
        let dir = self.directory(guest, source.epoch);
        dir.map(Some)
            .ok_or_else(|| io::Error::other("the VM's process is gone"))
    }

    /// The VMs whose process runs another binary than the installed one.
    pub(crate) fn outdated(&self) -> BTreeSet<GuestId> {
        let Ok(installed) = binary::identity(&self.program.path) else {
            return BTreeSet::new();
        };
        let running = self.running().into_iter();
        let outdated = running.filter(|process| binary::differs(&process.dir, &installed));
        outdated.map(|process| process.guest).collect()
    }

    /// The processes that have a VM and have not given it away.
    pub(crate) fn running(&self) -> Vec<Running> {
        self.select(|process, known| {
            let found = &known.found;
            (matches!(found.doing, Doing::Running | Doing::Paused) && !found.is_relinquished())
                .then_some(Running {
                    guest: found.guest,
                    pid: known.pid?,
                    dir: process.dir.clone(),
                    usage: known.usage?,
                })
        })
    }
}

/// A process that has a VM.
pub(crate) struct Running {
    pub(crate) guest: GuestId,
    pub(crate) pid: i32,
    pub(super) dir: PathBuf,
    pub(crate) usage: super::Usage,
}

/// Passes the memory of the process in `source_dir` to `target`.
pub(super) fn share_memory(
    vm: &str,
    source_dir: &Path,
    target: &mut Client,
) -> Result<(), CodedError> {
    if binary::recorded(source_dir).is_none() {
        return Err(unsupported_process(vm));
    }
    let source = Client::connect(&source_dir.join("guest.sock"));
    source
        .and_then(|source| target.share_memory_of(source))
        .map_err(|error| error.coded())
}
