//! The file that holds guest memory.
//!
//! A memfd gets transparent huge pages only if the host's `shmem_enabled` allows it, and by default it does not. A tmpfs
//! has its own setting, so memory with transparent huge pages is a file on a private tmpfs that has no mount point.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, OnceLock};

use rustix::fs::{self, AtFlags, MemfdFlags, Mode, OFlags, SealFlags};
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags};

use super::HugePages;
use crate::locked;

/// The file's name in `/proc/PID/maps`.
const NAME: &str = "godwit-guest-memory";
/// A process that maps a file is killed when it accesses a part that was cut off meanwhile.
const FIXED_SIZE: SealFlags = SealFlags::SHRINK
    .union(SealFlags::GROW)
    .union(SealFlags::SEAL);
/// `TMPFS_MAGIC` of statfs(2).
const TMPFS: fs::FsWord = 0x0102_1994;

/// Set in a jailed process, which must not try to mount: the tmpfs file that it created in advance.
static PREPARED: OnceLock<Mutex<Option<File>>> = OnceLock::new();

/// Creates the tmpfs file for this process's guest, before the process loses the right to mount.
pub fn prepare_for_jail() {
    PREPARED.get_or_init(|| Mutex::new(tmpfs_file().ok()));
}

/// Creates a sparse memory file of `bytes`.
pub(super) fn create(bytes: u64, huge_pages: HugePages) -> io::Result<File> {
    if huge_pages == HugePages::Transparent {
        match tmpfs_file() {
            Ok(file) => return file.set_len(bytes).map(|()| file),
            Err(error) => {
                tracing::debug!(%error, "cannot create a tmpfs for guest memory; using a memfd");
            }
        }
    }
    let mut flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    if huge_pages == HugePages::Huge2M {
        flags |= MemfdFlags::HUGETLB | MemfdFlags::HUGE_2MB;
    }
    let file = File::from(fs::memfd_create(NAME, flags)?);
    file.set_len(bytes)?;
    fs::fcntl_add_seals(&file, FIXED_SIZE)?;
    Ok(file)
}

/// An empty, unlinked file on a new tmpfs, which exists as long as the file does.
pub(super) fn tmpfs_file() -> io::Result<File> {
    if let Some(prepared) = PREPARED.get() {
        let file = locked(prepared).take();
        return file.ok_or_else(|| io::ErrorKind::PermissionDenied.into());
    }
    let context = mount::fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    // Unlike `always`, `advise` can be switched off for post-copy.
    mount::fsconfig_set_string(&context, "huge", "advise")?;
    // No limit: the default is half of the host's memory, and a guest that exceeded it would get SIGBUS.
    mount::fsconfig_set_string(&context, "size", "0")?;
    mount::fsconfig_create(&context)?;
    let root = mount::fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::MOUNT_ATTR_NOEXEC,
    )?;
    let flags = OFlags::CREATE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = fs::openat(&root, NAME, flags, Mode::RUSR | Mode::WUSR)?;
    fs::unlinkat(&root, NAME, AtFlags::empty())?;
    Ok(file.into())
}

/// Whether `file` is a memfd whose size cannot change.
pub(super) fn is_sealed(file: &File) -> bool {
    fs::fcntl_get_seals(file).is_ok_and(|seals| seals.contains(FIXED_SIZE))
}

/// Whether `file` is of a kind that [`create`] returns. A tmpfs file cannot be sealed, but without a name only a
/// process that holds it can resize it, and such a process can overwrite the guest's memory anyway.
pub(super) fn is_memory_file(file: &File, huge_pages: HugePages) -> bool {
    is_sealed(file)
        || huge_pages == HugePages::Transparent
            && fs::fstatfs(file).is_ok_and(|found| found.f_type == TMPFS)
            && file
                .metadata()
                .is_ok_and(|found| found.is_file() && found.nlink() == 0)
}
