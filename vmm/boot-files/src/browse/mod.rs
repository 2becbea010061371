//! Lists and reads files on the disks of a VM. The work is not limited here: run it in a process with limits.

mod choose;
mod fstab;
mod locate;
mod loss;
mod probe;
mod scan;
mod volume;

use std::collections::BTreeSet;
use std::io;

pub use self::loss::{Affected, affected};
use self::volume::Volume;
pub use crate::tree::{Attributes, Journal, Kind};
use crate::tree::{LONGEST_PATH, Node, Tree};
use crate::{BootFilesError, ReadAt};

const BUFFER_BYTES: u64 = 1 << 20;

/// What to read.
#[derive(Clone, Copy, Debug, Default)]
pub struct Request<'a> {
    /// The path. Links in it are followed.
    pub path: &'a str,
    /// The name of the disk, or an LVM logical volume as `VG/LV`.
    pub disk: Option<&'a str>,
    /// The partition, or 0 for a whole disk or a logical volume. With it, `/etc/fstab` is ignored.
    pub partition: Option<u32>,
    /// Whether to read data and subdirectories too.
    pub content: bool,
}

/// A part of the result.
#[derive(Debug)]
pub enum Event<'a> {
    /// The file system that has the path. This comes first.
    Source {
        /// The indexes of the disks that it may be on. For a logical volume, those of its group.
        disks: &'a [usize],
        /// Its place and type.
        description: &'a str,
        /// Its state.
        journal: Journal,
    },
    /// A mount point below the path, whose file system is left out.
    Mount(&'a str),
    /// A file. A directory precedes its entries, which are sorted.
    Entry {
        /// 0 for the path itself.
        depth: usize,
        /// Its name, which may be any bytes.
        name: &'a [u8],
        /// Its type.
        kind: Kind,
        /// Its size in bytes.
        size: u64,
        /// Its mode, owner and time.
        attributes: Attributes,
        /// The target of a link.
        target: Option<Vec<u8>>,
    },
    /// At most 1 MiB at an offset of the last entry. What is left out is zero.
    Data(u64, &'a [u8]),
}

/// Why files cannot be read. The texts contain names from the disk.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The path does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request must name a disk and a partition.
    #[error("{0}")]
    Choose(String),
    /// The file system is damaged or not supported.
    #[error("{0}")]
    Unreadable(String),
    /// The receiver has failed.
    #[error(transparent)]
    Output(#[from] io::Error),
}

impl From<BootFilesError> for Error {
    fn from(error: BootFilesError) -> Self {
        Self::Unreadable(error.to_string())
    }
}

/// Receives the result.
pub type Receiver<'a> = dyn FnMut(Event<'_>) -> io::Result<()> + 'a;

/// Finds a path on these named disks, and passes what is there to `emit`.
pub fn read(
    disks: &[(&str, &dyn ReadAt)],
    request: &Request<'_>,
    emit: &mut Receiver<'_>,
) -> Result<(), Error> {
    scan::scan(disks, &[], |scan| read_from(&scan.volumes, request, emit))
}

fn read_from(
    all: &[Volume<'_>],
    request: &Request<'_>,
    emit: &mut Receiver<'_>,
) -> Result<(), Error> {
    let (found, mounts) = locate::find(all, request)?;
    let tree = found.system.tree()?;
    emit(Event::Source {
        disks: found.system.disks(),
        description: &found.system.description,
        journal: tree.journal()?,
    })?;
    for mount in mounts.iter().filter(|_| request.content) {
        emit(Event::Mount(mount))?;
    }
    let name = found.path.rsplit('/').next().unwrap_or_default();
    let mut walk = Walk {
        tree,
        content: request.content,
        pending: vec![(0, name.into(), found.node)],
        seen: BTreeSet::new(),
    };
    let mut path = vec![found.path.clone()];
    while let Some((depth, name, node)) = walk.pending.pop() {
        if depth > 0 {
            path.truncate(depth);
            path.push(String::from_utf8_lossy(&name).into_owned());
        }
        walk.visit(depth, &name, node, emit)
            .map_err(|error| match error {
                Error::Unreadable(why) => Error::Unreadable(format!(
                    "cannot read /{}: {why}",
                    path.join("/").trim_start_matches('/')
                )),
                other => other,
            })?;
    }
    Ok(())
}

struct Walk<'a> {
    tree: &'a dyn Tree,
    content: bool,
    /// With their depths and names, last first.
    pending: Vec<(usize, Vec<u8>, Node)>,
    /// The directories so far, which a damaged file system may link in a cycle.
    seen: BTreeSet<u64>,
}

impl Walk<'_> {
    fn visit(
        &mut self,
        depth: usize,
        name: &[u8],
        node: Node,
        emit: &mut Receiver<'_>,
    ) -> Result<(), Error> {
        let tree = self.tree;
        emit(Event::Entry {
            depth,
            name,
            kind: node.kind,
            size: node.size,
            attributes: tree.attributes(node)?,
            target: (node.kind == Kind::Link)
                .then(|| link_target(tree, node))
                .transpose()?,
        })?;
        match node.kind {
            Kind::Folder if self.content || depth == 0 => {
                if !self.seen.insert(node.id) {
                    return Err(Error::Unreadable("the directory is linked twice".into()));
                }
                let mut entries = tree.entries(node)?;
                entries.retain(|entry| !matches!(&entry.name[..], b"." | b".."));
                // In the order of the inodes, each part of their table is fetched once.
                entries.sort_unstable_by_key(|entry| entry.node);
                let first = self.pending.len();
                for entry in entries {
                    let node = tree.node(&entry)?;
                    self.pending.push((depth + 1, entry.name, node));
                }
                self.pending[first..].sort_unstable_by(|one, other| other.1.cmp(&one.1));
                Ok(())
            }
            Kind::File if self.content => copy(tree, node, emit),
            _ => Ok(()),
        }
    }
}

fn copy(tree: &dyn Tree, file: Node, emit: &mut Receiver<'_>) -> Result<(), Error> {
    let (mut offset, mut buffer) = (0, vec![0; file.size.min(BUFFER_BYTES) as usize]);
    while offset < file.size {
        let mut length = tree.hole(file, offset)?;
        if length == 0 {
            length = (file.size - offset).min(BUFFER_BYTES);
            let data = &mut buffer[..length as usize];
            tree.read(file, offset, data)?;
            emit(Event::Data(offset, data))?;
        }
        offset = offset.saturating_add(length);
    }
    Ok(())
}

fn link_target(tree: &dyn Tree, link: Node) -> Result<Vec<u8>, Error> {
    if link.size > LONGEST_PATH as u64 {
        return Err(Error::Unreadable("a symbolic link is too long".into()));
    }
    let mut target = vec![0; link.size as usize];
    tree.read(link, 0, &mut target)?;
    Ok(target)
}
