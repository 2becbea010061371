//! The VM, image and backup target that `rot-data` damages and copies. The VM writes nothing, so their content is known.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use godwit_client::{Call, Client, NewImage, Outcome, Part, StopMode};
use godwit_proto::api::{
    BackupTarget, CloneGuest, CreateBackup, CreateBackupTarget, CreateGuest, CreateSnapshot,
    CreateTemplate, CreateVolume, Guest, GuestState, Image, Intent, Job, MigrateGuest, Migration,
    NewDisk, Provisioning, ReplicaState, RestoreFromBackup, RetainedCopy, Rollback, Snapshot,
    StartGuest, Volume, Written,
};

use super::content::{Content, invert_bits};
use super::{Nodes, Operation, Stored};
use crate::canary_disk::BLOCK_BYTES;
use crate::copies::await_job;
use crate::faults::FaultyLab;
use crate::replicas;
use crate::workload::{CANARY_MEMORY_BYTES, Failure, Target, require, retry};

/// The name of the VM, its volume, the image and the target, and the start of the names of all copies.
pub(super) const NAME: &str = "rot-data";
pub(super) const COPY: &str = "rot-data-copy";

/// The result of an operation.
pub(super) enum Copy {
    Failed(String),
    Marked,
    /// The name and content of each of its files.
    Files(Vec<(String, Content)>),
}

/// Why an operation has no copy to read.
enum NoCopy {
    Rejected(String),
    Step(Failure),
}

impl<T: Into<Failure>> From<T> for NoCopy {
    fn from(failure: T) -> Self {
        Self::Step(failure.into())
    }
}

impl NoCopy {
    /// For an operation on intact data, which must succeed.
    fn unexpected(self) -> Failure {
        match self {
            Self::Rejected(message) => Failure::Step(message),
            Self::Step(failure) => failure,
        }
    }
}

pub(super) struct Subject<'a> {
    target: &'a mut FaultyLab,
    pub(super) api: Client,
    pub(super) content: Content,
    timeout: Duration,
    repository: PathBuf,
    /// The ID of the snapshot, retained copy or backup that the case has prepared.
    pub(super) prepared: String,
}

impl<'a> Subject<'a> {
    pub(super) fn new(
        target: &'a mut FaultyLab,
        content: Content,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        require(target.lab.api_nodes().len() >= 3, || {
            "it requires three nodes that are not workers".into()
        })?;
        let (api, repository) = (
            target.api().with_timeout(timeout),
            target.lab.dir().join(NAME),
        );
        let image = NewImage {
            name: NAME,
            size_bytes: content.size_bytes,
            startup: None,
            provisioning: &Provisioning::default(),
        };
        api.block_on(api.import_image(image, content.reader(), |_| ()))?;
        let request = CreateBackupTarget {
            name: NAME.into(),
            location: repository.display().to_string(),
            endpoint: None,
            region: None,
            password: NAME.into(),
            access_key: None,
            secret_key: None,
            session_token: None,
        };
        api.create(&request).wait()?;
        Ok(Self {
            target,
            api,
            content,
            timeout,
            repository,
            prepared: String::new(),
        })
    }

    /// Creates the VM, with two replicas, and what is to be damaged.
    pub(super) fn prepare(&mut self, stored: Stored) -> Result<(), Failure> {
        self.create_volume(NAME).map_err(NoCopy::unexpected)?;
        let volume = self.settled(NAME)?;
        let mut vm = CreateGuest {
            memory_bytes: CANARY_MEMORY_BYTES,
            start: false,
            ..CreateGuest::new(NAME)
        };
        vm.disks.push(NewDisk::new(&volume.id));
        vm.boot.cmdline = Some("heartbeat=1000".into());
        self.api.create(&vm).wait()?;
        match stored {
            Stored::StoppedDisk | Stored::Image => {}
            Stored::RunningDisk => {
                self.api
                    .start_guest(
                        NAME,
                        &StartGuest {
                            node: Some(self.node(0)),
                        },
                    )
                    .wait()?;
                self.until(|api| {
                    require(
                        api.show::<Guest>(NAME).wait()?.state == GuestState::Running,
                        || "the VM does not run".into(),
                    )
                })?;
                self.settled(NAME)?;
            }
            Stored::Snapshot | Stored::RetainedCopy => {
                self.prepared = self.take_snapshot().map_err(NoCopy::unexpected)?;
                self.settled(&self.snapshot_volume()?)?;
                if stored == Stored::RetainedCopy {
                    self.roll_back().map_err(NoCopy::unexpected)?;
                    self.settled(NAME)?;
                    self.prepared = volume.file_name().into();
                    self.await_retained(nodes_of(&volume).len())?;
                }
            }
            Stored::Backup => {
                // A reader would find intact copies of the damaged chunks in them.
                self.data_packs()
                    .try_for_each(|(path, _)| fs::remove_file(path))
                    .map_err(file_error)?;
                self.prepared = self.back_up().map_err(NoCopy::unexpected)?;
            }
        }
        self.require_no_alarm()
    }

    /// Waits until the nodes have renamed the old disk.
    fn await_retained(&mut self, count: usize) -> Result<(), Failure> {
        let (lab, prefix) = (&self.target.lab, format!("/{}.retained.", self.prepared));
        let pools = Vec::from_iter(
            lab.data_dirs()
                .into_iter()
                .map(|dir| dir.join(lab.pool_dir("default"))),
        );
        self.until(|_| {
            let paths = pools.iter().flat_map(|pool| files_in(pool));
            let renamed = paths.filter(|path| path.to_string_lossy().contains(&prefix));
            require(renamed.count() >= count, || {
                "the old disk is not retained".into()
            })
        })
    }

    pub(super) fn damage(
        &mut self,
        stored: Stored,
        nodes: Nodes,
        offsets: &[u64],
    ) -> Result<(), Failure> {
        let pool = self.target.lab.pool_dir("default").to_owned();
        let (directory, name) = match stored {
            Stored::StoppedDisk | Stored::RunningDisk => {
                (pool, self.settled(NAME)?.file_name().into())
            }
            Stored::Snapshot => (
                pool,
                self.settled(&self.snapshot_volume()?)?.file_name().into(),
            ),
            Stored::RetainedCopy => (pool, self.prepared.clone()),
            Stored::Image => (
                "disk-images".into(),
                self.api.show::<Image>(NAME).wait()?.id,
            ),
            Stored::Backup => return self.damage_packs(offsets).map_err(file_error),
        };
        let count = if nodes == Nodes::One { 1 } else { usize::MAX };
        let directories = self.target.lab.data_dirs().into_iter().take(count);
        let mut files = Vec::from_iter(directories.flat_map(|dir| files_in(&dir.join(&directory))));
        let is_data = |path: &Path| {
            path.metadata()
                .is_ok_and(|found| found.len() == self.content.size_bytes)
        };
        files.retain(|path| path.to_string_lossy().contains(&name) && is_data(path));
        require(!files.is_empty(), || format!("there is no file {name}"))?;
        let step = if nodes == Nodes::Each {
            BLOCK_BYTES as u64
        } else {
            0
        };
        (0..)
            .zip(&files)
            .try_for_each(|(index, path)| {
                invert_bits(
                    path,
                    &Vec::from_iter(offsets.iter().map(|offset| offset ^ (index * step))),
                )
            })
            .map_err(file_error)
    }

    /// The packs with the disk's data, and their sizes. The others are smaller than a block.
    fn data_packs(&self) -> impl Iterator<Item = (PathBuf, u64)> {
        let directories = files_in(&self.repository.join("data")).into_iter();
        let packs = directories.flat_map(|dir| files_in(&dir));
        let sized = packs.filter_map(|path| path.metadata().ok().map(|found| (path, found.len())));
        sized.filter(|(_, size)| *size > BLOCK_BYTES as u64)
    }

    fn damage_packs(&self, offsets: &[u64]) -> io::Result<()> {
        // The end of a pack has its header, which no restore reads.
        self.data_packs().try_for_each(|(path, size)| {
            invert_bits(
                &path,
                &Vec::from_iter(offsets.iter().map(|offset| offset % (size / 2))),
            )
        })
    }

    pub(super) fn copy(&mut self, stored: Stored, operation: Operation) -> Result<Copy, Failure> {
        match self.try_copy(stored, operation) {
            Ok(copy) => Ok(copy),
            Err(NoCopy::Rejected(message)) => Ok(Copy::Failed(message)),
            Err(NoCopy::Step(failure)) => Err(failure),
        }
    }

    fn try_copy(&mut self, stored: Stored, operation: Operation) -> Result<Copy, NoCopy> {
        let snapshot = (stored == Stored::Snapshot).then(|| NAME.into());
        let source = snapshot
            .as_ref()
            .map_or(Ok(NAME.into()), |_| self.snapshot_volume())?;
        let volume = match operation {
            Operation::Snapshot => {
                self.prepared = self.take_snapshot()?;
                // A snapshot that shares its blocks has read nothing. It is verified when it is copied.
                return self.export(&self.snapshot_volume()?);
            }
            Operation::Export => return self.export(&source),
            Operation::Rollback => self.roll_back().map(|()| NAME.into())?,
            Operation::Clone => {
                self.run_job(&self.api.clone_guest(
                    NAME,
                    &CloneGuest {
                        name: COPY.into(),
                        snapshot,
                    },
                ))?;
                self.copied_volume()?
            }
            Operation::Template => {
                self.run_job(&self.api.create_template(
                    NAME,
                    &CreateTemplate {
                        name: COPY.into(),
                        disk: None,
                    },
                ))?;
                self.create_volume(COPY).map(|()| COPY.into())?
            }
            Operation::NewVolume => {
                let request = CreateVolume {
                    name: COPY.into(),
                    ..self.volume_from(NAME)
                };
                self.api.create(&request).wait().map_err(rejected)?.id
            }
            Operation::Backup => {
                self.prepared = self.back_up()?;
                self.restore_backup(false)?
            }
            Operation::Restore if stored == Stored::Backup => self.restore_backup(false)?,
            Operation::RestorePastDamage => {
                self.restore_backup(true).map_err(NoCopy::unexpected)?
            }
            Operation::Attach => return Ok(self.read_attached().map(Copy::Failed)?),
            Operation::Restore => {
                let copies = self.api.list::<RetainedCopy>().wait()?.items;
                let copy = copies.iter().find(|copy| copy.file_id == self.prepared);
                let copy =
                    copy.ok_or_else(|| Failure::Step("the rollback has retained no copy".into()))?;
                self.api
                    .restore_retained_copy(&copy.id, COPY)
                    .wait()
                    .map_err(rejected)?;
                // The file is only renamed.
                self.until(|api| {
                    require(api.show::<Volume>(COPY).wait()?.holder.is_none(), || {
                        "it is being restored".into()
                    })
                })?;
                return self.export(COPY);
            }
            Operation::Migration => return self.migrate(),
            Operation::Resync => {
                self.api.set_volume_replicas(NAME, 3).wait()?;
                let volume = self.until(|api| {
                    let volume: Volume = api.show(&source).wait()?;
                    require(is_settled(&volume) && nodes_of(&volume).len() == 3, || {
                        "the third replica is not in sync".into()
                    })
                    .map(|()| volume)
                })?;
                return Ok(self.read(&volume, &[self.node(2)])?);
            }
        };
        let volume = self.settled(&volume)?;
        Ok(self.read(&volume, &nodes_of(&volume))?)
    }

    /// No volume may be marked as damaged or have a conflict, even after a scrub.
    pub(super) fn require_no_alarm(&mut self) -> Result<(), Failure> {
        for volume in self.api.list::<Volume>().wait()?.items {
            if volume.name.starts_with(NAME) && !volume.deleting {
                let found = self.settled(&volume.id)?.replication;
                let is_clean = found.is_none_or(|found| {
                    found.scrub_damaged_bytes + found.scrub_conflict_bytes == 0
                });
                require(is_clean, || {
                    format!(
                        "volume {} is reported as damaged, although a node has all its data",
                        volume.name
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Deletes what a case has created.
    pub(super) fn delete_vms(&mut self) -> Result<(), Failure> {
        self.until(|api| {
            for snapshot in api
                .list::<Snapshot>()
                .wait()?
                .items
                .iter()
                .filter(|one| one.guest.name == NAME)
            {
                api.delete::<Snapshot>(&snapshot.id).wait()?;
            }
            for vm in api
                .list::<Guest>()
                .wait()?
                .items
                .iter()
                .filter(|vm| vm.name.starts_with(NAME))
            {
                if vm.intent == Intent::Running {
                    api.stop_guest(&vm.id, StopMode::Force).wait()?;
                }
                api.delete::<Guest>(&vm.id).wait()?;
            }
            for image in api
                .list::<Image>()
                .wait()?
                .items
                .iter()
                .filter(|image| image.name == COPY)
            {
                api.delete::<Image>(&image.id).wait()?;
            }
            let mut volumes = api.list::<Volume>().wait()?.items;
            volumes.retain(|volume| volume.name.starts_with(NAME));
            for volume in volumes.iter().filter(|volume| !volume.deleting) {
                api.delete::<Volume>(&volume.id).wait()?;
            }
            require(volumes.is_empty(), || {
                "a volume is still being deleted".into()
            })
        })
    }

    pub(super) fn delete(self) -> Result<(), Failure> {
        self.api.delete::<Image>(NAME).wait()?;
        self.api.delete::<BackupTarget>(NAME).wait()?;
        fs::remove_dir_all(&self.repository).map_err(file_error)
    }

    fn node(&self, index: usize) -> String {
        self.target.lab.names()[index].clone()
    }

    pub(super) fn until<T>(
        &mut self,
        mut attempt: impl FnMut(&Client) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        retry(self.target, self.timeout, |_| attempt(&self.api))
    }

    /// Waits until all replicas of a volume are in sync, and no scrub is running.
    fn settled(&mut self, volume: &str) -> Result<Volume, Failure> {
        self.until(|api| {
            let found: Volume = api.show(volume).wait()?;
            require(is_settled(&found), || {
                format!("volume {} is not in sync", found.name)
            })
            .map(|()| found)
        })
    }

    fn volume_from(&self, image: &str) -> CreateVolume {
        CreateVolume {
            image: Some(image.into()),
            node: Some(self.node(0)),
            replicas: Some(2),
            ..CreateVolume::new(image, "default", self.content.size_bytes)
        }
    }

    /// The volume gets the name of its image.
    fn create_volume(&self, image: &str) -> Result<(), NoCopy> {
        self.api
            .create(&self.volume_from(image))
            .wait()
            .map(drop)
            .map_err(rejected)
    }

    fn snapshot_volume(&self) -> Result<String, Failure> {
        let volumes = self.api.show::<Snapshot>(&self.prepared).wait()?.volumes;
        let first = volumes.into_iter().next().map(|volume| volume.id);
        first.ok_or_else(|| Failure::Step("the snapshot has no volume".into()))
    }

    fn copied_volume(&self) -> Result<String, Failure> {
        Ok(replicas::volume_of(self.target, COPY)?.id)
    }

    fn run_job(&mut self, call: &Call<Written<Job>>) -> Result<Job, NoCopy> {
        let job = await_job(
            self.target,
            &call.wait().map_err(rejected)?.id,
            self.timeout,
        )?;
        match job.failure {
            Some(failure) => Err(NoCopy::Rejected(failure.message)),
            None => Ok(job),
        }
    }

    fn take_snapshot(&mut self) -> Result<String, NoCopy> {
        let request = CreateSnapshot {
            name: NAME.into(),
            memory: false,
        };
        Ok(self.run_job(&self.api.create_snapshot(NAME, &request))?.id)
    }

    fn roll_back(&mut self) -> Result<(), NoCopy> {
        let request = Rollback {
            discard_changes: true,
            start: None,
        };
        self.run_job(&self.api.roll_back(&self.prepared, &request))
            .map(drop)
    }

    fn back_up(&mut self) -> Result<String, NoCopy> {
        let request = CreateBackup {
            target: NAME.into(),
            full: false,
        };
        let job = self.run_job(&self.api.create_backup(NAME, &request))?;
        Ok(job
            .result
            .and_then(|result| result.backup)
            .unwrap_or_default())
    }

    fn restore_backup(&mut self, skip_damaged: bool) -> Result<String, NoCopy> {
        let request = RestoreFromBackup {
            backup: self.prepared.clone(),
            name: Some(COPY.into()),
            isolated: true,
            skip_damaged,
            ..RestoreFromBackup::default()
        };
        self.run_job(&self.api.restore_from_backup(NAME, &request))?;
        Ok(self.copied_volume()?)
    }

    /// Moves the VM to the node that has no replica.
    fn migrate(&mut self) -> Result<Copy, NoCopy> {
        let used = nodes_of(&self.settled(NAME)?);
        let node = (0..3)
            .map(|index| self.node(index))
            .find(|node| !used.contains(node));
        let request = MigrateGuest {
            target: node.clone(),
            ..MigrateGuest::default()
        };
        let id = self
            .api
            .migrate_guest(NAME, &request)
            .wait()
            .map_err(rejected)?
            .id;
        let ended = self.until(|api| {
            let found: Migration = api.show(&id).wait()?;
            require(found.phase.is_finished(), || {
                "the migration has not ended".into()
            })
            .map(|()| found)
        })?;
        if let Some(failure) = ended.failure {
            return Err(NoCopy::Rejected(failure.message));
        }
        let volume = self.settled(NAME)?;
        Ok(self.read(&volume, node.as_slice())?)
    }

    fn export(&self, volume: &str) -> Result<Copy, NoCopy> {
        let exported = self.api.block_on(async {
            let (mut export, mut content) =
                (self.api.export_volume(volume).await?, Content::default());
            loop {
                match export.next().await? {
                    Part::Data(offset, data) => content.add(offset, data),
                    Part::End(size_bytes) => {
                        content.size_bytes = size_bytes;
                        return Ok::<_, godwit_proto::codes::CodedError>(content);
                    }
                }
            }
        });
        let content = exported.map_err(|error| NoCopy::Rejected(error.message))?;
        Ok(Copy::Files(vec![("the export".into(), content)]))
    }

    /// Reads the files themselves, because an export would repair them.
    fn read(&self, volume: &Volume, nodes: &[String]) -> Result<Copy, Failure> {
        if volume
            .replication
            .as_ref()
            .is_some_and(|found| found.scrub_damaged_bytes > 0)
        {
            return Ok(Copy::Marked);
        }
        let (lab, mut files) = (&self.target.lab, Vec::new());
        for node in nodes {
            let path = lab.dir().join(node).join(replicas::file(lab, volume));
            files.push((
                format!("volume {} on node {node}", volume.name),
                Content::of_file(&path).map_err(file_error)?,
            ));
        }
        Ok(Copy::Files(files))
    }
}

fn is_settled(volume: &Volume) -> bool {
    volume.replication.as_ref().is_none_or(|found| {
        let in_sync = found
            .replicas
            .iter()
            .all(|replica| replica.state == ReplicaState::InSync);
        in_sync && !found.scrubbing && found.replicas.len() == usize::from(found.wanted)
    })
}

fn nodes_of(volume: &Volume) -> Vec<String> {
    let replicas = volume.replication.iter().flat_map(|found| &found.replicas);
    replicas.map(|replica| replica.node.name.clone()).collect()
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

fn rejected(error: godwit_client::Error) -> NoCopy {
    match error.outcome() {
        Outcome::NotSent => error.into(),
        Outcome::Rejected | Outcome::Unknown => NoCopy::Rejected(error.message.clone()),
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn file_error(error: io::Error) -> Failure {
    Failure::Step(format!("cannot access a file: {error}"))
}
