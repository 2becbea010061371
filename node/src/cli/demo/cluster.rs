//! The demo's three nodes, and the VMs that must run on them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use godwit_chaos::canary::Canaries;
use godwit_client::{Client, Endpoint, StopMode};
use godwit_lab::processes::Role;
use godwit_lab::{Lab, Options, Place};
use godwit_proto::api::{Guest, GuestState};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_vmm::processor::ProcessorChoice;

use crate::cli::common::session::local_endpoint;

/// The names of the nodes.
pub(super) const NODES: [&str; 3] = ["alpha", "bravo", "charlie"];
/// How long the cluster may have no leader during a request. A busy machine can cause an election.
const NO_LEADER: Duration = Duration::from_secs(30);

/// The demo's cluster. Dropping it removes it.
pub(super) struct Cluster {
    pub(super) lab: Lab,
    /// The names of the VMs that must run.
    pub(super) guests: Vec<String>,
    /// What the VMs report about their memory and disks.
    pub(super) canaries: Arc<Canaries>,
}

impl Cluster {
    /// Chooses a directory and three free ports.
    pub(super) fn new(
        dir: Option<&Path>,
        processor: ProcessorChoice,
        canaries: Arc<Canaries>,
    ) -> Result<Self, CodedError> {
        let program = std::env::current_exe();
        let program = program.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        let usual = Options::new(program, "demo", &NODES);
        let lab = Lab::new(Options {
            daemon_options: vec!["--processor".into(), processor.name().into()],
            place: dir.map_or(usual.place.clone(), |dir| Place::At(dir.into())),
            interruptible: true,
            ..usual
        })?;
        let guests = Vec::new();
        Ok(Self {
            lab,
            guests,
            canaries,
        })
    }

    /// The addresses of all nodes.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let sockets = (0..NODES.len()).map(|index| self.lab.socket(index));
        sockets.map(local_endpoint).collect()
    }

    /// A client of a node's API.
    pub(super) fn client(&self, index: usize) -> Client {
        Client::new(local_endpoint(self.lab.socket(index))).with_retries(NO_LEADER)
    }

    /// A node whose daemon runs, other than `not`.
    pub(super) fn other(&self, not: usize) -> usize {
        let runs = |&index: &usize| index != not && self.lab.has_daemon(index);
        (0..NODES.len()).find(runs).unwrap_or(0)
    }

    /// The ids of a node's VM processes.
    pub(super) fn vm_processes(&self, index: usize) -> Vec<i32> {
        let mut processes = self.lab.processes(index);
        processes.retain(|process| process.role == Role::Vm);
        processes.iter().map(|process| process.pid).collect()
    }

    /// Calls `poll` until it returns a value.
    pub(super) fn until<T>(
        &self,
        what: &str,
        mut poll: impl FnMut(&Self) -> Result<Option<T>, CodedError>,
    ) -> Result<T, CodedError> {
        self.lab.until(what, |_| poll(self))
    }

    /// Waits until all VMs run. On a busy machine one may pause until its node's lease is renewed.
    pub(super) fn until_all_run(&self) -> Result<(), CodedError> {
        self.until("all VMs are running", |cluster| {
            Ok(cluster.missing().is_empty().then_some(()))
        })
    }

    /// Stops a VM, and waits until it has left its node. `what` names that wait.
    pub(super) fn force_off(
        &self,
        client: &Client,
        vm: &str,
        what: &str,
    ) -> Result<(), CodedError> {
        client.stop_guest(vm, StopMode::Force).wait()?;
        let show = client.show::<Guest>(vm);
        self.until(what, |_| Ok(show.wait()?.node.is_none().then_some(())))
    }

    /// The VMs that must run and do not.
    pub(super) fn missing(&self) -> Vec<String> {
        let api = self.lab.api(self.other(usize::MAX));
        let found = api.list::<Guest>().stale(true).wait();
        let found = found.map(|page| page.items).unwrap_or_default();
        let runs = |name: &String| {
            found
                .iter()
                .any(|vm| vm.name == *name && vm.state == GuestState::Running)
        };
        let guests = self.guests.iter();
        guests.filter(|name| !runs(name)).cloned().collect()
    }

    /// How the user can continue with the cluster.
    pub(super) fn how_to_continue(&self) -> String {
        let socket = self.lab.socket(self.other(usize::MAX));
        let program = std::env::current_exe().unwrap_or_else(|_| "godwit".into());
        let commands = ["cluster status", "vm list", "node list", "event watch"];
        let commands = commands.map(|command| format!("  {} {command}\n", program.display()));
        format!(
            "\nThe cluster is still running. To use it:\n  export GODWIT_SOCKET={}\n{}\
             Its processes and files are in {}.",
            socket.display(),
            commands.concat(),
            self.lab.dir().display()
        )
    }
}
