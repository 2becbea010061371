//! `godwit run IMAGE`: what a system image needs to run here, without a cluster: a disk of its own, and a second one
//! with which cloud-init configures it.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use clap::Args;
use godwit_image::{ImageError, Limits, Seed, Source, grow, inspect, to_raw};
use godwit_proto::api::Provisioner;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::{DiskSpec, GuestSpec, Kernel};
use godwit_system::random;
use godwit_system::size::{Size, bytes};

use crate::cli::common::error::{prefixed, usage};
use crate::cli::common::output::Output;
use crate::cli::common::seed_args::SeedArgs;
use crate::cli::storage::images::LARGEST;

/// The smallest disk that a system gets, since images are made as small as they can be. Only what is written takes room.
pub(crate) const SMALLEST: u64 = 10 << 30;

/// A system image to run.
#[derive(Args, Clone, Debug)]
pub(crate) struct ImageArgs {
    /// OS disk image, such as a distribution's cloud image: qcow2, raw, VMDK or VHD, optionally compressed. The VM boots
    /// the image's kernel from a temporary copy that is discarded on exit
    #[arg(value_name = "IMAGE", conflicts_with_all = ["kernel", "initrd"])]
    image: Option<PathBuf>,
    /// Also read the image's qcow2 backing files, from its directory. Use this only for images that you trust
    #[arg(long, requires = "image")]
    follow_backing: bool,
    /// Persist the VM's disk in this file. Its cloud-init configuration is kept in FILE.seed, its UUID in FILE.uuid, and its
    /// UEFI variables and TPM state in FILE.uefi and FILE.tpm. If the file exists, the VM boots from it and IMAGE is not needed
    #[arg(long, value_name = "FILE", conflicts_with_all = ["kernel", "initrd"])]
    keep: Option<PathBuf>,
    /// Disk size; only written data uses space [default: the image size, at least 10G]
    #[arg(long, value_name = "SIZE")]
    disk_size: Option<Size>,
    #[command(flatten)]
    seed: SeedArgs,
}

/// The open files of a guest's disks. A disk without a name is gone with the last descriptor.
#[derive(Debug)]
pub(crate) struct Disks(#[expect(dead_code, reason = "held, not used")] Vec<File>);

impl ImageArgs {
    /// Whether the guest's disks have no names, so that only this process finds them.
    pub(crate) const fn is_scratch(&self) -> bool {
        self.image.is_some() && self.keep.is_none()
    }

    /// The file that keeps the guest's disk.
    pub(crate) fn keep(&self) -> Option<&Path> {
        self.keep.as_deref()
    }

    /// Whether the guest runs an installed system.
    pub(crate) const fn is_given(&self) -> bool {
        self.image.is_some() || self.keep.is_some()
    }

    /// Makes the disks of the image's guest, and enters them and the kernel into `spec`, before its other disks. With
    /// `has_cdrom` and without an image, a disk that does not exist is made empty: a system is to be installed there.
    pub(crate) fn prepare(
        &self,
        spec: &mut GuestSpec,
        has_cdrom: bool,
        output: Output,
    ) -> Result<Option<Disks>, CodedError> {
        if let (None, Some(keep), true) = (&self.image, &self.keep, has_cdrom) {
            let file = match self.empty(keep)? {
                Some(file) => file,
                None => self.kept(keep, output)?,
            };
            spec.disks.insert(0, disk("system", text(keep)?, false));
            return Ok(Some(Disks(vec![file])));
        }
        // Asked for and checked before the copy, which can take long.
        let mut seed = match self.is_given() {
            true => self.seed(spec)?,
            false => Seed::default(),
        };
        let (system, path) = match (&self.image, &self.keep) {
            (_, Some(keep)) => (self.kept(keep, output)?, text(keep)?),
            (Some(image), None) => {
                let file = scratch()?;
                self.copy(image, &file, &godwit_image::scratch_dir(), output)?;
                let path = path_of(&file);
                (file, path)
            }
            (None, None) if self.seed.is_given() => return Err(no_image(SeedArgs::NEED_IMAGE)),
            (None, None) if self.disk_size.is_some() => {
                return Err(no_image("--disk-size requires an image"));
            }
            (None, None) => return Ok(None),
        };
        let (_, detected) = godwit_image::inspect_system(&system);
        seed.provisioner = self.seed.provisioner(detected.provisioner, spec.nets.len());
        for warning in seed.check()? {
            output.warn(&warning);
        }
        // Only cloud-init logs the console in, and a disk that is kept may have users already.
        let has_console_login = matches!(
            seed.provisioner,
            None | Some(Provisioner::CloudInit | Provisioner::CloudInitNetplan)
        );
        if self.image.is_some() && !has_console_login && !self.seed.has_login(&seed) {
            output.warn("the VM gets no SSH key, password or user data, so nobody can log in unless its image has its own login; add --ssh-key or --password");
        }
        let volume = seed.volume()?;
        let (seed, seed_path) = match &self.keep {
            Some(keep) => kept_seed(keep, &volume)?,
            None => {
                let file = scratch()?;
                let written = (&file).write_all(&volume);
                written.map_err(|error| unwritable(&error))?;
                let path = path_of(&file);
                (file, path)
            }
        };
        spec.boot.kernel = Kernel::File(path.clone());
        spec.disks.insert(0, disk("system", path, false));
        spec.disks.insert(1, disk("seed", seed_path, true));
        Ok(Some(Disks(vec![system, seed])))
    }

    /// A new, empty disk in the file `keep`; `None` if the file exists.
    fn empty(&self, keep: &Path) -> Result<Option<File>, CodedError> {
        let mut options = OpenOptions::new();
        match options.read(true).write(true).create_new(true).open(keep) {
            Ok(file) => {
                let size = self.disk_size.map_or(SMALLEST, |size| size.0);
                grow(&file, size).map_err(|error| unwritable(&error))?;
                Ok(Some(file))
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(None),
            Err(error) => Err(cannot_open(keep, &error)),
        }
    }

    /// The disk that is kept in the file `keep`, made from the image if it does not exist.
    fn kept(&self, keep: &Path, output: Output) -> Result<File, CodedError> {
        let failed = |error: io::Error| cannot_open(keep, &error);
        match OpenOptions::new().read(true).write(true).open(keep) {
            Ok(file) => {
                if let Some(size) = self.disk_size {
                    let now = file.metadata().map_err(failed)?.len();
                    grow(&file, size.0.max(now)).map_err(failed)?;
                }
                return Ok(file);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(failed(error)),
        }
        let image = self
            .image
            .as_ref()
            .ok_or_else(|| no_image(&format!("{} does not exist yet", keep.display())))?;
        let folder = folder_of(keep);
        // It gets its name when it is complete.
        let mut options = tempfile::Builder::new();
        let file = options
            .prefix(".godwit-")
            .tempfile_in(folder)
            .map_err(failed)?;
        self.copy(image, file.as_file(), folder, output)?;
        file.as_file().sync_all().map_err(failed)?;
        let file = file.persist_noclobber(keep);
        file.map_err(|error| failed(error.error))
    }

    /// Writes the disk in `image` to `file`, as large as it shall be.
    fn copy(
        &self,
        image: &Path,
        file: &File,
        folder: &Path,
        output: Output,
    ) -> Result<(), CodedError> {
        let about = |error: ImageError| prefixed(&image.display().to_string(), error.into());
        let source = Source::open(image)
            .map_err(about)?
            .follow_backing(self.follow_backing);
        let info = inspect(&source).map_err(about)?;
        if let (Some(Size(given)), Some(size)) = (self.disk_size, info.virtual_size)
            && size > given
        {
            let text = format!(
                "{}: the image's virtual size is {}, but --disk-size is {}",
                image.display(),
                bytes(size),
                bytes(given)
            );
            return Err(CodedError::new(ErrorCode::Disk, text)
                .with_fix(format!("use --disk-size {size} or larger, or omit it")));
        }
        let limits = Limits {
            disk_bytes: LARGEST,
            scratch: folder.into(),
        };
        let name = image
            .file_name()
            .unwrap_or(image.as_os_str())
            .display()
            .to_string();
        let mut progress = |done: u64, all: u64| {
            if output.shows_progress() {
                let share = (done * 100).checked_div(all).unwrap_or(100).min(100);
                let _ = write!(io::stderr(), "\r\x1b[Kgodwit: copying {name}: {share} %");
            }
            ControlFlow::Continue(())
        };
        let copied = to_raw(&source, file, &limits, &mut progress);
        if output.shows_progress() {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
        let size = copied.map_err(about)?;
        let wanted = self.disk_size.map_or(size.max(SMALLEST), |size| size.0);
        grow(file, wanted).map_err(|error| unwritable(&error))
    }

    fn seed(&self, spec: &GuestSpec) -> Result<Seed, CodedError> {
        let seed = self.seed.read(&spec.name)?;
        // A disk that is kept has the same id at each start, or cloud-init would make new host keys.
        let instance_id = match &self.keep {
            Some(keep) => {
                let path = std::path::absolute(keep).unwrap_or_else(|_| keep.clone());
                let is_plain = |c: char| c.is_ascii_alphanumeric();
                path.to_string_lossy().replace(|c| !is_plain(c), "-")
            }
            None => {
                let id = random::bytes::<8>()?;
                format!("{:016x}", u64::from_le_bytes(id))
            }
        };
        Ok(Seed {
            instance_id,
            password: self.seed.login.prompt()?.or(seed.password),
            console_login: true,
            ..seed
        })
    }
}

pub(crate) fn disk(id: &str, path: String, read_only: bool) -> DiskSpec {
    DiskSpec {
        id: id.into(),
        path,
        read_only,
        discard: !read_only,
        direct: false,
        queues: None,
    }
}

pub(crate) fn cannot_open(keep: &Path, error: &io::Error) -> CodedError {
    let text = format!("cannot open or create {}: {error}", keep.display());
    CodedError::new(ErrorCode::Disk, text).with_fix("check the path and its permissions")
}

/// Writes the volume for cloud-init beside a disk that is kept, where a snapshot of the guest finds it again.
fn kept_seed(keep: &Path, volume: &[u8]) -> Result<(File, String), CodedError> {
    let mut path = keep.as_os_str().to_owned();
    path.push(".seed");
    let path = PathBuf::from(path);
    let written = tempfile::NamedTempFile::new_in(folder_of(keep)).and_then(|mut file| {
        file.write_all(volume)?;
        file.persist(&path).map_err(|error| error.error)
    });
    let file = written.map_err(|error| {
        let text = format!("cannot write {}: {error}", path.display());
        CodedError::new(ErrorCode::Disk, text).with_fix("check that its directory is writable")
    })?;
    Ok((file, text(&path)?))
}

pub(crate) fn folder_of(path: &Path) -> &Path {
    match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    }
}

/// A file without a name: nothing is left of it, however this process ends.
fn scratch() -> Result<File, CodedError> {
    let folder = godwit_image::scratch_dir();
    tempfile::tempfile_in(&folder).map_err(|error| {
        let text = format!("cannot create a file in {}: {error}", folder.display());
        CodedError::new(ErrorCode::Disk, text).with_fix("set TMPDIR to another directory")
    })
}

/// A path at which this process can open a file that has no name.
fn path_of(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

fn no_image(why: &str) -> CodedError {
    let example = "specify an OS image, as in: godwit run debian-13-genericcloud-amd64.qcow2";
    usage(why, example)
}

pub(crate) fn text(path: &Path) -> Result<String, CodedError> {
    path.to_str().map(str::to_owned).ok_or_else(|| {
        let text = format!("the path {} is not valid UTF-8", path.display());
        usage(text, "choose another path")
    })
}

fn unwritable(error: &io::Error) -> CodedError {
    CodedError::new(
        ErrorCode::Disk,
        format!("cannot write the VM's disk: {error}"),
    )
    .with_fix("check that its directory has free space, or set TMPDIR to another one")
}
