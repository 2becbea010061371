//! Resolves what a guest needs to files, taps and CPU features of this host.

use std::path::Path;

use godwit_control_plane::agent::Launch;
use godwit_proto::cluster::{
    CpuChoice, GuestMachine, GuestTemplate, Labels, MachineCpu, MachineDisk, NetworkAttachment,
    VolumeAttachment, project_name,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::Device;
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::{BootSpec, DiskSpec, GuestSpec, Kernel, MemorySpec, SerialSpec};
use godwit_proto::hardware::HardwareOptions;
use godwit_proto::id::NetworkId;
use godwit_storage::{LocalCopy, Storage};
use godwit_system::firmware;
use godwit_vmm::cpu::{Baseline, CpuProfile};

use super::{net, serial_log};

/// Returns the specification of the VM of `launch`, with only allowed paths and this `copy` of its local volumes.
/// The process has the directory `dir`. The files of its volumes must be [prepared](crate::storage::volumes::Preparation).
///
/// # Errors
/// Guests may not use a file, this build does not know a CPU feature, or a volume cannot be opened.
pub(super) fn spec(
    launch: &Launch,
    dir: &Path,
    storage: &Storage,
    copy: LocalCopy<'_>,
) -> Result<GuestSpec, CodedError> {
    let (machine, hardware) = (&launch.machine, launch.machine.hardware);
    let disks = machine
        .disks
        .iter()
        .map(|disk| self::disk(disk, dir, storage, copy));
    let disks: Vec<DiskSpec> = disks.collect::<Result<_, CodedError>>()?;
    let boot = boot(machine, &disks, storage)?;
    let mut spec = GuestSpec {
        // The process only displays the name, and accepts no slash in it.
        name: project_name::local(&launch.name).into(),
        vcpus: machine.vcpus,
        memory: MemorySpec {
            size_bytes: hardware
                .headroom
                .map_or(machine.memory_bytes, |headroom| headroom.boot_memory_bytes),
            huge_pages: machine.huge_pages,
        },
        cpu_profile: profile(&machine.cpu)?,
        boot,
        serial: SerialSpec::File(text(&dir.join(serial_log::NAME))?),
        disks,
        nets: net::specs(launch.guest, launch.epoch, machine),
        rng: machine.rng,
        guest_agent: machine.guest_agent,
        console: None,
        slots: Default::default(),
        uuid: Some(hardware.uuid.unwrap_or(launch.guest)),
        fallback_firmware: firmware::fallback(),
        hardware: HardwareOptions {
            balloon: hardware.balloon,
            watchdog: hardware.watchdog,
            headroom: hardware.headroom,
            pc: hardware.pc,
            generation_id: hardware.generation_id,
            ..HardwareOptions::default()
        },
    };
    let queues = queues(machine);
    for disk in &mut spec.disks {
        disk.set_queue_count(queues);
    }
    for net in &mut spec.nets {
        net.queue_pairs = queues;
    }
    let slots = spec.device_set().keep(machine.slots.stored());
    spec.slots = slots.map_err(|error| CodedError::from_error(ErrorCode::ConfigInvalid, &error))?;
    Ok(spec)
}

/// A disk with one queue.
pub(super) fn disk(
    disk: &MachineDisk,
    dir: &Path,
    storage: &Storage,
    copy: LocalCopy<'_>,
) -> Result<DiskSpec, CodedError> {
    let path = match disk.is_presented() {
        true => Storage::rbd_disk_path(disk, dir, copy)?,
        false => storage.disk_path(disk, copy)?,
    };
    Ok(DiskSpec {
        id: disk.id.clone(),
        path: text(&path)?,
        read_only: disk.read_only,
        discard: true,
        // This host's page cache would not see what another host has written.
        direct: disk.shared,
        queues: None,
    })
}

/// The queues of each disk and NIC.
pub(super) fn queues(machine: &GuestMachine) -> u16 {
    machine.hardware.headroom.map_or_else(
        || machine.queues.count(machine.vcpus),
        |headroom| headroom.queues,
    )
}

/// The PCI slot and the connection that the cluster has assigned to a disk or a NIC.
pub(super) fn device(machine: &GuestMachine, id: &str) -> Option<Device> {
    let volumes = machine.disks.iter().map(|disk| VolumeAttachment {
        id: disk.id.clone(),
        volume: disk.volume,
        read_only: disk.read_only,
    });
    // The layout is that of the VM's template. It does not depend on the networks, the CPU model or the selector.
    let networks = machine.nets.iter().map(|net| NetworkAttachment {
        id: net.id.clone(),
        network: NetworkId::from_bytes([0; 16]),
        mac: net.mac,
        filter: net.filter,
    });
    let template = GuestTemplate {
        vcpus: machine.vcpus,
        memory_bytes: machine.memory_bytes,
        huge_pages: machine.huge_pages,
        cpu: CpuChoice::Host,
        boot: machine.boot.clone(),
        firmware: machine.firmware.clone(),
        volumes: volumes.collect(),
        networks: networks.collect(),
        rng: machine.rng,
        node_selector: Labels::none(),
        slots: machine.slots.clone(),
        queues: machine.queues,
        guest_agent: machine.guest_agent,
        hardware: machine.hardware,
    };
    let devices = template.devices().ok()?;
    devices.disk_or_nic(id).cloned()
}

pub(super) fn text(path: &Path) -> Result<String, CodedError> {
    path.to_str().map(str::to_owned).ok_or_else(|| {
        let text = format!("path {} is not valid UTF-8", path.display());
        CodedError::new(ErrorCode::ConfigInvalid, text).with_fix("choose another path")
    })
}

/// Resolves the links in the paths of the kernel and the initrd. A missing file is reported when it is read: a guest
/// that arrives from another host has booted already, and does not need it.
fn boot(
    machine: &GuestMachine,
    disks: &[DiskSpec],
    storage: &Storage,
) -> Result<BootSpec, CodedError> {
    let asked = &machine.boot;
    let find = |path: &String, code| text(&storage.resolve_allowed_path(path, code)?);
    Ok(BootSpec {
        kernel: match (&asked.kernel, &machine.firmware) {
            // A guest that arrives needs it too: it may restart here.
            (_, Some(Firmware::Installed)) => Kernel::Firmware(text(&firmware::installed()?)?),
            (_, Some(Firmware::Bios)) => Kernel::Bios(text(&firmware::installed_bios()?)?),
            (_, Some(Firmware::File(path))) => {
                firmware::in_file(find(path, ErrorCode::KernelImage)?)
            }
            (Kernel::BuiltIn, None) => Kernel::BuiltIn,
            (Kernel::File(path), None) if path == Kernel::FIRST_DISK => {
                let disk = disks.first().ok_or_else(|| {
                    let text = "the VM is set to boot from its first disk but has no disks";
                    CodedError::new(ErrorCode::KernelImage, text)
                        .with_fix("create the VM with a disk")
                })?;
                Kernel::File(disk.path.clone())
            }
            (Kernel::File(path), None) => Kernel::File(find(path, ErrorCode::KernelImage)?),
            (Kernel::Firmware(path), None) => Kernel::Firmware(find(path, ErrorCode::KernelImage)?),
            (Kernel::CloudHv(path), None) => Kernel::CloudHv(find(path, ErrorCode::KernelImage)?),
            (Kernel::Bios(path), None) => Kernel::Bios(find(path, ErrorCode::KernelImage)?),
        },
        initrd: match &asked.initrd {
            None => None,
            Some(path) => Some(find(path, ErrorCode::Initrd)?),
        },
        cmdline: asked.cmdline.clone(),
    })
}

fn profile(cpu: &MachineCpu) -> Result<String, CodedError> {
    Ok(match cpu {
        MachineCpu::Host => CpuProfile::Host.to_string(),
        MachineCpu::Level(level) => level.name().to_owned(),
        MachineCpu::Features(features, capabilities) => {
            let baseline = Baseline::from_features(features).map_err(|error| {
                CodedError::from_error(ErrorCode::CpuIncompatible, &error)
                    .with_fix("upgrade godwit on this node")
            })?;
            CpuProfile::Baseline(baseline.with_arch_capabilities(*capabilities)).to_string()
        }
    })
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    use godwit_control_plane::ownership::Origin;
    use godwit_proto::cluster::LeaseProfile;
    use godwit_proto::guest::HugePages;
    use godwit_proto::id::{Epoch, GuestId, VolumeId};

    use super::*;
    use crate::config::DataDir;
    use crate::fixtures::nic;
    use crate::storage::open_for_test;

    /// The specification of the guest of `launch`, on a node with its own files in `node` that lets guests use files
    /// from `roots`.
    fn made(
        launch: &Launch,
        node: &Path,
        roots: Option<&[PathBuf]>,
    ) -> Result<GuestSpec, CodedError> {
        let storage = open_for_test(&DataDir::open(node).unwrap(), roots);
        super::spec(launch, node, &storage, LocalCopy::Current)
    }

    fn spec(launch: &Launch, pool: &Path) -> Result<GuestSpec, CodedError> {
        made(launch, &pool.join("node"), None)
    }

    fn mark(pool: &Path) {
        let mark = r#"{"cluster":"","pool":""}"#;
        fs::write(pool.join("godwit-pool.json"), mark).unwrap();
        let volume = machine(pool).disks[0].volume.to_string();
        fs::write(pool.join(volume), "data").unwrap();
    }

    fn launch_in_new_pool() -> (tempfile::TempDir, Launch) {
        let dir = tempfile::tempdir().unwrap();
        mark(dir.path());
        let launch = launch(dir.path());
        (dir, launch)
    }

    fn launch(pool: &Path) -> Launch {
        Launch {
            guest: GuestId::from_bytes([2; 16]),
            name: "a".into(),
            epoch: Epoch::new(3),
            leased: true,
            origin: Origin::Fresh,
            lease_pool: None,
            lease: LeaseProfile::DEFAULT,
            machine: machine(pool),
            exits_on_reset: false,
        }
    }

    pub(in super::super) fn machine(pool: &Path) -> GuestMachine {
        GuestMachine {
            vcpus: 2,
            memory_bytes: 64 << 20,
            huge_pages: HugePages::None,
            cpu: MachineCpu::Host,
            boot: BootSpec {
                kernel: Kernel::BuiltIn,
                initrd: None,
                cmdline: None,
            },
            disks: vec![MachineDisk {
                id: "root".into(),
                volume: VolumeId::from_bytes([1; 16]),
                pool: pool.to_str().unwrap().into(),
                shared: true,
                size_bytes: 1 << 20,
                read_only: false,
            }],
            nets: vec![nic("lan", "br0", [0x52, 1, 2, 3, 4, 5])],
            rng: true,
            firmware: None,
            slots: Default::default(),
            queues: Default::default(),
            guest_agent: false,
            hardware: Default::default(),
        }
    }

    #[test]
    fn the_process_of_a_vm_in_a_project_gets_the_name_within_the_project() {
        let (dir, mut launch) = launch_in_new_pool();
        launch.name = "red/web".into();
        assert_eq!(spec(&launch, dir.path()).unwrap().name, "web");
    }

    #[test]
    fn a_missing_volume_is_not_created_and_a_shared_one_is_used_without_cache() {
        let dir = tempfile::tempdir().unwrap();
        let error = spec(&launch(dir.path()), dir.path()).unwrap_err();
        assert_eq!(
            error.code(),
            ErrorCode::Disk,
            "nothing may be mounted there"
        );
        mark(dir.path());
        let made = spec(&launch(dir.path()), dir.path()).unwrap();
        let disk = &made.disks[0];
        assert!(disk.direct);
        fs::remove_file(&disk.path).unwrap();
        let error = spec(&launch(dir.path()), dir.path()).unwrap_err();
        assert!(error.to_string().contains(&disk.path), "{error}");
        assert!(!Path::new(&disk.path).exists());
        let error = spec(&launch(&dir.path().join("absent")), dir.path()).unwrap_err();
        assert_eq!(error.code(), ErrorCode::Disk);
    }

    #[test]
    fn a_card_keeps_its_address_under_every_epoch_and_has_another_tap_in_each() {
        let (dir, mut launch) = launch_in_new_pool();
        let first = spec(&launch, dir.path()).unwrap().nets.remove(0);
        launch.epoch = launch.epoch.next();
        let next = spec(&launch, dir.path()).unwrap().nets.remove(0);
        assert_eq!((first.id, first.mac), (next.id, next.mac));
        assert_eq!(first.mac, Some([0x52, 1, 2, 3, 4, 5]));
        assert_ne!(first.tap, next.tap);
    }

    #[test]
    fn an_existing_vm_keeps_one_queue_and_a_new_one_has_one_per_vcpu() {
        let (dir, mut launch) = launch_in_new_pool();
        let old = spec(&launch, dir.path()).unwrap();
        assert_eq!((old.disks[0].queues, old.nets[0].queue_pairs), (None, 1));
        launch.machine.queues = godwit_proto::device::Queues::PerVcpu;
        let new = spec(&launch, dir.path()).unwrap();
        assert_eq!((new.disks[0].queues, new.nets[0].queue_pairs), (Some(2), 2));
    }

    #[test]
    fn a_vm_has_the_slots_that_the_cluster_assigned() {
        let (dir, mut launch) = launch_in_new_pool();
        let implied = spec(&launch, dir.path()).unwrap();
        assert!(implied.slots.is_implied());
        launch.machine.slots = implied.device_set().request(&[("lan", 9)]).unwrap();
        let devices = spec(&launch, dir.path()).unwrap().devices().unwrap();
        assert_eq!(devices.disk_or_nic("lan").unwrap().slot, 9);
    }

    #[test]
    fn a_plugged_device_gets_its_implied_or_stored_slot() {
        let (dir, mut launch) = launch_in_new_pool();
        let slots = |machine: &GuestMachine| {
            ["root", "lan", "rng", DiskSpec::UEFI_VARIABLES]
                .map(|id| device(machine, id).map(|device| device.slot))
        };
        assert_eq!(slots(&launch.machine), [Some(1), Some(2), None, None]);

        let mut uefi = launch.machine.clone();
        let variables = MachineDisk {
            id: DiskSpec::UEFI_VARIABLES.into(),
            ..uefi.disks[0].clone()
        };
        uefi.disks.push(variables);
        uefi.firmware = Some(Firmware::Installed);
        assert_eq!(slots(&uefi), [Some(1), Some(2), None, None]);

        let implied = spec(&launch, dir.path()).unwrap();
        launch.machine.slots = implied.device_set().request(&[("lan", 9)]).unwrap();
        assert_eq!(slots(&launch.machine), [Some(1), Some(9), None, None]);
    }

    #[test]
    fn a_guest_is_made_of_what_this_node_lets_guests_have() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        let at = |name: &str| path.join(name).to_str().unwrap().to_owned();
        for name in ["open", "closed"] {
            fs::create_dir(path.join(name)).unwrap();
            fs::write(path.join(name).join("kernel"), "text").unwrap();
            mark(&path.join(name));
        }
        symlink("kernel", at("open/link")).unwrap();
        symlink(at("closed"), at("open/out")).unwrap();
        let roots = [path.join("open")];
        let with = |kernel: &str, initrd: &str, pool: &str| {
            let mut launch = launch(&path.join(pool));
            launch.machine.boot.kernel = Kernel::File(at(kernel));
            launch.machine.boot.initrd = Some(at(initrd));
            made(&launch, &path.join("node"), Some(&roots))
        };
        let spec = with("open/link", "open/later", "open").unwrap();
        assert_eq!(spec.boot.kernel, Kernel::File(at("open/kernel")));
        assert_eq!(spec.boot.initrd, Some(at("open/later")));
        for (kernel, initrd, pool, code) in [
            (
                "closed/kernel",
                "open/kernel",
                "open",
                ErrorCode::KernelImage,
            ),
            ("open/kernel", "open/out/kernel", "open", ErrorCode::Initrd),
            ("open/kernel", "open/kernel", "closed", ErrorCode::Disk),
            ("open/kernel", "open/kernel", "open/out", ErrorCode::Disk),
        ] {
            let error = with(kernel, initrd, pool).unwrap_err();
            assert_eq!(error.code(), code, "{error}");
            assert!(error.to_string().contains("--guest-files"), "{error}");
        }
        assert_eq!(fs::read_dir(path.join("closed")).unwrap().count(), 3);
    }

    #[test]
    fn a_volume_is_a_file_of_its_pool_and_no_link_to_another() {
        let (dir, launch) = launch_in_new_pool();
        let other = dir.path().join("other");
        fs::write(&other, "text").unwrap();
        let volume = launch.machine.disks[0].volume.to_string();
        fs::remove_file(dir.path().join(&volume)).unwrap();
        symlink(&other, dir.path().join(volume)).unwrap();
        let error = spec(&launch, dir.path()).unwrap_err();
        assert!(error.to_string().contains("is a symlink"), "{error}");
        assert_eq!(fs::read(&other).unwrap(), b"text");
    }
}
