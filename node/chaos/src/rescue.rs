//! Rescue boots of canaries. The rescue system only halts. Each check ends them.

use std::io::Cursor;
use std::time::Duration;

use godwit_client::NewImage;
use godwit_proto::api::{
    CreateVolume, Guest, Image, Provisioning, RescueFirmware, RescueGuest, Startup, Volume,
};
use godwit_proto::codes::CodedError;

use crate::journal::Check;
use crate::workload::{Failure, Target, Workload, require, retry};

const CDROM_BYTES: u64 = 1 << 20;
const CDROM_SUFFIX: &str = "-rescue";

/// An El Torito CD for a BIOS.
fn halting_cd() -> Vec<u8> {
    let mut cd = vec![0; CDROM_BYTES as usize];
    let parts: [(usize, usize, &[u8]); 5] = [
        (17, 0, b"\0CD001\x01EL TORITO SPECIFICATION"),
        (17, 0x47, &[19]),
        // The catalog names the code in sector 20.
        (19, 0, &[1]),
        (
            19,
            28,
            &[0xaa, 0x55, 0x55, 0xaa, 0x88, 0, 0, 0, 0, 0, 4, 0, 20],
        ),
        (20, 0, &[0xf4, 0xeb, 0xfd]),
    ];
    for (sector, offset, bytes) in parts {
        cd[sector * 2048 + offset..][..bytes.len()].copy_from_slice(bytes);
    }
    cd
}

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
            let image = NewImage {
                name: &name,
                size_bytes: CDROM_BYTES,
                startup: Some(Startup::Nothing),
                provisioning: &Provisioning::default(),
            };
            let image = api.block_on(api.import_image(image, Cursor::new(halting_cd()), |_| ()))?;
            let cdrom = CreateVolume {
                image: Some(image.id.clone()),
                node: beside.node.map(|node| node.name),
                replicas: beside.replication.map(|found| found.wanted),
                ..CreateVolume::new(&name, &beside.pool.name, CDROM_BYTES)
            };
            let request = RescueGuest {
                volume: api.create(&cdrom).wait()?.id,
                delete_volume: true,
                firmware: Some(RescueFirmware::Bios),
            };
            api.delete::<Image>(&image.id).wait()?;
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
