//! What a member's command would do to other projects and to maintenance, whichever option causes it (ACC-30, ACC-31).
//!
//! Structs are taken apart without `..`, so that a new field does not compile until its effect is decided.

use std::collections::BTreeSet;
use std::time::Duration;

use godwit_proto::cluster::{
    AccessRole, BackupCommand, Command, CpuChoice, FailoverPolicy, Guest, GuestCommand,
    GuestControl, GuestPreferences, GuestTemplate, Labels, NewGuest, Node, OperationState,
    PlacementRule, ResourceCommand, RollStep, RuleKind, Scheduling, Strength, Task, VmUpgradeStep,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::HugePages;
use godwit_proto::id::{GuestId, NodeId};

use super::denied;
use crate::state::{JobPlace, Refusal, State};

/// The longest that a member can make a drain or a host's shutdown wait for a guest.
const MAX_MEMBER_GRACE: Duration = Duration::from_secs(300);

type Checked = Result<(), Refusal>;

impl State {
    /// Checks a command of somebody who is not an operator of the cluster.
    pub(super) fn check_effects(&self, command: &Command) -> Checked {
        match command {
            Command::Guest(command) => self.check_vm_effects(command),
            Command::Resource(ResourceCommand::BeginGrowth { id, .. }) => {
                let guest = self.volume(*id).and_then(|volume| volume.attached);
                guest.map_or(Ok(()), |guest| self.yield_to_maintenance(guest))
            }
            Command::Backup(BackupCommand::CreateJob(id, task)) => {
                // A copy keeps the placement of its original, which may keep its data off untrusted nodes.
                if let Some(new) = task.new_guest() {
                    check_policy(&new.labels, new.failover, None)?;
                }
                if let Task::RestoreInPlace { guest, restore } = &**task {
                    self.check_edit(*guest, &restore.template)?;
                }
                // Maintenance does not wait for backups.
                let Some(guest) = task
                    .guest()
                    .filter(|_| !matches!(**task, Task::Backup { .. }))
                else {
                    return Ok(());
                };
                self.yield_to_maintenance(guest)?;
                match self.place_of_task(*id, task) {
                    JobPlace::On(node) if self.is_turn_in_roll(node) => {
                        Err(self.in_maintenance(node))
                    }
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    fn check_vm_effects(&self, command: &GuestCommand) -> Checked {
        match command {
            GuestCommand::Create(new) => {
                let NewGuest {
                    id: _,
                    name: _,
                    tuning: _,
                    details: _,
                    labels,
                    options,
                    template,
                    failover,
                } = &**new;
                check_policy(labels, *failover, None)?;
                self.check_mobility(&options.with_labels(labels), template, None)
            }
            GuestCommand::SetPolicy {
                guest,
                labels,
                options,
                failover,
                expected: _,
            } => {
                let (before, labels) = (self.guests.want(*guest)?, options.with_labels(labels));
                check_policy(&labels, *failover, Some(before))?;
                let leaves = self
                    .required_rules(&before.labels())
                    .any(|rule| !labels.matches(&rule.guests));
                deny_if(leaves, "removing a label of a required placement rule")?;
                self.check_mobility(&labels, &before.template, Some(before))
            }
            GuestCommand::Update {
                guest,
                template,
                expected: _,
            } => self.check_edit(*guest, template),
            GuestCommand::StopWithin {
                guest,
                grace_seconds,
                expected: _,
            } => check_grace(
                Some(Duration::from_secs((*grace_seconds).into())),
                self.guest(*guest),
            ),
            GuestCommand::Control {
                guest,
                control,
                expected: _,
            } => match &**control {
                GuestControl::Reboot => self.yield_to_maintenance(*guest),
                GuestControl::Change { wanted, .. } => {
                    self.check_edit(*guest, wanted)?;
                    self.yield_to_maintenance(*guest)
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn check_edit(&self, guest: GuestId, wanted: &GuestTemplate) -> Checked {
        let before = self.guests.want(guest)?;
        self.check_mobility(&before.labels(), wanted, Some(before))
    }

    /// By default a drain stops no VM, so one that has nowhere to go blocks it.
    fn check_mobility(
        &self,
        labels: &Labels,
        wanted: &GuestTemplate,
        before: Option<&Guest>,
    ) -> Checked {
        // The scheduler does not know which nodes have them, and no quota covers them.
        let is_reserved = |template: &GuestTemplate| template.huge_pages == HugePages::Huge2M;
        deny_if(
            is_reserved(wanted) && !before.is_some_and(|vm| is_reserved(&vm.template)),
            "using a host's reserved huge pages",
        )?;
        let needed = match before {
            Some(vm) => self.mobility(&vm.labels(), &vm.template),
            None => alternatives(self.hosts()),
        };
        deny_if(
            self.mobility(labels, wanted) < needed,
            "a node selector, node affinity label or CPU model that leaves a VM no other node or failure domain to migrate to",
        )
    }

    /// The [`alternatives`] of a VM on the worst node that it can start on.
    fn mobility(&self, labels: &Labels, template: &GuestTemplate) -> usize {
        let GuestTemplate {
            cpu,
            node_selector,
            firmware,
            // Quotas limit these.
            vcpus: _,
            memory_bytes: _,
            volumes: _,
            // These have their own checks.
            huge_pages: _,
            boot: _,
            networks: _,
            // Every node has these.
            rng: _,
            slots: _,
            queues: _,
            guest_agent: _,
            hardware: _,
        } = template;
        // Where firmware is installed is the operators' choice.
        let implied = firmware.as_ref().and_then(Firmware::node_label);
        let selector: Labels = node_selector
            .iter()
            .filter(|label| Some(*label) != implied)
            .collect();
        let selectors: Vec<&Labels> = self
            .required_node_labels(labels)
            .chain([&selector])
            .collect();
        let nodes = self.hosts().filter(|node| {
            selectors
                .iter()
                .all(|wanted| node.meta.labels.matches(wanted))
        });
        match cpu {
            CpuChoice::Cluster => alternatives(nodes),
            CpuChoice::Level(level) => {
                alternatives(nodes.filter(|node| node.cpu.level >= Some(*level)))
            }
            CpuChoice::Host => {
                let mut nodes: Vec<&Node> = nodes.collect();
                nodes.sort_by_key(|&node| cpu_model(node));
                let alike = nodes.chunk_by(|one, other| cpu_model(one) == cpu_model(other));
                alike
                    .map(|nodes| alternatives(nodes.iter().copied()))
                    .min()
                    .unwrap_or(0)
            }
        }
    }

    fn required_rules<'a>(&'a self, labels: &'a Labels) -> impl Iterator<Item = &'a PlacementRule> {
        self.rules()
            .filter(|rule| rule.strength == Strength::Required && labels.matches(&rule.guests))
    }

    /// The node selector of each required rule for a VM with these labels.
    pub(super) fn required_node_labels<'a>(
        &'a self,
        labels: &'a Labels,
    ) -> impl Iterator<Item = &'a Labels> {
        self.required_rules(labels)
            .filter_map(|rule| match &rule.kind {
                RuleKind::NodeAffinity { nodes } => Some(nodes),
                RuleKind::Affinity(_) | RuleKind::AntiAffinity(_) => None,
            })
    }

    /// Maintenance waits for a VM's reboots, changes and copies, so a series of them could hold it up forever.
    fn yield_to_maintenance(&self, id: GuestId) -> Checked {
        let guest = self.guests.want(id)?;
        let Some(node) = self.home_of(guest) else {
            return Ok(());
        };
        let drain = self.node(node).and_then(|node| match node.scheduling {
            Scheduling::Draining { operation } => self.operation(operation),
            _ => None,
        });
        // A drain that cannot move the VM may last for days.
        let is_leaving = drain.is_some_and(|drain| {
            drain.state == OperationState::Running
                && self
                    .guests_on(node)
                    .chain(self.stopped_to_drain(node))
                    .any(|vm| vm.id == id)
                && (self.stop_blocked_s(drain).is_some()
                    || !drain
                        .blockers
                        .iter()
                        .any(|one| one.guest == id && one.error.code() == ErrorCode::Unschedulable))
        });
        let is_upgrading = self
            .active_roll()
            .is_some_and(|roll| roll.vms.last() == Some(&(id, VmUpgradeStep::Moving)));
        match is_leaving || is_upgrading {
            true => Err(self.in_maintenance(node)),
            false => Ok(()),
        }
    }

    /// Whether a roll or an upgrade waits for the jobs on `node`.
    fn is_turn_in_roll(&self, node: NodeId) -> bool {
        let roll = self.active_roll().filter(|roll| roll.error.is_none());
        roll.is_some_and(|roll| {
            let is_due = |step| {
                roll.options.is_upgrade || (RollStep::Cordoned..RollStep::Returning).contains(&step)
            };
            roll.batch().any(|one| one.id == node && is_due(one.step))
        })
    }

    fn in_maintenance(&self, node: NodeId) -> Refusal {
        Refusal::Busy {
            code: ErrorCode::WrongState,
            message: format!(
                "{} is under maintenance, which this request would delay",
                self.name_of(node)
            ),
            fix: "try again when the VM has migrated or the maintenance is over".into(),
        }
    }
}

/// What an operator has given to the VM, which is `before`, may stay or shrink.
pub(super) fn check_policy(
    labels: &Labels,
    failover: FailoverPolicy,
    before: Option<&Guest>,
) -> Checked {
    let priority = |failover| match failover {
        FailoverPolicy::Never => 0,
        FailoverPolicy::Restart { priority } => priority,
    };
    deny_if(
        priority(failover) > before.map_or(0, |vm| priority(vm.failover)),
        "raising a VM's failover priority",
    )?;
    let GuestPreferences {
        stop_grace,
        no_backup: _,
        ssh_user: _,
    } = GuestPreferences::split(labels.clone()).1;
    check_grace(stop_grace, before)
}

fn check_grace(grace: Option<Duration>, before: Option<&Guest>) -> Checked {
    let given = before.and_then(|vm| vm.preferences.stop_grace);
    deny_if(
        grace > given.max(Some(MAX_MEMBER_GRACE)),
        "a grace period above 300 seconds",
    )
}

/// 0 for at most one node, 1 for several in one failure domain, and 2 for several failure domains.
fn alternatives<'a>(nodes: impl Iterator<Item = &'a Node> + Clone) -> usize {
    let domain = |node: &'a Node| {
        (
            &node.failure_domain,
            node.failure_domain.is_empty().then_some(node.id),
        )
    };
    let domains: BTreeSet<_> = nodes.clone().map(domain).collect();
    usize::from(nodes.count() > 1) + usize::from(domains.len() > 1)
}

fn cpu_model(node: &Node) -> (&str, &[String]) {
    (&node.cpu.features.vendor, &node.cpu.features.features)
}

fn deny_if(has_effect: bool, action: &'static str) -> Checked {
    match has_effect {
        true => Err(denied(action, AccessRole::Operator, None)),
        false => Ok(()),
    }
}
