//! Files on the disks in a backup.

use serde::{Deserialize, Serialize};

use super::DiskDefinition;

/// `GET /v1/backup-targets/{backup-target}/files`: what to read.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupFileQuery {
    /// The complete ID of the backup.
    pub backup: String,
    /// The path in the guest.
    pub path: String,
    /// The ID of a disk, or an LVM volume as `GROUP/VOLUME`. The default is the one with the root file system.
    pub disk: Option<String>,
    /// The number of a partition, or 0 for a whole disk. The path is then relative to its file system.
    pub partition: Option<u32>,
    /// Whether to send data and subdirectories too.
    #[serde(default)]
    pub content: bool,
    /// Whether to read the whole backup instead, and to list the ranges that are lost, and the files in them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
}

/// What a node's file system reader is given.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FileSearch {
    /// The request.
    pub query: BackupFileQuery,
    /// The disks in the backup.
    pub disks: Vec<DiskDefinition>,
    /// For [`BackupFileQuery::lost`], the lost ranges of each.
    pub lost: Vec<Vec<std::ops::Range<u64>>>,
}

/// A part with the offset [`FileRecord::OFFSET`], in JSON. Other parts are data of the last entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FileRecord {
    /// The file system. This comes first.
    Source {
        /// Its disk, partition and type.
        description: String,
        /// Whether it needs a recovery that was not done, so that files may be outdated or wrong.
        unreplayed: bool,
    },
    /// A text for the user.
    Warning(String),
    /// A file. A directory precedes its entries.
    Entry(FileEntry),
    /// A range or a file that is lost, as a text for the user.
    Lost(String),
}

impl FileRecord {
    /// Marks a part as a record.
    pub const OFFSET: u64 = u64::MAX;
}

/// A file, as the guest's file system describes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FileEntry {
    /// 0 for the requested path. Any other is in the last directory of the previous depth.
    pub depth: usize,
    /// Its name.
    pub name: FileName,
    /// Its type.
    pub kind: FileKind,
    /// Its size.
    pub size_bytes: u64,
    /// The lower 12 bits of its mode.
    pub mode: u16,
    /// The IDs of its user and group.
    pub owner: (u32, u32),
    /// When it was modified, in Unix seconds.
    pub modified: Option<i64>,
    /// The target of a link.
    pub target: Option<FileName>,
}

/// The type of a [`FileEntry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FileKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Link,
    /// A device, socket or pipe.
    Special,
}

/// A name, which need not be UTF-8.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum FileName {
    /// It is UTF-8.
    Text(String),
    /// It is not.
    Bytes(Vec<u8>),
}

impl FileName {
    /// Its bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Bytes(bytes) => bytes,
        }
    }
}

impl From<&[u8]> for FileName {
    fn from(bytes: &[u8]) -> Self {
        std::str::from_utf8(bytes).map_or_else(
            |_| Self::Bytes(bytes.into()),
            |text| Self::Text(text.into()),
        )
    }
}
