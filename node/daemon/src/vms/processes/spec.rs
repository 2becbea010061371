//! Resolves what a guest needs to files, taps and CPU features of this host.

use std::fs::File;
use std::path::{Path, PathBuf};

use godwit_control_plane::agent::Launch;
use godwit_control_plane::volumes::{Direction, TransitName};
use godwit_proto::cluster::{MachineCpu, MachineDisk};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::{BootSpec, DiskSpec, GuestSpec, Kernel, MemorySpec, SerialSpec};
use godwit_proto::id::{MigrationId, NodeId};
use godwit_system::firmware;
use godwit_vmm::cpu::{Baseline, CpuProfile};

use super::{net, serial_log};
use crate::storage::allowed_paths::{GuestFiles, Refusal};
use crate::storage::directory::Directory;
use crate::storage::pools::is_marked;
use godwit_image::disk_format::Format;

/// How the content of the volumes that only one node has comes to a guest's process.
#[derive(Clone, Copy, Debug)]
pub(super) enum OwnVolumes {
    /// It is on this node.
    Here,
    /// It arrives by this migration.
    Arrive(MigrationId),
    /// Samples of it arrive for a forecast, and are thrown away.
    Sampled,
}

/// Returns the specification of the guest of `launch` for its process on `node`, with only `files` that guests may use.
/// The process has the directory `dir`. The files of its volumes must be [prepared](crate::storage::volumes::Preparation).
///
/// # Errors
/// Guests may not use a file, this build does not know a CPU feature, or a volume cannot be opened.
pub(super) fn spec(
    launch: &Launch,
    dir: &Path,
    files: &GuestFiles,
    node: NodeId,
    own_volumes: OwnVolumes,
) -> Result<GuestSpec, CodedError> {
    let machine = &launch.machine;
    let disks = machine.disks.iter().map(|disk| {
        let path = match own_volumes {
            OwnVolumes::Arrive(migration) if !disk.shared => {
                let copy = TransitName {
                    volume: disk.volume,
                    direction: Direction::Arriving,
                    migration,
                    node,
                };
                volume(disk, files, &copy.to_string())?
            }
            OwnVolumes::Sampled if !disk.shared => sampled_volume(disk, dir)?,
            _ => volume(disk, files, &disk.volume.to_string())?,
        };
        Ok(DiskSpec {
            id: disk.id.clone(),
            path: text(&path)?,
            read_only: disk.read_only,
            discard: true,
            // This host's page cache would not see what another host has written.
            direct: disk.shared,
        })
    });
    let disks: Vec<DiskSpec> = disks.collect::<Result<_, CodedError>>()?;
    let boot = boot(&machine.boot, &disks, files)?;
    Ok(GuestSpec {
        name: launch.name.clone(),
        vcpus: machine.vcpus,
        memory: MemorySpec {
            size_bytes: machine.memory_bytes,
            huge_pages: machine.huge_pages,
        },
        cpu_profile: profile(&machine.cpu)?,
        boot,
        serial: SerialSpec::File(text(&dir.join(serial_log::NAME))?),
        disks,
        nets: net::specs(launch.guest, launch.epoch, &machine.nets),
        rng: machine.rng,
        console: None,
    })
}

pub(super) fn text(path: &Path) -> Result<String, CodedError> {
    path.to_str().map(str::to_owned).ok_or_else(|| {
        let text = format!("path {} is not valid UTF-8", path.display());
        CodedError::new(ErrorCode::ConfigInvalid, text).with_fix("choose another path")
    })
}

/// Resolves the links in the paths of the kernel and the initrd. A missing file is reported when it is read: a guest
/// that arrives from another host has booted already, and does not need it.
fn boot(asked: &BootSpec, disks: &[DiskSpec], files: &GuestFiles) -> Result<BootSpec, CodedError> {
    let find = |path: &String, code| {
        let found = files.find(path);
        text(&found.map_err(|refusal| refusal.coded(code))?)
    };
    Ok(BootSpec {
        kernel: match (&asked.kernel, Firmware::of_cluster(&asked.kernel)) {
            // A guest that arrives needs it too: it may restart here.
            (_, Some(Firmware::Installed)) => Kernel::Firmware(text(&firmware::installed()?)?),
            (_, Some(Firmware::File(path))) => {
                firmware::in_file(find(&path, ErrorCode::KernelImage)?)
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
        MachineCpu::Features(features) => {
            let baseline = Baseline::from_features(features).map_err(|error| {
                CodedError::from_error(ErrorCode::CpuIncompatible, &error)
                    .with_fix("upgrade godwit on this node")
            })?;
            CpuProfile::Baseline(baseline).to_string()
        }
    })
}

/// Returns the path of the file `name` in the pool of a disk, if that is a regular file.
fn volume(disk: &MachineDisk, files: &GuestFiles, name: &str) -> Result<PathBuf, CodedError> {
    let pool = pool_of(disk, files)?;
    let path = pool.path().join(name);
    let file = pool.open_existing(name).map_err(|error| {
        let text = format!("cannot open {} (disk {}): {error}", path.display(), disk.id);
        CodedError::new(ErrorCode::Disk, text)
            .with_fix("check that the pool is mounted, and that the file exists and is writable")
    })?;
    if let Ok(Some(format)) = Format::of(&file)
        && !format.may_be_on_a_disk()
    {
        let (volume, name) = (disk.volume, format.name);
        tracing::warn!(%volume, "the volume is in {name} format, but VMs require raw disks");
    }
    Ok(path)
}

/// Returns a file in `dir` for samples of a volume.
fn sampled_volume(disk: &MachineDisk, dir: &Path) -> Result<PathBuf, CodedError> {
    let path = dir.join(disk.volume.to_string());
    let made = File::create(&path).and_then(|file| file.set_len(disk.size_bytes));
    made.map_err(|error| CodedError::from_error(ErrorCode::Disk, &error))?;
    Ok(path)
}

/// Opens the directory of a disk's pool.
fn pool_of(disk: &MachineDisk, files: &GuestFiles) -> Result<Directory, CodedError> {
    let no_pool = || {
        let text = format!("pool {} is not available on this node", disk.pool);
        CodedError::new(ErrorCode::Disk, text).with_fix("check that its file system is mounted")
    };
    let pool = files.pool(&disk.pool).map_err(|refusal| match refusal {
        Refusal::Absent { .. } => no_pool(),
        refusal => refusal.coded(ErrorCode::Disk),
    })?;
    // Without the mark the pool's file system may not be mounted.
    if !is_marked(&pool) {
        return Err(no_pool());
    }
    Ok(pool)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use godwit_control_plane::ownership::Origin;
    use godwit_proto::cluster::{GuestMachine, LeaseProfile, MachineNet};
    use godwit_proto::guest::HugePages;
    use godwit_proto::id::{Epoch, GuestId, VolumeId};

    use super::*;
    use crate::config::DataDir;

    /// The specification of the guest of `launch`, on a node with its own files in `node` that lets guests use files
    /// from `roots`.
    fn made(
        launch: &Launch,
        node: &Path,
        roots: Option<&[PathBuf]>,
    ) -> Result<GuestSpec, CodedError> {
        let files = GuestFiles::new(roots, &DataDir::open(node).unwrap()).unwrap();
        super::spec(
            launch,
            node,
            &files,
            NodeId::from_bytes([9; 16]),
            OwnVolumes::Here,
        )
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
        }
    }

    fn machine(pool: &Path) -> GuestMachine {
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
            nets: vec![MachineNet {
                id: "lan".into(),
                bridge: "br0".into(),
                mac: [0x52, 1, 2, 3, 4, 5],
            }],
            rng: true,
        }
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
        let dir = tempfile::tempdir().unwrap();
        mark(dir.path());
        let mut launch = launch(dir.path());
        let first = spec(&launch, dir.path()).unwrap().nets.remove(0);
        launch.epoch = launch.epoch.next();
        let next = spec(&launch, dir.path()).unwrap().nets.remove(0);
        assert_eq!((first.id, first.mac), (next.id, next.mac));
        assert_eq!(first.mac, Some([0x52, 1, 2, 3, 4, 5]));
        assert_ne!(first.tap, next.tap);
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
        let dir = tempfile::tempdir().unwrap();
        mark(dir.path());
        let launch = launch(dir.path());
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
