//! Placement rules that contradict each other, and rules that the cluster of today cannot follow.

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::cluster::{Guest, Node, PlacementRule, RuleKind, Scope, Strength};
use godwit_proto::id::NodeId;

use super::MAX_SENTENCES;
use crate::scheduler::{Selector, scope_name};
use crate::state::State;

/// Guests that are looked at, to see whether one is under two rules.
const MAX_LOOKED_AT: usize = 1_000;
/// Rules of one guest that are compared with each other.
const MAX_COMPARED: usize = 64;

/// Warnings about a rule.
#[must_use]
pub fn of_rule(state: &State, rule: &PlacementRule) -> Vec<String> {
    let is_under = |guest: &&Guest| guest.labels().matches(&rule.guests);
    let guests: Vec<&Guest> = state.guests().filter(is_under).collect();
    let others = state.rules().filter(|other| {
        let is_under_both = |guest: &&Guest| guest.labels().matches(&other.guests);
        other.id != rule.id
            && contradict(&rule.kind, &other.kind)
            && (rule.guests.matches(&other.guests)
                || other.guests.matches(&rule.guests)
                || guests.iter().take(MAX_LOOKED_AT).any(is_under_both))
    });
    let mut found: Vec<String> = others
        .take(MAX_SENTENCES)
        .map(|other| contradiction(rule, other))
        .collect();
    found.extend(too_few(state, rule, &guests));
    found.extend(broken(state, rule, &guests));
    found.truncate(MAX_SENTENCES);
    found
}

/// A sentence for each two rules over `guest` that contradict each other.
pub(super) fn contradictions_over(state: &State, guest: &Guest) -> Vec<String> {
    let is_over = |rule: &&PlacementRule| guest.labels().matches(&rule.guests);
    let rules: Vec<&PlacementRule> = state.rules().filter(is_over).take(MAX_COMPARED).collect();
    let pairs = rules.iter().enumerate().flat_map(|(index, rule)| {
        let later = rules[index + 1..].iter();
        later.map(move |other| (*rule, *other))
    });
    let pairs = pairs.filter(|(one, other)| contradict(&one.kind, &other.kind));
    pairs
        .take(MAX_SENTENCES)
        .map(|(one, other)| contradiction(one, other))
        .collect()
}

/// Whether guests cannot follow both.
fn contradict(one: &RuleKind, other: &RuleKind) -> bool {
    match (one, other) {
        (RuleKind::AntiAffinity(apart), RuleKind::Affinity(together))
        | (RuleKind::Affinity(together), RuleKind::AntiAffinity(apart)) => {
            // Different nodes may be in one failure domain.
            (*apart, *together) != (Scope::Node, Scope::FailureDomain)
        }
        (RuleKind::NodeAffinity { nodes: one }, RuleKind::NodeAffinity { nodes: other }) => {
            let mut both = one
                .iter()
                .filter_map(|(key, value)| Some((value, other.value(key)?)));
            both.any(|(one, other)| one != other)
        }
        _ => false,
    }
}

fn contradiction(rule: &PlacementRule, other: &PlacementRule) -> String {
    let is_required = |rule: &PlacementRule| rule.strength == Strength::Required;
    let comes_of_it = match (is_required(rule), is_required(other), &rule.kind) {
        (true, true, RuleKind::NodeAffinity { .. }) => "no node can run these VMs".into(),
        (true, true, _) => "only one of these VMs can run".into(),
        (true, false, _) => format!("only {} applies", rule.meta.name),
        (false, true, _) => format!("only {} applies", other.meta.name),
        (false, false, _) => "the rule with the higher weight applies".into(),
    };
    format!(
        "rule {} ({}) conflicts with rule {} ({}) for the same VMs: {comes_of_it}; delete one of them",
        rule.meta.name,
        says(&rule.kind),
        other.meta.name,
        says(&other.kind),
    )
}

fn says(kind: &RuleKind) -> String {
    match kind {
        RuleKind::NodeAffinity { nodes } => format!("on nodes with {}", Selector(nodes)),
        RuleKind::Affinity(scope) => format!("together on one {}", scope_name(*scope)),
        RuleKind::AntiAffinity(scope) => {
            format!("apart, each on a different {}", scope_name(*scope))
        }
    }
}

/// A rule that keeps guests from starting, for there are too few nodes, or none with its labels.
fn too_few(state: &State, rule: &PlacementRule, guests: &[&Guest]) -> Option<String> {
    if rule.strength != Strength::Required {
        return None;
    }
    match &rule.kind {
        RuleKind::Affinity(_) => None,
        RuleKind::AntiAffinity(scope) => {
            let places: BTreeSet<Place<'_>> =
                state.hosts().map(|node| Place::of(node, *scope)).collect();
            let (guests, places, name) = (guests.len(), places.len(), scope_name(*scope));
            (guests > places).then(|| {
                format!(
                    "{guests} VMs must each run on a different {name}, but the cluster has only {places}: at most \
                     {places} of them can run"
                )
            })
        }
        RuleKind::NodeAffinity { nodes } => {
            let mut all = state.hosts();
            let is_there = all.any(|node| node.meta.labels.matches(nodes));
            let labels = Selector(nodes);
            (!is_there).then(|| {
                format!(
                    "no node has the labels {labels}: these VMs cannot start until you label a node with `godwit node \
                     set NODE --label ...`"
                )
            })
        }
    }
}

/// How many guests run against a rule now.
fn broken(state: &State, rule: &PlacementRule, guests: &[&Guest]) -> Option<String> {
    let nodes = guests
        .iter()
        .filter_map(|guest| state.node(guest.ownership.hosts().next()?));
    let (count, doing) = match &rule.kind {
        RuleKind::NodeAffinity { nodes: wanted } => {
            let elsewhere = nodes.filter(|node| !node.meta.labels.matches(wanted));
            (elsewhere.count(), "run on other nodes".to_owned())
        }
        RuleKind::Affinity(scope) | RuleKind::AntiAffinity(scope) => {
            let mut places: BTreeMap<Place<'_>, usize> = BTreeMap::new();
            for node in nodes {
                *places.entry(Place::of(node, *scope)).or_default() += 1;
            }
            let name = scope_name(*scope);
            match rule.kind {
                RuleKind::AntiAffinity(_) => {
                    let shared = places.values().filter(|count| **count > 1);
                    (shared.sum(), format!("share a {name}"))
                }
                _ if places.len() > 1 => {
                    let doing = format!("run on {} {name}s", places.len());
                    (places.values().sum(), doing)
                }
                _ => (0, String::new()),
            }
        }
    };
    (count > 0).then(|| {
        format!("{count} of the rule's VMs currently {doing}, and will stay there until you migrate them with `godwit vm \
            migrate`")
    })
}

/// A node or a failure domain, which guests share that live together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Place<'a> {
    Node(NodeId),
    Domain(&'a str),
}

impl<'a> Place<'a> {
    fn of(node: &'a Node, scope: Scope) -> Self {
        match (scope, node.failure_domain.as_str()) {
            // A node without a domain is one of its own.
            (Scope::Node, _) | (_, "") => Self::Node(node.id),
            (Scope::FailureDomain, domain) => Self::Domain(domain),
        }
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::cluster::{Command, CpuChoice, GuestCommand, ResourceCommand};
    use godwit_proto::id::RuleId;

    use super::*;
    use crate::state::tests::commands;
    use crate::workload::Workload;

    const APART: RuleKind = RuleKind::AntiAffinity(Scope::Node);
    const TOGETHER: RuleKind = RuleKind::Affinity(Scope::Node);

    struct World {
        workload: Workload,
        rules: u8,
    }

    impl World {
        /// Three nodes of one failure domain.
        fn new() -> Self {
            let workload = Workload::of_nodes(3, 1);
            Self { workload, rules: 0 }
        }

        /// Makes a rule; answers the warnings about it.
        fn rule(&mut self, guests: &[(&str, &str)], kind: RuleKind, strength: Strength) -> String {
            self.rules += 1;
            let id = RuleId::from_bytes([self.rules; 16]);
            let create = ResourceCommand::CreateRule {
                id,
                name: format!("r{}", self.rules),
                guests: guests.iter().copied().collect(),
                kind,
                strength,
            };
            self.workload.apply(Command::Resource(create)).unwrap();
            let state = &self.workload.state;
            of_rule(state, state.object(id).unwrap()).join("\n")
        }

        /// Makes a guest, and starts it on a node; answers the warnings about its rules.
        fn guest(&mut self, labels: &[(&str, &str)], node: Option<usize>) -> String {
            let mut new = self.workload.plain_guest(CpuChoice::Cluster);
            new.labels = labels.iter().copied().collect();
            let guest = new.id;
            let create = GuestCommand::Create(Box::new(new));
            self.workload.apply(Command::Guest(create)).unwrap();
            if let Some(node) = node {
                let node = self.workload.state.nodes().nth(node).unwrap().id;
                self.workload.apply(commands::start(guest, node)).unwrap();
            }
            let state = &self.workload.state;
            contradictions_over(state, state.guest(guest).unwrap()).join("\n")
        }
    }

    fn on(key: &str, value: &str) -> RuleKind {
        RuleKind::NodeAffinity {
            nodes: [(key, value)].into_iter().collect(),
        }
    }

    #[test]
    fn rules_that_one_guest_cannot_follow_both_contradict_each_other() {
        let (node, domain) = (Scope::Node, Scope::FailureDomain);
        for (apart, together, expected) in [
            (node, node, true),
            (domain, domain, true),
            (domain, node, true),
            (node, domain, false),
        ] {
            let (apart, together) = (RuleKind::AntiAffinity(apart), RuleKind::Affinity(together));
            assert_eq!(contradict(&apart, &together), expected);
            assert_eq!(contradict(&together, &apart), expected);
        }
        assert!(contradict(&on("disk", "ssd"), &on("disk", "hdd")));
        assert!(!contradict(&on("disk", "ssd"), &on("disk", "ssd")));
        assert!(!contradict(&on("disk", "ssd"), &on("zone", "a")));
        assert!(!contradict(&APART, &APART));
    }

    #[test]
    fn a_contradiction_is_told_where_a_guest_is_certainly_under_both() {
        let mut world = World::new();
        let (db, web) = ([("app", "db")], [("app", "web")]);
        assert_eq!(world.rule(&db, APART, Strength::Required), "");
        assert_eq!(world.rule(&web, TOGETHER, Strength::Required), "");
        let said = world.rule(&db, TOGETHER, Strength::Required);
        assert!(said.contains("conflicts with rule r1 (apart"), "{said}");
        assert!(said.contains("only one of these VMs can run"), "{said}");
        let narrower = [("app", "db"), ("zone", "a")];
        let said = world.rule(&narrower, TOGETHER, Strength::Preferred { weight: 1 });
        assert!(said.contains("only r1 applies"), "{said}");

        // Whether a guest is under both shows only when there is one.
        assert_eq!(
            world.rule(&[("zone", "b")], TOGETHER, Strength::Required),
            ""
        );
        let said = world.guest(&[("app", "db"), ("zone", "b")], None);
        assert!(said.contains("r1") && said.contains("r5"), "{said}");
        let said = world.rule(&[("zone", "b")], TOGETHER, Strength::Required);
        assert!(said.contains("conflicts with rule r1"), "{said}");
    }

    #[test]
    fn a_rule_that_the_cluster_cannot_follow_is_told_with_the_numbers() {
        let mut world = World::new();
        for node in [Some(0), Some(0), Some(1), None] {
            assert_eq!(world.guest(&[("app", "db")], node), "");
        }
        let db = [("app", "db")];
        let said = world.rule(&db, APART, Strength::Required);
        assert!(
            said.contains("4 VMs") && said.contains("has only 3"),
            "{said}"
        );
        assert!(
            said.contains("2 of the rule's VMs currently share a node"),
            "{said}"
        );
        let said = world.rule(&db, APART, Strength::Preferred { weight: 1 });
        assert!(!said.contains("has only 3"), "{said}");

        let mut world = World::new();
        for node in [0, 1, 1] {
            world.guest(&db, Some(node));
        }
        let said = world.rule(&db, TOGETHER, Strength::Required);
        assert!(
            said.contains("3 of the rule's VMs currently run on 2 nodes"),
            "{said}"
        );
        let said = world.rule(
            &db,
            RuleKind::Affinity(Scope::FailureDomain),
            Strength::Required,
        );
        assert_eq!(said, "", "all nodes are in one");
        let said = world.rule(&db, on("disk", "tape"), Strength::Required);
        assert!(said.contains("no node has the labels disk=tape"), "{said}");
        assert!(
            said.contains("3 of the rule's VMs currently run on other nodes"),
            "{said}"
        );
    }
}
