//! Has a guest read a damaged backup that is attached to it.

use godwit_proto::api::{CreateBackupVolume, CreateGuest, NewDisk, ProblemKind};

use super::subject::{COPY, NAME, Subject};
use crate::workload::{CANARY_MEMORY_BYTES, Failure};

/// Whether the nodes can create FUSE mounts.
pub(super) fn is_possible() -> bool {
    rustix::process::geteuid().is_root() && std::path::Path::new("/dev/fuse").exists()
}

impl Subject<'_> {
    /// Returns what the cluster reports.
    pub(super) fn read_attached(&mut self) -> Result<String, Failure> {
        let request = CreateBackupVolume {
            backup: self.prepared.clone(),
            disk: None,
            name: COPY.into(),
            pool: "default".into(),
        };
        let volume = self.api.create_backup_volume(NAME, &request).wait()?.id;
        let mut vm = CreateGuest {
            memory_bytes: CANARY_MEMORY_BYTES,
            ..CreateGuest::new(COPY)
        };
        vm.disks.push(NewDisk {
            read_only: true,
            ..NewDisk::new(&volume)
        });
        vm.boot.cmdline = Some("heartbeat=1000 blk-bench=0,op:read,block:1M,for:60000".into());
        self.api.create(&vm).wait()?;
        self.until(|api| {
            let mut problems = api.problems().wait()?.items.into_iter();
            let found = problems.find(|problem| problem.kind == ProblemKind::VmBackupUnreadable);
            let missing = || Failure::Step("nothing reports the failed reads".into());
            found.map(|problem| problem.message).ok_or_else(missing)
        })
    }
}
