//! Judges the evidence about a disk that comes and goes: what its canary prints, and which processes have it open.
//! The increments of a TPM's counter are judged as flushed writes to such a disk.

use std::collections::BTreeMap;
use std::time::Instant;

use godwit_proto::guest::DiskSpec;

use crate::canary::{Instance, parse};
use crate::journal::Check;

/// What is known about one volume, across all the times that it was plugged.
#[derive(Debug, Default)]
pub(crate) struct SpareDisk {
    /// The flushed writes, by the process and the guest's time. A process may get the disk many times.
    durable: BTreeMap<(Instance, u64), u64>,
    /// When the cluster said that the VM of this epoch does not have the disk, unless it may have been plugged since.
    pub(crate) detached: Option<(Instant, u64)>,
    /// While a rollback may happen: the writes that even the snapshot has.
    rollback: Option<u64>,
    /// The process samples that were compared with `detached`.
    pub(crate) samples: u64,
}

impl SpareDisk {
    /// Splits a line about an added disk into the disk's ID and the rest.
    pub(crate) fn split(line: &str) -> Option<(&str, String)> {
        if line.starts_with("tpm") {
            return Some((DiskSpec::TPM_STATE, line.into()));
        }
        let (start, rest) = line.split_once(" serial=")?;
        let (id, rest) = rest.split_once(' ')?;
        Some((id, format!("{start} {rest}")))
    }

    pub(crate) fn flushed_writes(&self) -> u64 {
        self.durable.values().copied().max().unwrap_or(0)
    }

    pub(crate) fn expect_rollback(&mut self, kept: u64) {
        self.rollback = Some(kept.min(self.rollback.unwrap_or(kept)));
    }

    /// If the rollback has happened, it has discarded the writes before `first_epoch`.
    pub(crate) fn settle_rollback(&mut self, first_epoch: Option<u64>) {
        if let (Some(kept), Some(epoch)) = (self.rollback.take(), first_epoch) {
            self.durable = self.durable.split_off(&((epoch, None), 0));
            self.durable.insert(((0, None), 0), kept);
        }
    }

    /// Takes a line from [`Self::split`]. Reading a line twice is harmless.
    pub(crate) fn read(&mut self, instance: Instance, line: &str) -> Option<(Check, String)> {
        let (kind, fields) = parse(line)?;
        let field = |name: &str| fields.get(name).copied();
        let moment = (instance, field("time_ns")?);
        match kind {
            "added-blk" => {
                self.durable.insert(moment, field("durable")?);
                if field("foreign")? > 0 {
                    let what = "read data that a later boot wrote to a plugged disk";
                    return Some((Check::SingleInstance, what.into()));
                }
                let wrong = field("lost")? + field("repeated")?;
                let what = format!("read back {wrong} wrong blocks from a plugged disk");
                (wrong > 0).then_some((Check::DurableWrites, what))
            }
            "added-blk-verify" => {
                let flushed = self.required_at(moment);
                let lost = flushed.saturating_sub(field("complete")?) + field("bad")?;
                let what = format!("lost {lost} of {flushed} flushed writes to a plugged disk");
                (lost > 0).then_some((Check::DurableWrites, what))
            }
            "tpm" => {
                self.durable.insert(moment, field("count")?);
                let what = "found that its TPM has lost or repeated an increment";
                (field("wrong")? > 0).then(|| (Check::DurableWrites, what.into()))
            }
            "tpm-verify" => {
                let required = self.required_at(moment);
                let what = format!("lost TPM state, whose counter had reached {required},");
                (field("count")? < required).then_some((Check::DurableWrites, what))
            }
            _ => None,
        }
    }

    /// The writes that the guest must find at `moment`.
    fn required_at(&self, moment: (Instance, u64)) -> u64 {
        let earlier = self.durable.range(..moment).map(|(_, durable)| *durable);
        earlier
            .max()
            .unwrap_or(0)
            .min(self.rollback.unwrap_or(u64::MAX))
    }

    /// Whether a process that was `asked` at this time, and runs the VM, must not have the disk open. One of an earlier epoch
    /// may: it is fenced, and has not been told yet.
    pub(crate) fn must_be_closed(&self, epoch: u64, asked: Instant) -> bool {
        self.detached
            .is_some_and(|(since, first)| asked > since && epoch >= first)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_disk_that_is_plugged_again_must_have_what_was_flushed_before() {
        let mut disk = SpareDisk::default();
        let mut read = |epoch: u64, line: &str| {
            let (id, line) = SpareDisk::split(line).unwrap();
            assert_eq!(id, "spare1");
            disk.read((epoch, None), &line).map(|(check, _)| check)
        };
        let found = |complete: u64, time: u64| {
            format!(
                "added-blk-verify slot=4 serial=spare1 complete={complete} bad=0 time_ns={time}"
            )
        };
        let flushed =
            "added-blk slot=4 serial=spare1 lost=0 repeated=0 foreign=0 durable=30 time_ns=20";
        assert_eq!(read(1, flushed), None);
        assert_eq!(read(1, &found(0, 10)), None, "an earlier line, read again");
        assert_eq!(read(1, &found(30, 40)), None);
        assert_eq!(read(1, &found(29, 40)), Some(Check::DurableWrites));
        assert_eq!(read(2, &found(0, 5)), Some(Check::DurableWrites));
    }

    #[test]
    fn only_later_samples_of_the_owner_count_against_a_detached_disk() {
        let (before, second) = (Instant::now(), Duration::from_secs(1));
        let disk = SpareDisk {
            detached: Some((before + second, 3)),
            ..SpareDisk::default()
        };
        assert!(disk.must_be_closed(3, before + 2 * second));
        assert!(!disk.must_be_closed(2, before + 2 * second));
        assert!(!disk.must_be_closed(3, before));
    }
}
