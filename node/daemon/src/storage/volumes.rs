//! Decides when the files of volumes change: before starts, and whenever the log has changed.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use godwit_control_plane::agent::Launch;
use godwit_control_plane::feature_level::unconverted_disks;
use godwit_control_plane::state::State;
use godwit_control_plane::volumes as rules;
use godwit_guest::guest_process::assignment::LocalDisk;
use godwit_proto::cluster::{Command, GuestCommand, GuestControl, Job, JobPhase, VmSnapshot};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId, NodeId, Revision, VolumeId};
use godwit_rbd::Attachment;
use godwit_storage::{JobAccess, StateReader, Storage};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::consensus::cluster_log::ClusterLog;
use crate::host::poll::next_poll;
use crate::jobs::Jobs;
use crate::jobs::changes::ChangeRecords;
use crate::storage::pools::Pools;

/// How long this node's replica may take to reach the revision of a desired state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// How often to check whether the log has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often pools are read while the log does not change. Also the pause after a failure.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);
/// A file is reported once it has been unexplained for this long: a new volume has its file before the log has the volume.
const REPORT_AFTER: Duration = Duration::from_secs(4);

/// Prepares the volumes of a VM before its process is created. It blocks, so the process's supervisor thread calls it.
/// The path is the process's directory.
pub(crate) type Preparation =
    Box<dyn FnOnce(&Launch, &Path, CheckWanted<'_>) -> Result<PreparedDisks, CodedError> + Send>;
/// Fails once the process is no longer needed.
type CheckWanted<'a> = &'a dyn Fn() -> Result<(), CodedError>;
/// What a VM process needs besides the paths of its disks.
#[derive(Default)]
pub(crate) struct PreparedDisks {
    /// The local disks, by ID.
    pub(crate) local: BTreeMap<String, LocalDisk>,
    /// They must be kept until the process has opened its disks.
    pub(crate) attachments: Vec<Attachment>,
    /// The memory of the snapshot that the VM continues from.
    pub(crate) memory: Option<File>,
}

/// Keeps this node's volumes in step with the log.
pub(crate) struct Volumes {
    pub(crate) me: NodeId,
    pub(crate) log: Arc<ClusterLog>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) changes: ChangeRecords,
    /// They present the disks of backups and verify memory, and are created later.
    pub(crate) jobs: OnceLock<Weak<Jobs>>,
}

impl StateReader for ClusterLog {
    fn read_state<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        self.with_state(read)
    }
}

impl Volumes {
    /// The preparation for a VM that boots here, or arrives by `migration`, according to the desired state of `revision`.
    pub(crate) fn preparation(
        self: &Arc<Self>,
        revision: Revision,
        migration: Option<MigrationId>,
        is_in_place: bool,
    ) -> Preparation {
        let (volumes, runtime) = (self.clone(), Handle::current());
        Box::new(move |launch, dir, check_wanted| {
            let disks = launch.machine.disks.iter();
            let disks: Vec<_> = disks
                .filter(|disk| migration.is_none() || !disk.shared || disk.is_presented())
                .collect();
            // An older state may lack the security groups of a NIC.
            if !disks.is_empty() || !launch.machine.nets.is_empty() {
                runtime.block_on(volumes.catch_up(revision))?;
            }
            let (storage, log) = (&volumes.storage, &*volumes.log);
            let mut local = BTreeMap::new();
            let mut attachments = Vec::new();
            for disk in disks {
                if disk.is_backup() {
                    attachments.push(runtime.block_on(volumes.present(disk, dir, false))?);
                    continue;
                }
                if disk.is_rbd() {
                    // Attaching can take long, and fences the previous writer.
                    check_wanted()?;
                    let incoming = migration.is_some();
                    attachments.push(storage.attach_rbd(log, disk, dir, revision, incoming)?);
                    continue;
                }
                let volume = disk.volume;
                let has_replicas = volumes.has_replicas(volume);
                match migration {
                    None => storage.prepare_boot(log, volume, launch.epoch)?,
                    // Both ends of an in-place migration use the same file.
                    Some(_) if has_replicas || is_in_place => {}
                    Some(_) => return Err(unconverted_disks(&launch.name)),
                }
                if !disk.shared {
                    local.insert(
                        disk.id.clone(),
                        LocalDisk {
                            volume,
                            has_replicas,
                            direct_io: volumes.uses_direct_io(volume),
                        },
                    );
                }
            }
            let mut memory = None;
            volumes.changes.note_start(
                log,
                storage,
                (launch.guest, launch.epoch),
                migration.is_some(),
            );
            if migration.is_none() {
                memory =
                    volumes.open_memory(&runtime, launch, dir, &mut attachments, check_wanted)?;
                volumes.record_boot(&runtime, launch, check_wanted)?;
            }
            Ok(PreparedDisks {
                local,
                attachments,
                memory,
            })
        })
    }

    /// The preparation for a standby. It changes no file: its disks are replicas that their servers keep in sync.
    pub(crate) fn standby_preparation(self: &Arc<Self>, revision: Revision) -> Preparation {
        let (volumes, runtime) = (self.clone(), Handle::current());
        Box::new(move |launch, _, _| {
            runtime.block_on(volumes.catch_up(revision))?;
            let mut prepared = PreparedDisks::default();
            for disk in &launch.machine.disks {
                let pool = volumes
                    .log
                    .with_state(|state| state.pool(state.volume(disk.volume)?.pool).cloned());
                if let Some(pool) = pool.filter(|pool| volumes.storage.is_in_reserve(pool)) {
                    let text = format!("pool {} has no space for an undo log", pool.meta.name);
                    return Err(CodedError::new(ErrorCode::Disk, text)
                        .with_fix("free space on the standby's node"));
                }
                let local = LocalDisk {
                    volume: disk.volume,
                    has_replicas: true,
                    direct_io: volumes.uses_direct_io(disk.volume),
                };
                prepared.local.insert(disk.id.clone(), local);
            }
            Ok(prepared)
        })
    }

    /// Records the use of a booting VM's blank volumes. The first report is too late: the guest may write and crash before it.
    fn record_boot(
        &self,
        runtime: &Handle,
        launch: &Launch,
        check_wanted: CheckWanted<'_>,
    ) -> Result<(), CodedError> {
        let _runtime = runtime.enter();
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        for disk in &launch.machine.disks {
            // A leader change must not fail the start.
            while let Err(error) = self.record_use(launch.guest, launch.epoch, disk.volume) {
                check_wanted()?;
                if Instant::now() >= deadline {
                    return Err(error
                        .with_fix("check that the cluster has quorum, then start the VM again"));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Opens the memory of a snapshot, if this is the start with which a rollback has ended (BAK-05).
    fn open_memory(
        &self,
        runtime: &Handle,
        launch: &Launch,
        dir: &Path,
        attachments: &mut Vec<Attachment>,
        check_wanted: CheckWanted<'_>,
    ) -> Result<Option<File>, CodedError> {
        let found = self.log.with_state(|state| {
            let resumes = |job: &&Job| {
                job.task.guest() == Some(launch.guest) && matches!(&job.phase, JobPhase::Succeeded(result) if result.resumes == Some(launch.epoch))
            };
            let job = state.objects::<Job>().find(resumes)?;
            let snapshot = state.object::<VmSnapshot>(job.task.snapshot()?)?;
            let volume = state.volume(snapshot.memory?)?;
            let pool = state.pool(state.pool_for_reading(volume, self.me)?)?;
            Some((pool.clone(), volume.clone(), job.node == Some(self.me)))
        });
        let Some((pool, volume, is_verified)) = found else {
            return Ok(None);
        };
        // The VM's own directory would make the image one of its disks, whose loss ends it.
        let dir = dir.join("memory");
        let failed = |error| {
            let text = format!("cannot read volume {}: {error}", volume.meta.name);
            CodedError::new(ErrorCode::Disk, text)
        };
        std::fs::create_dir_all(&dir).map_err(failed)?;
        let (file, attachment) = self
            .storage
            .volume_file(&pool, &volume, JobAccess::Read, &dir)?;
        attachments.extend(attachment);
        if !is_verified {
            let jobs = self.jobs()?;
            let mut verified = pin!(jobs.verify_memory(file.clone()));
            loop {
                match runtime.block_on(async { timeout(POLL_INTERVAL, &mut verified).await }) {
                    Ok(result) => break result?,
                    Err(_) => check_wanted()?,
                }
            }
        }
        file.open(false).map(Some).map_err(failed)
    }

    /// The command to propose for one that the agent decided on at `revision`. `None` if the node must wait.
    pub(crate) async fn amend(&self, command: Command, revision: Revision) -> Option<Command> {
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
        let (storage, log) = (self.storage.clone(), self.log.clone());
        let handover = spawn_blocking(move || storage.read_handover(&*log, &deciding));
        let handover = handover.await.ok()?;
        self.log
            .with_state(|state| rules::amend(state, command, handover))
    }

    /// Reconciles the local pools as long as the daemon runs, and reports the unexplained files to `pools`.
    pub(crate) async fn run(self: Arc<Self>, pools: Arc<Pools>) {
        // A restarted replica may be older than the one from which the files were created.
        while self.log.linearize().await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut first_seen = BTreeMap::<PathBuf, Instant>::new();
        let (mut reconciled, mut rescan_at) = (Revision::new(0), Instant::now());
        loop {
            next_poll(POLL_INTERVAL).await;
            let (revision, now) = (self.log.with_state(State::revision), Instant::now());
            if revision <= reconciled && now < rescan_at {
                continue;
            }
            (reconciled, rescan_at) = (revision, now + RESCAN_INTERVAL);
            let (storage, log) = (self.storage.clone(), self.log.clone());
            let found = spawn_blocking(move || storage.reconcile_pools(&*log)).await;
            let found = found.unwrap_or_default();
            first_seen.retain(|path, _| found.contains_key(path));
            let lasting = found.into_iter().filter(|(path, _)| {
                now >= *first_seen.entry(path.clone()).or_insert(now) + REPORT_AFTER
            });
            let lines = lasting.map(|(path, reason)| format!("{}: {reason}", path.display()));
            pools.set_unexplained(lines.collect());
        }
    }

    /// Whether the pool of a volume has direct I/O enabled.
    pub(crate) fn uses_direct_io(&self, volume: VolumeId) -> bool {
        self.log.with_state(|state| {
            let pool = state
                .volume(volume)
                .and_then(|found| state.pool(found.pool));
            pool.is_some_and(|pool| pool.options.direct_io)
        })
    }

    /// Prepares the file of a volume that is added to a running VM, in a blocking task. Returns whether it has had replicas.
    pub(crate) fn prepare_plug(
        &self,
        revision: Revision,
        volume: VolumeId,
        epoch: Epoch,
    ) -> Result<bool, CodedError> {
        Handle::current().block_on(self.catch_up(revision))?;
        let has_replicas = self.has_replicas(volume);
        self.storage.prepare_boot(&*self.log, volume, epoch)?;
        Ok(has_replicas)
    }

    /// See [`Jobs::present`].
    pub(crate) async fn present(
        &self,
        disk: &godwit_proto::cluster::MachineDisk,
        dir: &Path,
        must_work: bool,
    ) -> Result<Attachment, CodedError> {
        self.jobs()?.present(disk, dir, must_work).await
    }

    fn jobs(&self) -> Result<Arc<Jobs>, CodedError> {
        let stopping = || {
            CodedError::new(
                ErrorCode::NodeNotReady,
                "the daemon is starting or stopping",
            )
        };
        self.jobs.get().and_then(Weak::upgrade).ok_or_else(stopping)
    }

    fn has_replicas(&self, volume: VolumeId) -> bool {
        self.log.with_state(|state| {
            state
                .volume(volume)
                .is_some_and(|one| one.mirrored().is_some())
        })
    }

    /// Commits that a volume is no longer blank (CLU-51), in a blocking task. Its file must exist, and the guest must
    /// not get it before this succeeds.
    pub(crate) fn record_use(
        &self,
        guest: GuestId,
        epoch: Epoch,
        volume: VolumeId,
    ) -> Result<(), CodedError> {
        let is_needed = self.log.with_state(|state| {
            let content = state.volume(volume).and_then(|found| found.content);
            state.has_level_4() && content.is_none_or(|content| content.is_blank)
        });
        if !is_needed {
            return Ok(());
        }
        let command = Command::Guest(GuestCommand::Control {
            guest,
            control: Box::new(GuestControl::UseVolume(self.me, epoch, volume)),
            expected: None,
        });
        let outcome = Handle::current().block_on(self.log.propose_as_node(command));
        // This code makes the caller retry, so that a leader change does not fail the addition.
        outcome.map(drop).map_err(|error| {
            let text = format!("cannot record the use of volume {volume}: {error}");
            CodedError::new(ErrorCode::WrongState, text)
        })
    }

    /// Waits until this node's replica is as new as the desired state, which comes from the leader.
    pub(crate) async fn catch_up(&self, revision: Revision) -> Result<(), CodedError> {
        let is_current = |state: &State| state.revision() >= revision;
        if !self.log.with_state(is_current) {
            self.log.learn(CATCH_UP_TIMEOUT, is_current).await;
        }
        if self.log.with_state(is_current) {
            return Ok(());
        }
        let text = "this node's copy of the cluster state is too old to identify the VM's volumes and security groups";
        Err(CodedError::new(ErrorCode::NoQuorum, text)
            .with_fix("check this node's disk and its connection to the voters"))
    }
}
