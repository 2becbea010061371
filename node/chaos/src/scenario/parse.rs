//! Reads scenario files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use godwit_proto::api::{CaStage, ReplicationState};
use godwit_proto::cluster::{Replication, project_name};
use godwit_proto::device::DiskBus;
use godwit_proto::migrate::{Mode, Transport};
use godwit_system::size::Size;

use super::{
    Action, CopyKind, Create, DiskKind, FaultKind, FileSystem, HardwareChange, Migrate, NODE_NAMES,
    Net, NodeRef, Operation, Outcome, PoolStep, ReplicaStep, ReplicaStepKind, Request, Scenario,
    Stage, Step, Transfer, VERSION,
};
use crate::backups::TargetStep;
use crate::backups::faults::{FileKind, Harm};
use crate::images::{ImageStage, Method};

const OPERATIONS: &str = "create, start, stop, delete, migrate, cancel, drain, restore, set-replicas, \
    resync-rate, upgrade, restart-daemon, rotate-certificate, replace-ca, finish-ca, rebalance, roll, \
    snapshot, rollback, backup, template, boot-test, rot-data, rot-replica, save-replica, revert-replica, discard-replica, \
    clone, restore-backup, verify-backups, repair-backups, prune-backups, reboot-vm, rebalance-vm, move-volume, scrub, \
    upgrade-cluster, prepare-drain, cancel-operation, restore-retained, rescue, create-pool, grow-pool, delete-pool, pull-image, import-image, \
    schedule-backups, damage-target, unmount-target, mount-target, \
    plug, unplug, grow, resize, wait, wait-writes, wait-replicas, wait-failover, wait-standby, wait-takeover, \
    wait-reachable, wait-protected-vms, hog-cpu, expect, hook, pause-ha, resume-ha, heal, check";
/// Bounds the memory that `repeat` can take.
const MAX_REPEATED_STEPS: usize = 100_000;
const MAX_DURATION: Duration = Duration::from_secs(7 * 86_400);
const DEFAULT_HA_PAUSE: Duration = Duration::from_mins(30);
const DEFAULT_DIRTY_RATE: u64 = 200 << 10;
/// The guest uses no more.
const MAX_DISKS: usize = 5;
const MAX_NAME_BYTES: usize = 40;

/// A mistake in a scenario file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseError {
    /// The line number, from 1.
    pub line: usize,
    /// What is wrong.
    pub message: String,
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.message)
    }
}

impl FromStr for Scenario {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (mut nodes, mut steps, mut vms) = (3, Vec::new(), BTreeSet::new());
        let (mut workers, mut file_system) = (0, FileSystem::default());
        // The open `repeat`: its line, its first step and its count.
        let mut repeat: Option<(usize, usize, usize)> = None;
        for (line, text) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
            let error = |message: String| ParseError { line, message };
            let text = text.split('#').next().unwrap_or_default();
            let words: Vec<_> = text.split_whitespace().collect();
            match words[..] {
                [] => {}
                ["version", version] if version.parse() == Ok(VERSION) => {}
                ["version", ..] => {
                    return Err(error(format!(
                        "unsupported scenario version; this release supports only version {VERSION}"
                    )));
                }
                ["nodes", ..] => {
                    let count = words[1..].join(" ").parse().ok();
                    let most = NODE_NAMES.len();
                    let is_first = steps.is_empty() && workers == 0;
                    let count = count.filter(|n| (2..=most).contains(n) && is_first);
                    let rule = format!(
                        "`nodes` must be between 2 and {most} and must precede the steps and `workers`"
                    );
                    nodes = count.ok_or(error(rule))?;
                }
                ["workers", ..] => {
                    let count = words[1..].join(" ").parse::<usize>().ok();
                    let count = count.filter(|n| *n < nodes && steps.is_empty());
                    let rule = "`workers` must be less than `nodes` and must precede the steps";
                    workers = count.ok_or(error(rule.into()))?;
                }
                ["file-system", ..] if steps.is_empty() => {
                    file_system = words[1..].join(" ").parse().map_err(error)?;
                }
                ["file-system", ..] => {
                    return Err(error("`file-system` must precede the steps".into()));
                }
                ["repeat", ..] => {
                    let count = words[1..].join(" ").parse().ok();
                    let count =
                        count.filter(|n| (1..=MAX_REPEATED_STEPS).contains(n) && repeat.is_none());
                    let rule = format!(
                        "`repeat` requires a count from 1 to {MAX_REPEATED_STEPS}, and cannot be nested"
                    );
                    repeat = Some((line, steps.len(), count.ok_or(error(rule))?));
                }
                ["end"] => {
                    let (_, first, count) = repeat
                        .take()
                        .ok_or(error("`end` without `repeat`".into()))?;
                    let body = steps.split_off(first);
                    if first + body.len() * count > MAX_REPEATED_STEPS {
                        return Err(error(format!(
                            "`repeat` yields more than {MAX_REPEATED_STEPS} steps"
                        )));
                    }
                    steps.extend(body.iter().cycle().take(body.len() * count).cloned());
                }
                _ => {
                    let known = Known {
                        nodes: &NODE_NAMES[..nodes],
                        vms: Some(&vms),
                    };
                    let step = known.step(&words).map_err(error)?;
                    vms.extend(step.creation().map(|create| create.vm.clone()));
                    if matches!(step.action, Action::Pool(..))
                        && file_system != FileSystem::PoolFile
                    {
                        return Err(error("this step requires `file-system pool-file`".into()));
                    }
                    steps.push(Step { line, ..step });
                }
            }
        }
        if let Some((line, ..)) = repeat {
            let message = "`repeat` without `end`".into();
            return Err(ParseError { line, message });
        }
        check_schedule(&steps)?;
        if steps.is_empty() {
            let (line, message) = (1, "the scenario has no steps".into());
            return Err(ParseError { line, message });
        }
        Ok(Self {
            nodes,
            workers,
            file_system,
            steps,
        })
    }
}

/// The schedule selects every canary, and the checks know only permanent disks.
fn check_schedule(steps: &[Step]) -> Result<(), ParseError> {
    let is_schedule = |step: &&Step| matches!(step.action, Action::Target(TargetStep::Schedule(_)));
    let has_hot_plug = |step: &Step| step.creation().is_some_and(|create| create.has_hot_plug);
    match steps.iter().find(is_schedule) {
        Some(step) if steps.iter().any(has_hot_plug) => Err(ParseError {
            line: step.line,
            message: "`schedule-backups` excludes VMs with hot-plug=yes".into(),
        }),
        _ => Ok(()),
    }
}

impl Step {
    /// A step that this program has written.
    pub(crate) fn generated(text: &str) -> Self {
        let known = Known {
            nodes: &NODE_NAMES,
            vms: None,
        };
        let words: Vec<_> = text.split_whitespace().collect();
        known.step(&words).expect("generated steps are valid")
    }
}

/// Parses a duration such as `500ms`, `30s`, `5m` or `2h`.
///
/// # Errors
/// The text is no duration, or more than a week.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let units = [("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3600.0)];
    let seconds = units
        .iter()
        .find_map(|(unit, factor)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * factor));
    let seconds = seconds.or((text == "0").then_some(0.0));
    let time = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    time.filter(|time| *time <= MAX_DURATION).ok_or_else(|| {
        format!("invalid duration {text:?}; use a value such as 500ms, 30s or 5m, up to one week")
    })
}

pub(super) fn choice<T: Copy>(what: &str, name: &str, all: &[(&str, T)]) -> Result<T, String> {
    let found = all.iter().find(|(known, _)| *known == name);
    found.map(|(_, value)| *value).ok_or_else(|| {
        let names: Vec<_> = all.iter().map(|(name, _)| *name).collect();
        format!("unknown {what} {name:?}; use one of {}", names.join(", "))
    })
}

/// The names that a step may use.
pub(super) struct Known<'a> {
    nodes: &'a [&'a str],
    /// `None` allows any.
    vms: Option<&'a BTreeSet<String>>,
}

/// The words after a step's verb.
pub(super) struct Arguments<'a> {
    verb: &'a str,
    subject: Option<&'a str>,
    options: BTreeMap<&'a str, &'a str>,
}

impl<'a> Arguments<'a> {
    fn new(verb: &'a str, words: &[&'a str]) -> Result<Self, String> {
        let (mut subject, mut options) = (None, BTreeMap::new());
        for word in words {
            let repeated = match word.split_once('=') {
                Some((key, value)) => options.insert(key, value).is_some(),
                None => subject.replace(*word).is_some(),
            };
            if repeated {
                return Err(format!("unexpected {word:?}"));
            }
        }
        Ok(Self {
            verb,
            subject,
            options,
        })
    }

    pub(super) fn subject(&mut self, what: &str) -> Result<&'a str, String> {
        let subject = self.subject.take();
        subject.ok_or_else(|| format!("`{}` requires {what}", self.verb))
    }

    pub(super) fn option<T>(
        &mut self,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        self.options.remove(key).map(parse).transpose()
    }

    /// An option whose value is one of `all`. An error calls the value `what`.
    pub(super) fn choice<T: Copy>(
        &mut self,
        key: &str,
        what: &str,
        all: &[(&str, T)],
    ) -> Result<Option<T>, String> {
        self.option(key, |name| choice(what, name, all))
    }

    fn transfer(&mut self) -> Result<Transfer, String> {
        let transports = [("quic", None), ("tcp", Some(Transport::Tcp))];
        let transport = self.choice("transport", "transport", &transports)?;

        Ok(Transfer {
            transport: transport.flatten(),
            urgent: self.flag("urgent")?,
        })
    }

    fn flag(&mut self, key: &str) -> Result<bool, String> {
        let flag = self.choice(key, "value", &[("yes", true), ("no", false)])?;
        Ok(flag.unwrap_or(false))
    }

    fn number(&mut self, key: &str, range: RangeInclusive<usize>) -> Result<usize, String> {
        let (least, most) = range.into_inner();
        let number = self.option(key, |text| {
            let number = text.parse().ok().filter(|n| (least..=most).contains(n));
            number.ok_or_else(|| {
                format!("invalid value {text:?}; use a number from {least} to {most}")
            })
        })?;
        Ok(number.unwrap_or(least))
    }

    fn until(&mut self) -> Result<Stage, String> {
        let stage = self.choice("until", "step", &Stage::NAMES)?;
        Ok(stage.unwrap_or(Stage::Finished))
    }

    /// For steps that have no stages in between.
    fn waits(&mut self) -> Result<bool, String> {
        let stages = [("started", false), ("finished", true)];
        let waits = self.choice("until", "step", &stages)?;
        Ok(waits.unwrap_or(true))
    }

    fn resize(&mut self) -> Result<HardwareChange, String> {
        let count = |text: &str| {
            let count = text.parse::<u32>().ok().filter(|count| *count > 0);
            count.ok_or_else(|| format!("invalid vCPU count {text:?}"))
        };
        match (self.option("vcpus", count)?, self.option("memory", size)?) {
            (None, None) => Err("`resize` requires vcpus=N or memory=SIZE".into()),
            (vcpus, memory_bytes) => Ok(HardwareChange::Resize {
                vcpus,
                memory_bytes,
            }),
        }
    }

    fn finish(self) -> Result<(), String> {
        match self.subject.or(self.options.into_keys().next()) {
            Some(word) => Err(format!("`{}` does not accept {word:?}", self.verb)),
            None => Ok(()),
        }
    }
}

impl Known<'_> {
    fn step(&self, words: &[&str]) -> Result<Step, String> {
        let (optional, words) = match words {
            ["try", rest @ ..] => (true, rest),
            _ => (false, words),
        };
        let (verb, rest) = words.split_first().ok_or("`try` requires a step")?;
        // Only `expect` has a second word that is not an option.
        let (outcomes, rest) = match (*verb, rest) {
            ("expect", [vm, outcomes]) => (*outcomes, std::slice::from_ref(vm)),
            ("expect", _) => return Err("`expect` requires a VM and an outcome".into()),
            _ => ("", rest),
        };
        let mut args = Arguments::new(verb, rest)?;
        let action = match *verb {
            "wait" => Action::Wait(parse_duration(args.subject("a duration")?)?),
            "wait-writes" => Action::WaitWrites {
                vm: self.vm(args.subject("a VM")?)?,
                node: args.option("node", |name| self.node(name))?,
            },
            "wait-replicas" => {
                let states = [
                    ("in-sync", ReplicationState::InSync),
                    ("resyncing", ReplicationState::Resyncing),
                    ("degraded", ReplicationState::Degraded),
                ];
                Action::WaitReplicas {
                    vm: self.vm(args.subject("a VM")?)?,
                    state: (args.choice("state", "state", &states)?)
                        .unwrap_or(ReplicationState::InSync),
                }
            }
            "wait-failover" => Action::WaitFailover(self.vm(args.subject("a VM")?)?),
            "wait-standby" => Action::WaitStandby(self.vm(args.subject("a VM")?)?),
            "wait-takeover" => Action::WaitTakeover(self.vm(args.subject("a VM")?)?),
            "wait-reachable" => Action::WaitReachable(self.vm(args.subject("a VM")?)?),
            "wait-protected-vms" => Action::WaitProtectedVms,
            "hog-cpu" => Action::HogCpu(parse_duration(args.subject("a duration")?)?),
            "expect" => Action::Expect(
                self.vm(args.subject("a VM")?)?,
                Outcome::parse_any(outcomes)?,
            ),
            "hook" => Action::Hook(args.subject("a name")?.into()),
            "pause-ha" => {
                let time = args.option("for", parse_duration)?;
                Action::PauseHa(time.unwrap_or(DEFAULT_HA_PAUSE))
            }
            "resume-ha" => Action::ResumeHa {
                is_forced: args.flag("force")?,
            },
            "rot-data" => Action::RotData {
                blocks: args
                    .subject("a number of blocks")?
                    .parse()
                    .map_err(|_| "the number of blocks is invalid")?,
                seed: args.number("seed", 0..=usize::MAX)? as u64,
            },
            "rot-replica" => self.replica_step(ReplicaStepKind::Rot, &mut args)?,
            "save-replica" => self.replica_step(ReplicaStepKind::Save, &mut args)?,
            "revert-replica" => self.replica_step(ReplicaStepKind::Revert, &mut args)?,
            "discard-replica" => self.replica_step(ReplicaStepKind::Discard, &mut args)?,
            "create-pool" => Action::Pool(PoolStep::Create, self.node(args.subject("a node")?)?),
            "grow-pool" => Action::Pool(PoolStep::Grow, self.node(args.subject("a node")?)?),
            "delete-pool" => Action::Pool(PoolStep::Delete, self.node(args.subject("a node")?)?),
            "pull-image" => self.image_step(Method::Pull, &mut args)?,
            "import-image" => self.image_step(Method::Import, &mut args)?,
            "schedule-backups" => {
                Action::Target(TargetStep::Schedule(args.number("keep", 1..=99)? as u32))
            }
            "damage-target" => Action::Target(TargetStep::Damage(
                choice("file", args.subject("a kind of file")?, &FileKind::NAMES)?,
                args.choice("how", "damage", &Harm::NAMES)?
                    .unwrap_or(Harm::Altered),
                args.number("index", 0..=999)?,
            )),
            "unmount-target" => Action::Target(TargetStep::Unmount),
            "mount-target" => Action::Target(TargetStep::Mount),
            "roll" => Action::Roll,
            "upgrade-cluster" => Action::UpgradeCluster,
            "heal" => Action::Heal,
            "check" => Action::Check,
            _ => match verb.parse() {
                Ok(kind) => Action::Fault(self.fault(kind, &mut args)?),
                Err(_) => Action::Operation(self.operation(&mut args)?),
            },
        };
        args.finish()?;
        Ok(Step {
            optional,
            action,
            text: words.join(" "),
            line: 0,
        })
    }

    fn operation(&self, args: &mut Arguments<'_>) -> Result<Operation, String> {
        let disks = [
            ("local", DiskKind::Local),
            ("replicated", DiskKind::Replicated(2)),
            ("shared", DiskKind::Shared),
            ("rbd", DiskKind::Rbd),
            ("none", DiskKind::None),
        ];
        let modes = [
            ("pre-copy", Mode::PreCopy),
            ("post-copy", Mode::PostCopy),
            ("hybrid", Mode::Hybrid),
        ];
        Ok(match args.verb {
            "create" => {
                let vm = new_name(args.subject("a name")?)?;
                let has_hot_plug = args.flag("hot-plug")?;
                // The name of a plugged volume is also the disk's ID, which cannot have a project.
                if has_hot_plug && vm.contains('/') {
                    return Err("a VM with hot-plug=yes cannot be in a project".into());
                }
                let data_disks = args.number("disks", 1..=MAX_DISKS)? - 1;
                if data_disks > 0
                    && (has_hot_plug || args.options.get("disk") != Some(&"replicated"))
                {
                    return Err(
                        "disks=N requires disk=replicated, and excludes hot-plug=yes".into(),
                    );
                }
                let is_unthrottled = args.flag("unthrottled")?;
                if is_unthrottled && args.options.get("disk") == Some(&"none") {
                    return Err("unthrottled=yes requires a disk".into());
                }
                let has_tpm = args.flag("tpm")?;
                if has_tpm && (has_hot_plug || args.options.get("disk") == Some(&"none")) {
                    return Err("tpm=yes requires a disk, and excludes hot-plug=yes".into());
                }
                let has_standby = args.flag("standby")?;
                let is_plain = !has_hot_plug && !has_tpm && data_disks == 0;
                if has_standby && !(is_plain && args.options.get("disk") == Some(&"replicated")) {
                    let rule = "requires disk=replicated, and excludes disks, hot-plug and tpm";
                    return Err(format!("standby=yes {rule}"));
                }
                let has_cache = args.flag("cache")?;
                if has_cache && (!is_plain || args.options.get("disk") == Some(&"none")) {
                    return Err(
                        "cache=yes requires a disk, and excludes disks, hot-plug and tpm".into(),
                    );
                }
                let buses = [
                    ("virtio", None),
                    ("scsi", Some(DiskBus::Scsi)),
                    ("nvme", Some(DiskBus::Nvme)),
                ];
                let networks = [
                    ("nat", Net::Nat),
                    ("lan", Net::Lan),
                    ("address", Net::Address),
                    ("filtered", Net::Filtered),
                    ("private", Net::Private),
                ];
                let policies = [("never", false), ("restart", true)];
                let failover = args.choice("failover", "policy", &policies)?;
                if has_standby && failover.is_some() {
                    return Err("standby=yes excludes failover".into());
                }
                // A local disk ties its VM to one node.
                let is_local = args.options.get("disk").is_none_or(|disk| *disk == "local");
                let filled_bytes = args.option("fill", size)?.unwrap_or(0);
                if filled_bytes > 0 && (has_hot_plug || data_disks > 0) {
                    return Err("fill=SIZE excludes hot-plug and disks".into());
                }
                Operation::Create(Create {
                    vm,
                    filled_bytes,
                    has_cache,
                    has_failover: failover.unwrap_or(!is_local),
                    net: args
                        .choice("net", "network", &networks)?
                        .unwrap_or(Net::Nat),
                    bus: args.choice("bus", "bus", &buses)?.flatten(),
                    is_unthrottled,
                    has_tpm,
                    has_standby,
                    data_disks,
                    disk: match args.choice("disk", "disk", &disks)? {
                        Some(DiskKind::Replicated(default)) => {
                            let count = args.option("replicas", |text| self.replicas(text, 2))?;
                            DiskKind::Replicated(count.unwrap_or(default))
                        }
                        disk => disk.unwrap_or(DiskKind::Local),
                    },
                    dirty_rate: args
                        .option("dirty-rate", size)?
                        .unwrap_or(DEFAULT_DIRTY_RATE),
                    has_hot_plug,
                    node: args.option("node", |name| self.node(name))?,
                })
            }
            "start" => Operation::Start(self.vm(args.subject("a VM")?)?),
            "stop" => Operation::Stop(self.vm(args.subject("a VM")?)?),
            "delete" => Operation::Delete(self.vm(args.subject("a VM")?)?),
            "cancel" => Operation::Cancel(self.vm(args.subject("a VM")?)?),
            "drain" => Operation::Drain {
                node: self.node(args.subject("a node")?)?,
                transfer: args.transfer()?,
                waits: args.waits()?,
            },
            "prepare-drain" => Operation::PrepareDrain {
                node: self.node(args.subject("a node")?)?,
                bandwidth: args.option("bandwidth", size)?,
                waits: args.waits()?,
            },
            "restore-retained" => Operation::RestoreRetained(self.vm(args.subject("a VM")?)?),
            "rescue" => Operation::Rescue(self.vm(args.subject("a VM")?)?),
            "cancel-operation" => Operation::CancelAny(args.number("index", 0..=999)?),
            "reboot-vm" | "rebalance-vm" | "move-volume" | "scrub" => Operation::Request(
                self.vm(args.subject("a VM")?)?,
                match args.verb {
                    "reboot-vm" => Request::Reboot,
                    "rebalance-vm" => Request::Rebalance,
                    "move-volume" => Request::MoveVolume(args.number("disk", 1..=MAX_DISKS)? - 1),
                    _ => Request::Scrub(args.number("disk", 1..=MAX_DISKS)? - 1),
                },
            ),
            "restore" => Operation::Restore(self.node(args.subject("a node")?)?),
            "rotate-certificate" => {
                Operation::RotateCertificate(self.node(args.subject("a node")?)?)
            }
            "replace-ca" => {
                let stages = [
                    ("distributing", CaStage::Distributing),
                    ("renewing", CaStage::Renewing),
                    ("ready", CaStage::Ready),
                ];
                let until = args.choice("until", "stage", &stages)?;
                Operation::ReplaceCa(until.unwrap_or(CaStage::Ready))
            }
            "finish-ca" => Operation::FinishCa,
            "set-replicas" => Operation::SetReplicas {
                vm: self.vm(args.subject("a VM")?)?,
                count: (args.option("count", |text| self.replicas(text, 1))?)
                    .ok_or("`set-replicas` requires count=N")?,
            },
            "resync-rate" => Operation::ResyncRate(size(args.subject("a size")?)?),
            "upgrade" => Operation::Upgrade(self.vm(args.subject("a VM")?)?, args.until()?),
            "restart-daemon" => Operation::RestartDaemon(self.node(args.subject("a node")?)?),
            "snapshot" | "rollback" | "backup" | "template" | "boot-test" | "clone"
            | "restore-backup" | "verify-backups" | "repair-backups" | "prune-backups" => {
                Operation::Copy {
                    vm: self.vm(args.subject("a VM")?)?,
                    kind: match args.verb {
                        "snapshot" => CopyKind::Snapshot {
                            memory: args.flag("memory")?,
                        },
                        "rollback" => CopyKind::Rollback,
                        "template" => CopyKind::Template,
                        "boot-test" => CopyKind::BootTest,
                        "clone" => CopyKind::Clone,
                        "restore-backup" => match args.flag("replace")? {
                            true => CopyKind::RestoreInPlace,
                            false => CopyKind::Restore,
                        },
                        "verify-backups" => CopyKind::Verify,
                        "prune-backups" => CopyKind::Prune,
                        "repair-backups" => CopyKind::Repair,
                        _ => CopyKind::Backup,
                    },
                    waits: args.waits()?,
                }
            }
            "plug" | "unplug" | "grow" | "resize" => Operation::Change {
                vm: self.vm(args.subject("a VM")?)?,
                change: match args.verb {
                    "plug" => {
                        // An RBD volume cannot be added to a running VM.
                        let disk = args.choice("disk", "disk", &disks[..3])?;
                        HardwareChange::Plug(disk.unwrap_or(DiskKind::Local))
                    }
                    "unplug" => HardwareChange::Unplug,
                    "grow" => HardwareChange::Grow,
                    _ => args.resize()?,
                },
                waits: args.waits()?,
            },
            "rebalance" => Operation::AutoRebalance(choice(
                "mode",
                args.subject("auto or off")?,
                &[("auto", true), ("off", false)],
            )?),
            "migrate" => Operation::Migrate(Migrate {
                vm: self.vm(args.subject("a VM")?)?,
                to: args.option("to", |name| self.node(name))?,
                mode: args.choice("mode", "mode", &modes)?,
                bandwidth: args.option("bandwidth", size)?,
                downtime_limit: args.option("downtime-limit", parse_duration)?,
                timeout: args.option("timeout", parse_duration)?,
                transfer: args.transfer()?,
                until: args.until()?,
            }),
            verb => {
                let faults = FaultKind::NAMES.map(|(name, _)| name).join(", ");
                return Err(format!(
                    "unknown operation or fault {verb:?}; use one of {OPERATIONS}, {faults}"
                ));
            }
        })
    }

    fn replica_step(
        &self,
        kind: ReplicaStepKind,
        args: &mut Arguments<'_>,
    ) -> Result<Action, String> {
        let vm = self.vm(args.subject("a VM")?)?;
        let node = args.option("node", |name| self.node(name))?;
        let node = node.unwrap_or_else(|| NodeRef::Replica(vm.clone()));
        Ok(Action::Replica(ReplicaStep { kind, vm, node }))
    }

    fn image_step(&self, method: Method, args: &mut Arguments<'_>) -> Result<Action, String> {
        let node = self.node(args.subject("a node")?)?;
        let until = args.choice("until", "step", &ImageStage::NAMES)?;
        let until = until.unwrap_or(ImageStage::Finished);
        Ok(Action::Image(method, node, until))
    }

    fn replicas(&self, text: &str, least: u8) -> Result<u8, String> {
        let most = Replication::MAX_WANTED.min(self.nodes.len() as u8);
        let count = text.parse().ok().filter(|n| (least..=most).contains(n));
        count.ok_or_else(|| format!("invalid number of replicas {text:?}; use {least} to {most}"))
    }

    pub(super) fn vm(&self, name: &str) -> Result<String, String> {
        match self.vms.is_none_or(|vms| vms.contains(name)) {
            true => Ok(name.into()),
            false => Err(format!("unknown VM {name:?}; no earlier line creates it")),
        }
    }

    pub(super) fn node(&self, name: &str) -> Result<NodeRef, String> {
        match name.split_once(':') {
            Some(("host", vm)) => self.vm(vm).map(NodeRef::Host),
            Some(("replica", vm)) => self.vm(vm).map(NodeRef::Replica),
            Some(("standby", vm)) => self.vm(vm).map(NodeRef::Standby),
            Some(("source", vm)) => self.vm(vm).map(NodeRef::Source),
            Some(("target", vm)) => self.vm(vm).map(NodeRef::Target),
            None if name == "leader" => Ok(NodeRef::Leader),
            None if self.nodes.contains(&name) => Ok(NodeRef::Named(name.into())),
            _ => Err(format!(
                "unknown node {name:?}; use one of {}, leader, host:VM, replica:VM, standby:VM, source:VM, target:VM",
                self.nodes.join(", ")
            )),
        }
    }
}

fn size(text: &str) -> Result<u64, String> {
    Ok(text.parse::<Size>()?.0)
}

fn new_name(name: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let is_part = |part: &str| {
        part.chars().all(allowed)
            && part.starts_with(|c: char| c.is_ascii_lowercase())
            && !part.ends_with('-')
    };
    let (project, local) = project_name::split(name);
    // The checks compare it with the names in responses, which omit `default`.
    let is_valid = is_part(project)
        && is_part(local)
        && project_name::join(project, local) == name
        && name.len() <= MAX_NAME_BYTES;
    is_valid.then(|| name.into()).ok_or_else(|| {
        format!(
            "invalid name {name:?}; start with a letter and use only a-z, 0-9 and dashes, \
             up to {MAX_NAME_BYTES} characters, as NAME or as PROJECT/NAME outside default"
        )
    })
}
