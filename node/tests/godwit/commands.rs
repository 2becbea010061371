//! The commands of a cluster against a real server over a cluster that is made up.

use std::fs::File;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use godwit_api as api;
use godwit_api::{UnixSocket, router, serve};
use godwit_proto::cluster::{MigrationPhase, ObservedState, Owner, RunIntent};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::support::{
    Ran, Running, assert_contains, assert_contains_all, assert_starts, cli, items, ran, until_exit,
};
use crate::terminal::{read_until, terminal};
use fake::Fake;

mod doctor;
mod draining;
#[allow(dead_code, reason = "the API's own tests use all of it")]
#[path = "../../api/src/tests/fake.rs"]
mod fake;
mod finding;
mod following;
mod groups;
mod guests_ports;
mod habits;
mod interrupted;
mod listing;
mod replicas;
mod top;

/// How long a made-up migration takes.
const MIGRATION: Duration = Duration::from_millis(400);
const RECEIPT: &str = r#"{"outcome":{"result":"completed"},"total_ms":361.1,"rounds_total":3,
    "memory_bytes":536870912,"mode":"hybrid","bytes":{"zero":1024,"raw":2048},
    "blackout":{"total_ms":6.25,"pause_ms":1.0},"phases":[{"phase":"copying","began_ms":1.5}]}"#;

/// A daemon that is made up: the API over a cluster whose nodes do at once what they are told.
struct Daemon {
    fake: Arc<Fake>,
    /// While set, new migrations do not complete.
    hold: Arc<AtomicBool>,
    socket: PathBuf,
    stop: watch::Sender<bool>,
    _runtime: Runtime,
    dir: TempDir,
}

impl Daemon {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("godwit.sock");
        let fake = Arc::new(Fake::with_nodes(&["a", "b"]));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let (stop, stopped) = watch::channel(false);
        let listener = {
            let _entered = runtime.enter();
            UnixSocket::bind(&socket).unwrap()
        };
        let router = router(fake.clone(), fake::options());
        runtime.spawn(serve(router, listener, stopped.clone()));
        let hold = Arc::new(AtomicBool::new(false));
        runtime.spawn(obey(fake.clone(), hold.clone(), stopped));
        Self {
            fake,
            hold,
            socket,
            stop,
            _runtime: runtime,
            dir,
        }
    }

    fn command(&self, args: &str) -> Command {
        let mut command = cli(args);
        command
            .current_dir(self.dir.path())
            .env("GODWIT_SOCKET", &self.socket)
            .stdin(Stdio::null());
        command
    }

    fn run(&self, args: &str) -> Ran {
        ran(&mut self.command(args))
    }

    /// Runs a command that succeeds; answers what it wrote.
    #[track_caller]
    fn ok(&self, args: &str) -> String {
        let ran = self.run(args);
        assert_eq!(ran.code, 0, "{args:?}: {}", ran.stderr);
        ran.stdout
    }

    /// Runs a command that succeeds; answers the document that it wrote.
    #[track_caller]
    fn json(&self, args: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{args} -o json"))).unwrap()
    }

    /// Starts a command whose streams are all a terminal.
    fn at_terminal(&self, args: &str, terminal: &File) -> Child {
        let end = || terminal.try_clone().unwrap();
        let mut command = self.command(args);
        command.stdin(end()).stdout(end()).stderr(end());
        command.spawn().unwrap()
    }

    /// Runs a command that succeeds, and checks that its output has `part`.
    #[track_caller]
    fn shows(&self, args: &str, part: &str) {
        assert_contains(&self.ok(args), part);
    }

    /// Runs a command that fails with `code`, in one line; answers the line.
    #[track_caller]
    fn fails(&self, code: i32, args: &str) -> String {
        let ran = self.run(args);
        assert_eq!(ran.code, code, "{args:?}: {} {}", ran.stdout, ran.stderr);
        assert!(ran.stderr.starts_with("error: "), "{}", ran.stderr);
        assert_eq!(ran.stderr.lines().count(), 1, "{}", ran.stderr);
        ran.stderr
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.stop.send(true);
    }
}

/// Does what nodes are told: guests run and stop, migrations come to their end.
async fn obey(fake: Arc<Fake>, hold: Arc<AtomicBool>, stop: watch::Receiver<bool>) {
    while !*stop.borrow() && stop.has_changed().is_ok() {
        let (reports, migrations) = {
            let state = fake.state();
            let mut reports = Vec::new();
            for guest in state.guests() {
                let owned = matches!(guest.ownership.owner, Owner::Node { .. });
                let told = match (guest.intent, &guest.observed.state) {
                    (RunIntent::Stopped, _) if owned => ObservedState::Stopped,
                    (RunIntent::Running, ObservedState::Starting) if owned => {
                        match guest.meta.name.starts_with("bad") {
                            true => ObservedState::Failed(godwit_proto::codes::CodedError::new(
                                godwit_proto::codes::ErrorCode::KernelImage,
                                "there is no kernel",
                            )),
                            false => ObservedState::Running,
                        }
                    }
                    _ => continue,
                };
                reports.push((guest.meta.name.clone(), told));
            }
            let prepared = state
                .migrations()
                .filter(|one| one.phase == MigrationPhase::Prepared)
                .filter(|_| !hold.load(Ordering::SeqCst));
            let migrations: Vec<_> = prepared.map(|one| one.id).collect();
            (reports, migrations)
        };
        for (name, told) in reports {
            fake.report(&name, told);
        }
        if !migrations.is_empty() {
            tokio::time::sleep(MIGRATION).await;
        }
        for id in migrations {
            let is_cancelled = fake.state().migration(id).unwrap().phase.is_finished();
            if !is_cancelled {
                fake.complete(id, RECEIPT);
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn a_guest_is_made_shown_stopped_started_and_deleted_by_commands() {
    let daemon = Daemon::start();
    let made = daemon.ok("vm create web --vcpus 2 --memory 1G --label tier=web");
    assert_eq!(made.trim(), "VM web is running on node a");
    let table = daemon.ok("vm list");
    let lines: Vec<&str> = table.lines().collect();
    assert_starts(lines[0], "NAME  STATE    NODE  VCPUS  MEMORY");
    assert_starts(lines[1], "web   running  a     2      1 GiB");
    assert_eq!(daemon.ok("vm list --label tier=db").lines().count(), 1);
    assert_eq!(daemon.ok("vm list --node a").lines().count(), 2);
    let shown = daemon.ok("vm show web");
    assert!(shown.contains("labels     tier=web\n"), "{shown}");
    let uses =
        "usage      1.25 CPUs, 300 MiB of memory, 296 MiB in huge pages, dirty rate 12 MiB/s\n";
    assert!(shown.contains(uses), "{shown}");
    let old_news = daemon.ok("vm show web --stale");
    assert!(!old_news.contains("usage "), "{old_news}");
    let json = daemon.json("vm show web");
    assert_eq!(json["name"], "web");
    assert_eq!(json["memory_bytes"], 1 << 30);
    assert_eq!(daemon.ok("vm stop web").trim(), "VM web has stopped");
    daemon.ok("vm set web --vcpus 4 --memory 3G");
    let json = daemon.json("vm show web");
    assert_eq!(json["vcpus"], 4);
    assert_eq!(json["memory_bytes"], 3_u64 << 30);
    daemon.fails(24, "vm stop web --force");
    let refused = daemon.fails(24, "vm stop web");
    assert!(refused.contains("stopped"), "{refused}");
    assert_eq!(
        daemon.ok("vm start web --node b").trim(),
        "VM web is running on node b"
    );
    let refused = daemon.fails(24, "vm delete web");
    assert!(refused.contains("(stop it first)"), "{refused}");
    let refused = daemon.fails(24, "vm set web --vcpus 1");
    assert!(refused.contains("stop it first"), "{refused}");
    daemon.ok("vm stop web --force");
    daemon.ok("vm delete web");
    let refused = daemon.fails(60, "vm show web");
    assert_eq!(refused.trim(), "error: VM \"web\" not found");
}

#[test]
fn a_guest_that_cannot_be_started_fails_its_command() {
    let daemon = Daemon::start();
    let refused = daemon.fails(11, "vm create bad");
    assert!(refused.contains("there is no kernel"), "{refused}");
    let refused = daemon.fails(63, "vm create big --memory 64G");
    assert_contains(&refused, "a, b: insufficient memory (65536 MiB needed");
    daemon.fails(65, "vm create Web");
    daemon.ok("vm create web --no-start");
    daemon.fails(61, "vm create web");
    let ran = daemon.run("vm create web --vcpus two");
    assert_eq!(ran.code, 2);
    let ran = daemon.run("-o json");
    assert_eq!(ran.code, 2);
    let ran = daemon.run("vm show nobody -o json");
    let error: Value = serde_json::from_str(&ran.stderr).unwrap();
    assert_eq!(
        (ran.code, &error["code"], &error["name"]),
        (60, &60.into(), &"NotFound".into())
    );
}

#[test]
fn placement_is_explained_by_commands() {
    let daemon = Daemon::start();
    daemon.ok("node cordon b --reason fan");
    daemon.shows("node list", "cordoned (fan)");
    let explained = daemon.ok("vm create web --dry-run --node-selector zone=a");
    assert_starts(&explained, "VM web would be placed on node a\n");
    assert!(explained.contains("it is cordoned (fan)"), "{explained}");
    assert!(items(&daemon.json("vm list")).is_empty());
    daemon.ok("vm create web");
    let explained = daemon.ok("vm explain web");
    assert_starts(&explained, "VM web cannot be placed\n");
    assert_contains(&explained, "suggestion: uncordon node b");
    daemon.ok("node uncordon b");
    daemon.ok("node set b --label rack=7 --label ssd=yes");
    daemon.ok("node set b --no-label ssd");
    let shown = daemon.ok("node show b");
    assert!(
        shown.contains("rack=7,") && !shown.contains("ssd"),
        "{shown}"
    );
    let shown = daemon.ok("node show b");
    assert!(shown.contains("placement    enabled"), "{shown}");
    let uses = "load average 2.50, 5 GiB of memory available\n";
    assert!(shown.contains(uses), "{shown}");
    let explained = daemon.ok("vm explain web");
    assert_starts(&explained, "VM web would be placed on node b\n");
}

#[test]
fn settings_of_the_cluster_are_shown_and_changed_by_commands() {
    let daemon = Daemon::start();
    daemon.shows("cluster settings", "memory-overcommit        1\n");
    let placement = "--strategy pack --memory-overcommit 1.5 --raise-cpu-baseline";
    let others = "--migrations-per-cluster 7 --leases fast";
    let changed = daemon.ok(&format!("cluster settings {placement} {others}"));
    for fact in [
        "pack (Prefer the most",
        "memory-overcommit        1.5\n",
        "migrations-per-cluster   7\n",
        "3 s (a node keeps its current lease",
    ] {
        assert!(changed.contains(fact), "{fact}: {changed}");
    }
    let json = daemon.json("cluster settings");
    assert_eq!(json["overcommit"]["memory_permille"], 1500);
    for wrong in ["0", "x", "-1", "nan", "1e30"] {
        let ratio = format!("--cpu-overcommit={wrong}");
        assert_eq!(daemon.run(&format!("cluster settings {ratio}")).code, 2);
    }
    daemon.fails(65, "cluster settings --migrations-per-node 0");
}

#[test]
fn a_node_is_emptied_and_removed_by_commands() {
    let daemon = Daemon::start();
    daemon.ok("vm create web --node a");
    let begun = daemon.ok("node drain a --no-wait");
    assert_eq!(begun.trim(), "node a is being drained");
    daemon.shows("node show a", "placement    draining");
    let refused = daemon.fails(66, "node remove a");
    assert!(refused.contains("VM web"), "{refused}");
    let done = daemon.ok("node drain b");
    assert_eq!(done.trim(), "node b is empty");
    daemon.ok("node remove b");
    daemon.fails(60, "node show b");
}

#[test]
fn a_guest_is_migrated_by_a_command_that_waits_and_leaves_a_receipt() {
    let daemon = Daemon::start();
    daemon.ok("vm create web --node a");
    let moved = daemon.ok("vm migrate web");
    for part in [
        "VM web is running on node b",
        "completed in 361.1 ms",
        "downtime 6.25 ms",
        "copying at 1.5 ms",
    ] {
        assert!(moved.contains(part), "{part}: {moved}");
    }
    daemon.shows("migration list", "web-2  web  a     b   completed");
    let receipt = daemon.json("migration receipt web-2");
    assert_eq!(receipt["rounds_total"], 3);
    let back = daemon.json("vm migrate web --to a");
    assert_eq!(back["migration"]["phase"], "completed");
    assert_eq!(back["receipt"]["mode"], "hybrid");
    daemon.hold.store(true, Ordering::SeqCst);
    let begun = daemon.ok("vm migrate web --no-wait");
    assert_contains(&begun, "migrating VM web from node a to node b");
    daemon.shows("migration cancel web-4", "web-4");
    let failed = daemon.fails(43, "migration watch web-4");
    assert_contains(&failed, "VM web was not migrated: somebody cancelled it");
    daemon.shows("vm forecast web", "converges      yes");
    daemon.fails(60, "migration receipt web-9");
}

#[test]
fn resources_and_rules_are_made_listed_and_deleted_by_commands() {
    let daemon = Daemon::start();
    daemon.ok("pool create fast --path pool --kind shared");
    let path = daemon.dir.path().join("pool");
    let pools = daemon.json("pool list");
    let pools = pools["items"].as_array().unwrap();
    let fast = pools.iter().find(|pool| pool["name"] == "fast").unwrap();
    assert_eq!(fast["path"], path.to_str().unwrap());
    daemon.ok("volume create root --pool fast --size 1G");
    daemon.ok("network create dmz --bridge br1");
    daemon.ok("rule create apart --guests app=db --apart node");
    daemon.ok("rule create near --guests app=db --on zone=a --prefer 7");
    let rules = daemon.ok("rule list");
    assert!(rules.contains("app=db  apart, node  required"), "{rules}");
    assert_contains(&rules, "app=db  on zone=a    preferred=7");
    daemon.ok("vm create db --no-start --disk root,readonly --net dmz --label app=db");
    daemon.shows("volume list", "root  fast  -     1 GiB  db");
    daemon.fails(66, "volume delete root");
    daemon.ok("vm delete db");
    daemon.shows("volume delete root --keep-image", "kept its image file");
    for (kind, name) in [("network", "dmz"), ("pool", "fast"), ("rule", "near")] {
        daemon.ok(&format!("{kind} delete {name}"));
        daemon.fails(60, &format!("{kind} delete {name}"));
    }
    assert!(daemon.ok("network list").contains("lan   br0     a,b"));
}

#[test]
fn what_may_not_work_is_told_by_the_command_that_asks_for_it() {
    let daemon = Daemon::start();
    let card = "lan,mac=52:54:00:aa:bb:cc";
    let make = |name| daemon.run(&format!("vm create {name} --no-start --net {card}"));
    assert_eq!(make("one").stderr, "");
    let second = make("two");
    assert_eq!(second.code, 0, "{}", second.stderr);
    assert_starts(&second.stderr, "godwit: warning: ");
    assert!(second.stderr.contains("VM one"), "{}", second.stderr);

    assert_eq!(daemon.run("vm list").stderr, "");
    daemon.fake.lose_kvm(1, "b");
    let listed = daemon.run("vm list");
    assert_contains(&listed.stderr, "without KVM: b");
    assert!(daemon.ok("node list").contains("software (no KVM, slow)"));
    assert!(daemon.ok("cluster status").contains("without kvm"));
}

#[test]
fn without_a_majority_commands_say_so_and_read_old_news_when_asked() {
    let daemon = Daemon::start();
    daemon.fake.quorum.store(false, Ordering::SeqCst);
    let refused = daemon.fails(71, "vm list");
    assert!(refused.contains("1 of 3 voters"), "{refused}");
    daemon.fails(71, "vm create web");
    let ran = daemon.run("node list --stale");
    assert_eq!(ran.code, 0);
    assert!(ran.stderr.contains("may be out of date"), "{}", ran.stderr);
    daemon.shows("cluster status", "  NOT reachable");
    assert_eq!(daemon.json("cluster status")["quorum"], false);
}

#[test]
fn a_daemon_that_is_not_there_is_told_with_what_would_help() {
    let daemon = Daemon::start();
    let nowhere = daemon.dir.path().join("no.sock");
    let refused = daemon.fails(74, &format!("vm list --socket {}", nowhere.display()));
    assert_contains_all(&refused, &["no.sock", "godwit node"]);
    std::fs::write(&nowhere, "no socket").unwrap();
    daemon.fails(74, &format!("vm list --socket {}", nowhere.display()));
}

#[test]
fn a_reader_that_has_enough_ends_a_command_without_a_word() {
    let daemon = Daemon::start();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut list = daemon.command("node list");
    let ran = list.stdout(writer).stderr(Stdio::piped()).spawn().unwrap();
    let ran = Ran::of(ran.wait_with_output().unwrap());
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""));
}

#[test]
fn events_are_told_as_they_happen() {
    let daemon = Daemon::start();
    let watch = |args| Running::spawn(daemon.dir.path(), &mut daemon.command(args));
    let mut watching = watch("event watch --from 0");
    let joined = watching.line("1970-01-01T00:00:00.00");
    assert!(joined.contains("created pool shared"), "{joined}");
    daemon.ok("vm create web");
    while !watching.line("1970").contains("starting VM web on node a") {}
    let mut documents = watch("event watch -o json");
    let first: Value = serde_json::from_str(&documents.line("{")).unwrap();
    assert_eq!(first["type"], "heartbeat");
}

#[test]
fn a_console_carries_bytes_both_ways() {
    let daemon = Daemon::start();
    daemon.ok("vm create web");
    let mut command = daemon.command("vm console web");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(b"hello\n").unwrap();
    let mut stdout = child.stdout.take().unwrap();
    let quits = thread::spawn(move || {
        const EXPECTED: &str = "Serial console\r\nhello\n";
        let mut echo = [0; EXPECTED.len()];
        stdout.read_exact(&mut echo).unwrap();
        // The other end leaves at this letter, without echoing what arrives with it.
        stdin.write_all(b"q").unwrap();
        assert_eq!(echo, EXPECTED.as_bytes());
        assert_eq!(std::io::read_to_string(stdout).unwrap(), "");
        stdin
    });
    until_exit(&mut child);
    drop(quits.join().unwrap());
    let ran = Ran::of(child.wait_with_output().unwrap());
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    daemon.ok("vm stop web");
    daemon.fails(24, "vm console web");
}

#[test]
fn how_far_a_migration_is_is_shown_on_a_terminal() {
    let daemon = Daemon::start();
    daemon.ok("vm create web --node a");
    let (mut control, terminal) = terminal();
    let mut command = daemon.command("vm migrate web");
    daemon.hold.store(true, Ordering::SeqCst);
    let mover = thread::spawn(move || command.stderr(terminal).output().unwrap());
    read_until(&mut control, &mut String::new(), "web: copying round 2");
    daemon.hold.store(false, Ordering::SeqCst);
    let moved = mover.join().unwrap();
    assert!(moved.status.success(), "{moved:?}");
}

#[test]
fn a_console_on_a_terminal_is_left_by_keys_or_a_signal_and_leaves_it_as_it_was() {
    use rustix::process::{Pid, Signal, kill_process};
    use rustix::termios::{LocalModes, tcgetattr};

    let daemon = Daemon::start();
    daemon.ok("vm create web");
    for by_keys in [true, false] {
        let (mut control, terminal) = terminal();
        let before = tcgetattr(&terminal).unwrap().local_modes;
        let mut child = daemon.at_terminal("vm console web", &terminal);
        read_until(&mut control, &mut String::new(), "Serial console");
        let raw = tcgetattr(&terminal).unwrap().local_modes;
        assert!(!raw.intersects(LocalModes::ICANON | LocalModes::ISIG));
        match by_keys {
            true => control.write_all(b"\x01x").unwrap(),
            false => kill_process(Pid::from_child(&child), Signal::TERM).unwrap(),
        }
        let status = until_exit(&mut child);
        assert_eq!(status.code(), Some(0), "by keys: {by_keys}");
        assert_eq!(tcgetattr(&terminal).unwrap().local_modes, before);
    }
}
