//! Chooses the hardware that lets an imported guest boot as it did, and lists what changes. Nothing here does I/O.

use clap::Args;
use godwit_import::{Bus, Disk, Interface, Loss, Nic, SecureBoot, Vm};
use godwit_proto::api::{CreateGuest, Pc};
use godwit_proto::device::{DiskBus, InterfaceName, LAST_HOT_PLUG_SLOT};
use godwit_proto::pc::{MachineType, PcOptions, RtcBase};

use super::{Import, pair};
use crate::cli::common::args::parse_switch;

const NEEDS_PC: &str = "needs machine type pc, from feature level 4";

/// The options that override the source's hardware.
#[derive(Args, Debug)]
pub(super) struct Overrides {
    /// The guest's OS. Windows is experimental, not tested with Windows [default: detected]
    #[arg(long, value_parser = ["linux", "windows"])]
    os: Option<String>,
    /// Machine type. `minimal` keeps neither interface names nor disk names [default: pc]
    #[arg(long, value_name = "minimal|pc")]
    machine: Option<MachineType>,
    /// Controller of all disks [default: one that keeps their names, or that Windows has a driver for]
    #[arg(long, value_name = "virtio|scsi|nvme", value_parser = disk_bus)]
    disk_bus: Option<DiskBus>,
    /// Name of a NIC in a Linux guest, such as net0=ens18 or net0=enp1s0; repeatable [default: as in the source]
    #[arg(long = "interface-name", value_name = "ID=NAME", value_parser = pair::<InterfaceName>)]
    pub(super) interface_names: Vec<(String, InterfaceName)>,
    /// Whether the RTC starts with UTC or the host's local time [default: as in the source]
    #[arg(long, value_name = "utc|local")]
    rtc: Option<RtcBase>,
    /// Whether the VM has a TPM 2.0 [default: as in the source]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    tpm: Option<bool>,
    /// Whether the UEFI firmware boots only signed software [default: as in the source]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    secure_boot: Option<bool>,
    /// Whether the guest can use Hyper-V enlightenments [default: on for Windows, otherwise as in the source]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    hyperv: Option<bool>,
}

/// What is known besides the configuration.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    /// Whether the cluster's feature level has the machine type `pc`.
    pub(super) supports_pc: bool,
    /// Whether the UEFI variables turn on Secure Boot, if they were read.
    pub(super) has_keys: Option<bool>,
    /// Whether the boot disk has the partitions of Windows.
    pub(super) has_windows: bool,
    /// The names in the network configuration on the boot disk.
    pub(super) interface_names: Vec<String>,
}

/// The hardware of an imported VM.
#[derive(Debug, Default)]
pub(super) struct Hardware {
    pub(super) is_windows: bool,
    pub(super) pc: Pc,
    /// The bus and the slot of each disk that is not skipped, in boot order.
    pub(super) disks: Vec<(Option<DiskBus>, Option<u8>)>,
    /// The ID, the name and the slot of each NIC that has a name.
    nics: Vec<(String, InterfaceName, Option<u8>)>,
    pub(super) losses: Vec<Loss>,
}

impl Hardware {
    pub(super) fn choose(import: &Import, vm: &Vm, facts: &Facts) -> Self {
        let os = import.hardware.os.as_ref();
        let mut hardware = Self {
            is_windows: os.map_or(vm.windows || facts.has_windows, |os| os == "windows"),
            ..Self::default()
        };
        hardware.choose_options(&import.hardware, vm, facts);
        for nic in vm.nics.iter().filter(|nic| !import.skips(&nic.id)) {
            hardware.name_nic(&import.hardware, vm, facts, nic);
        }
        hardware.connect_disks(import, vm);
        hardware
    }

    pub(super) fn options(&self) -> PcOptions {
        self.pc.over(PcOptions::default())
    }

    /// `request` has the disks in boot order, or none yet.
    pub(super) fn apply(&self, request: &mut CreateGuest) {
        request.hardware.pc = self.pc;
        for (disk, place) in request.disks.iter_mut().zip(&self.disks) {
            (disk.bus, disk.slot) = *place;
        }
        for nic in &mut request.networks {
            let named = self
                .nics
                .iter()
                .find(|(id, ..)| nic.id.as_ref() == Some(id));
            nic.interface_name = named.map(|(_, name, _)| name.to_string());
            nic.slot = named.and_then(|(.., slot)| *slot);
        }
    }

    fn choose_options(&mut self, given: &Overrides, vm: &Vm, facts: &Facts) {
        let machine = given
            .machine
            .or(facts.supports_pc.then_some(MachineType::Pc));
        let (is_pc, is_windows) = (machine == Some(MachineType::Pc), self.is_windows);
        if is_windows && !is_pc {
            self.lose("guest OS", &format!("Windows {NEEDS_PC}"), true);
        } else if is_windows {
            let detail = "experimental, not tested with Windows; NICs need the virtio-win drivers and are configured again, and Windows may ask for activation";
            match given.os {
                Some(_) => self.lose("guest OS", detail, false),
                None => self.lose(
                    "guest OS",
                    &format!("{detail}; --os windows accepts this"),
                    true,
                ),
            }
        }
        if !is_pc && vm.firmware == godwit_import::Firmware::Bios {
            let detail = format!("VGA text {NEEDS_PC}; boot the guest with console=ttyS0");
            self.lose("screen", &detail, false);
        }
        let mut keep = |item, given: Option<bool>, had: bool, major| {
            match given {
                Some(false) if had => self.lose(item, "turned off with an option", false),
                None if had && !is_pc => self.lose(item, NEEDS_PC, major),
                _ => {}
            }
            given.unwrap_or(had && is_pc).then_some(true)
        };
        let secure_boot = vm.secure_boot != SecureBoot::Off
            && facts
                .has_keys
                .unwrap_or(vm.secure_boot == SecureBoot::Enrolled);
        let wants_local = given.rtc.map(|base| base == RtcBase::Local);
        let was_local = vm.local_rtc.unwrap_or(is_windows);
        let local = keep("RTC in local time", wants_local, was_local, false);
        let had_hyperv = vm.hyperv || is_windows;
        self.pc = Pc {
            machine,
            rtc: local.and(Some(RtcBase::Local)),
            tpm: keep("TPM", given.tpm, vm.tpm, true),
            secure_boot: keep("Secure Boot", given.secure_boot, secure_boot, true),
            hyperv: keep("Hyper-V enlightenments", given.hyperv, had_hyperv, false),
        };
        if secure_boot && self.options().secure_boot {
            let detail = "Secure Boot stays on, but the guest's kernel can change the keys";
            self.lose("SMM", detail, false);
        }
    }

    fn name_nic(&mut self, given: &Overrides, vm: &Vm, facts: &Facts, nic: &Nic) {
        let id = &nic.id;
        let given = given
            .interface_names
            .iter()
            .rfind(|(found, _)| found.eq_ignore_ascii_case(id));
        let fix = format!("if the guest expects another, add --interface-name {id}=NAME");
        let name = match (given, &nic.interface, configured_name(vm, facts, nic)) {
            (Some((_, name)), ..) => name.to_string(),
            _ if self.is_windows => return,
            _ if !self.options().is_pc() => {
                let detail = format!("the interface name changes; keeping it {NEEDS_PC}");
                return self.lose(id, &detail, false);
            }
            (_, Interface::Exact(name), _) | (.., Some(name)) => name.clone(),
            (_, Interface::Likely(name), _) => {
                let detail = format!("the interface name was probably {name}; {fix}");
                self.lose(id, &detail, false);
                name.clone()
            }
            (_, Interface::Unknown, _) => {
                let detail = format!("the NIC gets a new interface name; {fix}");
                return self.lose(id, &detail, false);
            }
        };
        let free = |slot: u16| {
            let slot = u8::try_from(slot)
                .ok()
                .filter(|slot| (1..=LAST_HOT_PLUG_SLOT).contains(slot));
            slot.filter(|slot| !self.has_nic_in(*slot))
        };
        let placed = name.parse().ok().and_then(|name| match name {
            // The slot also keeps the alternative name, such as enp0s18.
            InterfaceName::Slot(number) => (number > 0).then(|| (name, free(number))),
            InterfaceName::Path { bus: 0, device } => Some((name, Some(free(device.into())?))),
            InterfaceName::Path { device, .. } => (device < 32).then_some((name, None)),
        });
        match placed.filter(|(name, _)| self.nics.iter().all(|(_, other, _)| other != name)) {
            Some((name, slot)) => self.nics.push((id.clone(), name, slot)),
            None => {
                let detail = format!(
                    "the interface name {name} is not available; configure the guest's NIC by its MAC address"
                );
                self.lose(id, &detail, true);
            }
        }
    }

    /// Linux names disks in the order of their slots, whatever the boot order.
    fn connect_disks(&mut self, import: &Import, vm: &Vm) {
        let is_pc = self.options().is_pc();
        let (skipped, disks): (Vec<_>, Vec<_>) =
            vm.disks.iter().partition(|disk| import.skips(&disk.id));
        let mut probed = disks.clone();
        probed.sort_by_key(|disk| probe_order(disk));
        for disk in &disks {
            let bus = match (import.hardware.disk_bus, disk.bus) {
                _ if disk.cdrom && is_pc && self.is_windows => DiskBus::Sata,
                _ if disk.cdrom => DiskBus::Virtio,
                (Some(given), _) => given,
                _ if !is_pc => DiskBus::Virtio,
                (_, Bus::Virtio) => DiskBus::Virtio,
                (_, Bus::VirtioScsi) => DiskBus::Scsi,
                (_, bus) if bus == Bus::Nvme || self.is_windows => DiskBus::Nvme,
                _ => DiskBus::Scsi,
            };
            let free = (1..=LAST_HOT_PLUG_SLOT).filter(|slot| is_pc && !self.has_nic_in(*slot));
            let slot = free
                .zip(&probed)
                .find(|(_, other)| other.id == disk.id)
                .map(|(slot, _)| slot);
            self.disks
                .push(((bus != DiskBus::Virtio).then_some(bus), slot));
            if disk.cdrom {
                continue;
            }
            self.report_bus(disk, bus);
            let is_peer = |other: &Disk| !other.cdrom && other.bus.prefix() == disk.bus.prefix();
            let precedes = |other: &Disk| is_peer(other) && probe_order(other) < probe_order(disk);
            let mut boot_later = disks.iter().skip(self.disks.len());
            let reason = if skipped.iter().any(|other| precedes(other)) {
                "an earlier disk is omitted"
            } else if !is_pc && boot_later.any(|other| precedes(other)) {
                "the disks are attached in boot order"
            } else if disks
                .iter()
                .any(|other| precedes(other) && other.bus != disk.bus)
            {
                "it depended on the order in which the guest loaded its drivers"
            } else {
                continue;
            };
            let detail = format!("the disk's name may change, because {reason}");
            self.lose(&disk.id, &detail, false);
        }
    }

    fn report_bus(&mut self, disk: &Disk, bus: DiskBus) {
        let old = disk.bus;
        let new = match bus {
            DiskBus::Virtio => Bus::Virtio,
            DiskBus::Scsi => Bus::VirtioScsi,
            DiskBus::Nvme => Bus::Nvme,
            DiskBus::Sata => Bus::Sata,
        };
        let consequence = match (self.is_windows, new) {
            _ if old == new => return,
            (true, Bus::Nvme) => {
                "Windows 8.1 and later have that driver, but may need one start in safe mode; see --disk-bus"
            }
            (false, _) if old.prefix() != new.prefix() => {
                "its name changes, and the guest needs that driver to boot"
            }
            _ => "the guest needs that driver to boot",
        };
        let detail = format!(
            "the {} disk becomes {}; {consequence}",
            old.name(),
            new.name()
        );
        self.lose(&disk.id, &detail, false);
    }

    fn has_nic_in(&self, slot: u8) -> bool {
        self.nics.iter().any(|(.., taken)| *taken == Some(slot))
    }

    fn lose(&mut self, item: &str, detail: &str, major: bool) {
        self.losses.push(Loss::new(item, detail, major));
    }
}

fn probe_order(disk: &Disk) -> (bool, Bus, &[u32]) {
    (disk.cdrom, disk.bus, &disk.position)
}

/// The name in the guest's own configuration that must be this NIC's: the expected one, its other form (`ens18` for
/// `enp6s18`), or the only name of a guest with one NIC.
fn configured_name<'a>(vm: &Vm, facts: &'a Facts, nic: &Nic) -> Option<&'a String> {
    let names = &facts.interface_names;
    let find = |wanted: &str| names.iter().find(|name| *name == wanted);
    let expected = nic
        .interface
        .name()
        .and_then(|name| find(name).or_else(|| find(&format!("ens{}", name.rsplit_once('s')?.1))));
    expected.or(names
        .first()
        .filter(|_| names.len() == 1 && vm.nics.len() == 1))
}

fn disk_bus(text: &str) -> Result<DiskBus, String> {
    let bus = text.parse().ok().filter(|bus| *bus != DiskBus::Sata);
    bus.ok_or_else(|| "use virtio, scsi or nvme".into())
}

#[cfg(test)]
mod tests;
