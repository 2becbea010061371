//! Creates and renames images, and manages the base images of volumes.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use godwit_proto::codes::CodedError;
use rustix::fs::{SeekFrom, seek};

use super::connect::check_overrides;
use super::ffi::{Image, Pool};
use super::{cannot, fence, removal};

/// The snapshot of a base image from which volumes are cloned.
const SNAPSHOT: &str = "base";
/// The default size of an RBD object.
const CHUNK_BYTES: u64 = 4 << 20;

/// Opens an image that has no unsafe overrides. `None` if it does not exist.
pub(super) fn find(pool: Pool, name: &str) -> Result<Option<Image>, CodedError> {
    check_pool(pool)?;
    let failed = cannot("open RBD image", name);
    let image = match pool.open(name) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        image => image.map_err(&failed)?,
    };
    check_overrides("image", &image.metadata().map_err(failed)?)?;
    Ok(Some(image))
}

pub(super) fn check_pool(pool: Pool) -> Result<(), CodedError> {
    check_overrides(
        "pool",
        &pool
            .metadata()
            .map_err(cannot("read", "the RBD pool's metadata"))?,
    )
}

pub(super) fn create(pool: Pool, name: &str, size_bytes: u64) -> Result<Image, CodedError> {
    check_pool(pool)?;
    pool.create(name, size_bytes)
        .and_then(|()| pool.open(name))
        .map_err(cannot("create RBD image", name))
}

pub(super) fn check(pool: Pool, name: &str) -> Result<(), CodedError> {
    let locked = fence::acquire(&create(pool, name, CHUNK_BYTES)?, 0, Duration::ZERO);
    removal::remove(pool, name)?;
    locked.map_err(cannot("lock RBD image", name))?;
    // Otherwise a missing permission would only show at the first failover. No client has this address,
    // and the entry expires after a second.
    pool.cluster
        .blocklist("127.0.0.1:1/1", 1)
        .map_err(cannot("blocklist", "Ceph clients"))
}

pub(super) fn import(pool: Pool, name: &str, content: &File) -> Result<Image, CodedError> {
    let failed = cannot("write RBD image", name);
    let size = content.metadata().map_err(&failed)?.len();
    let image = create(pool, name, size)?;
    if let Err(error) = copy(content, size, &image) {
        drop(image);
        // The first error is the one to report.
        let _ = pool.remove(name);
        return Err(failed(error));
    }
    Ok(image)
}

fn copy(content: &File, size: u64, image: &Image) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES as usize];
    let mut offset = 0;
    while offset < size {
        offset = match seek(content, SeekFrom::Data(offset)) {
            Err(rustix::io::Errno::NXIO) => break,
            found => found.unwrap_or(offset) / CHUNK_BYTES * CHUNK_BYTES,
        };
        let chunk = &mut buffer[..CHUNK_BYTES.min(size - offset) as usize];
        content.read_exact_at(chunk, offset)?;
        if chunk.iter().any(|byte| *byte != 0) {
            image.write(offset, chunk)?;
        }
        offset += CHUNK_BYTES;
    }
    image.flush()
}

pub(super) fn clone_base(
    pool: Pool,
    base: &str,
    content: &File,
    name: &str,
    size_bytes: u64,
) -> Result<(), CodedError> {
    if find(pool, base)?.is_none() {
        // A base gets its name only when it is complete. Several nodes may upload it concurrently.
        let partial = format!("{base}.{name}");
        let failed = cannot("create RBD image", base);
        import(pool, &partial, content)?
            .create_snapshot(SNAPSHOT)
            .map_err(&failed)?;
        match pool.rename(&partial, base) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => remove_base(pool, &partial)?,
            renamed => renamed.map_err(failed)?,
        }
    }
    pool.clone_snapshot(base, SNAPSHOT, name)
        .map_err(cannot("clone RBD image", base))?;
    let grown = pool.open(name).and_then(|image| image.grow(size_bytes));
    grown.map_err(|error| {
        let _ = pool.remove(name);
        cannot("resize RBD image", name)(error)
    })
}

pub(super) fn list(pool: Pool, prefix: &str) -> Result<Vec<String>, CodedError> {
    let mut names = pool.list().map_err(cannot("list", "RBD images"))?;
    names.retain(|name| name.starts_with(prefix));
    Ok(names)
}

pub(super) fn rename(pool: Pool, name: &str, to: &str) -> Result<(), CodedError> {
    // A rename that waited for space would hold up the deletions behind it.
    pool.try_when_full();
    pool.rename(name, to)
        .map_err(cannot("rename RBD image", name))
}

/// Ceph keeps a removed snapshot, and with it the image, as long as it has clones.
pub(super) fn remove_base(pool: Pool, name: &str) -> Result<(), CodedError> {
    pool.try_when_full();
    let snapshot = pool.open(name).and_then(|image| {
        image.evict_silent_owner()?;
        image.remove_snapshot(SNAPSHOT)
    });
    let removed = ignore(snapshot, &[ErrorKind::NotFound]).and_then(|()| pool.remove(name));
    ignore(
        removed,
        &[ErrorKind::NotFound, ErrorKind::DirectoryNotEmpty],
    )
    .map_err(cannot("remove RBD image", name))
}

pub(super) fn ignore(result: io::Result<()>, kinds: &[ErrorKind]) -> io::Result<()> {
    match result {
        Err(error) if kinds.contains(&error.kind()) => Ok(()),
        other => other,
    }
}
