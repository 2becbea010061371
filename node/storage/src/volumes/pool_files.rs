//! Reads a pool's directory for the rules of [`godwit_control_plane::volumes`], and applies their decisions.

use std::io;

use godwit_control_plane::volumes::{FileFacts, FileOp, Listing, VolumeFiles};
use godwit_proto::id::{NodeId, VolumeId};
use rustix::fs::{FlockOperation, fcntl_lock};

use crate::directory::Directory;

/// All files of a pool.
pub(super) fn list(pool: &Directory, me: NodeId) -> io::Result<Listing> {
    list_matching(pool, me, "")
}

/// The files of one volume in a local pool.
pub(super) fn of_local(pool: &Directory, me: NodeId, volume: VolumeId) -> io::Result<VolumeFiles> {
    Ok(list_matching(pool, me, &volume.to_string())?.into_files(volume))
}

/// The file of a volume in a shared pool, where no other files of it are created.
pub(super) fn of_shared(pool: &Directory, volume: VolumeId) -> io::Result<VolumeFiles> {
    Ok(VolumeFiles {
        main: facts(pool, &volume.to_string())?,
        ..VolumeFiles::none(volume)
    })
}

fn list_matching(pool: &Directory, me: NodeId, prefix: &str) -> io::Result<Listing> {
    let mut files = Vec::new();
    for name in pool.names()? {
        if name.starts_with(prefix)
            && let Some(facts) = facts(pool, &name)?
        {
            files.push((name, facts));
        }
    }
    Ok(Listing::new(me, files))
}

pub(super) fn facts(pool: &Directory, name: &str) -> io::Result<Option<FileFacts>> {
    Ok(pool.stat(name)?.map(|found| FileFacts {
        size_bytes: found.st_size.unsigned_abs(),
        inode: found.st_ino,
    }))
}

/// Whether a VM process has locked the file of a volume. A file that cannot be tested counts as locked.
pub(super) fn is_locked(pool: &Directory, volume: VolumeId) -> bool {
    let file = pool.open_existing(&volume.to_string());
    !file.is_ok_and(|file| fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).is_ok())
}

/// Applies `ops` in order, each durably, until one fails.
pub(super) fn apply(pool: &Directory, ops: &[FileOp]) -> io::Result<()> {
    for op in ops {
        tracing::debug!(?op, pool = %pool.path().display(), "changing a volume's file");
        match op {
            FileOp::Create { name, size_bytes } => {
                let file = pool.open_or_create(name)?;
                if file.metadata()?.len() < *size_bytes {
                    file.set_len(*size_bytes)?;
                }
                file.sync_all()?;
            }
            // A handover mark that reappears after a power failure is removed again, so the file of a running VM need not be synced.
            FileOp::Truncate { name, size_bytes } => {
                pool.open_existing(name)?.set_len(*size_bytes)?;
            }
            FileOp::Rename { name, to } => pool.rename_no_replace(name, to)?,
            FileOp::Remove { name, .. } => match pool.remove(name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            },
        }
        pool.sync()?;
    }
    Ok(())
}
