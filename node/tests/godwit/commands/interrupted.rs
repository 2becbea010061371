//! Ctrl-C while a command waits, and moves that are only tried.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;

use godwit_client::{Client, Endpoint};
use godwit_proto::api::StartRoll;
use godwit_proto::cluster::{
    self, MoveOutcome, MoveReason, NodeCommand, RebalanceCommand, RebalanceMove, ReplicaChange,
};
use godwit_proto::id::RebalanceId;
use godwit_testkit::until;
use rustix::process::{Pid, Signal, kill_process};

use super::fake::{node_id, report};
use super::{Daemon, Ran};
use crate::support::{assert_contains, assert_starts, items, ran, until_exit};

/// Whether SIGINT waits for a process to take it (`SigBlk` of proc(5)), or the process has ended.
fn holds_back_interrupts(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let blocked = status.lines().find_map(|line| line.strip_prefix("SigBlk:"));
    let blocked = blocked.and_then(|set| u64::from_str_radix(set.trim(), 16).ok());
    // The C library also blocks it, with all other signals, while it starts a thread.
    let [interrupt, other] =
        [Signal::INT, Signal::URG].map(|signal| 1_u64 << (signal.as_raw() - 1));
    blocked.is_none_or(|set| set & (interrupt | other) == interrupt) || status.contains("State:\tZ")
}

/// `command` as the last arguments of `program`.
fn through(program: &str, args: &[&str], command: &Command) -> Command {
    let set = command.get_envs();
    let mut outer = Command::new(program);
    outer
        .args(args)
        .arg(command.get_program())
        .args(command.get_args())
        .envs(set.filter_map(|(name, value)| Some((name, value?))))
        .stdin(Stdio::null());
    outer
}

/// Presses Ctrl-C while a command follows its operation, and returns what the command says then.
fn interrupt(daemon: &Daemon, line: &str) -> String {
    let command = daemon.command(line);
    // Tests that run in the background of a shell ignore SIGINT, and so would the command.
    let mut child = through("env", &["--default-signal=INT"], &command)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // From then on it has something to say.
    until("the command waits", || holds_back_interrupts(child.id()));
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    until_exit(&mut child);
    let ended = child.wait_with_output().unwrap();
    let said = String::from_utf8(ended.stderr).unwrap();
    // Shells look for that.
    assert_eq!(ended.status.signal(), Some(2), "{line}: {said}");
    assert!(
        said.contains("continues in the background"),
        "{line}: {said}"
    );
    said
}

#[test]
fn ctrl_c_leaves_each_kind_of_operation_running_and_it_can_be_canceled() {
    for (line, kind) in [
        ("vm migrate web", "migration"),
        ("node drain a", "drain"),
        ("vm snapshot web first", "snapshot"),
        ("vm clone web copy", "clone"),
    ] {
        let daemon = Daemon::start();
        daemon.fake.raise_level();
        daemon.hold.store(true, Ordering::SeqCst);
        daemon.ok("volume create v --pool local --size 1G");
        daemon.ok("vm create web --disk v");
        interrupt(&daemon, line);
        let list = daemon.json("operation list");
        let mut records = list["items"].as_array().unwrap().iter();
        let record = records.find(|record| record["kind"] == kind).expect(line);
        assert_eq!(record["state"], "running", "{line}");
        let id = record["id"].as_str().unwrap();
        daemon.ok(&format!("operation cancel {id}"));
    }
}

#[test]
fn ctrl_c_names_the_vms_that_the_command_has_not_reached() {
    let daemon = Daemon::start();
    daemon.hold.store(true, Ordering::SeqCst);
    for name in ["web", "db", "cache"] {
        daemon.ok(&format!("vm create {name}"));
    }
    let said = interrupt(&daemon, "vm migrate web db cache");
    assert!(said.contains("nothing for these VMs: db, cache"), "{said}");
}

#[test]
fn ctrl_c_leaves_a_resync_and_a_scrub_running() {
    let daemon = Daemon::start();
    daemon.fake.raise_level();
    daemon.ok("volume create v --pool local --size 1G");
    daemon.ok("vm create db --disk v --failover restart");
    daemon
        .fake
        .change_replicas("v", |_| ReplicaChange::Add(node_id(1)));
    // This command follows the kinds that have no other one, all in the same way.
    interrupt(&daemon, "operation wait resync-v");
    daemon.fake.admit_replica("v", 2);
    daemon.ok("operation wait resync-v");
    interrupt(&daemon, "volume scrub v");
    daemon.ok("operation cancel scrub-v");
}

#[test]
fn ctrl_c_leaves_a_volume_move_running() {
    let daemon = Daemon::start();
    daemon.fake.raise_level();
    daemon.ok("pool create fast --path fast --kind local");
    let mut report = Box::new(report(0, "a"));
    report.pools = daemon.fake.state().pools().map(|pool| pool.id).collect();
    let join = NodeCommand::Join {
        report,
        lower_baseline: false,
    };
    daemon.fake.apply(cluster::Command::Node(join)).unwrap();
    daemon.ok("volume create v --pool local --size 1G --node a");
    interrupt(&daemon, "volume move v --pool fast");
    let moving = daemon.json("volume show v");
    assert_eq!(moving["replication"]["moving_to"]["name"], "fast");
}

#[test]
fn ctrl_c_leaves_a_reboot_a_hardware_change_and_a_rebalance_running() {
    let daemon = Daemon::start();
    daemon.fake.raise_level();
    for name in ["web", "db", "app"] {
        daemon.ok(&format!("vm create {name} --node a"));
    }
    // The fake nodes report no load, so the planner would find nothing to migrate.
    let moves = vec![RebalanceMove {
        guest: daemon.fake.state().guest_named("app").unwrap().id,
        source: node_id(0),
        target: node_id(1),
        reason: MoveReason::CpuWait,
        detail: "busy".into(),
        expected_gain: 1,
        wait_before: None,
        actual_gain: None,
        outcome: MoveOutcome::Pending,
    }];
    let start = cluster::Command::Rebalance(RebalanceCommand::Start {
        id: RebalanceId::from_bytes([1; 16]),
        automatic: false,
        moves,
    });
    daemon.fake.apply(start).unwrap();
    // The fake cluster completes none of these.
    for (line, kind) in [
        ("vm reboot web", "reboot"),
        ("vm nic add db lan", "hardware-change"),
        ("cluster rebalance --resume", "rebalance"),
    ] {
        interrupt(&daemon, line);
        let list = daemon.json("operation list");
        let record = items(&list).iter().find(|record| record["kind"] == kind);
        assert_eq!(record.expect(line)["state"], "running", "{line}");
    }
}

#[test]
fn ctrl_c_leaves_a_roll_and_an_upgrade_unfinished_and_their_advice_ends_them() {
    for (line, kind) in [
        ("cluster roll --node a --force --run true --yes", "roll"),
        ("cluster upgrade --yes", "upgrade"),
    ] {
        let daemon = Daemon::start();
        daemon.fake.raise_level();
        if kind == "upgrade" {
            // The fake nodes are never outdated, so the command can only join an upgrade.
            let request = StartRoll {
                upgrade: true,
                batches: vec![vec![node_id(0).to_string()]],
                timeout_seconds: 600,
                ..StartRoll::default()
            };
            let client = Client::new(Endpoint::socket(&daemon.socket));
            client.create(&request).wait().unwrap();
        }
        let log = daemon.dir.path().join("stderr");
        let mut child = through("env", &["--default-signal=INT"], &daemon.command(line))
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log).unwrap())
            .spawn()
            .unwrap();
        // These commands give their advice in advance, because they may die with a node.
        let advice = until("the command gives its advice", || {
            let said = fs::read_to_string(&log).unwrap();
            let advice = said.lines().find(|line| line.contains("interrupted"));
            advice.map(String::from).ok_or(said)
        });
        kill_process(Pid::from_child(&child), Signal::INT).unwrap();
        until_exit(&mut child);
        assert_eq!(child.wait().unwrap().signal(), Some(2), "{line}");
        let state = || {
            daemon.json(&format!("operation list --all --kind {kind}"))["items"][0]["state"].clone()
        };
        assert_eq!(state(), "running", "{line}");
        let ending = match kind {
            "roll" => "cluster roll --abort --yes",
            _ => advice
                .split('`')
                .nth(1)
                .unwrap()
                .trim_start_matches("godwit "),
        };
        daemon.ok(ending);
        assert_eq!(state(), "canceled", "{line}");
    }
}

#[test]
fn a_command_that_is_interrupted_says_how_its_work_goes_on_and_how_to_cancel_it() {
    let daemon = Daemon::start();
    daemon.hold.store(true, Ordering::SeqCst);
    daemon.ok("vm create web --node a");
    let said = interrupt(&daemon, "vm migrate web");
    daemon.hold.store(false, Ordering::SeqCst);
    assert!(said.contains("godwit migration cancel "), "{said}");
    let (_, rest) = said.split_once("migration watch ").unwrap();
    let (id, _) = rest.split_once('`').unwrap();
    let moved = daemon.ok(&format!("migration watch {id}"));
    assert!(moved.contains("VM web is running on node b"), "{moved}");
}

#[test]
fn a_command_that_ignores_interrupts_does_not_say_that_it_ends() {
    let daemon = Daemon::start();
    daemon.ok("vm create web --node a");
    let command = daemon.command("vm migrate web");
    let script = r#"trap '' INT; "$@" & for _ in $(seq 500); do kill -INT $! || break; sleep 0.01; done; wait $!"#;
    let ended = ran(&mut through("sh", &["-c", script, "sh"], &command));
    assert_eq!(ended.code, 0, "{ended:?}");
    let said = ended.stderr;
    assert!(!said.contains("continues in the background"), "{said}");
}

#[test]
fn a_move_is_tried_without_moving_the_guest() {
    let daemon = Daemon::start();
    daemon.ok("vm create web --node a");
    let plan = daemon.ok("vm migrate web --dry-run");
    assert_starts(&plan, "VM web would be placed on node b\n");
    assert!(plan.contains("converges      yes"), "{plan}");
    let plan = daemon.json("vm migrate web --dry-run --to b");
    assert_eq!(plan["forecast"]["converges"], true);
    assert_eq!(plan["explanation"]["chosen"]["name"], "b");
    assert_eq!(daemon.json("vm show web")["node"]["name"], "a");
    assert!(items(&daemon.json("migration list")).is_empty());
}

#[test]
fn commands_return_at_once_or_give_up_after_a_time_when_asked() {
    let daemon = Daemon::start();
    daemon.ok("vm create web --node a");
    for option in ["--detach", "--no-wait"] {
        let begun = daemon.ok(&format!("vm migrate web {option}"));
        let (_, name) = begun.split_once("migration ").unwrap();
        let name = name.split(':').next().unwrap();
        daemon.ok(&format!("migration watch {name}"));
    }
    let refused = daemon.run("vm start web --wait --detach");
    assert_eq!(refused.code, 2, "{}", refused.stderr);
    let Ran { stdout, .. } = daemon.run("vm list -o yaml");
    assert!(stdout.contains("\n  name: web\n"), "{stdout}");
}

#[test]
fn an_interrupted_resize_that_migrates_drops_no_other_setting() {
    let daemon = Daemon::start();
    daemon.fake.raise_level();
    daemon.hold.store(true, Ordering::SeqCst);
    daemon.ok("vm create web --memory 1G --node a");
    daemon.ok("vm create big --memory 6G --node a");
    let settings = || daemon.ok("vm settings web");
    let set = "vm set web --memory 3G --migrate --description";
    daemon.fails(63, "vm set web --memory 1T --migrate --description note-1");
    daemon.fails(65, &format!("{set} note-1 --nic net9,anti-spoofing=off"));
    assert!(!settings().contains("note-1"));

    interrupt(&daemon, &format!("{set} note-2"));
    assert_contains(&settings(), "note-2");

    daemon.ok("operation cancel migration-web");
    let late = daemon.run(&format!("{set} note-3 --timeout 0"));
    assert_eq!(late.code, 44, "{late:?}");
    assert_contains(
        &late.stderr,
        "(applied: description; not completed: memory)",
    );
}
