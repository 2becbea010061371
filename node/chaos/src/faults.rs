//! Injects faults into a lab, and restarts its daemons as a service manager would.
//!
//! Faults overlap, so nothing is undone one by one: the state of each node and link is derived from the faults that are
//! active, and applied again and again.

use std::cell::Cell;
use std::io;
use std::path::PathBuf;
use std::process::Child;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_client::Client;
use godwit_lab::links::Impaired;
use godwit_lab::processes::{Process, Role};
use godwit_lab::{Disk, Lab};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::unix_path;
use rustix::process::Signal;

use crate::canary::key;
use crate::claims::{Claims, Episode};
use crate::journal::{Journal, Kind};
use crate::maintenance::Roll;
use crate::replicas;
use crate::scenario::{Fault, FaultKind};
use crate::workload::{Failure, Target, Workload, require};

const TICK: Duration = Duration::from_millis(50);
/// A slow disk blocks writes for the first part of each period.
const STALL_MS: u128 = 400;
const STALL_PERIOD_MS: u128 = 550;
/// The delay before a daemon that exited by itself is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

struct Active {
    fault: Fault,
    node: usize,
    peer: Option<usize>,
    since: Instant,
    /// Earlier than `since` by the time that the injection took.
    began: Instant,
    frozen: Vec<Process>,
    /// The id of the VM whose replica fails, and the replica's file in the node's directory.
    failing: Option<(String, PathBuf)>,
    /// `godwit node prepare-shutdown`, until it has exited.
    shutdown: Option<Child>,
    event: usize,
    episode: usize,
}

impl Active {
    fn is_present(&self) -> bool {
        // Any other fault lasts until it is removed, which may include more than its effect on the node.
        self.fault.flap.is_none() || self.fault.is_present(self.since.elapsed(), Duration::ZERO)
    }

    fn is_stalling(&self, kind: FaultKind) -> bool {
        let phase = self.since.elapsed().as_millis() % STALL_PERIOD_MS;
        self.fault.kind == kind && self.is_present() && phase < STALL_MS
    }
}

/// How much later than the port of node `first` that of `node` returns.
fn port_delay(fault: &Fault, first: usize, node: usize, nodes: usize) -> Duration {
    fault.spread * ((node + nodes - first) % nodes) as u32 / (nodes as u32 - 1)
}

/// A lab and its active faults.
pub(crate) struct FaultyLab {
    pub(crate) lab: Lab,
    journal: Arc<Journal>,
    active: Vec<Active>,
    restart_at: Vec<Instant>,
    next_api: Cell<usize>,
    /// When the last fault ended, if none was recovered from since.
    pub(crate) healed: Option<Instant>,
    /// How often a node that had power has lost it.
    pub(crate) power_cuts: u64,
    /// The roll that is in progress.
    pub(crate) roll: Option<Roll>,
    roll_episode: Option<usize>,
    pub(crate) claims: Arc<Claims>,
}

impl FaultyLab {
    pub(crate) fn new(lab: Lab, journal: Arc<Journal>, claims: Arc<Claims>) -> Self {
        Self {
            restart_at: vec![Instant::now(); lab.names().len()],
            lab,
            journal,
            active: Vec::new(),
            next_api: Cell::new(0),
            healed: None,
            power_cuts: 0,
            roll: None,
            roll_episode: None,
            claims,
        }
    }

    /// Starts a fault, which `text` describes.
    pub(crate) fn inject(
        &mut self,
        workload: &Workload,
        fault: &Fault,
        text: &str,
    ) -> Result<String, Failure> {
        let index = |name: &str| {
            let index = self.lab.names().iter().position(|known| known == name);
            index.ok_or_else(|| Failure::Step(format!("node {name} not found")))
        };
        let name = workload.resolve(self, &fault.node)?;
        let node = index(&name)?;
        let peer = workload.resolve_any(self, fault.peer.as_ref())?;
        let peer = peer.as_deref().map(index).transpose()?;
        require(peer != Some(node), || {
            "the peer must be a different node".into()
        })?;
        let (mut hit, mut failing) = (Vec::new(), None);
        if let (Some(vm), FaultKind::FailReplica | FaultKind::KillReplica) = (&fault.vm, fault.kind)
        {
            let volume = replicas::volume_of(self, vm)?;
            require(replicas::is_on(&volume, &name), || {
                format!("the VM has no replica on node {name}")
            })?;
            if fault.kind == FaultKind::FailReplica {
                failing = Some((
                    key(&workload.id(self, vm)?),
                    replicas::file(&self.lab, &volume),
                ));
            } else {
                hit = self.lab.processes(node);
                hit.retain(|process| replicas::is_server_of(process, &volume));
                // The primary of a running VM has no server (REP-27).
                let mut all = volume.replication.iter().flat_map(|found| &found.replicas);
                let is_primary = all.any(|one| one.primary && one.node.name == name);
                require(is_primary || !hit.is_empty(), || {
                    format!("the replica on node {name} has no server")
                })?;
            }
        } else if let Some(vm) = &fault.vm {
            let id = key(&workload.id(self, vm)?);
            hit = self.lab.processes(node);
            hit.retain(|process| process.path.to_string_lossy().contains(&id));
            require(!hit.is_empty(), || {
                format!("the VM has no process on node {name}")
            })?;
        }
        let episode = self.announce(workload, fault, node, peer)?;
        let (mut shutdown, began) = (None, Instant::now());
        match fault.kind {
            FaultKind::Reboot if self.lab.has_daemon(node) => {
                shutdown = Some(self.lab.prepare_shutdown(node)?);
            }
            FaultKind::Reboot => self.lab.kill_node(node),
            FaultKind::KillDaemon => self.lab.kill_daemon(node),
            FaultKind::KillNode => self.lab.kill_node(node),
            FaultKind::PowerCut => {
                self.power_cuts +=
                    u64::from(self.lab.disk(node).is_some_and(|disk| disk.is_powered()));
                self.lab.cut_power(node).map_err(disk_error)?;
            }
            FaultKind::KillVm | FaultKind::KillReplica => {
                hit.drain(..).for_each(|one| one.signal(Signal::KILL));
            }
            FaultKind::FreezeNode => hit = self.lab.processes(node),
            FaultKind::FreezeDaemon => {
                hit = self.lab.processes(node);
                hit.retain(|process| process.role == Role::Daemon);
            }
            _ => {}
        }
        hit.iter().for_each(|process| process.signal(Signal::STOP));
        let (now, detail) = (self.journal.seconds(), format!("node {name}"));
        self.active.push(Active {
            fault: fault.clone(),
            node,
            peer,
            since: Instant::now(),
            began,
            frozen: hit,
            failing,
            shutdown,
            episode,
            event: self.journal.record(Kind::Fault, now, text, Ok(&detail)),
        });
        self.apply()?;
        Ok(detail)
    }

    /// Tells the checks of a fault that is about to begin.
    fn announce(
        &self,
        workload: &Workload,
        fault: &Fault,
        node: usize,
        peer: Option<usize>,
    ) -> Result<usize, Failure> {
        let names = self.lab.names();
        let has_failed = |index: &usize| match fault.kind {
            FaultKind::RebootSwitch => {
                port_delay(fault, node, *index, names.len()) > Fault::USUAL_SPREAD
            }
            kind => !kind.is_partial() && (*index == node || Some(*index) == peer),
        };
        let failed = (0..names.len()).filter(has_failed);
        let vm = fault.vm.as_ref().map(|vm| workload.id(self, vm));
        let episode = Episode {
            kind: fault.kind,
            failed_nodes: failed.map(|index| names[index].clone()).collect(),
            vm: vm.transpose()?.as_deref().map(key),
            is_flapping: fault.flap.is_some(),
            without_logs: matches!(
                fault.kind,
                FaultKind::FullDisk | FaultKind::FailDisk | FaultKind::HangDisk
            )
            .then(|| names[node].clone()),
        };
        Ok(self.claims.begin(episode, || self.api()))
    }

    /// A roll may reboot any node.
    fn track_roll(&mut self) {
        match (&self.roll, self.roll_episode) {
            (Some(_), None) => {
                let episode = Episode::reboot(self.lab.names());
                self.roll_episode = Some(self.claims.begin(episode, || self.api()));
            }
            (None, Some(episode)) => {
                self.claims.end(episode);
                self.roll_episode = None;
            }
            _ => {}
        }
    }

    /// The node and the start of the oldest active fault.
    pub(crate) fn oldest_fault(&self) -> Option<(String, Instant)> {
        let oldest = self.active.first()?;
        Some((self.lab.names()[oldest.node].clone(), oldest.began))
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self) -> Result<(), CodedError> {
        self.end(|_| true);
        self.apply()
    }

    fn end(&mut self, is_over: impl Fn(&Active) -> bool) {
        let ended: Vec<_> = self.active.extract_if(.., |one| is_over(one)).collect();
        for one in ended {
            if let Some(mut unfinished) = one.shutdown {
                self.lab.kill_node(one.node);
                let _ = unfinished.kill().and_then(|()| unfinished.wait());
            }
            // A VM that had nowhere to go has seen I/O errors. It needs a reboot, as a guest with a file system would.
            if let Some((vm, _)) = &one.failing {
                let mut hit = self.lab.processes(one.node);
                hit.retain(|process| process.path.to_string_lossy().contains(vm));
                hit.iter().for_each(|process| process.signal(Signal::KILL));
            }
            self.journal.extend(one.event);
            self.claims.end(one.episode);
            self.healed = Some(Instant::now());
            let still_frozen = |pid| {
                let mut all = self.active.iter().flat_map(|other| &other.frozen);
                all.any(|process| process.pid == pid)
            };
            for process in one.frozen.iter().filter(|one| !still_frozen(one.pid)) {
                process.signal(Signal::CONT);
            }
        }
    }

    fn apply(&mut self) -> Result<(), CodedError> {
        self.lab.set_links(self.impaired());
        self.track_roll();
        if let Some(roll) = &mut self.roll
            && roll.advance(&mut self.lab, &self.journal)?
        {
            self.journal.note("the roll has ended");
            self.roll = None;
        }
        for one in &mut self.active {
            let has_exited = |child: &mut Child| !matches!(child.try_wait(), Ok(None));
            if one.shutdown.take_if(has_exited).is_some() {
                self.lab.kill_node(one.node);
            }
        }
        for node in 0..self.lab.names().len() {
            let here = || self.active.iter().filter(move |one| one.node == node);
            let has = |kind| here().any(|one| one.fault.kind == kind && one.is_present());
            let stalled =
                has(FaultKind::HangDisk) || here().any(|one| one.is_stalling(FaultKind::SlowDisk));
            let is_pool_stalled = stalled
                || has(FaultKind::HangPool)
                || here().any(|one| one.is_stalling(FaultKind::SlowPool));
            self.lab.set_cable_pulled(node, has(FaultKind::PullCable))?;
            match self.lab.disk(node).and_then(Disk::pool) {
                Some(pool) if has(FaultKind::FailPool) => pool.fail().map_err(disk_error)?,
                // The file system can be mounted again only when no process holds it.
                Some(pool) if pool.has_failed() && !has(FaultKind::FailDisk) => {
                    let reboot = Episode::reboot(&self.lab.names()[node..=node]);
                    let episode = self.claims.begin(reboot, || self.api());
                    self.lab.cut_power(node).map_err(disk_error)?;
                    self.claims.end(episode);
                }
                _ => {}
            }
            match self.lab.disk(node) {
                Some(disk) if has(FaultKind::FailDisk) => disk.fail().map_err(disk_error)?,
                Some(disk) if disk.has_failed() => self.lab.cut_power(node).map_err(disk_error)?,
                _ => {}
            }
            let works = !has(FaultKind::PowerCut) && !has(FaultKind::FailDisk);
            if let Some(disk) = self.lab.disk(node).filter(|_| works) {
                disk.restore_power().map_err(disk_error)?;
                let failing = here().filter_map(|one| Some(one.failing.clone()?.1));
                disk.set_unwritable(failing.collect()).map_err(disk_error)?;
                disk.set_full(has(FaultKind::FullDisk))
                    .map_err(disk_error)?;
                disk.set_stalls(stalled, is_pool_stalled)
                    .map_err(disk_error)?;
            }
            if let Some(status) = self.lab.exited(node) {
                let name = &self.lab.names()[node];
                self.journal
                    .note(&format!("the daemon on node {name} exited ({status})"));
                self.restart_at[node] = Instant::now() + RESTART_DELAY;
            }
            let down = [
                FaultKind::KillDaemon,
                FaultKind::KillNode,
                FaultKind::PowerCut,
                FaultKind::Reboot,
                FaultKind::FailDisk,
            ];
            if !down.into_iter().any(has)
                && !self.is_rebooting(node)
                && Instant::now() >= self.restart_at[node]
            {
                self.lab.start(node)?;
            }
        }
        Ok(())
    }

    fn is_rebooting(&self, node: usize) -> bool {
        self.roll
            .as_ref()
            .is_some_and(|roll| roll.is_rebooting(node))
    }

    fn impaired(&self) -> Impaired {
        let mut impaired = Impaired::new();
        let nodes = self.lab.names().len();
        for one in &self.active {
            let Active {
                fault, node, peer, ..
            } = one;
            if fault.kind == FaultKind::RebootSwitch {
                let elapsed = one.since.elapsed();
                let is_off =
                    |port| fault.is_present(elapsed, port_delay(fault, *node, port, nodes));
                let pairs = (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to)));
                for pair in pairs.filter(|(from, to)| from != to && (is_off(*from) || is_off(*to)))
                {
                    impaired.entry(pair).or_default().loss_percent = 100;
                }
                continue;
            }
            let others = (0..nodes).filter(|other| other != node && one.is_present());
            for other in others.filter(|other| peer.is_none_or(|peer| peer == *other)) {
                let (incoming, outgoing) = fault.directions;
                let pairs = [(incoming, (other, *node)), (outgoing, (*node, other))];
                for (_, pair) in pairs.into_iter().filter(|(applies, _)| *applies) {
                    let link = impaired.entry(pair).or_default();
                    link.loss_percent = link.loss_percent.max(fault.link.loss_percent);
                    link.delay += fault.link.delay;
                }
            }
        }
        impaired
    }

    /// Rotates over the nodes that listen and have no fault, other than workers.
    pub(crate) fn healthy_node(&self) -> usize {
        let all = self.lab.api_nodes();
        let count = all.len();
        let first = self.next_api.replace((self.next_api.get() + 1) % count);
        let mut nodes = (0..count).map(|offset| all[(first + offset) % count]);
        let healthy = nodes.find(|node| {
            !self.is_rebooting(*node)
                && self.active.iter().all(|one| one.node != *node)
                && unix_path::connect(&self.lab.socket(*node)).is_ok()
        });
        healthy.unwrap_or(all[first])
    }
}

impl Target for FaultyLab {
    fn api(&self) -> Client {
        self.lab.api(self.healthy_node())
    }

    fn sleep(&mut self, time: Duration) -> Result<(), CodedError> {
        let deadline = Instant::now() + time;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            self.lab.sleep(left.min(TICK))?;
            self.end(|one| {
                one.fault
                    .duration
                    .is_some_and(|time| one.since.elapsed() >= time + one.fault.spread)
            });
            self.apply()?;
            if left <= TICK {
                return Ok(());
            }
        }
    }
}

#[allow(clippy::needless_pass_by_value)]
pub(crate) fn disk_error(error: io::Error) -> CodedError {
    let text = format!("cannot control a node's loop device: {error}");
    CodedError::new(ErrorCode::Other, text)
}
