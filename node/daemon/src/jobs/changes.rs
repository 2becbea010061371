//! Keeps the change records that VM processes leave, and collects those that a backup needs (BAK-07, BAK-08).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::BackupPoint;
use godwit_guest::guest_process::changes::{self, ChangeRecord, Changes};
use godwit_proto::cluster::{Job, PoolKind};
use godwit_proto::id::{Epoch, GuestId, NodeId};
use godwit_proto::peer::DataRequest;
use godwit_storage::{JobAccess, StateReader, Storage};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use tokio::task::block_in_place;

use super::Jobs;
use super::attempt::tracking_of;
use super::protocol::KnownChanges;

/// How long to wait for a process that is exiting.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
/// More than a VM can have. Each entry of a record may expand to 43 KB.
const MAX_DISKS: usize = 64;
const START_SUFFIX: &str = ".start";

/// The directory with the records. A missing record only costs a full read.
#[derive(Clone, Debug)]
pub(crate) struct ChangeRecords(pub(crate) PathBuf);

/// The inode and modification time of each disk's file, by disk ID. RBD images have none.
type Stamps = BTreeMap<String, String>;

/// How a process found its disks.
#[derive(Default, Serialize, Deserialize)]
enum Start {
    #[default]
    Unknown,
    /// It took them over from another process.
    Migrated,
    Booted(Stamps),
}

/// What a process has done to its disks.
#[derive(Serialize, Deserialize)]
pub(super) struct Run {
    start: Start,
    changes: BTreeMap<String, Changes>,
    end: Stamps,
}

fn stamp(file: Option<(u64, i128)>) -> String {
    file.map_or_else(String::new, |(inode, time)| format!("{inode}/{time}"))
}

/// The process can write to its directory, so the file may be anything.
fn read(path: &Path) -> Option<ChangeRecord> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    let record: ChangeRecord =
        serde_json::from_reader(io::BufReader::new(file.take(changes::MAX_FILE_BYTES))).ok()?;
    (record.0.len() <= MAX_DISKS).then_some(record)
}

fn current_stamps(cluster: &impl StateReader, storage: &Storage, guest: GuestId) -> Option<Stamps> {
    let disks = cluster.read_state(|state| {
        let disks = state.guest(guest)?.template.volumes.iter().map(|disk| {
            let volume = state.volume(disk.volume)?;
            Some((
                disk.id.clone(),
                volume.clone(),
                state.pool(volume.pool)?.clone(),
            ))
        });
        disks.collect::<Option<Vec<_>>>()
    })?;
    let files = disks
        .into_iter()
        .filter(|(.., pool)| pool.kind != PoolKind::Rbd)
        .map(|(id, volume, pool)| {
            let (file, _) = storage
                .volume_file(&pool, &volume, JobAccess::Read, Path::new(""))
                .ok()?;
            // Opening it makes an NFS client ask the server.
            let found = file.open(false).and_then(|file| file.metadata()).ok();
            let found = found.map(|found| {
                let time =
                    i128::from(found.mtime()) * 1_000_000_000 + i128::from(found.mtime_nsec());
                (found.ino(), time)
            });
            Some((id, stamp(found)))
        });
    files.collect()
}

/// The disks whose file was not as any earlier run had left it, at a boot or at the `last` start. Something else has
/// written to them, such as `guestfish`. `None` if that is not known.
fn modified_outside(runs: &[Run], last: &Start) -> Option<BTreeSet<String>> {
    let mut modified = BTreeSet::new();
    let starts = runs.iter().map(|run| &run.start).chain([last]);
    for (index, start) in starts.enumerate().skip(1) {
        match start {
            Start::Unknown => return None,
            Start::Migrated => {}
            Start::Booted(stamps) => {
                let is_as_left = |id: &String| {
                    runs[..index]
                        .iter()
                        .any(|run| run.end.get(id) == stamps.get(id))
                };
                modified.extend(stamps.keys().filter(|id| !is_as_left(id)).cloned());
            }
        }
    }
    Some(modified)
}

impl ChangeRecords {
    fn path(&self, guest: GuestId, epoch: Epoch) -> PathBuf {
        self.0.join(format!("{guest}.{epoch}"))
    }

    /// Takes the record out of the directory of a process that has exited.
    pub(crate) fn keep(&self, process: &Path, guest: GuestId, epoch: Epoch) {
        let (from, to) = (process.join(changes::FILE), self.path(guest, epoch));
        // An earlier process may have had this epoch, before a recovery.
        let _ = fs::remove_file(&to);
        if fs::symlink_metadata(&from).is_ok_and(|found| found.is_file() && found.len() > 0)
            && let Err(error) = fs::create_dir_all(&self.0).and_then(|()| fs::rename(from, to))
        {
            tracing::warn!(%error, %guest, "cannot keep the record of changed blocks; the next backup will read all of them");
        }
    }

    fn start_path(&self, guest: GuestId, epoch: Epoch) -> PathBuf {
        self.0.join(format!("{guest}.{epoch}{START_SUFFIX}"))
    }

    /// Records how a new process finds its disks, if the VM's changes are tracked.
    pub(crate) fn note_start(
        &self,
        cluster: &impl StateReader,
        storage: &Storage,
        (guest, epoch): (GuestId, Epoch),
        is_migration: bool,
    ) {
        if cluster.read_state(|state| tracking_of(state, Some(guest)).is_none()) {
            return;
        }
        let start = match is_migration {
            true => Start::Migrated,
            false => current_stamps(cluster, storage, guest).map_or(Start::Unknown, Start::Booted),
        };
        if let Err(error) = fs::create_dir_all(&self.0).and_then(|()| {
            fs::write(
                self.start_path(guest, epoch),
                serde_json::json!(start).to_string(),
            )
        }) {
            tracing::warn!(%error, %guest, "cannot record the state of the disks; the next backup will read all of them");
        }
    }

    fn start(&self, guest: GuestId, epoch: Epoch) -> Start {
        serde_json::from_slice(&fs::read(self.start_path(guest, epoch)).unwrap_or_default())
            .unwrap_or_default()
    }

    /// The records that no backup can need.
    pub(super) fn unused(&self, cluster: &impl StateReader) -> Vec<PathBuf> {
        let is_used = |state: &State, name: &str| {
            let (guest, epoch) = name.trim_end_matches(START_SUFFIX).split_once('.')?;
            tracking_of(state, guest.parse().ok())?
                .runs
                .iter()
                .find(|(_, found)| found.to_string() == epoch)
                .map(drop)
        };
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let unused = entries.filter(|entry| {
            cluster
                .read_state(|state| is_used(state, &entry.file_name().to_string_lossy()))
                .is_none()
        });
        unused.map(|entry| entry.path()).collect()
    }
}

impl Jobs {
    /// `None` unless every write since the backup with this point is accounted for.
    pub(super) async fn changes_since(&self, job: &Job, point: &str) -> Option<KnownChanges> {
        let (guest, source, point) = (
            job.task.guest()?,
            job.source.as_deref()?,
            point.parse::<BackupPoint>().ok()?,
        );
        let writers = self
            .log
            .with_state(|state| point.writers_since(tracking_of(state, Some(guest))?))?;
        let (mut runs, mut own_since) = (Vec::new(), 0);
        for (node, epoch, since) in writers {
            match source.is_running && epoch == source.epoch {
                true => own_since = since,
                false => {
                    let mut run = self.fetch_changes(node, guest, epoch, since).await?;
                    // The target of a later, aborted migration says nothing about what the running process has found.
                    run.end.retain(|_, _| epoch <= source.epoch);
                    runs.push(run);
                }
            }
        }
        let last = block_in_place(|| match source.is_running {
            // Only aborted migrations can have come after the process of the earlier backup.
            true if source.epoch == point.epoch => Start::Migrated,
            true => self.changes.start(guest, source.epoch),
            false => current_stamps(&*self.log, &self.storage, guest)
                .map_or(Start::Unknown, Start::Booted),
        });
        let modified = modified_outside(&runs, &last)?;
        // A disk that a record lacks is read completely.
        let exited = runs.into_iter().map(|run| {
            run.changes
                .into_iter()
                .filter(|(id, _)| !modified.contains(id))
                .collect()
        });
        Some(KnownChanges {
            exited: exited.collect(),
            since: own_since,
        })
    }

    async fn fetch_changes(
        &self,
        node: NodeId,
        guest: GuestId,
        epoch: Epoch,
        since: u32,
    ) -> Option<Run> {
        if node == self.me {
            return self.own_changes(guest, epoch, since).await;
        }
        let request = DataRequest::Changes {
            guest,
            epoch,
            since,
        };
        self.ask(node, request).await.ok()?
    }

    pub(super) async fn own_changes(
        &self,
        guest: GuestId,
        epoch: Epoch,
        since: u32,
    ) -> Option<Run> {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        loop {
            // In this order, because the record is kept before the process is forgotten.
            let process = self.guests.directory(guest, epoch);
            let paths = process
                .iter()
                .map(|dir| dir.join(changes::FILE))
                .chain([self.changes.path(guest, epoch)]);
            let record = block_in_place(|| paths.into_iter().find_map(|path| read(&path)));
            if record.is_some() || process.is_none() || Instant::now() >= deadline {
                return record.map(|record| Run {
                    start: self.changes.start(guest, epoch),
                    changes: record.since(since),
                    end: record
                        .0
                        .into_iter()
                        .map(|(id, disk)| (id, stamp(disk.file)))
                        .collect(),
                });
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_no_process_has_left_like_that_counts_as_modified() {
        let stamps = |stamp: &str| Stamps::from([("root".into(), stamp.into())]);
        let run = |start, end| Run {
            start,
            changes: BTreeMap::new(),
            end: stamps(end),
        };
        // The second run is the target of an aborted migration.
        let runs = [
            run(Start::Unknown, "1/10"),
            run(Start::Migrated, "2/5"),
            run(Start::Booted(stamps("1/10")), "1/20"),
        ];
        assert_eq!(
            modified_outside(&runs, &Start::Booted(stamps("1/20"))),
            Some(BTreeSet::new())
        );
        assert_eq!(
            modified_outside(&runs, &Start::Booted(stamps("1/21"))),
            Some(["root".into()].into())
        );
        assert_eq!(modified_outside(&runs, &Start::Unknown), None);
    }

    #[test]
    fn a_record_with_more_disks_than_a_vm_can_have_is_not_expanded() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (disks, is_read) in [(2, true), (10_000, false)] {
            let disk = serde_json::json!({"size_bytes": 262_144, "region_bytes": 1, "generations": [[1, 262_144]]});
            let record = BTreeMap::from_iter((0..disks).map(|id| (id.to_string(), &disk)));
            fs::write(file.path(), serde_json::to_vec(&record).unwrap()).unwrap();
            assert_eq!(read(file.path()).is_some(), is_read);
        }
    }
}
