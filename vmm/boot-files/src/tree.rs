//! Paths in a file system, whatever its kind.

use crate::BootFilesError;

/// A file, a folder or a link, by what its file system knows it by.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) kind: Kind,
    pub(crate) size: u64,
}

/// What `stat` reports besides the type and the size.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attributes {
    /// The lower 12 bits of the mode.
    pub mode: u16,
    /// The IDs of the user and the group.
    pub owner: (u32, u32),
    /// In Unix seconds. FAT has only a local time in an unknown zone.
    pub modified: Option<i64>,
}

/// The state in which a file system was left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Journal {
    /// Nothing indicates unfinished changes.
    Clean,
    /// It was mounted, and is read as after a recovery.
    Replayed,
    /// It was mounted, and cannot be recovered here. Names and content may be outdated or wrong.
    Unreplayed,
}

/// The type of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Folder,
    /// A symbolic link.
    Link,
    /// Devices, sockets and pipes: never read.
    Other,
}

impl Kind {
    /// By the upper bits of what `stat` calls the mode.
    pub(crate) fn from_mode(mode: u16) -> Self {
        match mode >> 12 {
            4 => Self::Folder,
            8 => Self::File,
            10 => Self::Link,
            _ => Self::Other,
        }
    }
}

/// A file system's id as `blkid` prints it.
pub(crate) fn uuid_text(uuid: &[u8; 16]) -> String {
    let mut text = String::new();
    for (index, byte) in uuid.iter().enumerate() {
        if matches!(index, 4 | 6 | 8 | 10) {
            text.push('-');
        }
        text.push_str(&format!("{byte:02x}"));
    }
    text
}

/// What a kind of file system has to offer.
pub(crate) trait Tree {
    /// The kind of file system, for errors.
    fn name(&self) -> &'static str;
    /// As GRUB's `search --fs-uuid` compares it.
    fn uuid(&self) -> String;
    fn label(&self) -> String;
    fn root(&self) -> Result<Node, BootFilesError>;
    /// Names in a folder, each with what `node` finds it by. `.` and `..` may be among them.
    fn entries(&self, folder: Node) -> Result<Vec<Entry>, BootFilesError>;
    fn node(&self, entry: &Entry) -> Result<Node, BootFilesError>;
    /// Fills `buffer` from `offset` on; the file does not end before.
    fn read(&self, file: Node, offset: u64, buffer: &mut [u8]) -> Result<(), BootFilesError>;

    fn attributes(&self, node: Node) -> Result<Attributes, BootFilesError>;
    fn journal(&self) -> Result<Journal, BootFilesError>;

    /// Whether any data of a file or link is in a lost range. Reads only metadata.
    fn has_lost_data(&self, file: Node) -> Result<bool, BootFilesError>;

    /// How many bytes from `offset` on are known to be a hole.
    fn hole(&self, _file: Node, _offset: u64) -> Result<u64, BootFilesError> {
        Ok(0)
    }

    fn is_same_name(&self, one: &str, other: &str) -> bool {
        one == other
    }
}

pub(crate) struct Entry {
    pub(crate) name: Vec<u8>,
    pub(crate) node: u64,
    /// For a file system that keeps it beside the name.
    pub(crate) known: Option<Node>,
}

impl Entry {
    pub(crate) fn new(name: &[u8], node: u64) -> Self {
        Self {
            name: name.to_vec(),
            node,
            known: None,
        }
    }
}

/// Consecutive blocks of a file; `start` is `None` in a hole.
pub(crate) struct Run {
    pub(crate) start: Option<u64>,
    pub(crate) blocks: u64,
}

/// As Linux has it.
pub(crate) const MOST_LINKS: usize = 40;
pub(crate) const LONGEST_PATH: usize = 4096;

/// Follows a path and its links. `..` goes back along the way that was taken and never above the root, so no path
/// leaves the file system. `None` if there is no such file.
pub(crate) fn resolve(tree: &dyn Tree, path: &str) -> Result<Option<Node>, BootFilesError> {
    let mut way = vec![tree.root()?];
    let mut links = 0;
    let mut open: Vec<String> = parts(path);
    while let Some(part) = open.pop() {
        let Some(&folder) = way.last() else {
            return Ok(None);
        };
        if part == ".." {
            if way.len() > 1 {
                way.pop();
            }
            continue;
        }
        if folder.kind != Kind::Folder {
            return Ok(None);
        }
        let Some(node) = child(tree, folder, &part)? else {
            return Ok(None);
        };
        if node.kind != Kind::Link {
            way.push(node);
            continue;
        }
        links += 1;
        let rest: usize = open.iter().map(String::len).sum();
        let length = usize::try_from(node.size).unwrap_or(usize::MAX);
        if links > MOST_LINKS || length.saturating_add(rest) > LONGEST_PATH {
            return Ok(None);
        }
        let mut target = vec![0; length];
        tree.read(node, 0, &mut target)?;
        let target = String::from_utf8_lossy(&target);
        if target.starts_with('/') {
            way.truncate(1);
        }
        open.extend(parts(&target));
    }
    Ok(way.last().copied())
}

pub(crate) fn child(
    tree: &dyn Tree,
    folder: Node,
    name: &str,
) -> Result<Option<Node>, BootFilesError> {
    let entries = tree.entries(folder)?;
    let found = entries
        .iter()
        .find(|entry| tree.is_same_name(&String::from_utf8_lossy(&entry.name), name));
    found.map(|entry| tree.node(entry)).transpose()
}

/// The parts of a path, last first.
pub(crate) fn parts(path: &str) -> Vec<String> {
    let parts = path.split('/').rev();
    parts
        .filter(|part| !part.is_empty() && *part != ".")
        .map(str::to_owned)
        .collect()
}
