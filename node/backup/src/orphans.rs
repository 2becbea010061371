//! Finds the backups that have a tree, but no snapshot, no copy and no record of a deletion (BAK-40).

use std::collections::{BTreeSet, HashSet};
use std::sync::Mutex;
use std::time::Duration;

use crate::error::if_intact;
use crate::index::Index;
use crate::pack::Kind;
use crate::parallel::locked;
use crate::snapshot::Origin;
use crate::store::Folder;
use crate::{Error, Id, Repository, Snapshot, StoredFile, tree};

/// How long a backup usually needs at most between its tree and its snapshot. A slower one may be reported as absent.
const COMMIT_TIME: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 3 });

/// Stands for the name in a `vm.json` that cannot be read. No VM can have it.
pub(crate) const UNKNOWN_VM: &str = "unknown VM";
/// Stands for the ID that a `vm.json` of format version 3 lacks.
pub(crate) const UNKNOWN_VM_ID: &str = "unknown";

#[derive(Default)]
pub(crate) struct Orphans {
    /// The snapshots that a repair would write. Their data may be incomplete, perhaps only for a while.
    pub(crate) backups: Vec<Snapshot>,
    /// The trees that cannot be read, and so may be further ones.
    pub(crate) unreadable: Vec<Id>,
}

impl Repository {
    /// `snapshots` were listed before `index` was read, and have the trees `known`.
    pub(crate) fn find_orphans(
        &self,
        index: &Index,
        snapshots: &HashSet<Id>,
        mut known: HashSet<Id>,
    ) -> Result<Orphans, Error> {
        // A record precedes its deletion, so this has one for each snapshot that was deleted while those were read.
        known.extend(self.deleted_trees()?);
        let trees = index.trees().chain(index.missing_trees.iter().copied());
        let unknown: HashSet<Id> = trees.filter(|tree| !known.contains(tree)).collect();
        let backups = Mutex::new(Vec::new());
        let unreadable =
            index.read_all(self, Kind::Tree, Vec::from_iter(unknown), |tree, blob| {
                if let Some((files, time, origin)) = tree::decode(blob) {
                    let origin = match origin {
                        None => self.infer_origin(index, tree, &files)?,
                        stored => stored,
                    };
                    locked(&backups)
                        .extend(origin.map(|origin| self.new_snapshot(tree, time, origin)));
                }
                Ok(())
            })?;
        let mut backups = std::mem::take(&mut *locked(&backups));
        if !backups.is_empty() {
            // One lock is the caller's.
            let locks = self.store.list(Folder::Locks)?;
            if locks.iter().filter(|(_, size)| *size > 0).count() != 1 {
                std::thread::sleep(COMMIT_TIME);
            }
            for id in self.ids(Folder::Snapshots)?.difference(snapshots) {
                known.extend(if_intact(self.snapshot(*id))?.map(|new| new.tree));
            }
            known.extend(self.deleted_trees()?);
            backups.retain(|backup| !known.contains(&backup.tree));
            backups.sort_by_key(|backup| (backup.time, backup.id));
        }
        Ok(Orphans {
            backups,
            unreadable: unreadable
                .blobs
                .into_iter()
                .filter(|tree| !known.contains(&while_unreadable(*tree)))
                .collect(),
        })
    }

    /// For a tree of format version 3. Most tags are lost, so no schedule will delete its backup.
    fn infer_origin(
        &self,
        index: &Index,
        tree: Id,
        files: &[StoredFile],
    ) -> Result<Option<Origin>, Error> {
        let first_chunk = |name: &str| files.iter().find(|file| file.name == name)?.chunks.first();
        let (hostname, tags) = if let Some(chunk) = first_chunk("vm.json") {
            describe_vm(&if_intact(index.read(self, Kind::Data, *chunk))?.unwrap_or_default())
        } else if first_chunk("cluster.json").is_some() {
            // It may be of any cluster, so a restore must not select it by itself.
            let tags = vec![
                "godwit-cluster=recovered".into(),
                format!("cluster-id={}", tree.short()),
            ];
            ("recovered.cluster".into(), tags)
        } else {
            return Ok(None);
        };
        Ok(Some(Origin { hostname, tags }))
    }
}

/// The name of a record that gives up `tree` only for as long as it cannot be read.
pub(crate) fn while_unreadable(tree: Id) -> Id {
    Id::of(&tree.0)
}

/// The name and the tags that a `vm.json` determines.
fn describe_vm(content: &[u8]) -> (String, Vec<String>) {
    let definition: serde_json::Value = serde_json::from_slice(content).unwrap_or_default();
    let total = |field: &str| {
        let disks = definition["disks"].as_array().into_iter().flatten();
        disks
            .filter_map(|disk| disk[field].as_u64())
            .fold(0, u64::saturating_add)
    };
    let [name, id] =
        [&definition["guest"]["name"], &definition["id"]].map(serde_json::Value::as_str);
    let (name, id) = (name.unwrap_or(UNKNOWN_VM), id.unwrap_or(UNKNOWN_VM_ID));
    let tags = vec![
        format!("godwit-vm={id}"),
        format!("size={}", total("size_bytes")),
        format!("data={}", total("data_bytes")),
    ];
    (name.into(), tags)
}

impl Index {
    /// The paths of the packs that have `trees`, or may have had them.
    pub(crate) fn packs_of(&self, trees: &[Id]) -> Vec<String> {
        let copies = trees.iter().flat_map(|tree| self.find(Kind::Tree, *tree));
        let mut packs = BTreeSet::from_iter(copies.map(|(_, pack)| self.packs[*pack as usize]));
        if trees.iter().any(|tree| self.missing_trees.contains(tree)) {
            packs.extend(&self.missing);
        }
        packs
            .into_iter()
            .map(|pack| Folder::Data.path(pack))
            .collect()
    }
}
