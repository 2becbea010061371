//! Judges what canaries print on their serial ports (see `vmm/payload/README.md`).
//!
//! A canary reports up to which number its writes are flushed, and at each boot what it finds on its disk. A boot must
//! find every write that an earlier process reported as flushed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Instant, SystemTime};

use godwit_proto::api::Guest;
use godwit_proto::guest::DiskSpec;
use godwit_proto::process::DeviceStats;

use crate::claims::Activity;
use crate::journal::{Check, Journal};
use crate::ledger::{Ledger, Replies};
use crate::spare_disk::SpareDisk;
use crate::{data_disks, lock};

/// How many writes the guest has in flight, and repeats after a boot.
pub(crate) const QUEUE_DEPTH: u64 = 8;

/// Orders the processes that have run a VM: the epoch, and when the process's log was created.
pub(crate) type Instance = (u64, Option<SystemTime>);

/// Counters of one canary, or of all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Reports of the memory check.
    pub memory_checks: u64,
    /// Pages that differed from what the guest wrote.
    pub wrong_pages: u64,
    /// Boots that read the disk.
    pub boots: u64,
    /// The number of flushed writes.
    pub flushed_writes: u64,
    /// Acknowledged writes that were missing later.
    pub lost_writes: u64,
    /// Reports of newly flushed writes, by node.
    pub(crate) flush_reports: BTreeMap<String, u64>,
    /// When the latest process on each node was first seen running the VM.
    pub(crate) started: BTreeMap<String, Instant>,
    /// When the latest process on each node first reported flushed writes.
    pub(crate) first_flush: BTreeMap<String, Instant>,
}

#[derive(Debug, Default)]
struct Canary {
    name: Option<String>,
    progress: Progress,
    durable: BTreeMap<Instance, u64>,
    booted: BTreeSet<Instance>,
    /// A boot that finds a gap among unflushed writes counts past it. Its numbers hold again once it has rewritten
    /// every block.
    trusted_from: u64,
    /// The ranges of last writes with which the disk had such a gap.
    gaps: Vec<Range<u64>>,
    /// While a rollback may happen: the writes that even the snapshot has, and `trusted_from` before.
    rollback: Option<(u64, u64)>,
    /// The writes that a boot has missed meanwhile. They are lost unless the rollback happens.
    excused: u64,
    /// A rollback has discarded the writes of earlier epochs.
    first_epoch: u64,
    /// The disks after the first, by ID.
    spares: BTreeMap<String, SpareDisk>,
    ledger: Option<Ledger>,
    activity: Activity,
    reported: BTreeSet<Check>,
}

/// What is known about all canaries, by VM id.
#[derive(Debug)]
pub struct Canaries {
    journal: Arc<Journal>,
    all: Mutex<BTreeMap<String, Canary>>,
}

/// VM processes name their directories by the id without dashes.
pub(crate) fn key(id: &str) -> String {
    id.replace('-', "")
}

impl Canaries {
    /// Reports violations to `journal`.
    #[must_use]
    pub fn new(journal: Arc<Journal>) -> Arc<Self> {
        let all = Mutex::default();
        Arc::new(Self { journal, all })
    }

    /// The counters of the VM with this id.
    #[must_use]
    pub fn progress(&self, id: &str) -> Progress {
        let all = lock(&self.all);
        let found = all.get(&key(id));
        found
            .map(|found| found.progress.clone())
            .unwrap_or_default()
    }

    /// What the client of the VM with this id has seen.
    #[must_use]
    pub fn replies(&self, id: &str) -> Replies {
        let all = lock(&self.all);
        let ledger = all.get(&key(id)).and_then(|found| found.ledger.as_ref());
        ledger.map(Ledger::replies).unwrap_or_default()
    }

    /// The number of replies from all canaries.
    pub(crate) fn reply_count(&self) -> u64 {
        let all = lock(&self.all);
        let ledgers = all.values().filter_map(|found| found.ledger.as_ref());
        ledgers.map(|ledger| ledger.replies().count).sum()
    }

    /// Whether a VM has shown that it answers a client.
    pub(crate) fn has_ledger(&self, id: &str) -> bool {
        lock(&self.all)
            .get(&key(id))
            .is_some_and(|found| found.ledger.is_some())
    }

    /// The number of flushed writes on each permanent disk.
    pub(crate) fn flushed(&self, vm: &Guest) -> Vec<u64> {
        let disks = data_disks::permanent(vm).iter().skip(1);
        let others =
            disks.map(|disk| self.with_spare(&vm.id, &disk.id, |disk| disk.flushed_writes()));
        std::iter::once(self.progress(&vm.id).flushed_writes)
            .chain(others)
            .collect()
    }

    /// The highest value that the counter in a VM's TPM has had; 0 without a TPM.
    pub(crate) fn tpm_count(&self, id: &str) -> u64 {
        self.with_spare(id, DiskSpec::TPM_STATE, |tpm| tpm.flushed_writes())
    }

    /// The sums over all canaries.
    #[must_use]
    pub fn total(&self) -> Progress {
        let mut total = Progress::default();
        for Canary { progress, .. } in lock(&self.all).values() {
            total.memory_checks += progress.memory_checks;
            total.wrong_pages += progress.wrong_pages;
            total.boots += progress.boots;
            total.flushed_writes += progress.flushed_writes;
            total.lost_writes += progress.lost_writes;
        }
        total
    }

    /// Sets the name by which violations refer to a VM.
    pub(crate) fn name(&self, id: &str, name: &str) {
        lock(&self.all).entry(key(id)).or_default().name = Some(name.into());
    }

    /// Records that a new process on `node` runs a VM.
    pub(crate) fn started(&self, id: &str, node: &str) {
        let mut all = lock(&self.all);
        let progress = &mut all.entry(key(id)).or_default().progress;
        progress.started.insert(node.into(), Instant::now());
    }

    /// Until [`Self::settle_rollback`], a boot need only find the writes up to `kept` on each permanent disk.
    pub(crate) fn expect_rollback(&self, id: &str, kept: &[u64]) {
        self.expect_boot(id);
        let mut all = lock(&self.all);
        let canary = all.entry(key(id)).or_default();
        let (earlier, _) = canary
            .rollback
            .get_or_insert((kept[0], canary.trusted_from));
        *earlier = kept[0].min(*earlier);
        for (index, kept) in kept.iter().enumerate().skip(1) {
            canary
                .spares
                .entry(data_disks::id(index))
                .or_default()
                .expect_rollback(*kept);
        }
    }

    /// If the rollback has happened, `rewound` has the VM's epoch now, and the write by which every block of the snapshot is
    /// rewritten.
    pub(crate) fn settle_rollback(&self, id: &str, rewound: Option<(Option<u64>, u64)>) {
        let mut all = lock(&self.all);
        let canary = all.entry(key(id)).or_default();
        let lost = std::mem::take(&mut canary.excused);
        let (Some((kept, trusted_before)), Some((epoch, rewritten))) =
            (canary.rollback.take(), rewound)
        else {
            for disk in canary.spares.values_mut() {
                disk.settle_rollback(None);
            }
            drop(all);
            if lost > 0 {
                let what = format!("lost {lost} flushed writes, although it was not rolled back");
                self.violation(id, Check::DurableWrites, &what);
            }
            return;
        };
        let after_last = canary
            .durable
            .last_key_value()
            .map_or(0, |((epoch, _), _)| epoch + 1);
        canary.first_epoch = epoch.unwrap_or(after_last).max(canary.first_epoch);
        for disk in canary.spares.values_mut() {
            disk.settle_rollback(Some(canary.first_epoch));
        }
        canary.durable = canary.durable.split_off(&(canary.first_epoch, None));
        canary.durable.insert((0, None), kept);
        canary.progress.flushed_writes = canary.durable.values().copied().max().unwrap_or(kept);
        if canary.trusted_from == trusted_before {
            canary.trusted_from = trusted_before.min(rewritten);
        }
    }

    /// Whether a disk of a VM with this name may have had gaps when `last` was its last write.
    pub(crate) fn had_gaps(&self, name: &str, last: u64) -> bool {
        let all = lock(&self.all);
        all.values()
            .filter(|canary| canary.name.as_deref() == Some(name))
            .flat_map(|canary| &canary.gaps)
            .any(|gap| gap.contains(&last))
    }

    /// Reads or changes what is known about a VM's spare disk.
    pub(crate) fn with_spare<V>(
        &self,
        id: &str,
        disk: &str,
        access: impl FnOnce(&mut SpareDisk) -> V,
    ) -> V {
        let mut all = lock(&self.all);
        let spares = &mut all.entry(key(id)).or_default().spares;
        access(spares.entry(disk.into()).or_default())
    }

    /// Reads or changes what has been seen of a VM from outside the cluster.
    pub(crate) fn with_activity<V>(&self, id: &str, access: impl FnOnce(&mut Activity) -> V) -> V {
        access(&mut lock(&self.all).entry(key(id)).or_default().activity)
    }

    /// The VMs that the scenario has created, as pairs of ID and name.
    pub(crate) fn named(&self) -> Vec<(String, String)> {
        let all = lock(&self.all);
        let named = |(id, canary): (&String, &Canary)| Some((id.clone(), canary.name.clone()?));
        all.iter().filter_map(named).collect()
    }

    /// Call it before a request that may boot the VM, now or later.
    pub(crate) fn expect_boot(&self, id: &str) {
        self.with_activity(id, |activity| activity.is_boot_requested = true);
    }

    /// Takes the devices of a process on `node`, which was running its VM when it was `asked`.
    pub(crate) fn saw_devices(
        &self,
        id: &str,
        (node, epoch): (&str, u64),
        asked: Instant,
        devices: &[DeviceStats],
    ) {
        let mut all = lock(&self.all);
        let mut open = None;
        for (name, disk) in &mut all.entry(key(id)).or_default().spares {
            if disk.must_be_closed(epoch, asked) {
                disk.samples += 1;
                if devices.iter().any(|device| device.id == *name) {
                    open = Some(format!(
                        "has the detached volume {name} open on node {node} (epoch {epoch})"
                    ));
                }
            }
        }
        drop(all);
        if let Some(what) = open {
            self.violation(id, Check::Detached, &what);
        }
    }

    /// How often a process was checked for a detached disk.
    pub(crate) fn detached_samples(&self) -> u64 {
        let all = lock(&self.all);
        let spares = all.values().flat_map(|canary| canary.spares.values());
        spares.map(|disk| disk.samples).sum()
    }

    /// Reports a violation, unless the VM already has one of this kind.
    pub(crate) fn violation(&self, id: &str, check: Check, what: &str) {
        let mut all = lock(&self.all);
        let canary = all.entry(key(id)).or_default();
        if canary.reported.insert(check) {
            let name = canary.name.as_deref().unwrap_or(id);
            self.journal.violation(check, format!("VM {name} {what}"));
        }
    }

    /// Takes a line that a process on `node` printed. Reading a line twice is harmless.
    pub(crate) fn read(&self, id: &str, instance: Instance, node: &str, line: &str) {
        let mut all = lock(&self.all);
        let found = all.entry(key(id)).or_default().read(instance, node, line);
        drop(all);
        if let Some((check, what)) = found {
            self.violation(
                id,
                check,
                &format!("{what} on node {node} ({})", line.trim()),
            );
        }
    }
}

impl Canary {
    fn read(&mut self, instance: Instance, node: &str, line: &str) -> Option<(Check, String)> {
        (instance.0 >= self.first_epoch).then_some(())?;
        if let Some((disk, line)) = SpareDisk::split(line) {
            return self
                .spares
                .entry(disk.into())
                .or_default()
                .read(instance, &line);
        }
        self.activity.read(Instant::now(), instance, node, line);
        let (kind, fields) = parse(line)?;
        let field = |name: &str| fields.get(name).copied();
        let progress = &mut self.progress;
        match kind {
            "check" => {
                let wrong = field("wrong")?;
                progress.memory_checks += 1;
                progress.wrong_pages = progress.wrong_pages.max(wrong);
                (wrong > 0).then(|| (Check::Memory, format!("found {wrong} corrupted pages")))
            }
            "ledger-verify" => self
                .ledger
                .get_or_insert_default()
                .boot(instance.0, field("count")?),
            "ledger" => {
                let (digests, wrong) = ([field("previous")?, field("digest")?], field("wrong")?);
                let found =
                    self.ledger
                        .get_or_insert_default()
                        .reply(instance.0, field("count")?, digests);
                let what = "has a disk that is behind or ahead of its memory";
                found.or_else(|| (wrong > 0).then(|| (Check::DurableWrites, what.into())))
            }
            "cache" => (field("wrong")? > 0).then(|| {
                (
                    Check::Memory,
                    "found that its page cache has changed".into(),
                )
            }),
            "added-memory" => {
                let wrong = field("wrong")?;
                let what = format!("found {wrong} corrupted pages in added memory");
                (wrong > 0).then_some((Check::Memory, what))
            }
            "blk" => {
                field("time_ns")?;
                let durable = field("durable")?;
                let known = self.durable.entry(instance).or_default();
                if durable > *known && durable >= self.trusted_from {
                    if *known == 0 {
                        progress.first_flush.insert(node.into(), Instant::now());
                    }
                    *known = durable;
                    progress.flushed_writes = progress.flushed_writes.max(durable);
                    *progress.flush_reports.entry(node.into()).or_default() += 1;
                }
                if field("foreign")? > 0 {
                    return Some((
                        Check::SingleInstance,
                        "read data written by a later boot".into(),
                    ));
                }
                let wrong = field("lost")? + field("repeated")?;
                progress.lost_writes = progress.lost_writes.max(wrong);
                let what = format!("read back {wrong} blocks that differ from what it wrote");
                (wrong > 0).then_some((Check::DurableWrites, what))
            }
            "blk-verify" => {
                field("run")?;
                let (complete, last, bad) = (field("complete")?, field("last")?, field("bad")?);
                self.booted.insert(instance).then_some(())?;
                progress.boots += 1;
                if complete + QUEUE_DEPTH < last {
                    self.trusted_from = last + field("blocks")?;
                    self.gaps
                        .push(last - QUEUE_DEPTH..self.trusted_from + QUEUE_DEPTH);
                }
                let earlier = self.durable.range(..instance).map(|(_, durable)| *durable);
                let mut flushed = earlier.max().unwrap_or(0);
                if let Some((kept, _)) = self.rollback {
                    self.excused = self.excused.max(flushed.saturating_sub(complete));
                    flushed = flushed.min(kept);
                }
                let lost = flushed.saturating_sub(complete) + bad;
                progress.lost_writes += lost;
                let what = format!("lost {lost} of {flushed} flushed writes after a restart");
                (lost > 0).then_some((Check::DurableWrites, what))
            }
            _ => None,
        }
    }
}

/// Rejects the fragments that a migration, a full disk or a power cut leaves in a log.
pub(crate) fn parse(line: &str) -> Option<(&str, BTreeMap<&str, u64>)> {
    let mut words = line.split_ascii_whitespace();
    let (kind, mut fields) = (words.next()?, BTreeMap::new());
    for word in words {
        let (key, value) = word.split_once('=')?;
        if fields.insert(key, value.parse().ok()?).is_some() {
            return None;
        }
    }
    Some((kind, fields))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flushed(durable: u64) -> String {
        format!("blk lost=0 repeated=0 foreign=0 last={durable} durable={durable} run=1 time_ns=5")
    }

    fn booted(complete: u64, last: u64) -> String {
        format!("blk-verify blocks=64 last={last} complete={complete} empty=0 bad=0 run=1")
    }

    fn judged(lines: &[(u64, String)]) -> Vec<Check> {
        let journal = Arc::new(Journal::new(false));
        let canaries = Canaries::new(journal.clone());
        for (epoch, line) in lines {
            canaries.read("id", (*epoch, None), "a", line);
        }
        journal.violations().iter().map(|v| v.check).collect()
    }

    #[test]
    fn a_boot_must_find_every_write_that_an_earlier_process_flushed() {
        let before = [(1, booted(0, 0)), (1, flushed(100)), (2, flushed(200))];
        let then = |line| judged(&[&before[..], &[(3, line)]].concat());
        assert_eq!(then(booted(200, 203)), []);
        assert_eq!(then(booted(100, 100)), [Check::DurableWrites]);
        assert_eq!(then(booted(199, 260)), [Check::DurableWrites]);
        let torn = booted(200, 200).replace("bad=0", "bad=1");
        assert_eq!(then(torn), [Check::DurableWrites]);
    }

    #[test]
    fn late_lines_fragments_and_gaps_among_unflushed_writes_are_no_violations() {
        assert_eq!(judged(&[(2, flushed(50)), (1, booted(0, 0))]), []);
        let fragment = format!("blk writes=1 durable=99{}", flushed(5));
        assert_eq!(judged(&[(1, fragment), (2, booted(5, 5))]), []);
        let gap = [(1, booted(10, 40)), (1, flushed(45)), (2, booted(10, 45))];
        assert_eq!(judged(&gap), []);
    }

    #[test]
    fn only_a_rollback_that_happens_may_discard_writes_and_only_those_after_its_snapshot() {
        let violations = |has_happened: bool, found: u64| {
            let journal = Arc::new(Journal::new(false));
            let canaries = Canaries::new(journal.clone());
            let read = |epoch, line: &str| canaries.read("id", (epoch, None), "a", line);
            read(1, &flushed(100));
            read(
                1,
                "added-blk serial=data1 lost=0 repeated=0 foreign=0 durable=90 time_ns=1",
            );
            canaries.expect_rollback("id", &[10, 40]);
            read(2, &booted(10, 10));
            canaries.settle_rollback("id", has_happened.then_some((Some(2), 74)));
            read(
                3,
                &format!("added-blk-verify serial=data1 complete={found} bad=0 time_ns=1"),
            );
            journal.violations().len()
        };
        assert_eq!(violations(true, 40), 0);
        assert_eq!(violations(true, 39), 1);
        assert_eq!(violations(false, 90), 1);
    }

    #[test]
    fn a_tpm_must_keep_each_acknowledged_increment() {
        let then = |line: &str| {
            judged(&[
                (1, "tpm count=7 wrong=0 time_ns=9".into()),
                (2, format!("{line} time_ns=1")),
            ])
        };
        assert_eq!(then("tpm-verify count=7"), []);
        for line in ["tpm-verify count=6", "tpm count=9 wrong=1"] {
            assert_eq!(then(line), [Check::DurableWrites]);
        }
    }

    #[test]
    fn what_a_running_canary_finds_is_a_violation() {
        let found = |line: String| judged(&[(1, line)]);
        assert_eq!(found("check id=0 wrong=2".into()), [Check::Memory]);
        assert_eq!(found("cache passes=2 wrong=1".into()), [Check::Memory]);
        let with = |from, to| found(flushed(9).replace(from, to));
        assert_eq!(with("lost=0", "lost=1"), [Check::DurableWrites]);
        assert_eq!(with("foreign=0", "foreign=1"), [Check::SingleInstance]);
    }
}
