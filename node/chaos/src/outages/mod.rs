//! Cuts the power of an existing cluster's hosts and reboots them, one at a time, with the operator's commands.

pub(crate) mod guards;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::workload::Random;
use godwit_proto::api::{Guest, Node, NodeState, ReplicationState, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cluster::{Cluster, perform};
use crate::generate::Seed;
use crate::journal::{Check, Kind};
use crate::scenario::Step;
use crate::workload::{Failure, Target, Workload, describe, require, retry};
use crate::{host, replicas};

/// Spares the daemons while a host boots.
const POLL: Duration = Duration::from_millis(500);
/// Servers can take many minutes to boot.
const BOOT_TIMEOUT: Duration = Duration::from_mins(20);
/// Ctrl-C also reaches the command, and a BMC may be busy.
const POWER_ON_ATTEMPTS: u32 = 3;

/// What can be done to a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostAction {
    /// Cuts its power, without a shutdown.
    PowerOff,
    /// Restores its power.
    PowerOn,
    /// Starts an orderly reboot.
    Reboot,
}

/// The operator's way to control hosts.
pub trait HostControl: fmt::Debug + Send + Sync {
    /// Whether there is a command for `action`.
    fn supports(&self, action: HostAction) -> bool;

    /// Runs the command for the host of `node`.
    ///
    /// # Errors
    /// The command has failed.
    fn run(&self, action: HostAction, node: &str) -> Result<(), CodedError>;
}

/// The outages of a run.
#[derive(Clone, Debug)]
pub struct Outages {
    /// How many there are.
    pub count: u64,
    /// How they are caused.
    pub control: Arc<dyn HostControl>,
}

/// The node that an outage hits. If a role is on a node that has not opted in, the canary's host stands in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Host,
    Replica,
    Leader,
    MigrationSource,
    MigrationTarget,
}

/// One outage, and the canary that it is aimed at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outage {
    vm: String,
    victim: Victim,
    is_power_cut: bool,
}

/// What the checks have seen.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Evidence {
    pub(crate) power_cuts: u64,
    pub(crate) failovers: u64,
    pub(crate) bystanders: u64,
    pub(crate) scrubs: u64,
}

impl Outages {
    pub(crate) fn plan(&self, seed: Seed, canaries: &[String]) -> Vec<Outage> {
        use Victim::{Host, Leader, MigrationSource, MigrationTarget, Replica};
        const VICTIMS: [Victim; 6] = [
            Host,
            Host,
            Replica,
            Leader,
            MigrationSource,
            MigrationTarget,
        ];
        let mut random = Random::new(seed.number());
        let can = |action| self.control.supports(action);
        let vms = (0..self.count).zip(canaries.iter().cycle());
        vms.map(|(_, vm)| Outage {
            vm: vm.clone(),
            victim: VICTIMS[random.below(VICTIMS.len() as u64) as usize],
            is_power_cut: can(HostAction::PowerOff)
                && (random.below(3) > 0 || !can(HostAction::Reboot)),
        })
        .collect()
    }
}

impl Outage {
    const fn verb(&self) -> &'static str {
        match self.is_power_cut {
            true => "power-cut",
            false => "reboot",
        }
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, vm) = (self.verb(), &self.vm);
        match self.victim {
            Victim::Host => write!(f, "{verb} host:{vm}"),
            Victim::Replica => write!(f, "{verb} replica:{vm}"),
            Victim::Leader => write!(f, "{verb} leader"),
            Victim::MigrationSource => write!(f, "{verb} source:{vm} during a migration"),
            Victim::MigrationTarget => write!(f, "{verb} target:{vm} during a migration"),
        }
    }
}

/// A run of outages.
pub(crate) struct OutageRun<'a> {
    pub(crate) workload: &'a mut Workload,
    pub(crate) target: &'a mut Cluster,
    pub(crate) control: &'a dyn HostControl,
    /// The nodes that have opted in.
    pub(crate) nodes: &'a [String],
    pub(crate) timeout: Duration,
    pub(crate) evidence: &'a mut Evidence,
}

impl OutageRun<'_> {
    pub(crate) fn run(&mut self, plan: &[Outage]) -> Result<(), CodedError> {
        for outage in plan {
            if !self.wait_until_healthy()? {
                return Ok(());
            }
            self.cause(outage)?;
        }
        if self.wait_until_healthy()? {
            self.scrub()?;
        }
        Ok(())
    }

    /// Waits until the cluster can afford the next outage. Returns `false` after a violation.
    fn wait_until_healthy(&mut self) -> Result<bool, CodedError> {
        let (workload, nodes, started) = (&*self.workload, self.nodes, Instant::now());
        let healthy = retry(self.target, self.timeout, |target| {
            if workload.journal.has_violations() {
                return Ok(());
            }
            target.sleep(POLL)?;
            guards::require_ready(&target.api(), nodes, |name| nodes.contains(name))?;
            for vm in workload.vms(target)? {
                let replication = replicas::volume_of(target, &vm.name)?.replication;
                let is_in_sync = replication.is_some_and(|it| it.state == ReplicationState::InSync);
                let is_protected = vm
                    .protection
                    .as_ref()
                    .is_some_and(|it| it.survives_node_loss);
                require(is_in_sync && is_protected, || {
                    let reason = vm.protection.as_ref().and_then(|it| it.reason.as_deref());
                    let reason = reason.unwrap_or("its replicas are not in sync");
                    format!("{}, but is not protected: {reason}", describe(&vm))
                })?;
            }
            Ok(())
        });
        workload.judge(healthy, Check::Recovery, self.timeout)?;
        let recovered = self.workload.check_recovery(self.target, self.timeout)?;
        let millis = recovered.map(|_| started.elapsed().as_secs_f64() * 1e3);
        self.workload.recoveries_ms.extend(millis);
        Ok(recovered.is_some())
    }

    fn cause(&mut self, outage: &Outage) -> Result<(), CodedError> {
        let timeout = self.timeout;
        let before = self.read(Workload::vms)?;
        let boots = |workload: &Workload, vm: &Guest| workload.canaries.progress(&vm.id).boots;
        let boots_before: BTreeMap<_, _> = (before.iter())
            .map(|vm| (&vm.id, boots(self.workload, vm)))
            .collect();
        self.read(|_, target| {
            guards::require_ready(&target.api(), &[], |_| true)?;
            guards::require_redundancy(&target.api())
        })?;
        let (name, migrating) = self.choose(outage, &before)?;
        let (node, all) = self.read(|_, target| {
            let node: Node = target.api().show(&name).wait()?;
            require(boot_id(&node).is_some(), || {
                format!("node {name} reports no boot ID")
            })?;
            Ok((node, target.api().list::<Guest>().wait()?))
        })?;
        // A VM may have started since the run was planned.
        let canaries = Vec::from_iter(before.iter().map(|vm| vm.name.clone()));
        guards::check_vms(&all.items, std::slice::from_ref(&name), &canaries)?;

        let (journal, text) = (self.workload.journal.clone(), outage.to_string());
        let (start, detail) = (journal.seconds(), format!("node {name}"));
        let event = journal.record(Kind::Fault, start, &text, Ok(&detail));
        self.target.avoid(Some(&name));
        let (hit, mut bystanders): (Vec<_>, Vec<_>) =
            before.iter().partition(|vm| host(vm) == name);
        // It may have reached the node that goes down.
        bystanders.retain(|vm| Some(&vm.name) != migrating.as_ref());
        if outage.is_power_cut {
            let since = Instant::now();
            let cut = self.power_off(&name);
            let judged = cut.and_then(|()| self.judge_failovers(&name, &hit, since));
            // Also after an error or Ctrl-C, which must not leave a host off.
            self.power_on(&name)?;
            judged?;
        } else {
            self.control.run(HostAction::Reboot, &name)?;
        }
        self.wait_for_boot(&node)?;
        self.target.avoid(None);
        journal.extend(event);

        if self
            .workload
            .check_recovery(self.target, timeout)?
            .is_some()
        {
            for vm in bystanders {
                self.evidence.bystanders += 1;
                if boots(self.workload, vm) > boots_before[&vm.id] {
                    let what = format!("booted, although only node {name} went down");
                    self.workload
                        .canaries
                        .violation(&vm.id, Check::Boots, &what);
                }
            }
        }
        Ok(())
    }

    /// The node to hit, and the canary that is migrating to or from it.
    fn choose(
        &mut self,
        outage: &Outage,
        vms: &[Guest],
    ) -> Result<(String, Option<String>), CodedError> {
        let vm = &outage.vm;
        let home = vms.iter().find(|found| found.name == *vm).map_or("", host);
        let is_migrating = matches!(
            outage.victim,
            Victim::MigrationSource | Victim::MigrationTarget
        );
        if is_migrating {
            let step = format!("try migrate {vm} mode=pre-copy bandwidth=1M until=copying");
            perform(self.workload, self.target, &Step::generated(&step))?;
        }
        let chosen = self.read(|_, target| {
            Ok(match outage.victim {
                Victim::Host | Victim::MigrationSource => None,
                Victim::Replica => replicas::secondary(target, vm)?,
                Victim::Leader => target.api().cluster_status().wait()?.leader,
                Victim::MigrationTarget => {
                    let moving = target.api().show::<Guest>(vm).wait()?.moving;
                    moving.map(|moving| moving.target)
                }
            })
        })?;
        let chosen = chosen.filter(|node| self.nodes.contains(&node.name));
        let name = chosen.map_or_else(|| home.into(), |node| node.name);
        Ok((name, is_migrating.then(|| vm.clone())))
    }

    /// A BMC may act later than it responds, or not at all. Even Ctrl-C waits for it, because a host that is turned on too
    /// early would stay off.
    fn power_off(&mut self, name: &str) -> Result<(), CodedError> {
        self.control.run(HostAction::PowerOff, name)?;
        let down = retry(&mut self.target.without_signals(), self.timeout, |target| {
            target.sleep(POLL)?;
            let state = target.api().show::<Node>(name).wait()?.state;
            require(state != NodeState::Ready, || "it is still ready".into())
        });
        down.map_err(|failure| {
            fatal(
                failure,
                &format!("--power-off did not take node {name} down"),
            )
        })?;
        self.evidence.power_cuts += 1;
        Ok(())
    }

    fn power_on(&self, name: &str) -> Result<(), CodedError> {
        let mut result = self.control.run(HostAction::PowerOn, name);
        for _ in 1..POWER_ON_ATTEMPTS {
            result = result.or_else(|_| {
                std::thread::sleep(POLL * 4);
                self.control.run(HostAction::PowerOn, name)
            });
        }
        result.map_err(|error| {
            let text = format!("the host of node {name} may still be off");
            error.causing(text).with_fix("turn it on by hand")
        })
    }

    /// While `node` is off, each of its VMs must flush writes elsewhere: all were shown as protected.
    fn judge_failovers(
        &mut self,
        node: &str,
        vms: &[&Guest],
        since: Instant,
    ) -> Result<(), CodedError> {
        let canaries = self.workload.canaries.clone();
        for vm in vms {
            let start = self.workload.journal.seconds();
            let earlier = canaries.progress(&vm.id).flush_reports;
            let flushed = retry(self.target, self.timeout, |_| {
                let mut reports = canaries.progress(&vm.id).flush_reports.into_iter();
                let found = reports
                    .find(|(there, count)| there != node && Some(count) != earlier.get(there));
                found.ok_or_else(|| Failure::Step(String::new()))
            });
            match flushed {
                Ok((there, _)) => {
                    self.evidence.failovers += 1;
                    let seconds = since.elapsed().as_secs_f64();
                    let detail = format!("flushes on {there} within {seconds:.0} s");
                    let text = format!("failover of {}", vm.name);
                    self.workload.journal.checked(start, &text, &detail);
                }
                Err(Failure::Step(_)) => {
                    let what = format!(
                        "was shown as protected, but had not written elsewhere {} s after the power of node {node} was cut",
                        since.elapsed().as_secs()
                    );
                    canaries.violation(&vm.id, Check::Protection, &what);
                }
                Err(Failure::Fatal(error)) => return Err(error),
            }
        }
        Ok(())
    }

    /// Only a new boot ID shows that the commands have done what they were given for.
    fn wait_for_boot(&mut self, before: &Node) -> Result<(), CodedError> {
        let name = &before.name;
        let booted = retry(self.target, BOOT_TIMEOUT, |target| {
            target.sleep(POLL)?;
            let now: Node = target.api().show(name).wait()?;
            let is_new = boot_id(&now).is_some_and(|id| Some(id) != boot_id(before));
            require(is_new && now.state == NodeState::Ready, || {
                format!(
                    "it is {}, and has reported no new boot ID",
                    now.state.name()
                )
            })
        });
        let what = format!("node {name} has not come back; check the host and the commands");
        booted.map_err(|failure| fatal(failure, &what))
    }

    /// The replicas' files are out of reach, so the cluster compares them.
    fn scrub(&mut self) -> Result<(), CodedError> {
        for vm in self.read(Workload::vms)? {
            let start = self.workload.journal.seconds();
            let volume = self.read(|_, target| replicas::volume_of(target, &vm.name))?;
            let earlier = volume.replication.map_or(0, |found| found.scrubs);
            let found = self.read(|_, target| {
                let now: Volume = target.api().show(&volume.id).wait()?;
                match now.replication {
                    Some(found) if found.scrubs > earlier => return Ok(found),
                    Some(found) if found.scrubbing => {}
                    _ => drop(target.api().scrub_volume(&volume.id).wait()?),
                }
                Err(Failure::Step("the scrub has not finished".into()))
            })?;
            self.evidence.scrubs += 1;
            let wrong =
                found.scrub_repaired_bytes + found.scrub_conflict_bytes + found.scrub_damaged_bytes;
            if wrong > 0 {
                let what =
                    format!("has in-sync replicas in which a scrub found {wrong} wrong bytes");
                (self.workload.canaries).violation(&vm.id, Check::Replicas, &what);
            } else {
                let text = format!("scrub {}", vm.name);
                self.workload
                    .journal
                    .checked(start, &text, "no differences");
            }
        }
        Ok(())
    }

    /// Repeats a request to a healthy cluster until it succeeds.
    fn read<V>(
        &mut self,
        request: impl Fn(&Workload, &Cluster) -> Result<V, Failure>,
    ) -> Result<V, CodedError> {
        let result = retry(self.target, self.timeout, |target| {
            request(self.workload, target)
        });
        result.map_err(|failure| fatal(failure, "cannot continue"))
    }
}

pub(crate) fn boot_id(node: &Node) -> Option<&str> {
    node.usage.as_ref()?.boot_id.as_deref()
}

fn fatal(failure: Failure, what: &str) -> CodedError {
    match failure {
        Failure::Step(why) => CodedError::new(ErrorCode::WrongState, format!("{what}: {why}")),
        Failure::Fatal(error) => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Only(&'static [HostAction]);

    impl HostControl for Only {
        fn supports(&self, action: HostAction) -> bool {
            self.0.contains(&action)
        }

        fn run(&self, _: HostAction, _: &str) -> Result<(), CodedError> {
            unreachable!("planning changes nothing")
        }
    }

    #[test]
    fn a_plan_has_only_the_outages_that_there_are_commands_for() {
        use HostAction::{PowerOff, PowerOn, Reboot};
        let power_cuts = |actions| {
            let control = Arc::new(Only(actions));
            let plan = Outages { count: 50, control }.plan(Seed::new(1), &["vm".into()]);
            assert_eq!(plan.len(), 50);
            plan.iter().filter(|outage| outage.is_power_cut).count()
        };
        assert_eq!(power_cuts(&[Reboot]), 0);
        assert_eq!(power_cuts(&[PowerOff, PowerOn]), 50);
        assert!((20..45).contains(&power_cuts(&[PowerOff, PowerOn, Reboot])));
    }
}
