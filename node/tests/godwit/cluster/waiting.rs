//! Waits for the state of a cluster. Prefer the client to a command here: starting a process costs 10 ms of CPU time.

use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::api::{Guest, GuestState};
use godwit_proto::codes::ErrorCode;

use super::{Cluster, NAMES};
use crate::support::PATIENCE;

/// A watch reports neither a change from before it connected, nor anything that is not in the log.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

impl Cluster {
    /// Waits until the only VM on `node` has filled the memory of `workload`. Until then, even a slow migration is short.
    pub(super) fn until_filled(&self, node: usize, workload: &str) {
        self.until("the VM has filled its memory", |cluster| {
            cluster.last_line(node, &format!("{workload} id="))
        });
    }

    /// The node on which a VM runs, according to node `via`.
    pub(super) fn runs_on(&self, via: usize, name: &str) -> Option<usize> {
        let show = self.api(via).show::<Guest>(name);
        let vm = self.until("a quorum", |_| match show.wait() {
            Err(error) if matches!(error.code(), ErrorCode::NoQuorum | ErrorCode::PeerProtocol) => {
                None
            }
            result => Some(result.ok()),
        })?;
        let node = vm.node.filter(|_| vm.state == GuestState::Running)?;
        NAMES.iter().position(|name| node.name == *name)
    }

    /// Waits until a VM runs, and returns its node.
    #[track_caller]
    pub(super) fn until_running(&self, via: usize, name: &str) -> usize {
        self.until_running_on(via, name, |_| true)
    }

    /// Waits until a VM runs on a node that `is_expected`, and returns that node.
    #[track_caller]
    pub(super) fn until_running_on(
        &self,
        via: usize,
        name: &str,
        is_expected: impl Fn(usize) -> bool,
    ) -> usize {
        let deadline = Instant::now() + PATIENCE;
        let watch = || self.api(via).watch_events(None, true).stale(true);
        let mut changes = watch();
        loop {
            match self.runs_on(via, name) {
                Some(node) if is_expected(node) => return node,
                other => assert!(
                    Instant::now() < deadline,
                    "not in time: VM {name} runs on {other:?}"
                ),
            }
            if changes.next_within(RECHECK_INTERVAL).is_err() {
                // The daemon may be restarting.
                thread::sleep(RECHECK_INTERVAL);
                changes = watch();
            }
        }
    }

    /// Polls until `look` returns a value.
    #[track_caller]
    pub(super) fn until<T>(&self, what: &str, mut look: impl FnMut(&Self) -> Option<T>) -> T {
        let start = Instant::now();
        loop {
            if let Some(found) = look(self) {
                return found;
            }
            assert!(start.elapsed() < PATIENCE, "not in time: {what}");
            // Most checks start a process. Polling quickly for a whole lease would take half a core.
            let pause = start.elapsed() / 4;
            thread::sleep(pause.clamp(Duration::from_millis(20), Duration::from_millis(150)));
        }
    }
}
