//! Checks what the cluster claims against what clients outside it see: that outages are alerted, that protected VMs fail
//! over, that no VM boots without cause, and that VMs keep running during an HA pause.

mod activity;
mod alerts;
mod cpu_hog;
mod monitor;
mod outcome;
mod receiver;
mod steps;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_client::Client;
use godwit_proto::api::{Guest, GuestState};

use crate::canary::Canaries;
use crate::journal::Check;
use crate::scenario::FaultKind;
use crate::{echo, host, lock};

pub(crate) use activity::Activity;
use activity::Boot;
pub(crate) use cpu_hog::hog_cpu;
pub(crate) use monitor::Monitor;

/// How long a fault may have effects after it has ended, and how long the cluster may take to notice one.
const AFTEREFFECT: Duration = Duration::from_secs(15);
/// A fault waits no longer for the cluster's view.
const VIEW_TIMEOUT: Duration = Duration::from_secs(2);

/// A fault, as far as it matters to these checks.
#[derive(Clone, Debug)]
pub(crate) struct Episode {
    pub(crate) kind: FaultKind,
    /// The nodes whose VMs may boot because of it.
    pub(crate) failed_nodes: Vec<String>,
    /// The key of the only VM that it hits.
    pub(crate) vm: Option<String>,
    pub(crate) is_flapping: bool,
    /// The node whose serial logs show no progress because of it.
    pub(crate) without_logs: Option<String>,
}

impl Episode {
    pub(crate) fn reboot(nodes: &[String]) -> Self {
        Self {
            kind: FaultKind::Reboot,
            failed_nodes: nodes.into(),
            vm: None,
            is_flapping: false,
            without_logs: None,
        }
    }
}

#[derive(Debug)]
struct Record {
    episode: Episode,
    began: Instant,
    ended: Option<Instant>,
}

/// A VM that was shown as protected when its host was killed.
#[derive(Debug)]
struct Failover {
    vm: Guest,
    episode: usize,
    killed: Instant,
}

/// A VM that must not pause during a switch outage.
#[derive(Debug)]
struct Spared {
    vm: Guest,
    episode: usize,
    /// When the HA pause ends.
    until: Instant,
}

/// How often each claim was put to the test.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Evidence {
    pub(crate) outages: u64,
    pub(crate) failovers: u64,
    pub(crate) boots: u64,
    pub(crate) spared_vms: u64,
}

/// Why a VM has booted, as far as the injected faults tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    HostFailed,
    /// No host has failed, so not even the loss of a lease is a reason.
    PartialFault(FaultKind),
    Unknown,
}

#[derive(Debug, Default)]
struct State {
    records: Vec<Record>,
    /// When a check last found the cluster healthy.
    recovered: Option<Instant>,
    ha_pause: Option<Instant>,
    /// See `Receiver::last_alert`.
    last_alert: Option<(Instant, String)>,
    failovers: Vec<Failover>,
    spared: Vec<Spared>,
    evidence: Evidence,
}

impl State {
    /// Whether the cluster has had time to notice every fault, so that what it shows must be true.
    fn is_settled(&self, now: Instant) -> bool {
        self.records.iter().all(|record| match record.ended {
            Some(ended) => self.recovered > Some(ended) || now >= ended + AFTEREFFECT,
            None => {
                // A roll keeps changing the cluster, as a flapping fault does.
                let is_steady =
                    !record.episode.is_flapping && record.episode.kind != FaultKind::Reboot;
                is_steady && now >= record.began + AFTEREFFECT
            }
        })
    }

    fn cause(&self, vm: &str, boot: &Boot) -> Cause {
        let overlaps = |record: &&Record| {
            record.began <= boot.at && record.ended.is_none_or(|ended| ended >= boot.since)
        };
        let episodes = self.records.iter().filter(overlaps);
        let mut cause = Cause::Unknown;
        for Record { episode, .. } in episodes {
            if episode.vm.as_ref().is_none_or(|only| only == vm)
                && (episode.failed_nodes.iter()).any(|node| boot.hosts.contains(node))
            {
                return Cause::HostFailed;
            }
            if episode.kind.is_partial() {
                cause = Cause::PartialFault(episode.kind);
            }
        }
        cause
    }

    /// Whether a fault keeps the serial logs on `node` from showing progress.
    fn hides_logs(&self, node: &str) -> bool {
        self.records.iter().any(|Record { episode, ended, .. }| {
            ended.is_none() && episode.without_logs.as_deref() == Some(node)
        })
    }
}

/// The faults of a run, and the claims that they put to the test.
#[derive(Debug)]
pub(crate) struct Claims {
    canaries: Arc<Canaries>,
    failover_timeout: Duration,
    state: Mutex<State>,
}

impl Claims {
    pub(crate) fn new(canaries: Arc<Canaries>, failover_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            canaries,
            failover_timeout,
            state: Mutex::default(),
        })
    }

    /// Records a fault that is about to begin, and what the cluster claims about it. Returns its index.
    pub(crate) fn begin(&self, episode: Episode, api: impl FnOnce() -> Client) -> usize {
        let (state, now) = (lock(&self.state), Instant::now());
        let is_kill = matches!(episode.kind, FaultKind::KillNode | FaultKind::PowerCut)
            && state.is_settled(now);
        // A VM pauses if its daemon is down, for example.
        let is_harmless = |other: &Record| other.ended.is_some() || other.episode.kind.is_partial();
        let is_switch =
            episode.kind == FaultKind::RebootSwitch && state.records.iter().all(is_harmless);
        let ha_pause = state.ha_pause.filter(|_| is_switch);
        drop(state);
        let list = || api().with_timeout(VIEW_TIMEOUT).list::<Guest>().wait().ok();
        let vms = (is_kill || ha_pause.is_some()).then(list).flatten();
        let mut state = lock(&self.state);
        let index = state.records.len();
        // The cluster claims to survive only one failure.
        state.failovers.clear();
        if !episode.kind.is_partial() {
            state.spared.clear();
        }
        for vm in vms.into_iter().flat_map(|page| page.items) {
            if let Some(until) = ha_pause.filter(|_| needs_no_other_node(&vm)) {
                state.evidence.spared_vms += 1;
                state.spared.push(Spared {
                    vm,
                    episode: index,
                    until,
                });
            } else if is_kill
                && episode.failed_nodes.iter().any(|node| node == host(&vm))
                && (vm.protection.as_ref()).is_some_and(|shown| shown.survives_node_loss)
            {
                state.failovers.push(Failover {
                    vm,
                    episode: index,
                    killed: now,
                });
            }
        }
        state.records.push(Record {
            episode,
            began: now,
            ended: None,
        });
        drop(state);
        for (id, _) in self.canaries.named() {
            self.canaries
                .with_activity(&id, |activity| activity.begin_fault(now));
        }
        index
    }

    pub(crate) fn end(&self, episode: usize) {
        self.judge_faults(Instant::now());
        let mut state = lock(&self.state);
        state.records[episode].ended = Some(Instant::now());
        state.failovers.retain(|claim| claim.episode != episode);
        state.spared.retain(|claim| claim.episode != episode);
    }

    pub(crate) fn set_recovered(&self) {
        lock(&self.state).recovered = Some(Instant::now());
    }

    pub(crate) fn set_ha_pause(&self, until: Option<Instant>) {
        let mut state = lock(&self.state);
        state.ha_pause = until;
        state.spared.clear();
    }

    pub(crate) fn is_ha_paused(&self) -> bool {
        lock(&self.state).ha_pause > Some(Instant::now())
    }

    pub(crate) fn evidence(&self) -> Evidence {
        let boots = |(id, _): &(String, String)| {
            self.canaries
                .with_activity(id, |activity| activity.booted.len() as u64)
        };
        let boots = self.canaries.named().iter().map(boots).sum();
        Evidence {
            boots,
            ..lock(&self.state).evidence
        }
    }

    /// Judges the claims about the faults that are active.
    fn judge_faults(&self, now: Instant) {
        let mut state = lock(&self.state);
        let State {
            records,
            failovers,
            spared,
            evidence,
            ..
        } = &mut *state;
        failovers.retain(|Failover { vm, killed, .. }| {
            let (is_reachable, is_stopped, node) = self.canaries.with_activity(&vm.id, |seen| {
                let node = seen.place.clone().map(|(_, node)| node);
                // Not since the kill: the old host may have replied just before it died.
                let is_reachable = seen.arrived.is_some_and(|arrived| {
                    seen.is_reachable_since(arrived, echo::lan_address(vm).is_some())
                });
                (is_reachable, seen.is_boot_requested, node)
            });
            let node = node.filter(|node| node != host(vm));
            if is_reachable && node.is_some() {
                evidence.failovers += 1;
                return false;
            }
            if now < *killed + self.failover_timeout {
                return true;
            }
            // A step may have stopped it meanwhile.
            if node.is_none() && is_stopped {
                return false;
            }
            let outcome = node.map_or("no other node runs it".into(), |node| {
                format!("it does not reply on node {node}")
            });
            let what = format!(
                "was shown as protected, but {} s after node {} was killed, {outcome}",
                self.failover_timeout.as_secs(),
                host(vm)
            );
            self.canaries.violation(&vm.id, Check::Protection, &what);
            false
        });
        for Spared { vm, episode, until } in spared {
            let paused = |seen: &mut Activity| seen.paused.get(&vm.epoch?).copied();
            let paused = self.canaries.with_activity(&vm.id, paused);
            if paused > Some(records[*episode].began) && now < *until {
                let what = "needs no other node, but paused in a switch outage during an HA pause";
                self.canaries.violation(&vm.id, Check::HaPause, what);
            }
        }
    }
}

fn needs_no_other_node(vm: &Guest) -> bool {
    let mut replications = vm.disks.iter().flat_map(|disk| &disk.replication);
    vm.state == GuestState::Running
        && vm.moving.is_none()
        && vm.memory_from.is_none()
        && vm.standby.is_none()
        && replications.all(|found| found.replicas.len() < 2)
}
