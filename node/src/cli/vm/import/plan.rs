//! Decides what an import creates, and collects everything that prevents it. Nothing is changed yet.

use std::path::PathBuf;

use godwit_image::inspect;
use godwit_import::{Disk, Firmware, Location, Loss, OpenDisk, Package, Search, Vm};
use godwit_proto::api::{CreateGuest, Guest, NewDisk};
use godwit_proto::cluster::limits::MAX_GUEST_VOLUMES;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::super::create::map;
use super::super::new_volumes::make_for;
use super::source::{self, coded};
use super::target::Target;
use super::{Import, networks};
use crate::cli::session::Session;

/// An import that has not begun. The source's disks stay locked while this exists.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    pub(super) vm: &'a Vm,
    /// The request for the VM, without its disks.
    pub(super) request: CreateGuest,
    pub(super) disks: Vec<PlannedDisk<'a>>,
    /// The UEFI variable store, if the source has one that can be used.
    pub(super) variables: Option<Vec<u8>>,
    /// The files that `variables` was read from.
    pub(super) variable_files: Vec<PathBuf>,
    /// Absent only if there is a problem.
    pub(super) target: Option<Target>,
    pub(super) losses: Vec<Loss>,
    pub(super) problems: Vec<CodedError>,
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
        let mut plan = Self {
            vm,
            request: request(import, vm)?,
            disks: Vec::new(),
            variables: None,
            variable_files: Vec::new(),
            target: None,
            losses: vm.losses.clone(),
            problems: Vec::new(),
        };
        for id in &import.skipped {
            plan.losses
                .push(Loss::new(id, "omitted with --skip", false));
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
        plan.check_disk_count();
        plan.attach_nics(session, import);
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
            planned.size_bytes = inspect(&source::source(&open)?)?.virtual_size;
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
            self.variables = source::variables(&open)?;
            self.variable_files = open.paths();
        }
        if self.variables.is_none() {
            let detail = "not an OVMF variable store; the VM starts with an empty store, without its boot entries";
            self.losses.push(Loss::new(&disk.id, detail, true));
        }
        Ok(())
    }

    fn check_disk_count(&mut self) {
        let limit = MAX_GUEST_VOLUMES - usize::from(self.vm.firmware == Firmware::Uefi);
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
        CodedError::new(ErrorCode::Usage, "the source has no usable VM name")
            .with_fix("specify one with --name")
    })?;
    let firmware = match vm.firmware {
        Firmware::Bios => godwit_proto::firmware::Firmware::from("bios"),
        Firmware::Uefi => godwit_proto::firmware::Firmware::Installed,
    };
    Ok(CreateGuest {
        labels: map(&import.labels),
        vcpus: vm.vcpus,
        memory_bytes: vm.memory_bytes,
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
    let disks = vm.disks.iter().chain(&vm.variables);
    let disks: Vec<&str> = disks.map(|disk| disk.id.as_str()).collect();
    let mut devices = disks.clone();
    devices.extend(vm.nics.iter().map(|nic| nic.id.as_str()));
    let files = import.disks.iter().map(|(id, _)| ("--disk", id, &disks));
    let formats = import
        .disk_formats
        .iter()
        .map(|(id, _)| ("--disk-format", id, &disks));
    let skipped = import.skipped.iter().map(|id| ("--skip", id, &devices));
    for (option, id, known) in files.chain(formats).chain(skipped) {
        if !known.iter().any(|known| known.eq_ignore_ascii_case(id)) {
            let text = format!("{option}: the source has no device {id:?}");
            let fix = format!("use one of: {}", known.join(", "));
            return Err(CodedError::new(ErrorCode::Usage, text).with_fix(fix));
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
