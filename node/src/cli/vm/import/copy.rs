//! Copies the disks to new volumes and creates the VM, or removes what it has created.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use godwit_client::{NewImage, is_transient};
use godwit_image::{Limits, PoolFile, Source, scratch_dir, to_raw};
use godwit_import::{Firmware, OpenDisk};
use godwit_proto::api::{CreateVolume, Disk, Image, NewDisk, Provisioning, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::DiskSpec;
use godwit_system::random;
use godwit_system::signals::Signals;
use godwit_system::wait::{Watched, ready};
use serde_json::Value;

use super::hardware::{Facts, Hardware};
use super::plan::{Plan, State};
use super::source::{coded, examine, scratch_file, source, unwritable};
use super::target::Target;
use super::{Import, report};
use crate::cli::common::current_project::beside;
use crate::cli::common::session::Session;
use crate::cli::storage::images::{LARGEST, Line};
use crate::cli::storage::volume::erase;
use crate::cli::vm::new_volumes::make_for;

/// The longest time that a node may take to fetch and copy an image.
const COPY_TIMEOUT: Duration = Duration::from_hours(6);

/// Creates the volumes and the VM, and remembers what it has created.
#[derive(Debug)]
pub(super) struct Copier<'a> {
    session: &'a mut Session,
    /// The name of the new VM.
    vm: &'a str,
    target: &'a Target,
    signals: Signals,
    volumes: Vec<Volume>,
    /// Present while the boot disk is copied, because most formats can be searched only once they are raw.
    examining: Option<Facts>,
}

impl<'a> Copier<'a> {
    pub(super) const fn new(
        session: &'a mut Session,
        vm: &'a str,
        target: &'a Target,
        signals: Signals,
    ) -> Self {
        Self {
            session,
            vm,
            target,
            signals,
            volumes: Vec::new(),
            examining: None,
        }
    }

    /// Creates the VM last, so that it never exists without its data. Returns the cluster's response.
    pub(super) fn create_vm(
        &mut self,
        import: &Import,
        plan: &Plan<'_>,
    ) -> Result<Value, CodedError> {
        let mut request = plan.request.clone();
        let mut facts = plan.facts.clone();
        for planned in &plan.disks {
            self.check_signals()?;
            let cdrom = planned.disk.cdrom;
            let index = request
                .disks
                .iter()
                .filter(|disk| disk.cdrom == cdrom)
                .count();
            let id = format!("{}{index}", if cdrom { Disk::CDROM } else { "disk" });
            // `godwit vm eject` recognizes the volume of a CD-ROM by its name.
            let purpose = if cdrom { Disk::CDROM } else { id.as_str() };
            self.examining = (!cdrom && index == 0).then(|| facts.clone());
            let volume = match &planned.open {
                Some(open) => self.copy_disk(purpose, open),
                None => self.blank(purpose, planned.size_bytes.unwrap_or(0)),
            };
            let volume = volume
                .map_err(|error| error.causing(format!("cannot copy {}", planned.disk.id)))?;
            facts = self.examining.take().unwrap_or(facts);
            request.disks.push(NewDisk {
                id: Some(id),
                read_only: planned.disk.read_only,
                cdrom,
                ..NewDisk::new(volume)
            });
        }
        let mut hardware = Hardware::choose(import, plan.vm, &facts);
        hardware.apply(&mut request);
        hardware.losses.retain(|loss| !plan.losses.contains(loss));
        report::warn(self.session, &hardware.losses);
        for (nic, planned) in request.networks.iter().zip(&plan.request.networks) {
            if nic != planned
                && let (Some(id), Some(name)) = (&nic.id, &nic.interface_name)
            {
                self.session.say(&format!(
                    "naming {id} {name}, as in the guest's network configuration"
                ));
            }
        }
        for (is_present, id, purpose, state) in [
            (
                plan.vm.firmware == Firmware::Uefi,
                DiskSpec::UEFI_VARIABLES,
                "uefi",
                &plan.variables,
            ),
            (
                hardware.options().tpm,
                DiskSpec::TPM_STATE,
                "tpm",
                &plan.tpm_state,
            ),
        ] {
            if is_present {
                let volume = self.copy_state(purpose, state.as_ref())?;
                request.disks.push(NewDisk {
                    id: Some(id.into()),
                    ..NewDisk::new(volume)
                });
            }
        }
        for open in plan.disks.iter().filter_map(|disk| disk.open.as_ref()) {
            open.check_unchanged().map_err(|error| coded(&error))?;
        }
        self.check_signals()?;
        self.session.change(self.session.client.create(&request))
    }

    /// Deletes the volumes that were created, and returns the error to report.
    pub(super) fn roll_back(&mut self, plan: &Plan<'_>, error: CodedError) -> CodedError {
        // Ctrl-C also makes `qemu-img` and uploads fail.
        let error = self.check_signals().err().unwrap_or(error);
        for volume in &self.volumes {
            // If the VM was created after all, the cluster rejects this.
            if let Err(failure) = erase(self.session, &volume.id, &volume.name) {
                let name = &volume.name;
                self.session.warn(&[format!(
                    "volume {name} remains: {}; remove it with `godwit volume delete {name}`",
                    failure.message
                )]);
            }
        }
        if is_transient(&error) || error.code() == ErrorCode::TimedOut {
            self.session.warn(&[format!(
                "the last request may have succeeded; look for {} in `godwit vm list` and `godwit volume list`",
                plan.request.name
            )]);
        }
        error
    }

    fn copy_state(&mut self, purpose: &str, state: Option<&State>) -> Result<String, CodedError> {
        let Some(state) = state else {
            return self.blank(purpose, DiskSpec::STATE_BYTES);
        };
        announce(self.session, purpose, &state.files);
        let file = scratch_file()?;
        file.write_all_at(&state.content, 0).map_err(unwritable)?;
        file.set_len(DiskSpec::STATE_BYTES).map_err(unwritable)?;
        let source = Source::from_file(file)?.declared_raw(DiskSpec::STATE_BYTES);
        self.copy(purpose, &source)
    }

    fn copy_disk(&mut self, purpose: &str, disk: &OpenDisk) -> Result<String, CodedError> {
        announce(self.session, purpose, &disk.paths());
        if !disk.is_packed() {
            return self.copy(purpose, &source(disk)?);
        }
        let line = Line::new(self.session.output, purpose, "extracted");
        let extracted = disk.extract(scratch_file()?, LARGEST, |done| {
            line.tell(done, done.max(disk.image().length));
            self.flow()
        });
        self.session.output.progress("");
        let extracted = extracted.map_err(|error| coded(&error))?;
        self.copy(purpose, &source(&extracted)?)
    }

    /// Creates a volume with the content of `source`, and returns its ID.
    fn copy(&mut self, purpose: &str, source: &Source) -> Result<String, CodedError> {
        let target = self.target;
        let Some(directory) = &target.directory else {
            let raw = scratch_file()?;
            let size = self.convert(purpose, source, &raw)?;
            return self.upload(purpose, raw, size);
        };
        let file = PoolFile::write_with(directory, |raw| self.convert(purpose, source, raw))?;
        let request = CreateVolume {
            content_follows: true,
            ..target.place.volume(String::new(), file.size())
        };
        let id = self.create_volume(purpose, request)?;
        file.become_volume(&id)?;
        Ok(id)
    }

    fn convert(&mut self, purpose: &str, source: &Source, raw: &File) -> Result<u64, CodedError> {
        let limits = Limits {
            disk_bytes: LARGEST,
            scratch: scratch_dir(),
        };
        let line = Line::new(self.session.output, purpose, "copied");
        let size = to_raw(source, raw, &limits, &mut |done, all| {
            line.tell(done, all);
            self.flow()
        });
        self.session.output.progress("");
        let size = size?;
        if let Some(facts) = &mut self.examining {
            examine(raw, size, facts)?;
        }
        Ok(size)
    }

    /// The API accepts disk content only as an image, so the volume is created from a temporary one.
    fn upload(
        &mut self,
        purpose: &str,
        mut raw: File,
        size_bytes: u64,
    ) -> Result<String, CodedError> {
        raw.rewind().map_err(unwritable)?;
        // Random, so that the cleanup can never delete another image.
        let name = format!("import-{:016x}", u64::from_le_bytes(random::bytes()?));
        let name = beside(self.vm, &name);
        let provisioning = Provisioning::default();
        let image = NewImage {
            name: &name,
            size_bytes,
            startup: None,
            provisioning: &provisioning,
        };
        let line = Line::new(self.session.output, purpose, "sent");
        let content = Interruptible(raw, self.signals);
        let upload = self
            .session
            .client
            .import_image(image, content, move |done| line.tell(done, size_bytes));
        let uploaded = self.session.client.block_on(upload);
        self.session.output.progress("");
        let volume = uploaded.map_err(CodedError::from).and_then(|_| {
            let request = CreateVolume {
                image: Some(name.clone()),
                ..self.target.place.volume(String::new(), 0)
            };
            let patient = self.session.client.with_timeout(COPY_TIMEOUT);
            let usual = std::mem::replace(&mut self.session.client, patient);
            let volume = self.create_volume(purpose, request);
            self.session.client = usual;
            volume
        });
        if let Err(error) = self.session.client.delete::<Image>(&name).wait()
            && error.code() != ErrorCode::NotFound
        {
            self.session.warn(&[format!(
                "the temporary image {name} may remain: {}; remove it with `godwit image delete {name}`",
                error.message
            )]);
        }
        volume
    }

    fn blank(&mut self, purpose: &str, size_bytes: u64) -> Result<String, CodedError> {
        let request = self.target.place.volume(String::new(), size_bytes);
        self.create_volume(purpose, request)
    }

    fn create_volume(
        &mut self,
        purpose: &str,
        request: CreateVolume,
    ) -> Result<String, CodedError> {
        let volume = make_for(self.session, self.vm, purpose, request)?;
        let id = volume.id.clone();
        self.volumes.push(volume);
        Ok(id)
    }

    fn flow(&self) -> ControlFlow<()> {
        match has_arrived(self.signals) {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }

    fn check_signals(&self) -> Result<(), CodedError> {
        match has_arrived(self.signals) {
            true => Err(
                CodedError::new(ErrorCode::Cancelled, "the import was interrupted")
                    .with_fix("run the command again"),
            ),
            false => Ok(()),
        }
    }
}

/// A file whose upload ends when a signal arrives.
struct Interruptible(File, Signals);

impl Read for Interruptible {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match has_arrived(self.1) {
            true => Err(io::Error::other("the upload was interrupted")),
            false => self.0.read(buffer),
        }
    }
}

/// An untrusted source chooses these files, so the user must see which ones end up in the VM.
fn announce(session: &Session, purpose: &str, files: &[PathBuf]) {
    for file in files {
        session.say(&format!("copying {file:?} to {purpose}"));
    }
}

fn has_arrived(signals: Signals) -> bool {
    let arrived = ready([Watched::readable(&signals)], Some(Instant::now()));
    matches!(arrived, Ok([true]))
}
