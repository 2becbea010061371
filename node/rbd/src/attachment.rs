//! Presents an image as a file that a VM process can open.
//!
//! The file is the root of a FUSE mount that is attached to no directory. The kernel destroys the mount with its last
//! descriptor, which ends `godwit rbd-helper`. So no crash leaves a mount behind.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use godwit_proto::codes::CodedError;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen,
};

use crate::protocol::{DETACHED, Operation};
use crate::{AttachOptions, Client, disk_error};

const ATTACH_TIMEOUT: Duration = Duration::from_secs(45);
const LOG_EXTENSION: &str = "rbd-log";

/// Keeps the path of an attached image valid. Files that were opened by then remain usable after it is dropped.
#[derive(Debug)]
pub struct Attachment {
    path: PathBuf,
    _mount: OwnedFd,
}

impl Client {
    /// Makes an image available at `path`. A log is created next to it.
    pub fn attach(&self, options: AttachOptions, path: &Path) -> Result<Attachment, CodedError> {
        let failed =
            |error: io::Error| disk_error(format!("cannot create {}: {error}", path.display()));
        let (device, mount) = mount()?;
        let log = File::create_new(path.with_extension(LOG_EXTENSION)).map_err(failed)?;
        // The process inherits the lock, which shows any later daemon that it is alive.
        log.lock().map_err(failed)?;
        self.run_with::<()>(
            &Operation::Attach(options),
            ATTACH_TIMEOUT,
            device.into(),
            log.into(),
        )?;
        Attachment::link(mount, path).map_err(failed)
    }
}

impl Attachment {
    /// Makes the file of a [`mount`] available at `path`.
    pub fn link(mount: OwnedFd, path: &Path) -> io::Result<Self> {
        let descriptors = fs::canonicalize("/proc/self/fd")?;
        symlink(descriptors.join(mount.as_raw_fd().to_string()), path)?;
        Ok(Self {
            path: path.into(),
            _mount: mount,
        })
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        // The descriptor's number will be reused. The directory may be gone already.
        let _ = fs::remove_file(&self.path);
    }
}

/// Detects that a VM has lost one of its images.
#[derive(Debug)]
pub struct HelperWatch(Vec<File>);

impl HelperWatch {
    /// Watches the images that were attached in `dir`, also by an earlier daemon.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self(logs(dir).flat_map(File::open).collect())
    }

    /// The reason, if a process has exited while its image was in use.
    #[must_use]
    pub fn failure(&self) -> Option<CodedError> {
        self.0.iter().find_map(|log| {
            log.try_lock_shared().ok()?;
            let mut tail = [0; 512];
            let start = log.metadata().ok()?.len().saturating_sub(tail.len() as u64);
            let length = log.read_at(&mut tail, start).ok()?;
            let tail = String::from_utf8_lossy(&tail[..length]);
            let reason = tail
                .lines()
                .last()
                .unwrap_or("the Ceph client process was killed");
            (reason != DETACHED).then(|| {
                disk_error(format!("the VM lost access to an RBD volume: {reason}"))
                    .with_fix("check `ceph status`, and that no other client uses the image")
            })
        })
    }
}

/// Detaches the images in `dir` within seconds, and fails their requests in flight. While Ceph is down, those would keep
/// a killed VM process from exiting.
pub fn force_detach(dir: &Path) {
    for log in logs(dir) {
        // The process exits when its log is gone, whoever has deleted it.
        let _ = fs::remove_file(log);
    }
}

/// Whether an image is attached in `dir`, or is being attached.
#[must_use]
pub fn has_attachments(dir: &Path) -> bool {
    logs(dir).next().is_some()
}

fn logs(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|found| found == LOG_EXTENSION))
}

/// Creates a mount whose root is a file. Returns the FUSE device and the mount.
pub fn mount() -> Result<(File, OwnedFd), CodedError> {
    let create = || -> io::Result<_> {
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
        let number = device.as_raw_fd().to_string();
        for (name, value) in [
            ("fd", &*number),
            ("rootmode", "100600"),
            ("user_id", "0"),
            ("group_id", "0"),
        ] {
            fsconfig_set_string(&context, name, value)?;
        }
        // The VM process changes its user after it has opened the file.
        fsconfig_set_flag(&context, "allow_other")?;
        fsconfig_create(&context)?;
        let flags = MountAttrFlags::MOUNT_ATTR_NOSUID
            | MountAttrFlags::MOUNT_ATTR_NODEV
            | MountAttrFlags::MOUNT_ATTR_NOEXEC;
        Ok((
            device,
            fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, flags)?,
        ))
    };
    create().map_err(|error| {
        disk_error(format!(
            "cannot create a FUSE mount, which RBD pools and attached backups need: {error}"
        ))
        .with_fix("run the node as root, and load the kernel module with `modprobe fuse`")
    })
}
