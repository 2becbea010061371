//! Opens the files of a guest before its process enters the jail, where it cannot open any.

use std::path::Path;

use godwit_proto::guest::{DiskSpec, GuestSpec};
use godwit_vmm::guest;
use godwit_vmm::opened::OpenedFiles;

use super::console;
use super::disk_lease::Sector;
use crate::migrate::disks;

/// Opens the files of a guest that arrives by a migration, as [`open`] does. The content of disks that arrives with the
/// guest is written to them, also if the guest may only read them.
#[must_use]
pub fn open_for_arrival(spec: &GuestSpec, lease: Option<&Path>) -> OpenedFiles {
    let files = open(spec, lease);
    // Not in a changed spec: a writable CD-ROM drive is a disk, which does not match the stored slots.
    for disk in spec
        .disks
        .iter()
        .filter(|disk| disk.read_only && disks::moves(disk))
    {
        let writable = DiskSpec {
            read_only: false,
            ..disk.clone()
        };
        files.add(Path::new(&disk.path), guest::open_disk_file(&writable));
    }
    files
}

/// Opens the files that a guest of this `spec` uses, those that its consoles write to, and the file of its `lease` on a
/// disk, for [`GuestSlotOptions::files`](super::guest_slot::GuestSlotOptions::files). The error of a file that cannot be opened
/// is reported when the file is used.
#[must_use]
pub fn open(spec: &GuestSpec, lease: Option<&Path>) -> OpenedFiles {
    let files = guest::open_files(spec);
    console::open_files(spec, &files);
    if let Some(lease) = lease {
        files.add(lease, Sector::open_file(lease));
    }
    files
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::thread;
    use std::time::{Duration, Instant};

    use godwit_proto::cluster::LeaseProfile;
    use godwit_proto::guest::{BootSpec, Kernel, SerialSpec};
    use godwit_proto::id::{Epoch, GuestId, NodeId};
    use godwit_proto::process::{DiskTerms, ExitReason, Mandate, Origin, Request, Response};

    use super::*;
    use crate::guest_process::guest_slot::{GuestSlot, GuestSlotOptions};

    fn spec(dir: &Path) -> GuestSpec {
        let path = |name: &str| dir.join(name).to_str().unwrap().to_owned();
        GuestSpec {
            boot: BootSpec {
                kernel: Kernel::File(path("kernel")),
                initrd: None,
                cmdline: Some("heartbeat=20".into()),
            },
            serial: SerialSpec::File(path("serial.log")),
            disks: vec![DiskSpec::new("root", path("disk"))],
            console: Some(SerialSpec::File(path("console.log"))),
            ..GuestSpec::new("guest", 32 << 20)
        }
    }

    fn mandate(lease: &Path) -> Mandate {
        Mandate {
            guest: GuestId::from_bytes([1; 16]),
            epoch: Epoch::new(5),
            leased: true,
            origin: Origin::FailedOver,
            disk: Some(DiskTerms {
                file: lease.to_str().unwrap().into(),
                node: NodeId::from_bytes([2; 16]),
                predecessor: None,
                lease: LeaseProfile {
                    duration_ms: 2_000,
                    renew_ms: 300,
                },
            }),
        }
    }

    /// A directory for disks beside the program. A temporary directory may be a tmpfs, which may lack direct
    /// I/O.
    fn directory() -> tempfile::TempDir {
        let program = std::env::current_exe().unwrap();
        tempfile::tempdir_in(program.parent().unwrap()).unwrap()
    }

    #[test]
    fn an_arriving_cdrom_in_a_stored_slot_is_opened_for_writing() {
        let dir = directory();
        let mut spec = spec(dir.path());
        (spec.boot.kernel, spec.boot.cmdline) = (Kernel::Bios("bios".into()), None);
        spec.memory.size_bytes = 128 << 20;
        (spec.disks[0].id, spec.disks[0].read_only) = ("cdrom0".into(), true);
        spec.slots = spec.device_set().request(&[("cdrom0", 9)]).unwrap();
        let path = dir.path().join("disk");
        fs::write(&path, [0; 2048]).unwrap();
        let files = open_for_arrival(&spec, None);
        assert!(files.find(Path::new("bios")).is_some());
        files.find(&path).unwrap().unwrap().set_len(0).unwrap();
    }

    #[test]
    fn a_guest_of_files_that_were_opened_before_needs_no_names_and_lets_them_go_at_its_end() {
        let dir = directory();
        let (here, gone) = (dir.path().join("here"), dir.path().join("gone"));
        fs::create_dir(&here).unwrap();
        let spec = spec(&here);
        fs::write(here.join("kernel"), godwit_vmm::payload::ELF).unwrap();
        fs::write(here.join("disk"), vec![0; 1 << 20]).unwrap();
        let lease = here.join("leases/guest");
        let files = open(&spec, Some(&lease));
        fs::rename(&here, &gone).unwrap();
        let machine = GuestSlot::new(GuestSlotOptions {
            files: files.clone(),
            ..GuestSlotOptions::default()
        });
        let machine = machine.unwrap();
        // The guest runs when it has the lease.
        let taken = machine.serve(Request::Mandate(mandate(&lease)));
        assert_eq!(taken, Response::Ok);
        machine.create(&spec).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        let log = gone.join("serial.log");
        while !fs::read_to_string(&log).unwrap().contains("heartbeat") {
            assert!(Instant::now() < deadline, "{:?}", machine.exit_reason());
            thread::sleep(Duration::from_millis(10));
        }
        for name in ["serial.log", "console.log"] {
            let mode = fs::metadata(gone.join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
        assert!(files.find(&lease).is_some());
        assert_eq!(machine.end(ExitReason::Stopped), ExitReason::Stopped);
        assert!(files.find(&lease).is_none());
        assert!(!here.exists(), "nothing was made by its name");
    }
}
