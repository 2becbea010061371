//! A partition, whole disk or logical volume, and the names that it has.

use super::Error;
use super::probe::{Class, Opaque};
use crate::disk::Region;
use crate::lvm;
use crate::tree::Tree;

pub(super) struct Volume<'a> {
    /// For a logical volume, the location of its first extent.
    pub(super) location: Location<'a>,
    pub(super) logical: Option<Logical<'a>>,
    pub(super) partition_uuid: Option<String>,
    pub(super) description: String,
    /// `None` for a logical volume that cannot be mapped.
    pub(super) region: Option<Region<'a>>,
    pub(super) content: Result<Box<dyn Tree + 'a>, Opaque>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location<'a> {
    pub(super) disk: usize,
    pub(super) disk_name: &'a str,
    /// 0 for a whole disk.
    pub(super) partition: u32,
}

impl std::fmt::Display for Location<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} partition {}", self.disk_name, self.partition)
    }
}

pub(super) struct Logical<'a> {
    pub(super) group: &'a lvm::Group<'a>,
    pub(super) volume: &'a lvm::Volume<'a>,
    /// The disks of the whole group.
    pub(super) disks: Vec<usize>,
}

impl Volume<'_> {
    pub(super) fn tree(&self) -> Result<&dyn Tree, Error> {
        let unreadable = || Error::Unreadable(format!("cannot read {}", self.description));
        self.content.as_deref().map_err(|_| unreadable())
    }

    pub(super) fn class(&self) -> Class {
        match &self.content {
            Ok(_) => Class::Recognized,
            Err(opaque) => opaque.class,
        }
    }

    /// The disks that it may be on.
    pub(super) fn disks(&self) -> &[usize] {
        match &self.logical {
            Some(logical) => &logical.disks,
            None => std::slice::from_ref(&self.location.disk),
        }
    }

    pub(super) fn shares_group_with(&self, other: &Self) -> bool {
        let both = self.logical.as_ref().zip(other.logical.as_ref());
        both.is_some_and(|(one, other)| one.group.id == other.group.id)
    }

    /// Whether this is the logical volume `VG/LV`. The group's UUID can replace its name, which need not be unique.
    pub(super) fn is_logical(&self, name: &str) -> bool {
        let both = self.logical.as_ref().zip(name.split_once('/'));
        both.is_some_and(|(it, (group, volume))| {
            volume == it.volume.name
                && (group == it.group.name || group.replace('-', "") == it.group.id)
        })
    }

    /// Whether the first field of a line of `/etc/fstab` means this volume. Names such as `/dev/sda1` depend on the guest.
    pub(super) fn is_named(&self, source: &str) -> bool {
        let is_same = |own: Option<&str>, id| own.is_some_and(|it| it.eq_ignore_ascii_case(id));
        match source.split_once('=').or_else(|| source.rsplit_once('/')) {
            Some(("UUID" | "/dev/disk/by-uuid", uuid)) => match &self.content {
                Ok(tree) => is_same(Some(&tree.uuid()), uuid),
                Err(opaque) => is_same(opaque.uuid.as_deref(), uuid),
            },
            Some(("LABEL" | "/dev/disk/by-label", label)) => {
                self.content.as_ref().is_ok_and(|it| label == it.label())
            }
            Some(("PARTUUID" | "/dev/disk/by-partuuid", uuid)) => {
                is_same(self.partition_uuid.as_deref(), uuid)
            }
            _ => self.has_logical_path(source),
        }
    }

    /// Whether this is a logical volume, and `path` one of its device paths.
    pub(super) fn has_logical_path(&self, path: &str) -> bool {
        self.logical.as_ref().is_some_and(|it| it.has_path(path))
    }
}

impl Logical<'_> {
    fn has_path(&self, path: &str) -> bool {
        let (group, volume) = (self.group, self.volume);
        let is_mapper_name = |name: &str| {
            name == [&group.name, &volume.name]
                .map(|it| it.replace('-', "--"))
                .join("-")
        };
        match path
            .strip_prefix("/dev/")
            .and_then(|it| it.rsplit_once('/'))
        {
            Some(("mapper", name)) => is_mapper_name(name),
            Some(("disk/by-id", name)) => {
                let ids = name.strip_prefix("dm-uuid-LVM-");
                ids.and_then(|ids| ids.strip_prefix(&group.id)) == Some(&volume.id)
                    || name.strip_prefix("dm-name-").is_some_and(is_mapper_name)
            }
            other => other == Some((&group.name, &volume.name)),
        }
    }
}
