//! Removes an image, and the snapshots and removed ancestors that only it has needed (BAK-24).
//!
//! librbd attempts the latter too, but ignores failures and cannot resume after a crash.

use std::io::{self, ErrorKind};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::codes::CodedError;

use super::class::{self, Snapshot};
use super::clones::SNAPSHOT_PREFIX;
use super::ffi::{Image, Pool};
use super::images::ignore;
use super::{ancestry, cannot, intent};

const DISCARD_THREADS: usize = 16;
/// Half of the time that a removal has. What is left is freed with the image's last clone.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(300);

/// An image with clones stays in Ceph's trash until the last of them is removed.
pub(super) fn remove(pool: Pool, name: &str) -> Result<(), CodedError> {
    pool.try_when_full();
    unlink(pool, name).map_err(cannot("remove RBD image", name))?;
    finish(pool, name)
}

/// Completes a removal that has taken away the image's name. Removes no image that has one.
pub(super) fn finish(pool: Pool, name: &str) -> Result<(), CodedError> {
    pool.try_when_full();
    let run = || -> io::Result<()> {
        for id in intent::read(pool, name)? {
            finish_move(pool, &id, name)?;
            // Another node may be removing the same ancestor.
            ignore(collect(pool, &id, name), &[ErrorKind::NotFound])?;
        }
        intent::clear(pool, name)
    };
    run().map_err(cannot("free the space of RBD image", name))
}

fn unlink(pool: Pool, name: &str) -> io::Result<()> {
    let chain = ancestry::of_name(pool, name)?;
    let mut affected = intent::read(pool, name)?;
    affected.retain(|id| !chain.contains(id));
    let affected = [&chain[..], &affected].concat();
    if let Some(id) = affected.first() {
        intent::write(pool, name, &affected)?;
        finish_move(pool, id, name)?;
    }
    // librbd will need the lock of the nearest ancestor that stays.
    for id in chain.iter().skip(1) {
        if class::removed(pool, id)?.is_none() {
            free_lock(pool, id)?;
            break;
        }
    }
    if let Some(id) = chain.first() {
        let mut unfinished = class::snapshots(pool, id)?;
        unfinished.retain(|snapshot| snapshot.name.starts_with(SNAPSHOT_PREFIX));
        remove_snapshots(pool, id, &unfinished)?;
        free_lock(pool, id)?;
    }
    pool.cluster
        .set("rbd_move_parent_to_trash_on_remove", "true")?;
    ignore(pool.remove(name), &[ErrorKind::NotFound])?;
    // librbd also reports a missing image if it has failed to add one to the trash.
    match class::image_id(pool, name)? {
        Some(_) => Err(io::Error::other(
            "Ceph cannot move it to the trash; the pool may be full",
        )),
        None => Ok(()),
    }
}

fn finish_move(pool: Pool, id: &str, name: &str) -> io::Result<()> {
    match class::removed(pool, id)? {
        Some(removed) if removed.is_moving && removed.name == name => class::finish_move(pool, id),
        _ => Ok(()),
    }
}

/// Frees what nothing needs of the image `id`, after the removal of the image `name`.
fn collect(pool: Pool, id: &str, name: &str) -> io::Result<()> {
    let (mut unused, mut is_needed) = (Vec::new(), false);
    for snapshot in class::snapshots(pool, id)? {
        let is_abandoned = match snapshot.name.strip_prefix(SNAPSHOT_PREFIX) {
            // A VM's client takes the snapshot, and may do so after the request was given up.
            Some(clone) => clone == name || intent::read(pool, clone)?.is_empty(),
            None => snapshot.is_removed,
        };
        match is_abandoned && snapshot.clones == 0 {
            true => unused.push(snapshot),
            false => is_needed = true,
        }
    }
    // An image that is still moving is left to its own removal.
    let removed = class::removed(pool, id)?.filter(|removed| !removed.is_moving);
    remove_snapshots(pool, id, &unused)?;
    match removed {
        Some(_) if !is_needed => free_lock(pool, id).and_then(|()| pool.remove_from_trash(id)),
        Some(removed) if removed.name == name => discard_content(&open(pool, id)?),
        _ => Ok(()),
    }
}

fn remove_snapshots(pool: Pool, id: &str, snapshots: &[Snapshot]) -> io::Result<()> {
    for snapshot in snapshots {
        let removed = open(pool, id).and_then(|image| image.remove_snapshot_by_id(snapshot.id));
        ignore(removed, &[ErrorKind::NotFound])?;
    }
    Ok(())
}

/// Frees what no snapshot has. Shrinking the image, or discarding objects that it lacks, would copy them from its parent.
fn discard_content(image: &Image) -> io::Result<()> {
    let (objects, deadline) = (image.own_objects()?, Instant::now() + DISCARD_TIMEOUT);
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for part in objects.chunks(objects.len() / DISCARD_THREADS + 1) {
            threads.push(thread::Builder::new().spawn_scoped(scope, move || {
                part.iter()
                    .take_while(|_| Instant::now() < deadline)
                    .try_for_each(|&(offset, length)| image.zero(offset, length))
            })?);
        }
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("a discard does not panic"))
    })
}

fn free_lock(pool: Pool, id: &str) -> io::Result<()> {
    // The latter is for an image without the exclusive-lock feature.
    ignore(
        open(pool, id).map(drop),
        &[ErrorKind::NotFound, ErrorKind::InvalidInput],
    )
}

fn open(pool: Pool, id: &str) -> io::Result<Image> {
    let image = pool.open_by_id(id)?;
    image.evict_silent_owner().map(|()| image)
}
