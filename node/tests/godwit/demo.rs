//! The main job, as the README tells to try it.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use godwit_lab::SyncGate;
use godwit_testkit::{Load, claim, observed, skipped, until};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{PATIENCE, Running, godwit};

/// Longer than the demo waits for one of its steps, so that it can tell which.
const WHOLE_DEMO: Duration = Duration::from_secs(240);

#[test]
fn the_demo_does_what_it_says_and_leaves_a_cluster_to_who_wants_it() {
    claim(Load::BUSY);
    let dir = tempfile::tempdir().unwrap();
    let lab = dir.path().join("lab");
    let _left = Left(&lab);
    let place = lab.to_str().unwrap();
    let mut demo = Running::start(dir.path(), &format!("demo --json --keep --dir {place}"));
    demo.close_stdin();
    let ended = demo.end_within(WHOLE_DEMO);
    let document: serde_json::Value = serde_json::from_str(&ended.stdout.join("\n")).unwrap();
    assert_eq!(document["ok"], true, "{document:#}");
    let names: Vec<_> = document["steps"]
        .as_array()
        .unwrap()
        .iter()
        .map(|step| &step["name"])
        .collect();
    assert_eq!(
        names,
        [
            "form a cluster",
            "hang a disk",
            "place four guests",
            "move a guest under load",
            "migrate a VM with its disk",
            "empty a node",
            "lose a node",
            "the node returns",
            "lose a daemon",
            "rebalance a crowded node"
        ]
    );
    assert!(document["migration"]["blackout_ms"].as_f64().unwrap() > 0.0);
    assert_eq!(document["takeover"]["lost_replies"], 0);
    assert!(document["takeover"]["replies"].as_u64().unwrap() > 0);
    check_disk_hang(&document);
    let invariants = &document["invariants"];
    for broken in ["dual_run", "lost", "wrong_pages", "lost_writes"] {
        assert_eq!(invariants[broken], 0, "{invariants}");
    }
    assert!(invariants["memory_checks"].as_u64().unwrap() > 0);
    assert!(invariants["flushed_writes"].as_u64().unwrap() > 0);
    // Only the document is on stdout.
    let told = ended.stderr.lines();
    let mut socket = told.filter_map(|line| line.trim().strip_prefix("export GODWIT_SOCKET="));
    let socket = socket.next().expect("how to go on");
    // On a busy machine a guest may pause for a moment, until its node is heard again.
    until("all VMs run", || {
        let shown = godwit(dir.path(), &format!("vm list --socket {socket}"));
        let running = shown.stdout.iter().filter(|line| line.contains("running"));
        observed(running.count() == 4, &shown.stdout)
    });
}

fn check_disk_hang(document: &serde_json::Value) {
    let (hang, detail) = (&document["disk_hang"], &document["steps"][1]["detail"]);
    let detail = detail.as_str().unwrap();
    if let Some(why) = detail.strip_prefix("skipped: this ") {
        return skipped!("{why}");
    }
    assert_eq!(hang["source"], "charlie", "{detail}");
    assert_ne!(hang["target"], "charlie", "{detail}");
    assert_eq!(hang["rebooted"], false, "{detail}");
    assert_eq!(hang["lost_replies"], 0, "{detail}");
    assert!(hang["gap_ms"].as_f64().unwrap() > 0.0, "{detail}");
}

#[test]
fn the_demo_s_hanging_disk_holds_only_the_syncs_in_its_directory() {
    let parent = tempfile::tempdir().unwrap();
    let parent = parent.path().canonicalize().unwrap();
    std::fs::create_dir(parent.join("pool")).unwrap();
    let script = "while read file; do : >$file; sync --data $file && echo $file; done";
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).current_dir(&parent);
    shell.stdin(Stdio::piped()).stdout(Stdio::piped());
    let (gate, mut shell) = match SyncGate::around(&parent.join("pool"), || shell.spawn().unwrap())
    {
        Ok(started) => started,
        Err(error) => return skipped!("needs seccomp notifications: {error}"),
    };
    let (mut input, output) = (shell.stdin.take().unwrap(), shell.stdout.take().unwrap());
    let (sender, synced) = channel();
    let mut lines = BufReader::new(output).lines();
    std::thread::spawn(move || lines.try_for_each(|line| sender.send(line.unwrap())));
    let next = || synced.recv_timeout(PATIENCE).unwrap();

    writeln!(input, "pool/before").unwrap();
    assert_eq!(next(), "pool/before");
    gate.set_closed(true);
    writeln!(input, "outside\npool/held").unwrap();
    assert_eq!(next(), "outside");
    assert!(synced.recv_timeout(Duration::from_millis(300)).is_err());
    gate.set_closed(false);
    assert_eq!(next(), "pool/held");
    drop(input);
    assert!(shell.wait().unwrap().success());
}

/// Processes that work in a directory, by their command lines.
pub(crate) fn processes_in(dir: &Path) -> Vec<Pid> {
    processes_with(&[dir.to_str().unwrap()])
}

/// Processes whose command lines contain all of `parts`.
pub(crate) fn processes_with(parts: &[&str]) -> Vec<Pid> {
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    let found = entries.filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let line = std::fs::read(entry.path().join("cmdline")).ok()?;
        let line = String::from_utf8_lossy(&line);
        parts.iter().all(|part| line.contains(part)).then_some(pid)
    });
    found.collect()
}

/// Ends whatever is left of a demo.
pub(crate) struct Left<'a>(pub(crate) &'a Path);

impl Drop for Left<'_> {
    fn drop(&mut self) {
        for process in processes_in(self.0) {
            let _ = kill_process(process, Signal::KILL);
        }
    }
}

#[test]
fn a_demo_that_is_interrupted_cleans_up() {
    claim(Load::BUSY);
    let dir = tempfile::tempdir().unwrap();
    let lab = dir.path().join("lab");
    let left = Left(&lab);
    let mut demo = Running::start(dir.path(), &format!("demo --dir {}", lab.display()));
    // On a busy machine, the steps before may together take longer than the wait for one line.
    while !demo.line("").contains("Creating four VMs") {}
    // Each guest is explained.
    for guest in ["web-1", "web-2", "db"] {
        demo.line(&format!("         {guest} is placed on "));
    }
    demo.signal(Signal::INT);
    let ended = demo.end();
    assert_ne!(ended.code, Some(0));
    assert!(!lab.exists(), "its files are still there");
    assert_eq!(processes_in(left.0), []);
}
