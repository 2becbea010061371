//! Each cell of the table of failures in the HA guide is asserted by a chaos scenario. [`ROWS`] and [`CELLS`] translate the
//! table's words into steps, so a change of only the table or only a scenario fails here.

use std::collections::BTreeMap;

use crate::{Violations, assert_none, tree};

const GUIDE: &str = "docs/guide/high-availability.md";
/// `.ci/run long` runs every scenario in there.
const SCENARIOS: &str = "chaos-tests/scenarios/long";
const HEADER: &str = "| Failure | `never` | `restart` | `standby` |";
const POLICIES: [&str; 3] = ["failover=never", "failover=restart", "standby=yes"];

/// Each failure, with its scenarios and their faults. The VMs are on node a.
const ROWS: [(&str, &[(&str, &str)]); 7] = [
    ("The host loses power", &[("ha-power-cut", "power-cut a")]),
    ("The host is shut down", &[("ha-shutdown", "reboot a")]),
    (
        "The host is cut off from the other nodes",
        &[("ha-partition", "partition a")],
    ),
    (
        "The switch of all hosts is off",
        &[("ha-switch-off", "reboot-switch")],
    ),
    (
        "The host's VM network has no carrier",
        &[("ha-no-carrier", "pull-cable a")],
    ),
    (
        "The host's disk hangs or fails",
        &[
            ("ha-disk-hangs", "hang-pool a"),
            ("ha-disk-fails", "fail-pool a"),
        ],
    ),
    (
        "The host loses many packets",
        &[("ha-packet-loss", "loss a")],
    ),
];

/// Each text of a cell, with the outcomes that `expect` must assert, in order. `healed:` is after the end of the fault.
const CELLS: [(&str, &str); 14] = [
    (
        "Boots when the host is back",
        "stalls healed:boots-in-place|boots-elsewhere",
    ),
    ("Boots on another node", "boots-elsewhere"),
    ("Continues on its standby", "switches-over"),
    ("Keeps running", "keeps-running"),
    (
        "Boots on another node, unless it has a disk lease",
        "boots-elsewhere keeps-running",
    ),
    ("Pauses, then continues", "pauses healed:continues"),
    ("Is silent, then continues", "stalls healed:continues"),
    ("Migrates", "migrates"),
    (
        "Without a replica: waits or gets errors, with an alert",
        "alerts stalls",
    ),
    (
        "Continues on a replica, then migrates",
        "continues migrates",
    ),
    (
        "Continues on a replica or its standby",
        "continues|migrates|switches-over",
    ),
    ("Stays", "continues"),
    (
        "Stays, unless its lease expires",
        "continues boots-elsewhere",
    ),
    ("Runs on the better connected host", "switches-over"),
];

/// The table's rows, as cells without their links.
fn table(guide: &str) -> Vec<Vec<String>> {
    let plain = |cell: &str| {
        let mut parts = cell.trim().split("](");
        let first = parts.next();
        let rest = parts.map(|part| part.split_once(')').unwrap().1);
        String::from_iter(first.into_iter().chain(rest)).replace('[', "")
    };
    let lines = guide.lines().skip_while(|line| *line != HEADER).skip(2);
    let rows = lines.take_while(|line| line.starts_with('|'));
    rows.map(|row| row.trim_matches('|').split('|').map(plain).collect())
        .collect()
}

/// What a scenario expects after `fault` of the VMs with `policy`, without repetitions. Steps with `try` assert nothing.
fn assertions(scenario: &str, fault: &str, policy: &str) -> String {
    let (mut is_subject, mut phase, mut found) = (BTreeMap::new(), None, Vec::new());
    for line in scenario.lines() {
        let words = Vec::from_iter(line.split('#').next().unwrap().split_whitespace());
        match (&words[..], phase) {
            (["create", vm, options @ ..], _) => {
                is_subject.insert(
                    *vm,
                    options.contains(&policy) && options.contains(&"node=a"),
                );
            }
            (["heal"], Some(_)) => phase = Some("healed:"),
            (["check"], _) => phase = None,
            (["expect", vm, outcome], Some(phase)) if is_subject[vm] => {
                found.push(format!("{phase}{outcome}"));
            }
            _ if words.starts_with(&Vec::from_iter(fault.split(' '))) => phase = Some(""),
            _ => {}
        }
    }
    found.dedup();
    found.join(" ")
}

fn check(guide: &str, read: impl Fn(&str) -> String) -> Violations {
    let table = table(guide);
    let failures = Vec::from_iter(table.iter().map(|row| row[0].as_str()));
    if failures != ROWS.map(|(failure, _)| failure) {
        return vec![format!("the table has other rows than ROWS: {failures:?}")];
    }
    let mut violations = Violations::new();
    for (row, (failure, scenarios)) in table.iter().zip(ROWS) {
        for (name, fault) in scenarios {
            let scenario = read(name);
            for (column, policy) in (1..).zip(POLICIES) {
                let (cell, found) = (&row[column], assertions(&scenario, fault, policy));
                if !CELLS.contains(&(cell, &found)) {
                    violations.push(format!(
                        "{failure}, {policy}: the table has {cell:?}, but {name}.chaos expects {found:?}"
                    ));
                }
            }
        }
    }
    violations
}

fn scenario(name: &str) -> String {
    tree::read(&format!("{SCENARIOS}/{name}.chaos"))
}

#[test]
fn a_scenario_asserts_each_cell_of_the_ha_table() {
    assert_none(&check(&tree::read(GUIDE), scenario));
}

#[test]
fn a_change_of_only_the_ha_table_or_only_a_scenario_is_found() {
    let guide = tree::read(GUIDE);
    for (old, new) in [
        ("| Migrates |", "| Stays |"),
        ("| Migrates |", "| Moves |"),
        ("| The host loses power", "| The host burns"),
    ] {
        assert_eq!(check(&guide.replacen(old, new, 1), scenario).len(), 1);
    }
    for (old, new) in [
        ("expect restart pauses", "expect restart stalls"),
        ("expect restart pauses", "try expect restart pauses"),
        ("failover=never", "failover=restart"),
        ("pull-cable a", "pull-cable b"),
        ("heal\n", ""),
    ] {
        let violations = check(&guide, |name| scenario(name).replace(old, new));
        assert!(!violations.is_empty(), "{new}");
    }
}
