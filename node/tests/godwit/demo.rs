//! The main job, as the README tells to try it.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use godwit_testkit::{Load, claim};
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
    let mut demo = Running::start(dir.path(), &["demo", "--json", "--keep", "--dir", place]);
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
    let deadline = Instant::now() + PATIENCE;
    loop {
        let shown = godwit(dir.path(), &["vm", "list", "--socket", socket]);
        let running = shown.stdout.iter().filter(|line| line.contains("running"));
        if running.count() == 4 {
            break;
        }
        assert!(Instant::now() < deadline, "{:?}", shown.stdout);
        sleep(Duration::from_millis(100));
    }
}

/// Processes that work in a directory, by their command lines.
pub(crate) fn processes_in(dir: &Path) -> Vec<Pid> {
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    let found = entries.filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let line = std::fs::read(entry.path().join("cmdline")).ok()?;
        let is_its = String::from_utf8_lossy(&line).contains(dir.to_str()?);
        is_its.then_some(pid)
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
    let mut demo = Running::start(dir.path(), &["demo", "--dir", lab.to_str().unwrap()]);
    // Each guest is explained.
    for guest in ["web-1", "web-2", "db"] {
        demo.line(&format!("         {guest} is placed on "));
    }
    kill_process(Pid::from_raw(demo.pid()).unwrap(), Signal::INT).unwrap();
    let ended = demo.end();
    assert_ne!(ended.code, Some(0));
    assert!(!lab.exists(), "its files are still there");
    assert_eq!(processes_in(left.0), []);
}
