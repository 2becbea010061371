//! Opens a guest's files before the guest is built.

use godwit_proto::guest::{GuestSpec, Kernel};
use godwit_proto::pc::RtcBase;

use crate::boot;
use crate::config::{GuestConfig, KernelConfig};
use crate::devices::virtio::block::Block;
use crate::devices::virtio::net::VhostFiles;
use crate::opened::OpenedFiles;

/// Opens the disks, the kernel and the initrd of the guest of `spec` for
/// [`Attachments::files`](super::Attachments::files), each with the access that the guest needs. An error of opening a
/// file is reported when the guest is built. So is an invalid `spec`, for which only the disks are opened.
#[must_use]
pub fn open_files(spec: &GuestSpec) -> OpenedFiles {
    let files = OpenedFiles::default();
    let Ok(config) = GuestConfig::try_from(spec) else {
        // Their replicas connect before the guest is built, and would report a missing file instead of the cause.
        for disk in &spec.disks {
            files.add(disk.path.as_ref(), super::open_disk_file(disk));
        }
        return files;
    };
    if let KernelConfig::File { kernel, initrd } = &config.kernel {
        for path in [Some(kernel), initrd.as_ref()].into_iter().flatten() {
            files.add(path, boot::open_file(path));
        }
    }
    if let KernelConfig::Firmware(firmware) = &config.kernel {
        files.add(firmware, boot::open_file(firmware));
    }
    if let Kernel::Bios(bios) = &spec.boot.kernel {
        for path in boot::bios::video_bios_paths(bios.as_ref(), config.platform.has_vga(config.pc))
        {
            files.add(&path, boot::open_file(&path));
        }
    }
    let zone = (config.pc.rtc == RtcBase::Local).then_some(super::chipset::TIME_ZONE_FILE);
    let keys = crate::secure_boot::TEMPLATES
        .into_iter()
        .filter(|_| config.pc.secure_boot);
    for path in keys.chain(zone) {
        files.add(path.as_ref(), boot::open_file(path.as_ref()));
    }
    if let Some(firmware) = &spec.fallback_firmware
        && spec.may_fall_back()
    {
        files.add(firmware.as_ref(), boot::open_file(firmware.as_ref()));
    }
    for disk in config
        .disks
        .iter()
        .chain(&config.variables)
        .chain(&config.tpm_state)
    {
        files.add(&disk.path, Block::open_file(disk));
    }
    if config.pc.tpm {
        crate::tpm::start_in_advance(&files);
    }
    for net in &config.nets {
        VhostFiles::open_in_advance(net, &files);
    }
    files
}
