//! Who ran a guest when, by what the guest itself wrote: its heartbeats, in the serial log of each of its
//! processes. Asks neither daemons nor processes, and sees those that a partition hides from one another.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use crate::support::Background;

const LOOK: Duration = Duration::from_millis(2);

/// One process of the guest.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    /// When its first word was seen.
    pub(super) from: Instant,
    /// When its last was.
    pub(super) to: Instant,
    bytes: u64,
}

/// A thread that watches the guests of some nodes.
pub(super) struct Witness(Background<BTreeMap<PathBuf, Run>>);

impl Witness {
    /// Watches the nodes with these directories.
    pub(super) fn of(nodes: Vec<PathBuf>) -> Self {
        Self(Background::start(move |is_over| {
            let mut runs = BTreeMap::new();
            while !is_over.load(Ordering::Acquire) {
                for node in &nodes {
                    look(node, &mut runs);
                }
                thread::sleep(LOOK);
            }
            runs
        }))
    }

    /// All processes in which guests said something, the first first.
    pub(super) fn end(self) -> Vec<Run> {
        in_order(self.0.end())
    }
}

fn in_order(runs: BTreeMap<PathBuf, Run>) -> Vec<Run> {
    let mut runs: Vec<_> = runs.into_values().collect();
    runs.sort_by_key(|run| run.from);
    runs
}

fn look(node: &Path, runs: &mut BTreeMap<PathBuf, Run>) {
    let Ok(entries) = std::fs::read_dir(node.join("guests")) else {
        return;
    };
    for entry in entries.flatten() {
        let log = entry.path().join("serial.log");
        let Ok(bytes) = std::fs::metadata(&log).map(|found| found.len()) else {
            continue;
        };
        if bytes == 0 {
            continue;
        }
        let now = Instant::now();
        let run = runs.entry(log).or_insert(Run {
            from: now,
            to: now,
            bytes,
        });
        if run.bytes != bytes {
            (run.to, run.bytes) = (now, bytes);
        }
    }
}

/// Whether no two of these ran at once, and each said more than a few words.
pub(super) fn assert_one_after_the_other(runs: &[Run]) {
    for run in runs {
        assert!(run.bytes > 500, "it hardly ran: {runs:?}");
    }
    for pair in runs.windows(2) {
        assert!(pair[0].to < pair[1].from, "two ran at once: {runs:?}");
    }
}

#[test]
fn a_witness_sees_two_that_write_by_turns_and_not_one_after_the_other() {
    use std::io::Write;

    let seen = |turns: &[&str]| {
        let node = tempfile::tempdir().unwrap();
        let mut runs = BTreeMap::new();
        for guest in turns {
            let dir = node.path().join("guests").join(guest);
            std::fs::create_dir_all(&dir).unwrap();
            let mut options = std::fs::File::options();
            let log = options.append(true).create(true);
            let mut log = log.open(dir.join("serial.log")).unwrap();
            log.write_all(&[b'x'; 300]).unwrap();
            look(node.path(), &mut runs);
        }
        let runs = in_order(runs);
        assert_eq!(runs.len(), 2);
        std::panic::catch_unwind(|| assert_one_after_the_other(&runs)).is_err()
    };
    assert!(!seen(&["a.1", "a.1", "a.2", "a.2"]));
    assert!(seen(&["a.1", "a.2", "a.1", "a.2"]));
}
