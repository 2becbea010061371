//! Reconciles local pools with the cluster state, and finds the files that the state does not explain.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::{Unexplained, reconcile, retained_file};
use godwit_proto::cluster::{Pool, PoolKind};

use super::saved_blocks::Origin;
use super::{image_bases, pool_files, volume_of_saved_blocks};
use crate::directory::Directory;
use crate::pools::MARKER;
use crate::{StateReader, Storage, digests};

/// A temporary file of an import is reported once it has not been written for this long.
const IMPORT_IDLE: Duration = Duration::from_secs(600);

impl Storage {
    /// Adopts the copies that have arrived in the local pools and deletes the outdated ones. Returns the unexplained
    /// files, which are kept, with the reasons.
    ///
    /// The state must be at least as new as the one from which any of the files was created.
    pub fn reconcile_pools(&self, cluster: &impl StateReader) -> BTreeMap<PathBuf, String> {
        let pools: Vec<Pool> = cluster.read_state(|state| {
            let local = state.pools().filter(|pool| pool.kind == PoolKind::Local);
            local.cloned().collect()
        });
        let mut found: BTreeMap<_, _> =
            self.kept_pool_files().chain(self.damaged_files()).collect();
        for pool in pools {
            let Some(directory) = self.open_pool(&pool) else {
                continue;
            };
            match self.reconcile_pool(cluster, &pool, &directory) {
                Ok(files) => {
                    let path = |file: Unexplained| (directory.path().join(file.name), file.reason);
                    found.extend(files.into_iter().map(path));
                }
                Err(error) => {
                    let name = &pool.meta.name;
                    self.allowed
                        .warn_once(format!("cannot read pool {name}: {error}"));
                }
            }
        }
        found
    }

    fn reconcile_pool(
        &self,
        cluster: &impl StateReader,
        pool: &Pool,
        directory: &Directory,
    ) -> io::Result<Vec<Unexplained>> {
        let listing = pool_files::list(directory, self.node)?;
        let is_short = || {
            self.free_and_minimum(pool)
                .is_some_and(|(free, minimum)| free < minimum)
        };
        let others = listing.others.into_iter().filter(|name| {
            !image_bases::reconcile(cluster, self.node, directory, name, &is_short)
                && !digests::reconcile(directory, name)
        });
        let retained: Vec<String> =
            cluster.read_state(|state| state.retained_copies().map(retained_file).collect());
        let others =
            others.filter(|name| !retained.contains(name) && !is_expected(directory, name));
        let mut unexplained: Vec<_> = others
            .filter_map(|name| {
                let reason = match volume_of_saved_blocks(&name) {
                    Some(volume) => self
                        .reconcile_saved_blocks(
                            directory,
                            &name,
                            cluster.read_state(|state| Origin::of(state, volume)),
                            is_short(),
                        )
                        .unwrap_or_else(|error| {
                            Some(format!("cannot check these saved blocks: {error}"))
                        })?,
                    None => cluster
                        .read_state(|state| describe_set_aside(state, &name))
                        .unwrap_or_else(|| "not a volume of this node".into()),
                };
                Some(Unexplained { name, reason })
            })
            .collect();
        for (id, files) in listing.volumes {
            let plan = |files: &_| {
                let plan = |state: &State| reconcile(state, self.node, pool.id, files);
                cluster.read_state(plan)
            };
            let found = plan(&files);
            unexplained.extend(found.unexplained);
            if found.ops.is_empty() {
                continue;
            }
            // Decide again under the lock, which starts and migrations wait for.
            let _changing = self.lock_local_volumes();
            let files = pool_files::of_local(directory, self.node, id)?;
            if let Err(error) = pool_files::apply(directory, &plan(&files).ops) {
                unexplained.push(Unexplained {
                    name: id.to_string(),
                    reason: format!("its files cannot be renamed or deleted: {error}"),
                });
            }
        }
        Ok(unexplained)
    }
}

/// Describes a file that was renamed because a new copy of a volume needed its name.
fn describe_set_aside(state: &State, file: &str) -> Option<String> {
    let (id, _) = file.split_once(".stale.")?;
    let name = &state.volume(id.parse().ok()?)?.meta.name;
    Some(format!(
        "an outdated, differing or unknown file that was set aside for a new copy of volume {name}"
    ))
}

/// Whether a file that is not a volume belongs in a pool.
fn is_expected(directory: &Directory, name: &str) -> bool {
    let is_being_written = || {
        let file = directory.path().join(name).symlink_metadata();
        let written = file.and_then(|file| file.modified());
        written.is_ok_and(|at| at.elapsed().map_or(true, |idle| idle < IMPORT_IDLE))
    };
    // If the data file is unexpected, that is reported.
    let data = name
        .strip_suffix(godwit_proto::replica_file::SUFFIX)
        .filter(|data| data.parse::<godwit_proto::id::VolumeId>().is_ok());
    name == MARKER
        || data.is_some()
        || name == "lost+found"
        || name.starts_with('.') && is_being_written()
}
