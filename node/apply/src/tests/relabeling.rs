//! Random changes of labels and security groups, interrupted at a random step.

use std::collections::BTreeSet;

use godwit_control_plane::workload::Random;

use super::*;
use crate::order::{self, Order};
use crate::plan_vm::merged;
use crate::relabel::selects;

#[derive(Clone, Default)]
struct Model {
    vms: Vec<Guest>,
    groups: Vec<SecurityGroup>,
}

impl Model {
    /// The model after each step of an apply, beginning with the present one.
    fn apply(&self, text: &str) -> Vec<Self> {
        let current = Current {
            vms: Index::new(self.vms.clone(), |one| [&one.id, &one.name]),
            security_groups: Index::new(self.groups.clone(), |one| [&one.id, &one.name]),
            ..Current::default()
        };
        let objects = manifest::parse("f", text.as_bytes(), "default").unwrap();
        let changes = plan::plan(&objects, &current, None).unwrap();
        let mut all = vec![self.clone()];
        for task in order::tasks(&objects, &changes, Order::Canonical) {
            let (change, mut next) = (&changes[task.change], all[all.len() - 1].clone());
            next.take(&change.object.name, &change.steps[task.step]);
            all.push(next);
        }
        all
    }

    fn take(&mut self, name: &str, step: &Step) {
        let group = self.groups.iter_mut().find(|group| group.name == name);
        match (step, group) {
            (Step::CreateSecurityGroup(new), _) => {
                self.groups.push(document(&new.name, json!(new)));
            }
            (Step::SetSecurityGroup(new), Some(group)) => {
                group.guests = new.guests.clone().unwrap_or(group.guests.clone());
                group.rules = new.rules.clone().unwrap_or(group.rules.clone());
                group.revision += 1;
            }
            (Step::CompleteRules(rules), Some(group)) => group.rules.clone_from(rules),
            (Step::DeleteCopy(copy), _) => self.groups.retain(|group| group.name != *copy),
            (Step::CreateVm(new), _) => self.vms.push(Guest {
                name: name.into(),
                labels: new.labels.clone(),
                ..web()
            }),
            (Step::SetPolicy(labels), _) => {
                let vm = self.vms.iter_mut().find(|vm| vm.name == name).unwrap();
                vm.labels = merged(vm.labels.clone(), labels);
            }
            _ => panic!("{step:?}"),
        }
    }

    /// `None` if the VM accepts everything.
    fn accepted(&self, vm: usize) -> Option<BTreeSet<&String>> {
        let groups = self
            .groups
            .iter()
            .filter(|group| selects(&group.guests, &self.vms[vm].labels));
        groups
            .clone()
            .next()
            .map(|_| groups.flat_map(|group| &group.rules).collect())
    }
}

fn file(random: &mut Random, groups: u64) -> String {
    let mut text = String::new();
    for n in 0..groups {
        let (key, value, port) = (
            random.one_of(&["a", "b"]),
            random.below(2),
            10 * n + 1 + random.below(2),
        );
        text += &format!("- {{name: g{n}, guests: {{{key}: {value}}}, rules: ['tcp:{port}']}}\n");
    }
    for n in 0..3 {
        text += &format!(
            "- {{name: v{n}, labels: {{a: {}, b: {}}}}}\n",
            random.below(2),
            random.below(2)
        );
    }
    text
}

#[test]
fn no_step_lets_a_vm_accept_more_than_before_or_after() {
    for seed in 0..200 {
        let random = &mut Random::new(seed);
        let before = Model::default()
            .apply(&file(random, 2 + seed % 2))
            .pop()
            .unwrap();
        let text = file(random, 3);
        let steps = before.apply(&text);
        let after = &steps[steps.len() - 1];
        assert_eq!(
            (after.groups.len(), after.apply(&text).len()),
            (3, 1),
            "seed {seed}"
        );
        let resumed = steps[random.below(steps.len() as u64) as usize].apply(&text);
        for vm in 0..3 {
            let (Some(old), Some(new)) = (before.accepted(vm), after.accepted(vm)) else {
                continue;
            };
            for model in steps.iter().chain(&resumed) {
                assert!(
                    model
                        .accepted(vm)
                        .is_some_and(|now| now.is_subset(&(&old | &new))),
                    "seed {seed}"
                );
            }
        }
        if (0..3).all(|vm| after.accepted(vm).is_some()) {
            assert_eq!(resumed[resumed.len() - 1].groups.len(), 3, "seed {seed}");
        }
    }
}

#[test]
fn renaming_a_label_interrupts_no_traffic() {
    let text = "- {name: g, guests: {role: db}, rules: [icmp]}\n- {name: v, labels: {role: db}}";
    let before = Model::default().apply(text).pop().unwrap();
    for model in before.apply(&text.replace("db", "sql")) {
        assert_eq!(model.accepted(0), before.accepted(0));
    }
}

#[test]
fn a_high_udp_port_stays_closed_while_its_rule_is_withheld() {
    let file = |one, other| {
        format!(
            "[{{name: g, guests: {{a: {one}}}, rules: ['udp:51820,from=nodes']}}, {{name: v, labels: {{a: {one}}}}}, {{name: w, labels: {{a: {other}}}}}]"
        )
    };
    let before = Model::default().apply(&file(0, 1)).pop().unwrap();
    for model in before.apply(&file(1, 0)) {
        let rule = model.accepted(0).unwrap().pop_first().unwrap();
        assert!(
            rule.starts_with("udp:51820")
                && rule.parse::<godwit_proto::cluster::InboundRule>().is_ok()
        );
    }
}
