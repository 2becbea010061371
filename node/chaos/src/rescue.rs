//! Rescue boots of canaries. The CD-ROM is blank, so the firmware only waits. Each check ends them.

use std::time::Duration;

use godwit_proto::api::{CreateVolume, Guest, RescueFirmware, RescueGuest, Volume};
use godwit_proto::codes::CodedError;

use crate::journal::Check;
use crate::workload::{Failure, Target, Workload, require, retry};

const CDROM_BYTES: u64 = 1 << 20;
const CDROM_SUFFIX: &str = "-rescue";

impl Workload {
    pub(crate) fn rescue(&mut self, target: &mut impl Target, vm: &str) -> Result<String, Failure> {
        let api = target.api();
        let found: Guest = api.show(vm).wait()?;
        if !found.rescue {
            let disk = found.disks.first();
            let disk = disk.ok_or_else(|| Failure::Step("the VM has no disk".into()))?;
            self.stop(target, vm)?;
            let beside: Volume = api.show(&disk.volume.id).wait()?;
            let name = format!("{vm}-{}{CDROM_SUFFIX}", self.volumes.len() + 1);
            self.volumes.push(name.clone());
            let cdrom = CreateVolume {
                node: beside.node.map(|node| node.name),
                replicas: beside.replication.map(|found| found.wanted),
                ..CreateVolume::new(&name, &beside.pool.name, CDROM_BYTES)
            };
            let request = RescueGuest {
                volume: api.create(&cdrom).wait()?.id,
                delete_volume: true,
                firmware: Some(RescueFirmware::Bios),
            };
            api.rescue_guest(vm, &request).wait()?;
        }
        self.start(target, vm)
    }

    /// Restarts the VMs that are in a rescue boot. They must lose their CD-ROMs, and then verify their own disks.
    pub(crate) fn end_rescues(
        &mut self,
        target: &mut impl Target,
        timeout: Duration,
    ) -> Result<(), CodedError> {
        if !self.volumes.iter().any(|name| name.ends_with(CDROM_SUFFIX)) {
            return Ok(());
        }
        let vms = retry(target, timeout, |target| self.vms(target));
        let vms = self.judge(vms, Check::Recovery, timeout)?;
        for vm in vms.iter().flatten().filter(|vm| vm.rescue) {
            let (name, start) = (&vm.name, self.journal.seconds());
            let ended = retry(target, timeout, |target| {
                self.stop(target, name)?;
                let volumes = target.api().list::<Volume>().wait()?.items;
                for disk in &vm.disks {
                    let is_kept = |one: &Volume| one.id == disk.volume.id && !one.deleting;
                    require(volumes.iter().any(is_kept) != disk.cdrom, || {
                        format!("the rescue boot of VM {name} must delete only its CD-ROM")
                    })?;
                }
                self.start(target, name)
            });
            if let Some(place) = self.judge(ended, Check::Recovery, timeout)? {
                let text = format!("end the rescue boot of {name}");
                self.journal.checked(start, &text, &place);
            }
        }
        Ok(())
    }
}
