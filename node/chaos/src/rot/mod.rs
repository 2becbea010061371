//! The step `rot-data`: damages every kind of stored data, has it copied in every way, and reads the copies' files. A copy must
//! be intact if any node has the intact data. Otherwise the operation must fail, or the copy must be marked as damaged.

mod attached;
mod content;
mod subject;

use godwit_control_plane::workload::Random;

use self::content::Content;
use self::subject::{Copy, Subject};
use crate::faults::FaultyLab;
use crate::journal::Check;
use crate::workload::{Failure, Workload, require};

/// The most blocks that one case damages. Each takes a region of the disk.
const MAX_BLOCKS: u64 = 24;

/// What is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stored {
    StoppedDisk,
    RunningDisk,
    Snapshot,
    RetainedCopy,
    Backup,
    Image,
}

/// How it is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Snapshot,
    Rollback,
    Clone,
    Template,
    Backup,
    Export,
    Migration,
    Resync,
    Restore,
    RestorePastDamage,
    Attach,
    NewVolume,
}

/// Which nodes have the damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Nodes {
    One,
    /// All, in different blocks of the same regions.
    Each,
    All,
}

/// Damage to the backup and to all copies of the image is permanent, so those cases are the last.
const CASES: [(Stored, Nodes, Operation); 32] = {
    use Nodes::{All, Each, One};
    use Stored::{Image, RetainedCopy, RunningDisk, StoppedDisk};
    [
        (RunningDisk, One, Operation::Snapshot),
        (RunningDisk, All, Operation::Snapshot),
        (StoppedDisk, One, Operation::Snapshot),
        (RunningDisk, One, Operation::Clone),
        (StoppedDisk, All, Operation::Clone),
        (StoppedDisk, One, Operation::Template),
        (StoppedDisk, All, Operation::Template),
        (RunningDisk, One, Operation::Backup),
        (StoppedDisk, One, Operation::Backup),
        (RunningDisk, All, Operation::Backup),
        (StoppedDisk, One, Operation::Export),
        (StoppedDisk, All, Operation::Export),
        (RunningDisk, One, Operation::Migration),
        (RunningDisk, All, Operation::Migration),
        (StoppedDisk, One, Operation::Migration),
        (StoppedDisk, One, Operation::Resync),
        (RunningDisk, All, Operation::Resync),
        (Stored::Snapshot, One, Operation::Rollback),
        (Stored::Snapshot, All, Operation::Rollback),
        (Stored::Snapshot, One, Operation::Clone),
        (Stored::Snapshot, One, Operation::Export),
        (Stored::Snapshot, One, Operation::Resync),
        (RunningDisk, Each, Operation::Snapshot),
        (StoppedDisk, Each, Operation::Backup),
        (RunningDisk, Each, Operation::Migration),
        (Stored::Snapshot, Each, Operation::Rollback),
        (RetainedCopy, All, Operation::Restore),
        (Stored::Backup, All, Operation::Restore),
        (Stored::Backup, All, Operation::RestorePastDamage),
        (Stored::Backup, All, Operation::Attach),
        (Image, One, Operation::NewVolume),
        (Image, All, Operation::NewVolume),
    ]
};

/// Damages at least `blocks` blocks, in rounds through all cases.
pub(crate) fn perform(
    workload: &mut Workload,
    target: &mut FaultyLab,
    blocks: u64,
    seed: u64,
) -> Result<String, Failure> {
    require(target.oldest_fault().is_none(), || {
        "another fault is active".into()
    })?;
    if !attached::is_possible() {
        workload
            .journal
            .note("skipped: attaching a damaged backup, which needs root and /dev/fuse");
    }
    let (mut random, mut repaired, mut reported) = (Random::new(seed), 0, 0);
    while repaired + reported < blocks {
        let count = (blocks - repaired - reported)
            .div_ceil(CASES.len() as u64)
            .min(MAX_BLOCKS);
        let content = Content::random(&mut random, count);
        let mut subject = Subject::new(target, content, workload.timeout)?;
        let cases = CASES
            .into_iter()
            .filter(|(.., operation)| *operation != Operation::Attach || attached::is_possible());
        for (stored, nodes, operation) in cases {
            let offsets = subject.content.choose_bytes(&mut random);
            let case = format!("{operation:?} of {stored:?} with damage on {nodes:?} nodes");
            workload.journal.note(&case);
            let mut run = || {
                subject.prepare(stored)?;
                subject.damage(stored, nodes, &offsets)?;
                let is_intact = judge(&subject.copy(stored, operation)?, &subject.content, nodes)?;
                if nodes != Nodes::All {
                    subject.require_no_alarm()?;
                }
                subject.delete_vms().map(|()| is_intact)
            };
            match run() {
                Ok(true) => repaired += count,
                Ok(false) => reported += count,
                // The step is not repeated, because it has left damage behind.
                Err(Failure::Step(why)) => {
                    workload
                        .journal
                        .violation(Check::Copies, format!("{case}: {why}"));
                    return Err(Failure::Step(why));
                }
                Err(fatal) => return Err(fatal),
            }
            workload.copies.verified += 1;
        }
        subject.delete()?;
    }
    Ok(format!("{repaired} blocks repaired, {reported} reported"))
}

/// Returns whether the copy is intact.
fn judge(copy: &Copy, expected: &Content, nodes: Nodes) -> Result<bool, Failure> {
    let report = match copy {
        Copy::Failed(message) => {
            require(message.contains("damaged"), || {
                format!("it has failed with: {message}")
            })?;
            message
        }
        Copy::Marked => "the copy is marked as damaged",
        Copy::Files(files) => {
            for (name, found) in files {
                if let Some(offset) = found.first_difference(expected) {
                    return Err(Failure::Step(format!(
                        "{name} is wrong at offset {offset}, and nothing has reported it"
                    )));
                }
            }
            return require(!files.is_empty(), || "there is no copy".into()).map(|()| true);
        }
    };
    require(nodes == Nodes::All, || {
        format!("another node has the intact data, but {report}")
    })
    .map(|()| false)
}
