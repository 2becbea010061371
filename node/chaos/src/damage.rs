//! The steps that damage or delete one replica. They take a [`FaultyLab`], so they cannot reach an existing cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use godwit_mirror::SavedBlocks;
use godwit_mirror::rules::Change;
use godwit_proto::api::{Replication, Volume};
use godwit_proto::replica_file::{MARKS_OFFSET, REGION_BYTES, SAVED_BLOCKS_INFIX};

use crate::canary_disk::BLOCK_BYTES;
use crate::faults::{FaultyLab, disk_error};
use crate::journal::{Check, Kind};
use crate::replicas;
use crate::scenario::{ReplicaStep, ReplicaStepKind};
use crate::workload::{Failure, Target, Workload, require, retry};

type Block = [u8; BLOCK_BYTES];

/// The replicas that a run has saved, by the path of their data file.
#[derive(Default)]
pub(crate) struct Damage {
    saved: BTreeMap<PathBuf, SavedReplica>,
    unique: Vec<UniqueBlock>,
}

impl Damage {
    /// One attempt at a step, which `text` describes. A repair may take `timeout`.
    pub(crate) fn perform(
        &mut self,
        workload: &Workload,
        target: &mut FaultyLab,
        step: &ReplicaStep,
        text: &str,
        timeout: Duration,
    ) -> Result<String, Failure> {
        let node = workload.resolve(target, &step.node)?;
        let volume = replicas::volume_of(target, &step.vm)?;
        require(replicas::is_on(&volume, &node), || {
            format!("the VM has no replica on node {node}")
        })?;
        let path = data_file(target, &node, &volume);
        let (start, detail) = (workload.journal.seconds(), format!("node {node}"));
        match step.kind {
            ReplicaStepKind::Rot if powered_off(target, &node).is_some() => {
                let offset = volume.size_bytes - BLOCK_BYTES as u64;
                let original = while_mounted(target, &node, || {
                    let metadata = File::options()
                        .write(true)
                        .open(path.with_extension("replica"))?;
                    metadata.write_all_at(&[0xff], MARKS_OFFSET + offset / REGION_BYTES / 8)?;
                    metadata.sync_all()?;
                    invert_block(&path, offset)
                })?;
                self.unique.push(UniqueBlock {
                    path,
                    offset,
                    content: original.map(|byte| !byte),
                    was_saved: false,
                });
            }
            ReplicaStepKind::Rot => rot(workload, target, &volume, &node, timeout)?,
            ReplicaStepKind::Save => {
                let saved = SavedReplica::read(&path).map_err(file_error)?;
                self.saved.insert(path, saved);
            }
            ReplicaStepKind::Revert => self.revert(target, &node, &path)?,
            ReplicaStepKind::Discard => {
                target.api().discard_replica(&volume.id, &node).wait()?;
            }
        }
        // `Workload::step` records only the faults that could not be injected.
        if event_kind(step) == Kind::Fault {
            workload
                .journal
                .record(Kind::Fault, start, text, Ok(&detail));
        }
        Ok(detail)
    }

    fn revert(&self, target: &mut FaultyLab, node: &str, path: &Path) -> Result<(), Failure> {
        let missing = || Failure::Step(format!("the replica on node {node} has not been saved"));
        let saved = self.saved.get(path).ok_or_else(missing)?;
        while_mounted(target, node, || saved.write(path))
    }

    /// A resync cannot tell which replica is damaged, so it must have saved what it has overwritten (REP-32). The blocks
    /// must outlast their replica.
    pub(crate) fn check_saved_blocks(&mut self, workload: &Workload) {
        self.unique.retain_mut(|block| match block.is_saved() {
            Ok(true) => {
                block.was_saved = true;
                true
            }
            // The cluster may have replaced a replica that was absent for long, without a resync.
            Ok(false) if !block.was_saved && !block.path.exists() => false,
            found => {
                let cause =
                    found.map_or_else(|error| error.to_string(), |_| "no file has it".into());
                let (offset, path) = (block.offset, block.path.display());
                let message = format!(
                    "the overwritten block at offset {offset} of {path} is not saved: {cause}"
                );
                workload.journal.violation(Check::Replicas, message);
                false
            }
        });
    }
}

/// A block that only one replica has.
struct UniqueBlock {
    /// The replica's data file.
    path: PathBuf,
    offset: u64,
    content: Block,
    was_saved: bool,
}

impl UniqueBlock {
    fn is_saved(&self) -> io::Result<bool> {
        let expected = Change::Write(self.offset, self.content.to_vec().into());
        let has_it = |path: &Path| -> io::Result<bool> {
            let file = match File::open(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
                opened => opened?,
            };
            let mut saved = SavedBlocks::new(&file)?;
            while let Some(record) = saved.next_record()? {
                if record.changes.contains(&expected) {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        // In this order, a concurrent rename cannot hide the file.
        let mut is_found = has_it(&self.path.with_extension("replica"))?;
        for entry in self.path.with_file_name("").read_dir()? {
            let entry = entry?;
            if entry
                .file_name()
                .to_string_lossy()
                .contains(SAVED_BLOCKS_INFIX)
            {
                is_found |= has_it(&entry.path())?;
            }
        }
        Ok(is_found)
    }
}

fn powered_off(target: &mut FaultyLab, node: &str) -> Option<usize> {
    let index = target.lab.names().iter().position(|name| name == node)?;
    (!target.lab.disk(index)?.is_powered()).then_some(index)
}

/// A power cut unmounts the disk. Mounting it does not start the node.
fn while_mounted<T>(
    target: &mut FaultyLab,
    node: &str,
    change: impl FnOnce() -> io::Result<T>,
) -> Result<T, Failure> {
    let is_on = || Failure::Step(format!("node {node} must be powered off"));
    let index = powered_off(target, node).ok_or_else(is_on)?;
    target
        .lab
        .disk(index)
        .ok_or_else(is_on)?
        .restore_power()
        .map_err(disk_error)?;
    let changed = change();
    target.lab.cut_power(index).map_err(disk_error)?;
    changed.map_err(file_error)
}

/// How a step appears in the report.
pub(crate) fn event_kind(step: &ReplicaStep) -> Kind {
    match step.kind {
        ReplicaStepKind::Rot | ReplicaStepKind::Revert => Kind::Fault,
        ReplicaStepKind::Save | ReplicaStepKind::Discard => Kind::Operation,
    }
}

/// Corrupts a block on `node`, and checks that a scrub restores it (REP-16).
fn rot(
    workload: &Workload,
    target: &mut FaultyLab,
    volume: &Volume,
    node: &str,
    timeout: Duration,
) -> Result<(), Failure> {
    // A fault can cause a resync, which is allowed to copy the primary's damage.
    require(target.oldest_fault().is_none(), || {
        "another fault is active".into()
    })?;
    // A replica that was added late has no separate vote until a scrub has found no difference.
    let before = scrub(target, volume, timeout)?;
    require(before.in_sync_nodes() >= 3, || {
        "a majority requires three replicas in sync".into()
    })?;
    // No canary writes to its last block, so only the scrub can repair it.
    let offset = volume.size_bytes - BLOCK_BYTES as u64;
    let original = invert_block(&data_file(target, node, volume), offset).map_err(file_error)?;
    let repaired = retry(target, timeout, |target| scrub(target, volume, timeout)).and_then(|_| {
        // The repair may still be in a replica's queue.
        retry(target, timeout, |target| {
            before.replicas.iter().try_for_each(|replica| {
                let name = &replica.node.name;
                let file = File::open(data_file(target, name, volume)).map_err(file_error)?;
                require(
                    read_block(&file, offset).map_err(file_error)? == original,
                    || format!("the block at offset {offset} is wrong on node {name}"),
                )
            })
        })
    });
    match repaired {
        // A failed step would be repeated, and take the damage for the original.
        Err(Failure::Step(why)) => {
            let name = &volume.name;
            let message =
                format!("a scrub did not repair volume {name} after bit rot on node {node}: {why}");
            workload.journal.violation(Check::Replicas, message);
            Ok(())
        }
        other => other,
    }
}

/// Requests a scrub, and waits for its result.
fn scrub(
    target: &mut FaultyLab,
    volume: &Volume,
    timeout: Duration,
) -> Result<Replication, Failure> {
    target.api().scrub_volume(&volume.id).wait()?;
    retry(target, timeout, |target| {
        let found = target.api().show::<Volume>(&volume.id).wait()?.replication;
        let finished = found.filter(|found| !found.scrubbing);
        finished.ok_or_else(|| Failure::Step("the scrub has not finished".into()))
    })
}

/// Returns the previous content.
fn invert_block(path: &Path, offset: u64) -> io::Result<Block> {
    let file = File::options().read(true).write(true).open(path)?;
    let original = read_block(&file, offset)?;
    let inverted = original.map(|byte| !byte);
    // A replica's server would notice a new modification time, and have the replica replaced without a scrub.
    let modified = file.metadata()?.modified()?;
    file.write_all_at(&inverted, offset)?;
    file.set_modified(modified)?;
    file.sync_all()?;
    Ok(original)
}

struct SavedReplica {
    metadata: Vec<u8>,
    size_bytes: u64,
    /// Those that are not zero, with their offsets. A canary's disk is mostly holes.
    blocks: Vec<(u64, Block)>,
}

impl SavedReplica {
    fn read(path: &Path) -> io::Result<Self> {
        let metadata = read_metadata(path)?;
        let data = File::open(path)?;
        let size_bytes = data.metadata()?.len();
        let mut blocks = Vec::new();
        // Every flush changes the metadata, so the copy must fit between two of them. Reading holes would take too long.
        let mut next = 0;
        loop {
            let offset = match rustix::fs::seek(&data, rustix::fs::SeekFrom::Data(next)) {
                Ok(found) => found - found % BLOCK_BYTES as u64,
                Err(rustix::io::Errno::NXIO) => break,
                Err(error) => return Err(error.into()),
            };
            next = offset + BLOCK_BYTES as u64;
            let block = read_block(&data, offset)?;
            if block != [0; BLOCK_BYTES] {
                blocks.push((offset, block));
            }
        }
        // The marks and the generation must describe the data, as they do in a file system snapshot.
        if read_metadata(path)? != metadata {
            return Err(io::Error::other("its metadata changed during the copy"));
        }
        Ok(Self {
            metadata,
            size_bytes,
            blocks,
        })
    }

    /// Keeps the inodes, so that only the content shows the rollback (REP-15).
    fn write(&self, path: &Path) -> io::Result<()> {
        let truncate = |path: &Path| File::options().write(true).truncate(true).open(path);
        let data = truncate(path)?;
        data.set_len(self.size_bytes)?;
        for (offset, block) in &self.blocks {
            data.write_all_at(block, *offset)?;
        }
        data.sync_all()?;
        let metadata = truncate(&path.with_extension("replica"))?;
        metadata.write_all_at(&self.metadata, 0)?;
        metadata.sync_all()
    }
}

/// Omits the undo log and the saved blocks, which follow a hole that would take too long to read.
fn read_metadata(data: &Path) -> io::Result<Vec<u8>> {
    let (file, mut bytes) = (File::open(data.with_extension("replica"))?, Vec::new());
    io::copy(&mut io::Read::take(file, 2 << 20), &mut bytes)?;
    Ok(bytes)
}

fn read_block(file: &File, offset: u64) -> io::Result<Block> {
    let mut block = [0; BLOCK_BYTES];
    file.read_exact_at(&mut block, offset)?;
    Ok(block)
}

fn data_file(target: &FaultyLab, node: &str, volume: &Volume) -> PathBuf {
    target
        .lab
        .dir()
        .join(node)
        .join(replicas::file(&target.lab, volume))
}

#[allow(clippy::needless_pass_by_value)]
fn file_error(error: io::Error) -> Failure {
    Failure::Step(format!("cannot access the replica: {error}"))
}
