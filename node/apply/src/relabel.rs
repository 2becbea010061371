//! Keeps VMs filtered while security groups and the labels that they select change in separate requests.
//!
//! A VM without a group accepts everything, so neither "groups first" nor "labels first" is safe. Instead:
//!
//! 1. A temporary copy of a group keeps covering the VMs that its new selector misses.
//! 2. The groups change, but without the rules that an outdated label would match.
//! 3. The labels change.
//! 4. The groups get their remaining rules, and the copies are deleted.

use std::collections::{BTreeMap, HashMap};

use godwit_network::tap_filter::service_ports;
use godwit_proto::api::{CreateSecurityGroup, LabelMap, SecurityGroup, label_map};
use godwit_proto::cluster::{InboundRule, Traffic, TrafficSource, project_name};

use crate::change::{Change, Step};
use crate::current::Current;
use crate::manifest::{Object, Spec};
use crate::plan_vm::merged;

/// The labels of the VMs and the selectors of the groups, before and after the apply, by project.
pub(crate) struct Membership<'a> {
    current: &'a Current,
    projects: HashMap<&'a str, Project<'a>>,
}

#[derive(Default)]
struct Project<'a> {
    vms: BTreeMap<&'a str, Labels<'a>>,
    /// Without the copies that an interrupted apply has left.
    groups: BTreeMap<&'a str, Labels<'a>>,
}

#[derive(Default)]
struct Labels<'a> {
    /// `None` for a new object.
    before: Option<&'a LabelMap>,
    after: LabelMap,
}

impl<'a> Membership<'a> {
    pub(crate) fn new(objects: &'a [Object], current: &'a Current) -> Self {
        let mut new = Self {
            current,
            projects: HashMap::new(),
        };
        let unchanged = |labels: &'a LabelMap| Labels {
            before: Some(labels),
            after: labels.clone(),
        };
        for vm in current.vms.items() {
            new.project_mut(&vm.name)
                .vms
                .insert(&vm.name, unchanged(&vm.labels));
        }
        for group in current.security_groups.items() {
            if original_of(current, group).is_none() {
                new.project_mut(&group.name)
                    .groups
                    .insert(&group.name, unchanged(&group.guests));
            }
        }
        for object in objects {
            let project = new.project_mut(&object.name);
            match &object.spec {
                Spec::Vm(spec) => {
                    let vm = project.vms.entry(&object.name).or_default();
                    vm.after = merged(std::mem::take(&mut vm.after), &spec.settings);
                }
                Spec::SecurityGroup(spec) => {
                    let existing = current.security_groups.named(&object.name);
                    let mut group = existing
                        .map(|group| unchanged(&group.guests))
                        .unwrap_or_default();
                    if object.fields.contains_key("guests") {
                        group.after = spec.guests.clone().unwrap_or_default();
                    }
                    project.groups.insert(&object.name, group);
                }
                _ => {}
            }
        }
        new
    }

    /// The names of the groups that a VM is in after the apply.
    pub(crate) fn groups_of(&self, vm: &str) -> Vec<&'a str> {
        let project = self.project(vm);
        let groups = project
            .groups
            .iter()
            .filter(|(_, group)| project.vms[vm].will_match(&group.after));
        groups.map(|(name, _)| *name).collect()
    }

    /// The copies from an interrupted apply that are all that filters some VM.
    pub(crate) fn needed_copies(&self) -> impl Iterator<Item = &'a SecurityGroup> {
        self.copies().filter(|copy| self.is_needed(copy))
    }

    /// Adds the steps 1 and 4 to the change of a group.
    pub(crate) fn protect(&self, change: &mut Change<'_>) {
        let object = change.object;
        let project = self.project(&object.name);
        let selector = &project.groups[object.name.as_str()].after;
        let old = self.current.security_groups.named(&object.name);
        let moved = old.filter(|old| old.guests != *selector);
        let rules = match (change.steps.first(), old) {
            (Some(Step::CreateSecurityGroup(new)), _) => new.rules.clone(),
            (Some(Step::SetSecurityGroup(new)), Some(old)) => {
                new.rules.as_ref().unwrap_or(&old.rules).clone()
            }
            _ => Vec::new(),
        };
        let is_left = |selector: &LabelMap| {
            project
                .vms
                .values()
                .any(|vm| vm.matches(selector) && !vm.will_match(selector))
        };
        let early = only(&rules, |rule| {
            moved.is_none() && old.is_some_and(|old| old.rules.contains(rule))
                || !depends_on(selector, rule, is_left)
        });
        let is_narrowed = early != rules;
        if is_narrowed {
            match &mut change.steps[0] {
                Step::CreateSecurityGroup(new) => new.rules = early,
                Step::SetSecurityGroup(new) => new.rules = Some(early),
                _ => {}
            }
            change.steps.push(Step::CompleteRules(rules));
        }
        let copy = moved.filter(|old| is_narrowed || project.has_gap(&old.guests, selector));
        let copy = copy.map(|old| project.copy_of(old));
        for left in self
            .copies()
            .filter(|left| original_of(self.current, left) == old)
        {
            if !self.is_needed(left) && copy.as_ref().is_none_or(|copy| copy.name != left.name) {
                change.note("temporary copy", &left.name, &());
                change.steps.push(Step::DeleteCopy(left.name.clone()));
            }
        }
        if let Some(copy) = copy {
            change.steps.push(Step::DeleteCopy(copy.name.clone()));
            if self.current.security_groups.named(&copy.name).is_none() {
                change.steps.insert(0, Step::CreateSecurityGroup(copy));
            }
        }
    }

    fn copies(&self) -> impl Iterator<Item = &'a SecurityGroup> {
        let groups = self.current.security_groups.items().iter();
        groups.filter(|group| {
            !self
                .project(&group.name)
                .groups
                .contains_key(group.name.as_str())
        })
    }

    fn is_needed(&self, copy: &SecurityGroup) -> bool {
        let project = self.project(&copy.name);
        project
            .vms
            .values()
            .any(|vm| vm.will_match(&copy.guests) && !project.will_filter(vm))
    }

    /// The project of a VM or a group that exists or is in the files.
    fn project(&self, name: &str) -> &Project<'a> {
        &self.projects[project_name::project(name)]
    }

    fn project_mut(&mut self, name: &'a str) -> &mut Project<'a> {
        self.projects
            .entry(project_name::project(name))
            .or_default()
    }
}

impl Project<'_> {
    fn will_filter(&self, vm: &Labels<'_>) -> bool {
        self.groups
            .values()
            .any(|group| vm.will_match(&group.after))
    }

    /// Whether a change of selector drops a VM that only a later step gives its groups.
    fn has_gap(&self, old: &LabelMap, new: &LabelMap) -> bool {
        let mut dropped = self
            .vms
            .values()
            .filter(|vm| vm.matches(old) && !vm.matches(new));
        dropped.any(|vm| {
            let mut groups = self.groups.values();
            let is_settled =
                !vm.changes() && groups.any(|group| !group.changes() && vm.matches(&group.after));
            !is_settled && self.will_filter(vm)
        })
    }

    /// The copy lacks the rules that a new label would match.
    fn copy_of(&self, group: &SecurityGroup) -> CreateSecurityGroup {
        let is_joined = |selector: &LabelMap| {
            self.vms
                .values()
                .any(|vm| !vm.matches(selector) && vm.will_match(selector))
        };
        let name = format!("apply-{}-{}", group.id, group.revision);
        CreateSecurityGroup {
            name: project_name::qualify(project_name::project(&group.name), &name),
            guests: group.guests.clone(),
            rules: only(&group.rules, |rule| {
                !depends_on(&group.guests, rule, is_joined)
            }),
        }
    }
}

impl Labels<'_> {
    fn changes(&self) -> bool {
        self.before.is_some_and(|before| *before != self.after)
    }

    fn matches(&self, selector: &LabelMap) -> bool {
        self.before.is_some_and(|labels| selects(selector, labels))
    }

    fn will_match(&self, selector: &LabelMap) -> bool {
        selects(selector, &self.after)
    }
}

pub(crate) fn selects(selector: &LabelMap, labels: &LabelMap) -> bool {
    selector
        .iter()
        .all(|(key, value)| labels.get(key) == Some(value))
}

/// The rules that are safe. Outbound traffic is open without a rule, as is a high UDP port of a VM that has just migrated, so such
/// a rule stays, with a peer that no VM has.
fn only(rules: &[String], is_safe: impl Fn(&String) -> bool) -> Vec<String> {
    let closed = |rule: &str| match rule.parse::<InboundRule>().ok()? {
        InboundRule {
            is_outbound: true, ..
        } => Some("any,to=none".into()),
        InboundRule {
            traffic: Traffic::Udp(first, last),
            ..
        } => {
            service_ports(first, last).map(|_| format!("udp:{first}-{last},from=withheld-by=apply"))
        }
        _ => None,
    };
    rules
        .iter()
        .filter_map(|rule| {
            if is_safe(rule) {
                Some(rule.clone())
            } else {
                closed(rule)
            }
        })
        .collect()
}

/// Whether the selector of a rule's VMs, or that of its sources, `is_affected`.
fn depends_on(selector: &LabelMap, rule: &str, is_affected: impl Fn(&LabelMap) -> bool) -> bool {
    let source = rule.parse::<InboundRule>().map(|rule| rule.source);
    is_affected(selector)
        || matches!(source, Ok(TrafficSource::Guests(labels)) if is_affected(&label_map(&labels)))
}

/// The group of which `copy` is a temporary copy, if it is one.
fn original_of<'a>(current: &'a Current, copy: &SecurityGroup) -> Option<&'a SecurityGroup> {
    let (id, _) = project_name::local(&copy.name)
        .strip_prefix("apply-")?
        .rsplit_once('-')?;
    let found = current.security_groups.find(id);
    found.filter(|group| {
        group.id == id && project_name::project(&group.name) == project_name::project(&copy.name)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_withheld_outbound_rule_does_not_open_everything() {
        let rules = ["tcp:22", "tcp:5432,to=role=db"].map(String::from);
        assert_eq!(super::only(&rules, |_| false), ["any,to=none"]);
    }
}
