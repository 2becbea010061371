//! Decides what an import creates, and collects everything that prevents it. Nothing is changed yet.

use std::path::PathBuf;

use godwit_image::{inspect, interface_names};
use godwit_import::{
    Disk, DiskFormat, Firmware, Location, Loss, OpenDisk, Package, Search, Vm, uefi_variables,
};
use godwit_proto::api::{CreateGuest, Guest, NewDisk};
use godwit_proto::cluster::limits::MAX_GUEST_VOLUMES;
use godwit_proto::cluster::{AccessRole, FeatureLevel};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::DiskSpec;
use godwit_proto::settings::Values;

use super::hardware::{Facts, Hardware};
use super::settings::{Context, Settings};
use super::source::{self, coded};
use super::target::Target;
use super::{Import, networks};
use crate::cli::common::args::map;
use crate::cli::common::error::usage;
use crate::cli::common::session::Session;
use crate::cli::vm::new_volumes::make_for;

/// The least memory of a VM with firmware.
const MIN_MEMORY_BYTES: u64 = 128 << 20;

/// An import that has not begun. The source's disks stay locked while this exists.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    pub(super) vm: &'a Vm,
    /// The request for the VM, without its disks.
    pub(super) request: CreateGuest,
    pub(super) disks: Vec<PlannedDisk<'a>>,
    /// The UEFI variable store, if the source has one that can be used.
    pub(super) variables: Option<State>,
    pub(super) tpm_state: Option<State>,
    pub(super) facts: Facts,
    pub(super) hardware: Hardware,
    /// The source's other settings that the VM gets.
    pub(super) settings: Values,
    /// Absent only if there is a problem.
    pub(super) target: Option<Target>,
    pub(super) losses: Vec<Loss>,
    pub(super) problems: Vec<CodedError>,
}

/// The content of the volume for UEFI variables or for a TPM.
#[derive(Debug)]
pub(super) struct State {
    pub(super) content: Vec<u8>,
    /// The files that it was read from.
    pub(super) files: Vec<PathBuf>,
}

/// A disk or CD-ROM to copy.
#[derive(Debug)]
pub(super) struct PlannedDisk<'a> {
    pub(super) disk: &'a Disk,
    /// Absent for a blank disk, or if there is a problem.
    pub(super) open: Option<OpenDisk>,
    /// Unknown for an image that must be extracted first.
    pub(super) size_bytes: Option<u64>,
}

impl<'a> Plan<'a> {
    /// Fails only if the options do not fit the source. Other errors become `problems`, so that a dry run shows them all.
    pub(super) fn new(
        session: &mut Session,
        import: &Import,
        package: &'a Package,
    ) -> Result<Self, CodedError> {
        let vm = &package.vm;
        check_ids(import, vm)?;
        let level = session.feature_level()?;
        let mut plan = Self {
            vm,
            request: request(import, vm)?,
            disks: Vec::new(),
            variables: None,
            tpm_state: None,
            facts: Facts {
                supports_pc: level >= FeatureLevel::OPERATIONS,
                ..Facts::default()
            },
            hardware: Hardware::default(),
            settings: Values::default(),
            target: None,
            losses: vm.losses.clone(),
            problems: Vec::new(),
        };
        for id in &import.skipped {
            plan.losses
                .push(Loss::new(id, "omitted with --skip", false));
        }
        if import.memory.is_none() && vm.memory_bytes < MIN_MEMORY_BYTES {
            let detail = "raised to 128 MiB, the minimum with firmware";
            plan.losses.push(Loss::new("memory", detail, false));
        }
        let search = import.search();
        for disk in vm.disks.iter().filter(|disk| !import.skips(&disk.id)) {
            let mut planned = PlannedDisk {
                disk,
                open: None,
                size_bytes: None,
            };
            if let Err(error) = plan.open(package, &search, &mut planned) {
                plan.problems.push(of_disk(disk, error));
            }
            plan.disks.push(planned);
        }
        if let Some(disk) = vm.variables.as_ref().filter(|disk| !import.skips(&disk.id))
            && let Err(error) = plan.read_variables(package, &search, disk)
        {
            plan.problems.push(of_disk(disk, error));
        }
        plan.hardware = Hardware::choose(import, vm, &plan.facts);
        plan.losses.extend_from_slice(&plan.hardware.losses);
        if vm.tpm
            && plan.hardware.options().tpm
            && let Err(mut error) = plan.read_tpm(package, import)
        {
            let fix = error.fix.take().unwrap_or_default();
            let error =
                error.with_fix(format!("{fix}; --skip tpm-state gives the VM an empty TPM"));
            plan.problems
                .push(error.causing("cannot import the TPM's state"));
        }
        plan.check_disk_count();
        plan.attach_nics(session, import);
        plan.hardware.apply(&mut plan.request);
        plan.apply_settings(session, level)?;
        plan.check_name(session);
        match Target::new(session, import, &plan.request) {
            Ok(target) => plan.target = Some(target),
            Err(error) => plan.problems.push(error),
        }
        if import.dry_run && plan.problems.is_empty() {
            let rehearsed = session.rehearse(|session| plan.create_blank(session));
            plan.problems.extend(rehearsed.err());
        }
        plan.losses.sort_by_key(|loss| !loss.major);
        if !import.accept_losses {
            plan.check_losses();
        }
        Ok(plan)
    }

    fn apply_settings(&mut self, session: &Session, level: FeatureLevel) -> Result<(), CodedError> {
        let source = &self.vm.settings;
        if source.is_empty() {
            return Ok(());
        }
        let roles = session.caller()?.roles;
        let fits = |values: &Values| -> Result<bool, CodedError> {
            let request = self.request.with_settings(values)?;
            Ok(session
                .client
                .explain_new_guest(&request)
                .wait()?
                .chosen
                .is_some())
        };
        // A problem that the VM has anyway is not the fault of a setting, and is reported with the target.
        let before = fits(&Values::default());
        let check = |values: &Values| match (&before, fits(values)) {
            (Ok(_), Err(error)) => Err(error.message),
            (Ok(true), Ok(false)) => Err("no node can run the VM with this".to_owned()),
            _ => Ok(()),
        };
        let context = Context {
            level,
            is_operator: roles
                .iter()
                .any(|grant| grant.project.is_none() && grant.role >= AccessRole::Operator),
            check: &check,
        };
        let settings = Settings::choose(source, self.request.labels.clone(), context);
        self.request = self.request.with_settings(&settings.values)?;
        self.request.labels = settings.labels;
        self.settings = settings.values;
        self.losses.extend(settings.losses);
        Ok(())
    }

    /// Creates the VM with empty disks. In a dry run, this checks permissions and quotas.
    fn create_blank(&self, session: &mut Session) -> Result<(), CodedError> {
        let Some(target) = &self.target else {
            return Ok(());
        };
        let mut request = self.request.clone();
        for (index, size) in self
            .disks
            .iter()
            .filter_map(|disk| disk.size_bytes)
            .enumerate()
        {
            let volume = target
                .place
                .volume(String::new(), size.div_ceil(512).saturating_mul(512));
            let volume = make_for(session, &request.name, &format!("disk{index}"), volume)?;
            request.disks.push(NewDisk::new(volume.id));
        }
        if self.hardware.options().tpm {
            let volume = target.place.volume(String::new(), DiskSpec::STATE_BYTES);
            let volume = make_for(session, &request.name, "tpm", volume)?;
            request.disks.push(NewDisk {
                id: Some(DiskSpec::TPM_STATE.into()),
                ..NewDisk::new(volume.id)
            });
        }
        session.client.create(&request).raw().wait()?;
        Ok(())
    }

    fn open(
        &mut self,
        package: &Package,
        search: &Search,
        planned: &mut PlannedDisk<'_>,
    ) -> Result<(), CodedError> {
        let opened = package.open_disk(planned.disk, search);
        let Some(open) = opened.map_err(|error| coded(&error))? else {
            if let Location::Blank(size) = planned.disk.location {
                planned.size_bytes = Some(size);
            }
            return Ok(());
        };
        self.losses.extend_from_slice(&open.losses);
        // Files are also found by name, and two directories of the source may have had the same one.
        let twin = self.disks.iter().find(|other| {
            !other.disk.read_only
                && other
                    .open
                    .as_ref()
                    .is_some_and(|other| other.is_same(&open))
        });
        if let Some(twin) = twin {
            let text = format!(
                "{:?} is also the file of {}",
                open.image().path,
                twin.disk.id
            );
            return Err(CodedError::new(ErrorCode::ConfigInvalid, text)
                .with_fix("name the file of each disk with --disk ID=PATH"));
        }
        if !open.is_packed() {
            let info = inspect(&source::source(&open)?)?;
            planned.size_bytes = info.virtual_size;
            if !planned.disk.cdrom && self.disks.iter().all(|earlier| earlier.disk.cdrom) {
                self.facts.has_windows = info.layout.is_some_and(|layout| layout.windows);
                if open.image().format == DiskFormat::Raw {
                    self.facts.interface_names = interface_names(&open.image().file);
                }
            }
        }
        if open.image().length == 0 || planned.size_bytes == Some(0) {
            let text = format!("{:?} is empty", open.image().path);
            return Err(CodedError::new(ErrorCode::Disk, text).with_fix("copy the file again"));
        }
        planned.open = Some(open);
        Ok(())
    }

    fn read_variables(
        &mut self,
        package: &Package,
        search: &Search,
        disk: &Disk,
    ) -> Result<(), CodedError> {
        let opened = package.open_disk(disk, search);
        if let Some(open) = opened.map_err(|error| coded(&error))? {
            let content = uefi_variables::convert(&source::state(&open)?);
            self.facts.has_keys = content.as_deref().map(godwit_vmm::secure_boot::is_enforced);
            self.variables = content.map(|content| State {
                content,
                files: open.paths(),
            });
        }
        if self.variables.is_none() {
            let detail = "not an OVMF variable store; the VM starts with an empty store, without its boot entries";
            self.losses.push(Loss::new(&disk.id, detail, true));
        }
        Ok(())
    }

    fn read_tpm(&mut self, package: &Package, import: &Import) -> Result<(), CodedError> {
        let is_skipped = import.skips(Vm::TPM_STATE);
        let disk = package.vm.tpm_state.as_ref().filter(|_| !is_skipped);
        let opened = disk.map_or(Ok(None), |disk| package.open_disk(disk, &import.search()));
        let Some(open) = opened.map_err(|error| coded(&error))? else {
            let detail = "the VM gets an empty TPM; disks and secrets that are sealed to the old one cannot be unlocked";
            self.losses.push(Loss::new("TPM", detail, !is_skipped));
            return Ok(());
        };
        let mut content = source::state(&open)?;
        content.resize(DiskSpec::STATE_BYTES as usize, 0);
        if !godwit_vmm::tpm::is_importable(&content) {
            let text = format!(
                "{:?} is not the unencrypted state of swtpm's TPM 2.0",
                open.image().path
            );
            return Err(CodedError::new(ErrorCode::Disk, text)
                .with_fix("name the right file with --disk tpm-state=FILE"));
        }
        self.tpm_state = Some(State {
            content,
            files: open.paths(),
        });
        let detail = "the TPM keeps its keys, but the boot measurements change; have the recovery key of BitLocker or LUKS ready";
        self.losses.push(Loss::new("PCR values", detail, false));
        Ok(())
    }

    fn check_disk_count(&mut self) {
        let limit = MAX_GUEST_VOLUMES
            - usize::from(self.vm.firmware == Firmware::Uefi)
            - usize::from(self.hardware.options().tpm);
        let count = self.disks.len();
        let (text, fix) = if count == 0 {
            let text = "the VM has no disk that can be imported".to_owned();
            (text, "create the VM with `godwit vm create` instead")
        } else if count > limit {
            let text = format!("the VM has {count} disks, but can have only {limit}");
            (text, "omit some with --skip")
        } else {
            return;
        };
        self.problems
            .push(CodedError::new(ErrorCode::ConfigInvalid, text).with_fix(fix));
    }

    fn attach_nics(&mut self, session: &Session, import: &Import) {
        let vm = self.vm;
        session.warn(&networks::unused(&import.nets, &vm.nics));
        for nic in vm.nics.iter().filter(|nic| !import.skips(&nic.id)) {
            match networks::attach(session, &import.nets, nic) {
                Ok(mut attached) => {
                    if import.new_macs {
                        attached.mac = None;
                    }
                    self.request.networks.push(attached);
                }
                Err(error) => self.problems.push(error),
            }
        }
        self.problems
            .extend(networks::check_macs(session, &self.request.networks).err());
    }

    fn check_name(&mut self, session: &Session) {
        let name = &self.request.name;
        if let Ok(taken) = session.get::<Guest>(name) {
            let text = format!("the name {name:?} is already used by VM {}", taken.id);
            let error = CodedError::new(ErrorCode::AlreadyExists, text);
            self.problems
                .push(error.with_fix("choose another name with --name"));
        }
    }

    fn check_losses(&mut self) {
        let major = self.losses.iter().filter(|loss| loss.major);
        let major: Vec<_> = major
            .map(|loss| format!("{} [{}]", loss.item, loss.detail))
            .collect();
        if !major.is_empty() {
            let text = format!("cannot carry over {}", major.join(", "));
            let error = CodedError::new(ErrorCode::DeviceIncompatible, text);
            self.problems
                .push(error.with_fix("to import the VM anyway, add --accept-losses"));
        }
    }
}

fn request(import: &Import, vm: &Vm) -> Result<CreateGuest, CodedError> {
    let name = import.name.clone().or_else(|| vm.valid_name());
    let name = name.ok_or_else(|| {
        usage(
            "the source has no usable VM name",
            "specify one with --name",
        )
    })?;
    let firmware = match vm.firmware {
        Firmware::Bios => godwit_proto::firmware::Firmware::from("bios"),
        Firmware::Uefi => godwit_proto::firmware::Firmware::Installed,
    };
    Ok(CreateGuest {
        settings: Default::default(),
        labels: map(&import.labels),
        vcpus: import.vcpus.unwrap_or(vm.vcpus),
        memory_bytes: import
            .memory
            .map_or(vm.memory_bytes.max(MIN_MEMORY_BYTES), |size| size.0),
        firmware: Some(firmware.to_string()),
        hardware: godwit_proto::api::Hardware {
            uuid: vm.uuid.clone().filter(|_| !import.new_uuid),
            watchdog: vm.watchdog.then_some(true),
            ..Default::default()
        },
        guest_agent: vm.guest_agent,
        // A separate request starts it, so that a failed start cannot be taken for a failed import.
        start: false,
        ..CreateGuest::new(name)
    })
}

/// Rejects a mistyped ID, because ignoring its option could import the wrong file.
fn check_ids(import: &Import, vm: &Vm) -> Result<(), CodedError> {
    let disks: Vec<&str> = vm.storage().map(|disk| disk.id.as_str()).collect();
    let nics: Vec<&str> = vm.nics.iter().map(|nic| nic.id.as_str()).collect();
    let devices = [&disks[..], &nics].concat();
    let names = import
        .hardware
        .interface_names
        .iter()
        .map(|(id, _)| ("--interface-name", id, &nics));
    let files = import.disks.iter().map(|(id, _)| ("--disk", id, &disks));
    let formats = import
        .disk_formats
        .iter()
        .map(|(id, _)| ("--disk-format", id, &disks));
    let skipped = import.skipped.iter().map(|id| ("--skip", id, &devices));
    for (option, id, known) in files.chain(formats).chain(skipped).chain(names) {
        if !known.iter().any(|known| known.eq_ignore_ascii_case(id)) {
            let text = format!("{option}: the source has no device {id:?}");
            let fix = format!("use one of: {}", known.join(", "));
            return Err(usage(text, fix));
        }
    }
    Ok(())
}

fn of_disk(disk: &Disk, mut error: CodedError) -> CodedError {
    if disk.cdrom || disk.id == Vm::VARIABLES {
        let skip = format!("--skip {} omits it", godwit_system::shell::word(&disk.id));
        error.fix = error.fix.take().map(|fix| format!("{fix}; {skip}"));
    }
    error.causing(format!("cannot import {}", disk.id))
}
