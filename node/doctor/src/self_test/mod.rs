//! `godwit doctor --self-test`: boots the built-in guest, and migrates it to each other node and back.

mod guest_checks;
mod inventory;
mod test_vm;

use std::time::Duration;

use godwit_client::{Client, Endpoint};
use godwit_daemon::host::not_running;
use godwit_lab::{Lab, Options};
use godwit_proto::api::{Node, NodeState, Scheduling};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::signals::Signals;
use godwit_vmm::processor::{Hypervisor, ProcessorChoice};

use self::test_vm::TestVm;
use super::finding::Finding;
use super::host::Host;
use crate::Daemon;

const SUBJECT: &str = "self-test";
/// How long a request may take, and how long it is retried during an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the test. A signal ends it early, after the VM is deleted.
pub fn self_test(daemon: &Daemon, on_step: &dyn Fn(&str)) -> Vec<Finding> {
    let mut test = SelfTest {
        on_step,
        findings: inventory::host(&Host::here()),
    };
    if let Err(error) = test.run(daemon) {
        test.findings.push(Finding::error(SUBJECT, error));
    }
    test.findings
}

struct SelfTest<'a> {
    on_step: &'a dyn Fn(&str),
    findings: Vec<Finding>,
}

impl SelfTest<'_> {
    fn run(&mut self, daemon: &Daemon) -> Result<(), CodedError> {
        let signals =
            Signals::install().map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        let client = daemon.client.clone()?.with_timeout(REQUEST_TIMEOUT);
        match client.cluster_status().wait().map_err(CodedError::from) {
            Ok(_) => self.in_cluster(&client, signals),
            Err(error) if client.is_local() && daemon.is_absent => {
                let text = format!(
                    "using a temporary two-node cluster on this host: {}",
                    error.message
                );
                self.progress(&text);
                self.findings.push(
                    Finding::note(SUBJECT, text)
                        .with_fix("to test real nodes, run this as root on one of them"),
                );
                let lab = temporary_cluster()?;
                let endpoint = Endpoint::socket(lab.socket(0)).with_diagnosis(not_running::reason);
                self.in_cluster(&Client::new(endpoint), signals)
            }
            Err(error) => Err(error),
        }
    }

    fn in_cluster(&mut self, client: &Client, signals: Signals) -> Result<(), CodedError> {
        let client = client
            .with_timeout(REQUEST_TIMEOUT)
            .with_retries(REQUEST_TIMEOUT);
        let mut home = client.cluster_status().wait()?.node.name;
        let mut nodes = client.list::<Node>().wait()?.items;
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let on_witness = nodes.iter().any(|node| node.witness && node.name == home);
        nodes.retain(|node| !node.witness);
        if on_witness && let Some(host) = nodes.iter().find(|node| unavailable(node).is_none()) {
            home.clone_from(&host.name);
        }
        let usage = client.usage().wait().ok();
        self.findings.extend(
            nodes
                .iter()
                .map(|node| inventory::node(node, usage.as_ref())),
        );
        nodes.retain(|node| node.name != home);

        let vm = TestVm::new(client, signals)?;
        let result = self.visit(&vm, &home, &nodes);
        // Also if its creation failed: the request may have taken effect.
        self.progress(&format!("deleting VM {}", vm.name));
        self.findings.push(match vm.delete() {
            Ok(()) => Finding::ok("cleanup", format!("VM {} no longer exists", vm.name)),
            Err(error) => Finding::error("cleanup", error).with_fix(format!(
                "godwit vm stop --force {0}; godwit vm delete {0}",
                vm.name
            )),
        });
        result
    }

    /// A failed migration is a finding, and the test continues. An error means that the VM is no longer usable.
    fn visit(&mut self, vm: &TestVm, home: &str, others: &[Node]) -> Result<(), CodedError> {
        self.progress(&format!("booting VM {} on {home}", vm.name));
        vm.boot(home, 2 * others.len())
            .map_err(|error| during(&format!("boot on {home}"), error))?;
        let text = format!("on {home}: memory and registers verified");
        self.findings.push(Finding::ok("boot", text));
        if others.is_empty() {
            self.findings.push(Finding::note(
                "migration",
                "skipped: the cluster has no other node",
            ));
        }
        let mut source = home;
        for node in others {
            if let Some(reason) = unavailable(node) {
                let text = format!("skipped node {}, which is {reason}", node.name);
                self.findings.push(Finding::note("migration", text));
                continue;
            }
            for target in [node.name.as_str(), home] {
                if source != target && self.migrate(vm, source, target)? {
                    source = target;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the VM now runs on `target`.
    fn migrate(&mut self, vm: &TestVm, source: &str, target: &str) -> Result<bool, CodedError> {
        let route = format!("{source} to {target}");
        self.progress(&format!("migrating from {route}"));
        let failed = |error| during(&route, error);
        match vm.migrate(target).map_err(failed)? {
            Ok(id) => {
                vm.verify().map_err(failed)?;
                let downtime = vm
                    .downtime_ms(&id)
                    .map(|ms| format!(", {ms:.1} ms downtime"));
                let text = format!(
                    "{route}: memory and registers verified{}",
                    downtime.unwrap_or_default()
                );
                self.findings.push(Finding::ok("migration", text));
                Ok(true)
            }
            Err(error) => {
                self.findings
                    .push(Finding::error("migration", failed(error)));
                vm.verify().map_err(failed)?;
                Ok(false)
            }
        }
    }

    fn progress(&self, text: &str) {
        (self.on_step)(text);
    }
}

fn unavailable(node: &Node) -> Option<&'static str> {
    match (&node.state, &node.scheduling) {
        (NodeState::Ready, Scheduling::Enabled) => None,
        (NodeState::Ready, _) => Some("cordoned"),
        _ => Some("not ready"),
    }
}

fn during(step: &str, mut error: CodedError) -> CodedError {
    error.message = format!("{step}: {}", error.message);
    error
}

/// Two nodes on loopback, which are removed with the result.
fn temporary_cluster() -> Result<Lab, CodedError> {
    let program = std::env::current_exe()
        .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
    // The other checks report why KVM is not usable.
    let processor = Hypervisor::open(ProcessorChoice::Kvm)
        .map_or(ProcessorChoice::Software, |_| ProcessorChoice::Kvm);
    let mut lab = Lab::new(Options {
        daemon_options: vec!["--processor".into(), processor.name().into()],
        fast_leases: false,
        interruptible: true,
        ..Options::new(program, SUBJECT, &["local-1", "local-2"])
    })?;
    lab.form()?;
    Ok(lab)
}
