//! Chooses the file system in which a path starts.

use super::fstab::Fstab;
use super::probe::Class;
use super::volume::Volume;
use super::{Error, Request};
use crate::tree::resolve;

/// The error that lists the volumes to choose from.
pub(super) fn must_choose(all: &[Volume<'_>], why: &str) -> Error {
    if !all
        .iter()
        .any(|volume| volume.class() == Class::Recognized || volume.logical.is_some())
    {
        return Error::Unreadable(
            "the disks have no ext2, ext3, ext4, XFS or FAT file system".into(),
        );
    }
    let listed = all
        .iter()
        .filter(|it| it.class() != Class::Irrelevant || it.logical.is_some());
    let names = Vec::from_iter(listed.map(|volume| volume.description.as_str()));
    Error::Choose(format!("{why}; found {}", names.join(", ")))
}

pub(super) fn choose<'a>(
    all: &'a [Volume<'a>],
    request: &Request<'_>,
) -> Result<&'a Volume<'a>, Error> {
    let is_named = |volume: &Volume<'_>| request.disk.is_some_and(|name| volume.is_logical(name));
    let selected = Vec::from_iter(all.iter().filter(|volume| {
        let location = volume.location;
        match is_named(volume) {
            true => request.partition.is_none_or(|number| number == 0),
            false => {
                request.disk.is_none_or(|name| name == location.disk_name)
                    && request.partition.is_none_or(|it| it == location.partition)
            }
        }
    }));
    let mut matching = selected.clone();
    matching.retain(|volume| volume.class() == Class::Recognized || is_named(volume));
    if matching.len() > 1 {
        // The seed of cloud-init.
        matching.retain(|it| !it.is_named("LABEL=CIDATA") && !it.is_named("LABEL=cidata"));
    }
    let is_exact =
        |it: &&Volume<'_>| is_named(it) || it.logical.is_some() && request.partition.is_some();
    let root = match matching[..] {
        [] => {
            return Err(must_choose(
                all,
                "no known file system is on this disk and partition",
            ));
        }
        [only] if only.content.is_err() => return Ok(only),
        [only] => only,
        _ if matching.iter().any(is_exact) => {
            return Err(must_choose(
                all,
                "several volumes match; give a logical volume as the disk",
            ));
        }
        _ => *matching
            .iter()
            .find(|volume| is_root(volume) == Some(true) && !is_copy(volume, all))
            .ok_or_else(|| must_choose(all, "there is no readable root file system"))?,
    };
    match rival(root, &selected) {
        None => Ok(root),
        Some(rival) => {
            let why = format!(
                "the root file system may be on {}, which cannot be read",
                rival.description
            );
            Err(must_choose(all, &why))
        }
    }
}

/// `None` if the volume is too damaged to tell, or not supported.
fn is_root(volume: &Volume<'_>) -> Option<bool> {
    let tree = volume.tree().ok()?;
    let mut result = Some(false);
    for path in ["/etc/fstab", "/etc/os-release"] {
        match resolve(tree, path) {
            Ok(Some(_)) => return Some(true),
            Ok(None) => {}
            Err(_) => result = None,
        }
    }
    result
}

fn fstab(volume: &Volume<'_>) -> Fstab {
    volume.tree().and_then(Fstab::read).unwrap_or_default()
}

/// Whether this is a logical volume whose own `/etc/fstab` places the root on another volume of its group.
fn is_copy(volume: &Volume<'_>, all: &[Volume<'_>]) -> bool {
    volume.logical.is_some()
        && fstab(volume).root.is_some_and(|source| {
            let is_original =
                |it: &Volume<'_>| it.shares_group_with(volume) && it.is_named(&source);
            !volume.is_named(&source) && all.iter().any(is_original)
        })
}

/// An unreadable volume on another disk that may be the real root. `root` could then be left over from an earlier installation.
fn rival<'a>(root: &Volume<'_>, volumes: &[&'a Volume<'a>]) -> Option<&'a Volume<'a>> {
    let fstab = fstab(root);
    let names_itself = fstab.root.as_ref().is_some_and(|it| root.is_named(it));
    // VMs boot from their first disk.
    if root.location.disk == 0 || names_itself && root.disks().contains(&0) {
        return None;
    }
    volumes.iter().copied().find(|volume| {
        volume.class() != Class::Irrelevant
            && volume
                .disks()
                .iter()
                .any(|disk| *disk != root.location.disk)
            && is_root(volume).is_none()
            && !(names_itself && fstab.mounts.values().any(|it| volume.is_named(it)))
    })
}
