//! The task that reconciles local pools with the log, and reports the files that the log does not explain.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::{Unexplained, reconcile};
use godwit_proto::cluster::{Pool, PoolKind};
use godwit_proto::id::Revision;

use super::{Volumes, pool_files};
use crate::storage::directory::Directory;
use crate::storage::pools::MARK;

/// How often to check whether the log has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often pools are read while the log does not change. Also the pause after a failure.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);
/// A file is reported once it has been unexplained for this long: a new volume has its file before the log has the volume.
const REPORT_AFTER: Duration = Duration::from_secs(4);
/// A temporary file of an import is reported once it has not been written for this long.
const IMPORT_IDLE: Duration = Duration::from_secs(600);

impl Volumes {
    /// Reconciles the local pools as long as the daemon runs.
    pub(crate) async fn run(self: Arc<Self>) {
        // A restarted replica may be older than the one from which the files were created.
        while self.log.linearize().await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut first_seen = BTreeMap::<PathBuf, Instant>::new();
        let (mut reconciled, mut rescan_at) = (Revision::new(0), Instant::now());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let (revision, now) = (self.log.with_state(State::revision), Instant::now());
            if revision <= reconciled && now < rescan_at {
                continue;
            }
            (reconciled, rescan_at) = (revision, now + RESCAN_INTERVAL);
            let volumes = self.clone();
            let found = tokio::task::spawn_blocking(move || volumes.reconcile_pools()).await;
            let found = found.unwrap_or_default();
            first_seen.retain(|path, _| found.contains_key(path));
            let lasting = found.into_iter().filter(|(path, _)| {
                now >= *first_seen.entry(path.clone()).or_insert(now) + REPORT_AFTER
            });
            let lines = lasting.map(|(path, reason)| format!("{}: {reason}", path.display()));
            self.pools.set_unexplained(lines.collect());
        }
    }

    /// Returns the unexplained files, with the reasons.
    fn reconcile_pools(&self) -> BTreeMap<PathBuf, String> {
        let pools: Vec<Pool> = self.log.with_state(|state| {
            let local = state.pools().filter(|pool| pool.kind == PoolKind::Local);
            local.cloned().collect()
        });
        let mut found = BTreeMap::new();
        for pool in pools {
            let Some(directory) = self.pools.open(&pool) else {
                continue;
            };
            match self.reconcile_pool(&pool, &directory) {
                Ok(files) => {
                    let path = |file: Unexplained| (directory.path().join(file.name), file.reason);
                    found.extend(files.into_iter().map(path));
                }
                Err(error) => {
                    let name = &pool.meta.name;
                    self.pools
                        .warn_once(format!("cannot read pool {name}: {error}"));
                }
            }
        }
        found
    }

    fn reconcile_pool(&self, pool: &Pool, directory: &Directory) -> io::Result<Vec<Unexplained>> {
        let listing = pool_files::list(directory, self.me)?;
        let others = listing.others.into_iter();
        let others = others.filter(|name| !is_expected(directory, name));
        let mut unexplained: Vec<_> = others
            .map(|name| Unexplained {
                name,
                reason: "not a volume of this node".into(),
            })
            .collect();
        for (id, files) in listing.volumes {
            let plan = |files: &_| {
                let plan = |state: &State| reconcile(state, self.me, pool.id, files);
                self.log.with_state(plan)
            };
            let found = plan(&files);
            unexplained.extend(found.unexplained);
            if found.ops.is_empty() {
                continue;
            }
            // Decide again under the lock, which starts and migrations wait for.
            let _changing = self.lock();
            let files = pool_files::of_local(directory, self.me, id)?;
            if let Err(error) = pool_files::carry_out(directory, &plan(&files).ops) {
                unexplained.push(Unexplained {
                    name: id.to_string(),
                    reason: format!("its files cannot be renamed or deleted: {error}"),
                });
            }
        }
        Ok(unexplained)
    }
}

/// Whether a file that is not a volume belongs in a pool.
fn is_expected(directory: &Directory, name: &str) -> bool {
    let is_being_written = || {
        let file = directory.path().join(name).symlink_metadata();
        let written = file.and_then(|file| file.modified());
        written.is_ok_and(|at| at.elapsed().map_or(true, |idle| idle < IMPORT_IDLE))
    };
    name == MARK || name == "lost+found" || name.starts_with('.') && is_being_written()
}
