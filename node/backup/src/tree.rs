//! Trees, which list the files of a snapshot and their blobs.

use std::collections::HashSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::index::Index;
use crate::pack::Kind;
use crate::repository::json;
use crate::snapshot::Origin;
use crate::{Error, Id, Repository};

/// A file of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredFile {
    /// Its name.
    pub name: String,
    /// Its length.
    pub size_bytes: u64,
    /// Its chunks, in order.
    pub chunks: Vec<Id>,
}

#[derive(Serialize, Deserialize)]
struct Tree<N> {
    nodes: Vec<N>,
}

#[derive(Serialize)]
struct NewNode<'a> {
    name: &'a str,
    #[serde(rename = "type")]
    kind: &'static str,
    mode: u32,
    mtime: Timestamp,
    atime: Timestamp,
    ctime: Timestamp,
    uid: u32,
    gid: u32,
    size: u64,
    content: &'a [Id],
    /// Only in the first node. restic ignores this.
    #[serde(skip_serializing_if = "Option::is_none")]
    godwit_snapshot: Option<&'a Origin>,
}

/// Any node, including those that restic has written.
#[derive(Deserialize)]
struct Node {
    name: String,
    #[serde(default)]
    mtime: String,
    #[serde(default)]
    size: u64,
    #[serde(default)]
    content: Option<Vec<Id>>,
    #[serde(default)]
    subtree: Option<Id>,
    #[serde(default)]
    godwit_snapshot: Option<Origin>,
}

/// The blob for a directory of `files`. [`decode`] recognizes stored backups by these exact bytes.
pub(crate) fn encode(files: &[StoredFile], time: Timestamp, origin: Option<&Origin>) -> Vec<u8> {
    let mut nodes: Vec<_> = files
        .iter()
        .map(|file| NewNode {
            name: &file.name,
            kind: "file",
            mode: 0o600,
            mtime: time,
            atime: time,
            ctime: time,
            uid: 0,
            gid: 0,
            size: file.size_bytes,
            content: &file.chunks,
            godwit_snapshot: None,
        })
        .collect();
    nodes.sort_by_key(|node| node.name);
    if let Some(first) = nodes.first_mut() {
        first.godwit_snapshot = origin;
    }
    let mut blob = json(&Tree { nodes });
    blob.push(b'\n');
    blob
}

/// The inverse of [`encode`]; `None` for any tree that another program has written.
pub(crate) fn decode(blob: &[u8]) -> Option<(Vec<StoredFile>, Timestamp, Option<Origin>)> {
    let mut nodes = serde_json::from_slice::<Tree<Node>>(blob).ok()?.nodes;
    let first = nodes.first_mut()?;
    let (time, origin) = (first.mtime.parse().ok()?, first.godwit_snapshot.take());
    let files = Vec::from_iter(nodes.into_iter().filter_map(Node::into_file));
    (encode(&files, time, origin.as_ref()) == blob).then_some((files, time, origin))
}

impl Node {
    fn into_file(self) -> Option<StoredFile> {
        Some(StoredFile {
            chunks: self.content?,
            name: self.name,
            size_bytes: self.size,
        })
    }
}

impl Index {
    fn nodes(&self, repository: &Repository, tree: Id) -> Result<Vec<Node>, Error> {
        let parsed =
            serde_json::from_slice::<Tree<Node>>(&self.read(repository, Kind::Tree, tree)?);
        Ok(parsed
            .map_err(|_| Error::Damaged(format!("tree {}", tree.short())))?
            .nodes)
    }

    /// The files at the top of a tree.
    pub(crate) fn files(
        &self,
        repository: &Repository,
        tree: Id,
    ) -> Result<Vec<StoredFile>, Error> {
        Ok(self
            .nodes(repository, tree)?
            .into_iter()
            .filter_map(Node::into_file)
            .collect())
    }

    /// Calls `found` for every blob that `root` needs, including itself.
    pub(crate) fn walk(
        &self,
        repository: &Repository,
        root: Id,
        mut found: impl FnMut(Kind, Id),
    ) -> Result<(), Error> {
        let (mut open, mut seen) = (vec![root], HashSet::from([root]));
        while let Some(tree) = open.pop() {
            found(Kind::Tree, tree);
            for node in self.nodes(repository, tree)? {
                node.content
                    .into_iter()
                    .flatten()
                    .for_each(|id| found(Kind::Data, id));
                open.extend(node.subtree.filter(|subtree| seen.insert(*subtree)));
            }
        }
        Ok(())
    }
}
