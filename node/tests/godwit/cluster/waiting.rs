//! Waits for the state of a cluster. Prefer the client to a command here: starting a process costs 10 ms of CPU time.

use std::cell::RefCell;

use godwit_proto::api::{Guest, GuestState, Network, Node, NodeState, Resource, Volume};
use godwit_proto::codes::ErrorCode;
use godwit_testkit::{Observation, observed, until};
use serde_json::Value;

use super::volume_safety::assert_no_write_lost;
use super::{Cluster, NAMES};
use crate::support::{PATIENCE, field, string};

thread_local! {
    /// What this thread last got from a cluster, which a wait shows when it fails.
    pub(super) static LAST_SEEN: RefCell<String> = RefCell::default();
}

impl Cluster {
    /// Polls until `look` returns `true` or a value.
    #[track_caller]
    pub(super) fn until<O: Observation>(
        &self,
        what: &str,
        mut look: impl FnMut(&Self) -> O,
    ) -> O::Value {
        LAST_SEEN.take();
        until(what, || {
            look(self).into_result().map_err(|_| LAST_SEEN.take())
        })
    }

    /// The cluster's status according to a node, or null if that does not answer.
    pub(super) fn status(&self, node: usize) -> Value {
        let status = self.api(node).cluster_status().raw().wait();
        LAST_SEEN.set(format!("{status:?}"));
        status.unwrap_or_default()
    }

    /// What `vm show` would print at node `via`.
    #[track_caller]
    pub(super) fn vm(&self, via: usize, name: &str) -> Value {
        self.show::<Guest>(via, name)
    }

    /// As [`Self::vm`], but asks only once, and returns null if that fails.
    pub(super) fn try_vm(&self, via: usize, name: &str) -> Value {
        let vm = self.api(via).show::<Guest>(name).raw().wait();
        LAST_SEEN.set(format!("{vm:?}"));
        vm.unwrap_or_default()
    }

    /// What `volume show` would print at node `via`.
    #[track_caller]
    pub(super) fn volume(&self, via: usize, name: &str) -> Value {
        self.show::<Volume>(via, name)
    }

    /// What `node show` would print at node `via`.
    #[track_caller]
    pub(super) fn node(&self, via: usize, node: usize) -> Value {
        self.show::<Node>(via, NAMES[node])
    }

    #[track_caller]
    pub(super) fn show<T: Resource>(&self, via: usize, name: &str) -> Value {
        let show = self.api(via).with_retries(PATIENCE).show::<T>(name);
        let object = show.raw().wait().unwrap();
        LAST_SEEN.set(object.to_string());
        object
    }

    /// Waits until the cluster has the feature level of this build.
    #[track_caller]
    pub(super) fn until_current_level(&self) {
        self.until("the cluster has the current level", |cluster| {
            cluster.has_current_level(0)
        });
    }

    /// Waits until all replicas of a volume are in sync.
    #[track_caller]
    pub(super) fn until_in_sync(&self, name: &str) {
        self.until("the volume is in sync", |cluster| {
            cluster.volume(0, name)["replication"]["state"] == "in-sync"
        });
    }

    /// Waits until a node has no guest process that answers.
    #[track_caller]
    pub(super) fn until_no_guest_on(&self, node: usize) {
        until("no guest process is left", || {
            self.processes(node).is_empty()
        });
    }

    /// Waits until the only VM on `node` has printed a line that begins with `start`, and returns the last such line.
    #[track_caller]
    pub(super) fn until_line(&self, node: usize, start: &str) -> String {
        until(&format!("the guest prints {start:?}"), || {
            self.last_line(node, start)
        })
    }

    /// Waits until a migration has a receipt, and returns that.
    #[track_caller]
    pub(super) fn receipt(&self, via: usize, migration: &Value) -> Value {
        let show = format!("migration receipt {}", string(&migration["name"]));
        self.until("there is a receipt", |cluster| {
            let found = cluster.ask(via, &show);
            (found.code == Some(0)).then_some(found.document)
        })
    }

    /// Waits until the only VM on `node` has made more than `writes` disk writes, checks that it lost none, and returns their number.
    #[track_caller]
    pub(super) fn until_writes_beyond(&self, node: usize, writes: u64) -> u64 {
        self.until("the guest writes", |cluster| {
            let line = cluster.last_line(node, "blk ")?;
            assert_no_write_lost(&line);
            Some(field(&line, "writes")).filter(|now| *now > writes)
        })
    }

    /// Waits until `node` can read through a leader, unless it has another reason to refuse.
    #[track_caller]
    pub(super) fn until_quorum(&self, node: usize) {
        let read = self.api(node).list::<Network>();
        until("the node has a quorum", || match read.wait() {
            Err(error) if error.code() == ErrorCode::NoQuorum => Err(error),
            _ => Ok(()),
        });
    }

    /// Waits until a daemon that was started again holds its node's lease.
    #[track_caller]
    pub(super) fn until_ready(&self, node: usize) {
        let readiness = self.api(node).readiness();
        until("the daemon is ready", || {
            let readiness = readiness.wait();
            observed(readiness.as_ref().is_ok_and(|it| it.ready), &readiness)
        });
        self.until_state(node, node, NodeState::Ready);
    }

    /// Waits until the lease of `node` has expired, according to node `via`.
    #[track_caller]
    pub(super) fn until_lost(&self, via: usize, node: usize) {
        self.until_state(via, node, NodeState::Lost);
    }

    #[track_caller]
    fn until_state(&self, via: usize, node: usize, expected: NodeState) {
        let show = self.api(via).show::<Node>(NAMES[node]);
        until(&format!("node {} is {expected:?}", NAMES[node]), || {
            let state = show.wait().map(|node| node.state);
            observed(state.as_ref().ok() == Some(&expected), &state)
        });
    }

    /// Waits until a VM has filled the memory of its workload. Until then, even a slow migration is short.
    #[track_caller]
    pub(super) fn until_filled(&self, name: &str) {
        self.until("the VM has filled its memory", |cluster| {
            let log = cluster.serial_log(&cluster.try_vm(0, name));
            log.is_some_and(|log| log.contains(" filled="))
        });
    }

    /// The node on which a VM runs, according to node `via`.
    pub(super) fn runs_on(&self, via: usize, name: &str) -> Option<usize> {
        let show = self.api(via).show::<Guest>(name);
        let vm = until("the node has a quorum", || match show.wait() {
            Err(error) if error.code() == ErrorCode::NoQuorum => Err(error),
            result => Ok(result.ok()),
        })?;
        LAST_SEEN.set(format!("VM {name} is {:?} on {:?}", vm.state, vm.node));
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
        self.until(&format!("VM {name} runs where it should"), |cluster| {
            cluster.runs_on(via, name).filter(|node| is_expected(*node))
        })
    }
}
