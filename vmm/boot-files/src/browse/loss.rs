//! Lists the files that lost ranges of the disks affect.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use super::scan::scan;
use super::{Error, Journal};
use crate::tree::{Entry, Kind, Node, Tree};
use crate::{BootFilesError, ReadAt};

/// Something that lost ranges of the disks touch.
#[derive(Debug)]
pub enum Affected<'a> {
    /// Some of the data of this file (absolute path within its file system) is lost.
    File {
        /// The description, as in [`super::Event::Source`].
        file_system: &'a str,
        /// The path, which may be any bytes.
        path: &'a [u8],
    },
    /// This directory or inode cannot be read, so what is in or below it is unknown.
    Unreadable {
        /// The description, as in [`super::Event::Source`].
        file_system: &'a str,
        /// The path, which may be any bytes.
        path: &'a [u8],
    },
    /// Lost bytes lie in a volume whose files cannot be listed (unsupported or damaged file system, lost partition table...).
    Unknown {
        /// The description of the volume, or the name of the disk.
        file_system: &'a str,
        /// Why the files cannot be listed, or why the list may be incomplete.
        reason: &'a str,
    },
}

type Receiver<'a> = dyn FnMut(Affected<'_>) -> io::Result<()> + 'a;

/// Passes everything that the lost ranges touch to `emit`. `lost[i]` has the ascending, disjoint lost byte ranges of `disks[i]`.
///
/// Reads neither the lost ranges nor file data. Losses that change no file's name or content are not reported: those in free
/// space, allocation tables, directory indexes and extended attributes. The file system may need a repair nevertheless.
pub fn affected(
    disks: &[(&str, &dyn ReadAt)],
    lost: &[Vec<Range<u64>>],
    emit: &mut dyn FnMut(Affected<'_>) -> io::Result<()>,
) -> Result<(), Error> {
    let is_ordered =
        |ranges: &Vec<Range<u64>>| ranges.iter().flat_map(|it| [it.start, it.end]).is_sorted();
    if lost.len() != disks.len() || !lost.iter().all(is_ordered) {
        return Err(Error::Unreadable(
            "each disk needs a list of ascending, disjoint lost ranges".into(),
        ));
    }
    scan(disks, lost, |scan| {
        for volume in &scan.volumes {
            if !volume.region.is_some_and(|it| it.is_lost(0..it.size())) {
                continue;
            }
            let file_system = &volume.description;
            match &volume.content {
                Ok(tree) => walk(&**tree, file_system, emit)?,
                Err(opaque) => emit(Affected::Unknown {
                    file_system,
                    reason: &opaque.reason,
                })?,
            }
        }
        for (file_system, reason) in &scan.other_losses {
            emit(Affected::Unknown {
                file_system,
                reason,
            })?;
        }
        Ok(())
    })
}

fn walk(tree: &dyn Tree, file_system: &str, emit: &mut Receiver<'_>) -> io::Result<()> {
    if !matches!(tree.journal(), Ok(Journal::Clean | Journal::Replayed)) {
        emit(Affected::Unknown {
            file_system,
            reason: "its journal cannot be replayed, so recently changed files may be missing from the list",
        })?;
    }
    let mut walk = Walk {
        tree,
        path: Vec::new(),
        pending: Vec::new(),
        seen: BTreeSet::new(),
    };
    let mut node = tree.root();
    loop {
        let is_lost = node.and_then(|node| walk.visit(node));
        let path = if walk.path.is_empty() {
            b"/"
        } else {
            &walk.path[..]
        };
        match is_lost {
            Ok(false) => {}
            Ok(true) => emit(Affected::File { file_system, path })?,
            Err(_) => emit(Affected::Unreadable { file_system, path })?,
        }
        let Some((parent_bytes, entry)) = walk.pending.pop() else {
            return Ok(());
        };
        walk.path.truncate(parent_bytes);
        walk.path.push(b'/');
        walk.path.extend(&entry.name);
        node = tree.node(&entry);
    }
}

struct Walk<'a> {
    tree: &'a dyn Tree,
    /// Of the current node, and empty for the root.
    path: Vec<u8>,
    /// Each with the length of its parent's path, last first.
    pending: Vec<(usize, Entry)>,
    /// The directories so far, which a damaged file system may link in a cycle.
    seen: BTreeSet<u64>,
}

impl Walk<'_> {
    /// Queues the entries of a directory, or returns whether a file has lost data.
    fn visit(&mut self, node: Node) -> Result<bool, BootFilesError> {
        let damaged = |what| BootFilesError::Damaged {
            place: "file system",
            what,
        };
        match node.kind {
            Kind::Folder if self.seen.insert(node.id) => {
                let mut entries = self.tree.entries(node)?;
                entries.retain(|entry| !matches!(&entry.name[..], b"." | b".."));
                // In the order of the inodes, each part of their table is fetched once.
                entries.sort_by_key(|entry| entry.node);
                let entries = entries.into_iter().rev();
                self.pending
                    .extend(entries.map(|entry| (self.path.len(), entry)));
                Ok(false)
            }
            Kind::Folder => Err(damaged("a directory is linked twice")),
            _ if self.path.is_empty() => Err(damaged("the root is not a directory")),
            Kind::File | Kind::Link => self.tree.has_lost_data(node),
            Kind::Other => Ok(false),
        }
    }
}
