//! Compares a node's own description of a guest that is to be moved to it with the offer of the
//! source.
//!
//! A source is another machine, so its offer is only a claim. The node itself knows which files are the guest's disks
//! here, and which migrations left memory that may be used again. Its daemon passes that to the process that waits for the
//! guest.

use std::mem::discriminant;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::DeviceKind;
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::{BootSpec, GuestSpec, Kernel, NetSpec};
use godwit_proto::id::MigrationId;

/// A guest as its node describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Described {
    /// The guest's parts on this host.
    pub spec: GuestSpec,
    /// The migrations by which the guest left this node before. Its memory may be left from one of
    /// them.
    pub moves: Vec<MigrationId>,
}

impl Described {
    /// Whether memory that the migration `by` left is this guest's.
    pub(super) fn left(&self, by: MigrationId) -> bool {
        self.moves.contains(&by)
    }

    /// The guest as it is built here, if it matches the guest that is `offered`.
    ///
    /// # Errors
    /// The guests differ in something that a guest can see.
    pub(super) fn of(&self, offered: &GuestSpec) -> Result<GuestSpec, CodedError> {
        let started = Self {
            spec: self.with_boot_source_of(offered)?,
            moves: Vec::new(),
        };
        started.matching(offered)
    }

    /// Repeats the choice of a boot source that the VM made when it started, with this node's files.
    fn with_boot_source_of(&self, offered: &GuestSpec) -> Result<GuestSpec, CodedError> {
        let own = &self.spec;
        let kernel = match &offered.boot.kernel {
            Kernel::Firmware(_) if own.may_fall_back() => {
                let firmware = own.fallback_firmware.clone().ok_or_else(|| {
                    let text = "the VM was booted with UEFI firmware, but none is installed on the target node";
                    CodedError::new(ErrorCode::KernelImage, text)
                        .with_fix(format!("install {}", Firmware::PACKAGE))
                })?;
                Some(Kernel::Firmware(firmware))
            }
            Kernel::File(_) => offered.boot_disks().next().and_then(|booted| {
                let disk = own.boot_disks().find(|disk| disk.id == booted.id)?;
                Some(Kernel::File(disk.path.clone()))
            }),
            _ => None,
        };
        let spec = kernel.map_or_else(|| Ok(own.clone()), |kernel| own.with_kernel(kernel));
        spec.map_err(|error| CodedError::from_error(ErrorCode::ConfigInvalid, &error))
    }

    fn matching(&self, offered: &GuestSpec) -> Result<GuestSpec, CodedError> {
        let differing = self.differing(offered);
        if !differing.is_empty() {
            let text = format!(
                "the VM's configuration on the source does not match this node's (mismatch in {})",
                differing.join(", ")
            );
            return Err(CodedError::new(ErrorCode::Refused, text)
                .with_fix("stop the VM and start it on this node"));
        }
        Ok(GuestSpec {
            // Another build may have written the profile in other words. What it stands for is compared with this
            // host's processor.
            cpu_profile: offered.cpu_profile.clone(),
            boot: BootSpec {
                kernel: self.kernel(&offered.boot.kernel),
                ..self.spec.boot.clone()
            },
            // The VM keeps its machine type, which decides whether there is a pointer. `fit` validates the list.
            slots: offered.slots.clone(),
            ..self.spec.clone()
        })
    }

    /// The kernel as this node names it. Firmware has started already, and its file may be missing here or hold another kind:
    /// the guest keeps the machine that it has.
    fn kernel(&self, offered: &Kernel) -> Kernel {
        let own = &self.spec.boot.kernel;
        match (offered, own.firmware()) {
            (Kernel::Firmware(_), Some(path)) => Kernel::Firmware(path.into()),
            (Kernel::CloudHv(_), Some(path)) => Kernel::CloudHv(path.into()),
            (Kernel::Bios(_), Some(path)) => Kernel::Bios(path.into()),
            _ => own.clone(),
        }
    }

    /// The parts that a guest can see and that differ. Paths, taps and ways to open files may differ between
    /// hosts, and the VM may have been renamed since its process started.
    fn differing(&self, offered: &GuestSpec) -> Vec<&'static str> {
        let own = &self.spec;
        let disks = |spec: &GuestSpec| {
            let disks = spec.disks.iter();
            let seen = disks.map(|disk| (disk.id.clone(), disk.read_only, disk.queue_count()));
            seen.collect::<Vec<_>>()
        };
        let nets = |spec: &GuestSpec| {
            let nets = spec.nets.iter();
            let seen = nets.map(|net| NetSpec {
                tap: String::new(),
                ..net.clone()
            });
            seen.collect::<Vec<_>>()
        };
        let slots = |spec: &GuestSpec| {
            let mut devices = spec.slots.stored().to_vec();
            devices.retain(|device| device.kind != DeviceKind::Pointer);
            devices
        };
        let kernel = self.kernel(&offered.boot.kernel);
        let same_kernel = discriminant(&kernel) == discriminant(&offered.boot.kernel);
        let parts = [
            ("vcpus", own.vcpus == offered.vcpus),
            ("memory", own.memory == offered.memory),
            ("kernel", same_kernel),
            (
                "initrd",
                own.boot.initrd.is_some() == offered.boot.initrd.is_some(),
            ),
            (
                "kernel command line",
                own.boot.cmdline == offered.boot.cmdline,
            ),
            ("disks", disks(own) == disks(offered)),
            ("NICs", nets(own) == nets(offered)),
            ("rng", own.rng == offered.rng),
            ("guest agent", own.guest_agent == offered.guest_agent),
            ("optional hardware", own.hardware == offered.hardware),
            (
                "console",
                own.console.is_some() == offered.console.is_some(),
            ),
            ("PCI slots", slots(own) == slots(offered)),
        ];
        let differing = parts.into_iter().filter(|(_, alike)| !alike);
        differing.map(|(name, _)| name).collect()
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::guest::{DiskSpec, SerialSpec};

    use super::*;

    fn spec(dir: &str) -> GuestSpec {
        GuestSpec {
            vcpus: 2,
            boot: BootSpec {
                kernel: Kernel::File(format!("{dir}/kernel")),
                initrd: None,
                cmdline: None,
            },
            serial: SerialSpec::File(format!("{dir}/serial.log")),
            disks: vec![DiskSpec {
                read_only: true,
                ..DiskSpec::new("root", format!("{dir}/disk"))
            }],
            nets: vec![NetSpec {
                id: "lan".into(),
                tap: format!("{dir}-tap"),
                mac: Some([0x52, 0, 0, 0, 0, 1]),
                queue_pairs: 1,
                offload: true,
            }],
            rng: true,
            ..GuestSpec::new("web", 64 << 20)
        }
    }

    fn described() -> Described {
        Described {
            spec: spec("/here"),
            moves: vec![MigrationId::from_bytes([7; 16])],
        }
    }

    #[test]
    fn memory_that_another_guest_left_is_not_this_one_s() {
        assert!(described().left(MigrationId::from_bytes([7; 16])));
        assert!(!described().left(MigrationId::from_bytes([8; 16])));
    }

    #[test]
    fn files_of_a_guest_that_comes_are_those_that_its_node_names() {
        let offered = GuestSpec {
            cpu_profile: "x86-64-v2".into(),
            ..spec("/there")
        };
        let built = described().of(&offered).unwrap();
        let wanted = GuestSpec {
            cpu_profile: "x86-64-v2".into(),
            ..spec("/here")
        };
        assert_eq!(built, wanted);
    }

    #[test]
    fn a_guest_with_firmware_keeps_its_machine_whatever_the_file_is_here() {
        type Make = fn(String) -> Kernel;
        let kinds: [Make; 2] = [Kernel::Firmware, Kernel::CloudHv];
        for (here, there) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let mut described = described();
            described.spec.boot.kernel = kinds[here]("/here/code.fd".into());
            let mut offered = spec("/there");
            offered.boot.kernel = kinds[there]("/there/code.fd".into());
            for spec in [&mut described.spec, &mut offered] {
                spec.slots = spec.device_set().request(&[("lan", 9)]).unwrap();
            }
            let built = described.of(&offered).unwrap();
            assert_eq!(built.boot.kernel, kinds[there]("/here/code.fd".into()));
            assert_eq!(built.devices().unwrap(), offered.devices().unwrap());
        }
    }

    #[test]
    fn a_guest_that_is_another_is_refused_by_what_differs() {
        type Change = fn(&mut GuestSpec);
        let changes: [(&str, Change); 11] = [
            ("optional hardware", |spec| spec.hardware.watchdog = true),
            ("vcpus", |spec| spec.vcpus = 3),
            ("memory", |spec| spec.memory.size_bytes = 1 << 20),
            ("kernel", |spec| spec.boot.kernel = Kernel::BuiltIn),
            ("initrd", |spec| spec.boot.initrd = Some("/secret".into())),
            ("disks", |spec| spec.disks[0].read_only = false),
            ("disks", |spec| spec.disks.push(spec.disks[0].clone())),
            ("disks", |spec| spec.disks[0].queues = Some(2)),
            ("NICs", |spec| spec.nets[0].mac = None),
            ("PCI slots", |spec| {
                spec.slots = spec.device_set().request(&[("lan", 9)]).unwrap();
            }),
            ("console", |spec| {
                spec.console = Some(SerialSpec::File("/etc/passwd".into()));
            }),
        ];
        for (part, change) in changes {
            let mut offered = spec("/there");
            change(&mut offered);
            let error = described().of(&offered).unwrap_err();
            assert_eq!(error.code(), ErrorCode::Refused);
            assert!(
                error.to_string().contains(&format!("mismatch in {part}")),
                "{error}"
            );
        }
    }
}
