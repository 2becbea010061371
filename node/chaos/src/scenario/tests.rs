//! Tests of the scenario format.

use super::*;

#[test]
fn repeat_expands_to_a_bounded_number_of_steps() {
    let parse = |count| format!("wait 1s\nrepeat {count}\nheal\ncheck\nend").parse::<Scenario>();
    let lines = Vec::from_iter(parse(2).unwrap().steps.iter().map(|step| step.line));
    assert_eq!(lines, [1, 3, 4, 3, 4]);
    assert_eq!(parse(50_000).unwrap_err().line, 5);
}

#[test]
fn a_fault_flaps_and_a_late_port_returns_late_each_time() {
    let Action::Fault(fault) = Step::generated("reboot-switch for=9s flap=4s").action else {
        unreachable!();
    };
    let seconds_off = |delay| {
        let is_off = |at: &u64| fault.is_present(Duration::from_secs(*at), delay);
        Vec::from_iter((0..20).filter(is_off))
    };
    assert_eq!(seconds_off(Duration::ZERO), [0, 1, 2, 3, 8]);
    assert_eq!(seconds_off(fault.spread), [0, 1, 2, 3, 4, 5, 8, 9, 10]);
}

#[test]
fn a_mistake_is_reported_with_its_line() {
    for (line, message) in [
        ("meteor a", "unknown operation or fault \"meteor\""),
        (
            "kill-node d",
            "unknown node \"d\"; use one of a, b, c, leader",
        ),
        ("kill-node target:db", "unknown VM \"db\""),
        ("kill-node", "requires a node"),
        ("kill-node a b", "unexpected \"b\""),
        ("kill-node a percent=3", "does not accept \"percent\""),
        ("loss a percent=101", "from 1 to 100"),
        ("migrate web until=lunch", "unknown step \"lunch\""),
        ("migrate web transport=udp", "use one of quic, tcp"),
        ("replace-ca until=idle", "unknown stage \"idle\""),
        ("drain a urgent=1", "use one of yes, no"),
        ("wait -1s", "invalid duration"),
        ("wait 1e30h", "invalid duration"),
        ("create a/b/c", "invalid name"),
        ("create default/a", "invalid name"),
        (
            "create red/a hot-plug=yes",
            "a VM with hot-plug=yes cannot be in a project",
        ),
        ("version 2", "version 1"),
        ("nodes 5", "must precede the steps"),
        ("create db disk=replicated replicas=4", "use 2 to 3"),
        ("create db disk=shared replicas=2", "does not accept"),
        ("set-replicas web", "requires count=N"),
        ("rot-replica web for=1s", "does not accept"),
        ("create db disk=replicated disks=6", "from 1 to 5"),
        ("create db disks=2", "requires disk=replicated"),
        (
            "create db disk=replicated disks=2 hot-plug=yes",
            "excludes hot-plug=yes",
        ),
        ("scrub web disk=0", "from 1 to 5"),
        ("reboot-vm web disk=1", "does not accept"),
        ("cancel-operation index=x", "invalid value"),
        ("drain a until=copying", "use one of started, finished"),
        ("file-system xfs", "must precede the steps"),
        ("create db disk=none unthrottled=yes", "requires a disk"),
        ("kill-node a flap=1s", "does not accept \"flap\""),
        ("pull-cable a flap=0", "at least 200ms"),
        ("reboot-switch a", "does not accept \"a\""),
        ("reboot-switch flap=2s spread=2s", "at most half"),
        ("create db net=wan", "use one of nat, lan"),
        ("create db failover=standby", "use one of never, restart"),
        (
            "create db disk=replicated standby=yes failover=never",
            "excludes failover",
        ),
        ("expect web", "requires a VM and an outcome"),
        ("expect db stalls", "unknown VM"),
        ("expect web stalls|", "unknown outcome \"\""),
        ("hook", "requires a name"),
        ("repeat 0", "requires a count"),
        ("repeat 2", "without `end`"),
        ("end", "without `repeat`"),
        ("try", "requires a step"),
    ] {
        let text = format!("# comment\n\ncreate web\r\n{line} # why\n");
        let error = text.parse::<Scenario>().unwrap_err();
        assert_eq!(error.line, 4, "{line}");
        assert!(error.message.contains(message), "{error}");
    }
    assert!("# nothing".parse::<Scenario>().is_err());
}

#[test]
fn the_file_system_and_unthrottled_canaries_are_saved_with_a_scenario() {
    let text = |option| {
        format!(
            "version 1\nnodes 3\nfile-system mixed\n\ncreate db{option}\ncreate web\ntry create db{option}\n"
        )
    };
    let mut scenario: Scenario = text("").parse().unwrap();
    scenario.steps = unthrottle(scenario.steps.into_iter(), 1).collect();
    assert_eq!(scenario.to_string(), text(" unthrottled=yes"));
    assert!("file-system zfs\ncheck".parse::<Scenario>().is_err());
}

#[test]
fn workers_are_saved_with_a_scenario_and_leave_a_node_that_votes() {
    let text = "version 1\nnodes 4\nworkers 1\n\ncheck\n";
    assert_eq!(text.parse::<Scenario>().unwrap().to_string(), text);
    for bad in [
        "workers 3\ncheck",
        "workers 2\nnodes 2\ncheck",
        "check\nworkers 1",
    ] {
        let error = bad.parse::<Scenario>().unwrap_err();
        assert!(error.message.contains("`workers`"), "{error}");
    }
}
