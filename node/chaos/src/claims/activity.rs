//! What has been seen of one canary without asking the cluster: its progress, its replies, its processes and its boots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::AFTEREFFECT;
use super::outcome::Aftermath;
use crate::canary::{Instance, parse};

/// Something that happens again and again while a VM is well.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pulse {
    pub(crate) last: Option<Instant>,
    /// The longest gap that has ended since this was reset.
    pub(crate) longest_gap: Duration,
}

impl Pulse {
    pub(super) fn record(&mut self, now: Instant) {
        let gap = now - self.last.replace(now).unwrap_or(now);
        self.longest_gap = self.longest_gap.max(gap);
    }
}

/// A boot that no step has asked for.
#[derive(Clone, Debug)]
pub(super) struct Boot {
    pub(super) at: Instant,
    pub(super) node: String,
    /// The cause cannot have ended before this.
    pub(super) since: Instant,
    /// The nodes that had a process of the VM since then.
    pub(super) hosts: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// Boots and new flushed writes or, without a disk, memory checks.
    pub(super) progress: Pulse,
    /// Replies to the client on the LAN.
    pub(super) replies: Pulse,
    /// The epoch and the node of the latest progress.
    pub(super) place: Option<(u64, String)>,
    /// When the first progress was made there.
    pub(super) arrived: Option<Instant>,
    pub(crate) is_boot_requested: bool,
    /// The boots that have not been judged.
    pub(super) unrequested_boots: Vec<Boot>,
    pub(super) booted: BTreeSet<Instance>,
    /// By epoch, when its process was last seen paused.
    pub(super) paused: BTreeMap<u64, Instant>,
    /// `None` until a fault begins after its first progress.
    pub(super) aftermath: Option<Aftermath>,
    /// Whether the webhook has a critical problem that names it.
    pub(super) is_alerted: bool,
    /// Whether it has been seen to write.
    pub(super) has_disk: bool,
    durable: Option<(Instance, u64)>,
    /// By epoch and node, when a process was last seen.
    processes: BTreeMap<(u64, String), Instant>,
}

impl Activity {
    pub(crate) fn saw_process(&mut self, now: Instant, epoch: u64, node: &str, is_paused: bool) {
        self.processes.insert((epoch, node.into()), now);
        if is_paused {
            self.paused.insert(epoch, now);
        }
    }

    /// Takes a line of the serial port.
    pub(crate) fn read(&mut self, now: Instant, instance: Instance, node: &str, line: &str) {
        // A log is read again when its node returns from a power cut.
        if (self.place.as_ref()).is_some_and(|(epoch, _)| instance.0 < *epoch) {
            return;
        }
        let (keyword, fields) = parse(line).unwrap_or_default();
        match (keyword, fields.get("durable").copied()) {
            _ if line.starts_with("godwit-payload version=") && self.booted.insert(instance) => {
                self.boot(now, instance.0, node);
                if let Some(after) = &mut self.aftermath {
                    after.has_booted = true;
                }
            }
            ("blk", Some(durable)) if self.durable < Some((instance, durable)) => {
                (self.has_disk, self.durable) = (true, Some((instance, durable)));
            }
            ("check", _) if !self.has_disk => {}
            _ => return,
        }
        self.progress.record(now);
        if let Some(after) = &mut self.aftermath {
            after.has_moved |= after.origin != node;
        }
        let place = Some((instance.0, node.into()));
        if self.place != place {
            (self.place, self.arrived) = (place, Some(now));
        }
    }

    /// Whether the VM has made progress after `time` and, if it `is_on_lan`, replied.
    pub(super) fn is_reachable_since(&self, time: Instant, is_on_lan: bool) -> bool {
        self.progress.last > Some(time) && (!is_on_lan || self.replies.last > Some(time))
    }

    fn boot(&mut self, at: Instant, epoch: u64, node: &str) {
        let (Some(last), Some((_, host)), false) =
            (self.progress.last, &self.place, self.is_boot_requested)
        else {
            return;
        };
        let since = last.checked_sub(AFTEREFFECT).unwrap_or(last);
        // A VM also depends on the other end of its migration.
        let recent = self.processes.iter();
        let recent = recent.filter(|((other, _), seen)| *other < epoch && **seen >= since);
        let hosts = recent.map(|((_, node), _)| node).chain([host]);
        self.unrequested_boots.push(Boot {
            at,
            node: node.into(),
            since,
            hosts: hosts.cloned().collect(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOT: &str = "godwit-payload version=1 cpus=1 time_source=kvmclock";

    #[test]
    fn only_new_flushed_writes_are_progress_of_a_vm_with_a_disk() {
        let (mut activity, start) = (Activity::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        activity.read(at(1), (2, None), "a", "blk durable=5");
        activity.read(at(2), (2, None), "a", "blk durable=5");
        activity.read(at(3), (2, None), "a", "check wrong=0");
        activity.read(at(4), (1, None), "b", "blk durable=9");
        assert_eq!(activity.progress.last, Some(at(1)));
        activity.read(at(8), (2, None), "a", "blk durable=6");
        assert_eq!(activity.progress.longest_gap, Duration::from_secs(7));
        assert!(activity.is_reachable_since(at(7), false));
        assert!(!activity.is_reachable_since(at(7), true));
    }

    #[test]
    fn a_later_boot_needs_a_request_or_a_cause_on_its_recent_hosts() {
        let (mut activity, start) = (Activity::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        activity.read(at(0), (1, None), "a", BOOT);
        activity.saw_process(at(1), 1, "a", false);
        activity.read(at(100), (2, None), "b", "blk durable=5");
        activity.saw_process(at(100), 3, "c", false);
        activity.saw_process(at(109), 4, "d", false);
        for _ in 0..2 {
            activity.read(at(110), (4, None), "d", BOOT);
        }
        activity.is_boot_requested = true;
        activity.read(at(120), (5, None), "d", BOOT);
        let [boot] = &activity.unrequested_boots[..] else {
            panic!("{activity:?}");
        };
        assert!(boot.hosts.iter().eq(["b", "c"]));
    }
}
