//! `godwit chaos`, and the scenarios in `chaos-tests/scenarios`.

use std::fs;
use std::os::unix::fs::{FileExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use godwit_chaos::scenario::Scenario;
use godwit_lab::{Lab, Options};
use godwit_proto::api::{Guest, GuestState, Intent, Migration, Resource, StartGuest, Volume};
use godwit_testkit::{Load, claim, until};
use rustix::process::Signal;
use serde_json::Value;

use crate::demo::{Left, processes_in};
use crate::support::{
    Ended, GODWIT, Running, assert_contains, cli, godwit, in_lanes, names, open_for_writing, ran,
    say_skipped, succeed, words,
};

const SCENARIOS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos-tests/scenarios");
/// Longer than a run waits for one step, so that it can say which one failed.
const WHOLE_RUN: Duration = Duration::from_secs(400);
const NOBODY: u32 = 65534;

fn start(dir: &Path, args: &str) -> Running {
    let labs = dir.join("labs");
    let common = format!("--json --shrink 0 --dir {}", labs.display());
    Running::start(dir, &format!("chaos {args} {common}"))
}

fn replay(dir: &Path, scenario: &str, args: &str) -> Running {
    fs::write(dir.join("test.chaos"), scenario).unwrap();
    start(dir, &format!("replay test.chaos {args}"))
}

fn report(ended: &Ended) -> Value {
    serde_json::from_str(&ended.stdout.join("\n")).unwrap_or_else(|_| panic!("{ended:?}"))
}

fn may_trace() -> bool {
    let effective = rustix::thread::capabilities(None).unwrap().effective;
    rustix::process::geteuid().is_root()
        && effective.contains(rustix::thread::CapabilitySet::SYS_PTRACE)
}

fn is_clean(dir: &Path) -> bool {
    let labs = dir.join("labs");
    names(&labs).is_empty() && processes_in(&labs).is_empty()
}

/// With root, the nodes' directories are mounted only in the run's namespace.
fn seen_by(run: &Running, lab: &Path) -> PathBuf {
    format!("/proc/{}/root{}", run.pid(), lab.display()).into()
}

fn only_lab(dir: &Path) -> PathBuf {
    let labs = dir.join("labs");
    labs.join(&names(&labs)[0])
}

#[test]
#[ignore = "slow"]
fn slow_every_scenario_passes_and_leaves_nothing_behind() {
    claim(Load::TWO_CORES);
    let mut files = names(Path::new(SCENARIOS));
    files.retain(|name| name != "long");
    // Several at a time: most of a scenario is waiting for leases to expire.
    in_lanes(3, &files, |(), file| check_scenario(file));
}

fn check_scenario(file: &str) {
    let dir = tempfile::tempdir().unwrap();
    let _left = Left(dir.path());
    let run = start(dir.path(), &format!("replay '{SCENARIOS}/{file}'"));
    let ended = run.end_within(WHOLE_RUN);
    assert_eq!(ended.code, Some(0), "{file}: {}", ended.stderr);
    if ended.stderr.contains("skipped: ") {
        say_skipped(&format!(
            "the disk faults of {file} need root and loop devices"
        ));
    }
    let report = report(&ended);
    let checks = report["checks"].as_array().unwrap();
    let subject = match file {
        "backups.chaos" => Some("copies"),
        "images.chaos" => Some("images"),
        _ => file.starts_with("replica-").then_some("replicas"),
    };
    let subject = subject.map(|name| checks.iter().find(|check| check["check"] == name).unwrap());
    for check in checks[..3].iter().chain(subject) {
        assert!(check["samples"].as_u64() > Some(0), "{file}: {check}");
    }
    if file == "backup-damage.chaos" {
        assert!(
            report["backups"]["reported_lost"].as_u64() > Some(0),
            "{}",
            ended.stderr
        );
    }
    assert!(is_clean(dir.path()), "{file}");
}

#[test]
fn a_user_without_access_to_kvm_gets_the_emulator() {
    let dir = tempfile::tempdir().unwrap();
    let _left = Left(dir.path());
    if chown(dir.path(), Some(NOBODY), Some(NOBODY)).is_err() {
        return say_skipped("running as another user needs root");
    }
    // That user may not be able to enter the build directory.
    let program = dir.path().join("godwit");
    succeed(Command::new("cp").arg(GODWIT).arg(&program));
    let scenario = "version 1\nnodes 2\ncreate web disk=local\nwait-writes web\n";
    fs::write(dir.path().join("test.chaos"), scenario).unwrap();
    claim(Load::VM);
    let mut command = Command::new(program);
    command.args(words("chaos replay test.chaos --shrink 0 --dir ."));
    succeed(command.current_dir(&dir).uid(NOBODY).gid(NOBODY));
}

#[test]
fn a_disk_that_goes_back_in_time_fails_the_run_with_reports_and_a_scenario() {
    claim(Load::VM);
    let dir = tempfile::tempdir().unwrap();
    let _left = Left(dir.path());
    // The run waits in `wait-writes` until this test has damaged the volume and starts the VM.
    let scenario = "nodes 2\ncreate web disk=shared\nwait-writes web\nstop web\nwait-writes web\n";
    let reports = "--report r.html --report r.xml --report r.json";
    let run = replay(dir.path(), scenario, reports);
    run.until_said("stop web");
    let lab = only_lab(dir.path());
    let api = godwit_lab::api(&seen_by(&run, &lab).join("a/api.sock"));
    let volumes = api.list::<Volume>().stale(true).wait().unwrap();
    let volume = lab.join("shared-pool").join(&volumes.items[0].id);
    let volume = open_for_writing(&volume);
    volume.write_all_at(&vec![0; 1 << 20], 0).unwrap();
    until("the VM starts", || {
        api.start_guest("web", &StartGuest::default())
            .wait()
            .is_ok()
            || run.said().contains("violation")
    });
    let ended = run.end_within(WHOLE_RUN);
    assert_eq!(ended.code, Some(1), "{}", ended.stderr);
    let report = report(&ended);
    assert_eq!(report["violations"][0]["check"], "durable-writes");
    let read = |path: &Path| fs::read_to_string(dir.path().join(path)).unwrap();
    for file in ["r.html", "r.xml", "r.json"] {
        assert!(read(Path::new(file)).contains("VM web lost "), "{file}");
    }
    assert!(read(Path::new(report["scenario"].as_str().unwrap())).contains("stop web"));
    assert!(lab.join("a.log").exists());
    assert_eq!(processes_in(&lab), []);
}

#[test]
fn a_replica_that_differs_by_one_byte_fails_the_run() {
    claim(Load::VM);
    let dir = tempfile::tempdir().unwrap();
    let _left = Left(dir.path());
    let scenario = "nodes 2\ncreate db disk=replicated node=a\nrepeat 100\ncheck\nend";
    let run = replay(dir.path(), scenario, "");
    run.until_said("compare replicas");
    let lab = only_lab(dir.path());
    let pool = seen_by(&run, &lab).join("b/guest-volumes");
    let files = names(&pool);
    let volume = files.iter().find_map(|name| name.strip_suffix(".replica"));
    let replica = open_for_writing(&pool.join(volume.unwrap()));
    // Repeated, because a resync on a busy machine would repair it.
    until("the difference is found", || {
        replica.write_all_at(&[1], 5000).unwrap();
        run.said().contains("offset 4096 differ")
    });
    let ended = run.end_within(WHOLE_RUN);
    assert_eq!(report(&ended)["violations"][0]["check"], "replicas");
    assert_eq!(processes_in(&lab), []);
}

#[test]
#[ignore = "may need several takeovers"]
fn a_primary_that_does_not_hold_its_output_fails_the_run() {
    claim(Load::VM);
    let dir = tempfile::tempdir().unwrap();
    let _left = Left(dir.path());
    // A kill right after a checkpoint loses nothing.
    let scenario = "nodes 2\ncreate db disk=replicated standby=yes\n\
                    repeat 20\nwait-standby db\nwait 170ms\nkill-vm db\ntry wait-takeover db\nend";
    fs::write(dir.path().join("test.chaos"), scenario).unwrap();
    let mut command = cli("chaos replay test.chaos --json --shrink 0 --dir labs");
    command.env("GODWIT_TEST_UNHELD_OUTPUT", "1");
    let ended = Running::spawn(dir.path(), &mut command).end_within(WHOLE_RUN);
    assert_eq!(ended.code, Some(1), "{}", ended.stderr);
    assert_eq!(report(&ended)["violations"][0]["check"], "replies");
}

#[test]
fn the_long_scenarios_are_valid() {
    let dir = Path::new(SCENARIOS).join("long");
    for file in names(&dir) {
        let parsed = fs::read_to_string(dir.join(&file))
            .unwrap()
            .parse::<Scenario>();
        assert_eq!(parsed.err(), None, "{file}");
    }
}

#[test]
fn a_run_that_is_interrupted_or_killed_leaves_nothing_behind() {
    claim(Load::VM);
    for signal in [Signal::INT, Signal::KILL] {
        let dir = tempfile::tempdir().unwrap();
        let _left = Left(dir.path());
        let scenario =
            "nodes 2\ncreate web disk=replicated node=a\nslow-disk a\nfreeze-node a\nwait 1h";
        let run = replay(dir.path(), scenario, "");
        run.until_said("freeze-node a");
        run.signal(signal);
        assert_ne!(run.end().code, Some(0));
        until("all is removed", || is_clean(dir.path()));
    }
}

#[test]
fn bad_input_is_rejected_before_anything_starts() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path();
    let rejected = |run: Running, code, message: &str| {
        let ended = run.end();
        assert_eq!(ended.code, Some(code), "{ended:?}");
        assert!(ended.stderr.contains(message), "{ended:?}");
        assert!(!path.join("labs").exists());
    };
    for (scenario, message) in [
        ("create web\nmeteor a", "line 2: unknown operation or fault"),
        ("\n\nkill-node z", "line 3: unknown node"),
    ] {
        rejected(replay(path, scenario, ""), 2, message);
    }
    for (args, code, message) in [
        ("replay missing", 2, "cannot read missing"),
        ("run --seed 7@0", 2, "different generator version"),
        ("run --faults meteor", 2, "power-cut"),
        ("run --report r.pdf", 2, ".html"),
        ("run --report no/r.html", 2, "cannot write"),
        ("run --canaries 65000", 19, "of memory"),
    ] {
        rejected(start(path, args), code, message);
    }
}

#[test]
fn an_rbd_scenario_without_ceph_says_what_to_install() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("test.chaos"), "create db disk=rbd").unwrap();
    let mut replay = cli("chaos replay test.chaos --dir labs");
    ran(replay.current_dir(&dir).env("PATH", dir.path())).assert_ended(13, "ceph-mon, ceph-osd");
    assert!(!dir.path().join("labs").exists());
}

fn list<T: Resource>(lab: &Lab) -> Vec<T> {
    let list = |lab: &Lab| Ok(Some(lab.api(0).list().wait()?.items));
    lab.until(T::COLLECTION, list).unwrap()
}

#[test]
fn an_existing_cluster_is_tested_only_when_allowed_and_is_left_as_it_was() {
    claim(Load::VM);
    let dir = tempfile::tempdir().unwrap();
    let mut lab = Lab::new(Options::new(GODWIT, "own", &["a", "b"])).unwrap();
    lab.form().unwrap();
    let socket = lab.socket(0);
    let ask = |line: &str| {
        let args = format!("{line} -o json --socket {}", socket.display());
        Running::start(dir.path(), &args).end_within(WHOLE_RUN)
    };
    let fails = |line: &str, code, reason| {
        let ended = ask(line);
        assert_eq!(ended.code, Some(code), "{ended:?}");
        assert_contains(&ended.stderr, reason);
    };
    let chaos = "chaos run --cluster --seed 1 --duration 1s --canaries 1 --vm web";
    fails(chaos, 24, "chaos=allow");
    for line in [
        "node set a --label chaos=allow",
        "node set b --label chaos=allow",
        "vm create web --memory 32M --node a",
    ] {
        ask(line).assert_success();
    }
    until("web runs", || {
        list::<Guest>(&lab)[0].state == GuestState::Running
    });
    let plan = report(&ask(&format!("{chaos} --dry-run")));
    assert!(plan["steps"].to_string().contains("migrate web"), "{plan}");
    fails(&format!("{chaos} --probe false"), 2, "before any fault");
    assert!(list::<Migration>(&lab).is_empty() && list::<Volume>(&lab).is_empty());

    assert_eq!(ask(&format!("{chaos} --node b")).code, Some(2));
    let unsafe_outage = "chaos run --cluster --outages 1 --reboot false-{node}";
    fails(unsafe_outage, 24, "quorum");

    let freeze = if may_trace() { " --node a" } else { "" };
    let ended = ask(&format!("{chaos} --probe true{freeze}"));
    ended.assert_success();
    assert_eq!(report(&ended)["faults"]["freeze-daemon"] == 1, may_trace());
    assert!(!list::<Migration>(&lab).is_empty() && list::<Volume>(&lab).is_empty());
    let vms = list::<Guest>(&lab);
    assert!(
        vms.len() == 1 && vms[0].intent == Intent::Running,
        "{vms:?}"
    );
    assert_eq!(godwit(dir.path(), "chaos run --dry-run").code, Some(2));

    let other = if vms[0].node.as_ref().unwrap().name == "a" {
        "b"
    } else {
        "a"
    };
    ask(&format!("node cordon {other}")).assert_success();
    fails(chaos, 24, "was not tested");
}

#[test]
fn a_frozen_daemon_continues_when_the_process_that_holds_it_is_killed() {
    if !may_trace() {
        return say_skipped("freezing a daemon needs root with CAP_SYS_PTRACE");
    }
    let mut lab = Lab::new(Options::new(GODWIT, "freeze", &["a"])).unwrap();
    lab.form().unwrap();
    let stat = format!("/proc/{}/stat", lab.daemon(0).unwrap().as_raw_nonzero());
    let is_frozen = || fs::read_to_string(&stat).unwrap().contains(") t ");
    let socket = lab.socket(0);
    let holder = Running::start(lab.dir(), &format!("lab-freeze {} 60000", socket.display()));
    until("the daemon is frozen", is_frozen);
    holder.signal(Signal::KILL);
    assert_eq!(holder.end().code, None);
    assert!(!is_frozen());
    until("it responds", || lab.api(0).cluster_status().wait().is_ok());
}
