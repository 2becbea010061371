//! Restores the disks that rollbacks have replaced. Each must have every write that was flushed before its rollback.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_client::Client;
use godwit_proto::api::{Guest, RetainedCopy, RetentionReason, Volume};
use godwit_proto::codes::CodedError;

use crate::copies::export_one;
use crate::create::canary_blocks;
use crate::hot_plug::SPARE_BLOCKS;
use crate::journal::Check;
use crate::workload::{Failure, Target, Workload, require, retry};

#[derive(Clone)]
struct Content {
    vm: String,
    blocks: u64,
    flushed: u64,
}

/// What retained disks must contain.
#[derive(Default)]
pub(crate) struct Retained {
    /// By file name.
    files: BTreeMap<String, Content>,
    /// By the name of the volume that was requested.
    restored: BTreeMap<String, Content>,
}

impl Workload {
    /// Called before a rollback is requested.
    pub(crate) fn expect_retention(&mut self, api: &Client, vm: &Guest) -> Result<(), Failure> {
        let mut blocks = canary_blocks(vm);
        for (disk, flushed) in vm.disks.iter().zip(self.canaries.flushed(vm)) {
            let volume: Volume = api.show(&disk.volume.id).wait()?;
            let content = Content {
                vm: vm.name.clone(),
                blocks,
                flushed,
            };
            self.retained
                .files
                .insert(volume.file_name().into(), content);
            blocks = SPARE_BLOCKS;
        }
        Ok(())
    }

    pub(crate) fn restore_retained(&mut self, api: &Client, vm: &str) -> Result<String, Failure> {
        for copy in api.list::<RetainedCopy>().wait()?.items {
            if let Some(content) = self.retained.files.get(&copy.file_id)
                && content.vm == vm
                && copy.reason == RetentionReason::Rollback
                && !copy.deleting
                && copy.restoring.is_none()
            {
                let name = format!("{vm}-old{}", self.volumes.len() + 1);
                self.volumes.push(name.clone());
                self.retained.restored.insert(name.clone(), content.clone());
                api.restore_retained_copy(&copy.id, &name).wait()?;
                return Ok(format!("{} as {name}", copy.name));
            }
        }
        Err(Failure::Step(
            "the VM has no disk from before a rollback".into(),
        ))
    }

    /// Reads and deletes the restored volumes.
    pub(crate) fn check_retained(
        &mut self,
        target: &mut impl Target,
        timeout: Duration,
    ) -> Result<(), CodedError> {
        if self.retained.restored.is_empty() || self.journal.has_violations() {
            return Ok(());
        }
        let checked = retry(target, timeout, |target| {
            let api = target.api();
            for volume in api.list::<Volume>().wait()?.items {
                let name = &volume.name;
                let Some(content) = self
                    .retained
                    .restored
                    .get(name)
                    .filter(|_| !volume.deleting)
                else {
                    continue;
                };
                require(volume.holder.is_none(), || {
                    format!("volume {name} is still being restored")
                })?;
                let disk = export_one(&api, &volume.id)?;
                let (complete, torn, flushed) =
                    (disk.complete(content.blocks), disk.torn, content.flushed);
                if complete < flushed || torn > 0 {
                    let message = format!(
                        "the retained disk {name} has the writes up to {complete}, and {torn} torn blocks; {flushed} were flushed before its rollback"
                    );
                    self.journal.violation(Check::Copies, message);
                }
                self.copies.verified += 1;
                api.delete::<Volume>(&volume.id).wait()?;
            }
            Ok(())
        });
        self.judge(checked, Check::Copies, timeout).map(drop)
    }
}
