//! The files of this node's volumes: prepares them for starts and migrations, and reconciles local pools with the log.
//! [`godwit_control_plane::volumes`] has the rules.

mod pool_files;
mod reconciler;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use godwit_control_plane::agent::Launch;
use godwit_control_plane::state::State;
use godwit_control_plane::volumes::{self as rules, FileOp, Handover, VolumeFiles};
use godwit_proto::cluster::{Command, Pool, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, NodeId, Revision, VolumeId};
use tokio::runtime::Handle;

use crate::consensus::cluster_log::ClusterLog;
use crate::storage::directory::Directory;
use crate::storage::pools::Pools;

/// How long this node's replica may take to reach the revision of a desired state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Prepares the volumes of a VM before its process is created. It blocks, so the process's supervisor thread calls it.
pub(crate) type Preparation = Box<dyn FnOnce(&Launch) -> Result<(), CodedError> + Send>;

/// The files of this node's volumes.
pub(crate) struct Volumes {
    me: NodeId,
    log: Arc<ClusterLog>,
    pools: Arc<Pools>,
    /// Held from listing a volume's files in a local pool until they are changed.
    changing: Mutex<()>,
}

impl Volumes {
    pub(crate) fn new(me: NodeId, log: Arc<ClusterLog>, pools: Arc<Pools>) -> Arc<Self> {
        let changing = Mutex::default();
        Arc::new(Self {
            me,
            log,
            pools,
            changing,
        })
    }

    /// The preparation for a VM that boots here, or arrives by `migration`, according to the desired state of `revision`.
    pub(crate) fn preparation(
        self: &Arc<Self>,
        revision: Revision,
        migration: Option<MigrationId>,
    ) -> Preparation {
        let (volumes, runtime) = (self.clone(), Handle::current());
        Box::new(move |launch| {
            let disks = launch.machine.disks.iter();
            let disks: Vec<_> = disks
                .filter(|disk| migration.is_none() || !disk.shared)
                .collect();
            if !disks.is_empty() {
                runtime.block_on(volumes.catch_up(revision))?;
            }
            disks.iter().try_for_each(|disk| match migration {
                None => volumes.prepare_boot(disk.volume, launch),
                Some(migration) => volumes.prepare_arrival(disk.volume, migration),
            })
        })
    }

    /// Waits until this node's replica is as new as the desired state, which comes from the leader.
    async fn catch_up(&self, revision: Revision) -> Result<(), CodedError> {
        let is_current = |state: &State| state.revision() >= revision;
        if !self.log.with_state(is_current) {
            self.log.learn(CATCH_UP_TIMEOUT, is_current).await;
        }
        if self.log.with_state(is_current) {
            return Ok(());
        }
        let text = "this node's copy of the cluster state is too old to identify the VM's volumes";
        Err(CodedError::new(ErrorCode::NoQuorum, text)
            .with_fix("check this node's disk and its connection to the voters"))
    }

    fn prepare_boot(&self, id: VolumeId, launch: &Launch) -> Result<(), CodedError> {
        let (volume, pool) = self.open(id)?;
        // A shared pool may hang, and must not block the local ones.
        let _changing = volume.node.map(|_| self.lock());
        let files = match volume.node {
            Some(_) => self.reconciled(&volume, &pool),
            None => pool_files::of_shared(&pool, id),
        };
        let files = files.map_err(|error| unusable(&volume, &pool, &error))?;
        let ops = rules::before_boot(&volume, self.me, launch.epoch, &files);
        change(&volume, &pool, ops)
    }

    fn prepare_arrival(&self, id: VolumeId, migration: MigrationId) -> Result<(), CodedError> {
        let (volume, pool) = self.open(id)?;
        let _changing = self.lock();
        let files = pool_files::of_local(&pool, self.me, id);
        let files = files.map_err(|error| unusable(&volume, &pool, &error))?;
        let is_locked = files.main.is_some() && pool_files::is_locked(&pool, id);
        let plan =
            |state: &State| rules::before_arrival(state, self.me, migration, &files, is_locked);
        change(&volume, &pool, self.log.with_state(plan))
    }

    /// Records that the local volumes of a VM leave this node by `migration`. Without that record their files are kept
    /// and reported afterwards, so a failure does not stop the migration.
    pub(crate) fn prepare_departure(&self, migration: MigrationId) {
        let leaving: Vec<VolumeId> = self.log.with_state(|state| {
            let migration = state.migration(migration);
            let guest = migration.and_then(|migration| state.guest(migration.guest));
            let attached = guest.into_iter().flat_map(|guest| &guest.template.volumes);
            let volumes = attached.filter_map(|attachment| state.volume(attachment.volume));
            let here = volumes.filter(|volume| volume.node == Some(self.me));
            here.map(|volume| volume.id).collect()
        });
        for id in leaving {
            let linked = self.open(id).and_then(|(volume, pool)| {
                let _changing = self.lock();
                let files = self.reconciled(&volume, &pool);
                let files = files.map_err(|error| unusable(&volume, &pool, &error))?;
                let ops = rules::before_departure(self.me, migration, &files);
                change(&volume, &pool, Ok(ops))
            });
            if let Err(error) = linked {
                tracing::warn!(%error, volume = %id, "the volume's file will stay on this node after the migration");
            }
        }
    }

    /// The command to propose for one that the agent decided on at `revision`. `None` if the node must wait.
    pub(crate) async fn amend(
        self: &Arc<Self>,
        command: Command,
        revision: Revision,
    ) -> Option<Command> {
        if !rules::may_need_amending(&command) {
            return Some(command);
        }
        self.catch_up(revision).await.ok()?;
        let deciding: Vec<VolumeId> = self.log.with_state(|state| {
            let volumes = rules::deciding_volumes(state, self.me, &command);
            volumes.iter().map(|volume| volume.id).collect()
        });
        if deciding.is_empty() {
            return Some(command);
        }
        let volumes = self.clone();
        let handover = tokio::task::spawn_blocking(move || volumes.read_handover(&deciding));
        let handover = handover.await.ok()?;
        self.log
            .with_state(|state| rules::amend(state, command, handover))
    }

    fn read_handover(&self, volumes: &[VolumeId]) -> Handover {
        let files = volumes.iter().map(|id| {
            let (_, pool) = self.open(*id).ok()?;
            pool_files::of_local(&pool, self.me, *id).ok()
        });
        let handover = Handover::of(files);
        if handover == Handover::Unknown {
            self.pools.warn_once(format!(
                "not restarting a VM that may have run on this node's copies of volumes {volumes:?}: the copies \
                 cannot be found; mount the pool, or, if they are lost, create an empty file \
                 VOLUME.arriving.MIGRATION.{} in the pool for each volume to restart the VM from the older copies on \
                 the source node",
                self.me
            ));
        }
        handover
    }

    /// Removes all files of a volume that is being deleted.
    pub(crate) fn erase(&self, id: VolumeId) -> Result<(), CodedError> {
        let (volume, pool) = self.open(id)?;
        let _changing = volume.node.map(|_| self.lock());
        let files = match volume.node {
            Some(_) => pool_files::of_local(&pool, self.me, id),
            None => pool_files::of_shared(&pool, id),
        };
        let files = files.map_err(|error| unusable(&volume, &pool, &error))?;
        let names = files.transit.iter().map(|(name, _)| name.to_string());
        let ops = names
            .chain([id.to_string()])
            .map(|name| FileOp::Remove { name });
        change(&volume, &pool, Ok(ops.collect()))
    }

    /// Reconciles the files of a local volume, and returns those that are left. The caller holds the lock.
    fn reconciled(&self, volume: &Volume, pool: &Directory) -> io::Result<VolumeFiles> {
        let files = pool_files::of_local(pool, self.me, volume.id)?;
        let plan = |state: &State| rules::reconcile(state, self.me, volume.pool, &files);
        let ops = self.log.with_state(plan).ops;
        if ops.is_empty() {
            return Ok(files);
        }
        pool_files::carry_out(pool, &ops)?;
        pool_files::of_local(pool, self.me, volume.id)
    }

    /// A volume, and the directory of its pool.
    fn open(&self, id: VolumeId) -> Result<(Volume, Directory), CodedError> {
        let found: Option<(Volume, Pool)> = self.log.with_state(|state| {
            let volume = state.volume(id)?;
            Some((volume.clone(), state.pool(volume.pool)?.clone()))
        });
        let (volume, pool) = found.ok_or_else(|| {
            CodedError::new(ErrorCode::NotFound, format!("volume {id} was deleted"))
        })?;
        let directory = self.pools.open_or_explain(&pool)?;
        Ok((volume, directory))
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.changing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn change(
    volume: &Volume,
    pool: &Directory,
    ops: Result<Vec<FileOp>, rules::VolumeError>,
) -> Result<(), CodedError> {
    let ops = ops.map_err(|error| error.coded(volume, &pool.path().to_string_lossy()))?;
    pool_files::carry_out(pool, &ops).map_err(|error| unusable(volume, pool, &error))
}

fn unusable(volume: &Volume, pool: &Directory, error: &io::Error) -> CodedError {
    let (name, path) = (&volume.meta.name, pool.path().display());
    let text = format!("cannot access the files of volume {name} in {path}: {error}");
    CodedError::new(ErrorCode::Disk, text)
        .with_fix("check that the pool's directory is writable and has free space")
}
