//! Blocks are shared only within a file system. So a pool on another one than the image store keeps a copy of each image
//! that its volumes were created from. No volume depends on that file.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use godwit_proto::cluster::VolumeOrigin;
use godwit_proto::id::{ImageId, NodeId};
use godwit_system::extents::exclusive_bytes;
use rustix::io::Errno;

use crate::directory::Directory;
use crate::{ImageReader, StateReader};

const PREFIX: &str = ".image-";
/// The file of a volume is written before the log has the volume.
const GRACE: Duration = Duration::from_secs(60);

/// Opens the image on the file system of `pool`. `None` if that takes a copy, and `may_copy` rejects its bytes or a
/// file system lacks support.
pub(super) fn open(
    pool: &Directory,
    id: ImageId,
    image: &ImageReader,
    may_copy: &dyn Fn(u64) -> bool,
) -> io::Result<Option<File>> {
    if image.0.metadata()?.dev() == pool.path().metadata()?.dev() {
        return image.0.try_clone().map(Some);
    }
    // Concurrent callers wait for one copy. The lock ends with `image`.
    match image.0.lock() {
        // NFS gives exclusive locks only to writers.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::BADF) => return Ok(None),
        locked => locked?,
    }
    let name = base_name(id);
    match pool.open_existing(&name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        // Other users may be able to create files in the pool.
        Ok(base) if base.metadata()?.uid() != image.0.metadata()?.uid() => return Ok(None),
        found => return found.map(Some),
    }
    if !may_copy(image.allocated_bytes()) {
        return Ok(None);
    }
    let base = match pool.create_unnamed() {
        // NFS 4.2 can share blocks, but has no `O_TMPFILE`.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::OPNOTSUPP) => return Ok(None),
        created => created?,
    };
    godwit_image::clone_file(&image.0, &base)?;
    base.sync_all()?;
    pool.link_unnamed(&base, &name)?;
    Ok(Some(base))
}

/// The name of the copy of an image.
pub(crate) fn base_name(id: ImageId) -> String {
    format!("{PREFIX}{id}")
}

/// The image that a file of this name is a copy of.
pub(crate) fn image_of_base(name: &str) -> Option<ImageId> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

/// Whether `name` is the copy of an image, and need not be reported. It is deleted if the image or its last volume on `node` is gone, or if
/// that gives space to a pool that `is_short` of it.
pub(super) fn reconcile(
    cluster: &impl StateReader,
    node: NodeId,
    pool: &Directory,
    name: &str,
    is_short: &dyn Fn() -> bool,
) -> bool {
    let Some(id) = image_of_base(name) else {
        return false;
    };
    let written = pool
        .path()
        .join(name)
        .symlink_metadata()
        .and_then(|file| file.modified());
    let is_new = written.is_ok_and(|at| at.elapsed().is_ok_and(|age| age < GRACE));
    let is_useful = cluster.read_state(|state| {
        let mut volumes = state.volumes_on(node);
        state.image(id).is_some()
            && (is_new || volumes.any(|one| one.origin() == Some(VolumeOrigin::Image(id))))
    });
    let frees_space = || {
        let file = pool.open_existing(name);
        file.and_then(|file| exclusive_bytes(&file))
            .is_ok_and(|bytes| bytes > 0)
    };
    is_useful && !(is_short() && frees_space()) || pool.remove(name).is_ok()
}
