//! `godwit doctor`: looks for what keeps Godwit from working well on this machine.
//!
//! Each file has a group of checks: a part that reads, and pure functions that judge. The groups run at the same time, and
//! one that hangs, as on a dead file server, does not hold up the others.

mod clock;
mod conditions;
mod disk;
mod finding;
mod firewall;
mod firmware;
mod host;
mod identity;
mod kernel;
mod limits;
mod members;
mod memory;
mod network;
mod node;
mod pools;
mod priority;
mod processor;
mod report;
mod self_test;
mod tpm;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use godwit_network::Range;
use godwit_proto::api::{Network, Node, Pool};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::{process_ids, unix_path};
use serde_json::json;

use self::finding::{Finding, lines};
use self::host::Host;
use self::node::Setup;
use crate::cli::common::args::DATA_DIR;
use crate::cli::common::format::Format;
use crate::cli::common::session::{Reach, print};

/// How long all checks may take together.
const PATIENCE: Duration = Duration::from_secs(8);
/// How long the daemon may take for each answer. It waits half a second for a dead member.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// How long a daemon that has just started may take to find a leader.
const ELECTION_TIME: Duration = Duration::from_secs(3);

const EXAMPLES: &str = "\
Each line starts with `ok`, `note` (works, but could be improved) or `problem`
(does not work). The exit code is that of the first problem, or 0 if there is none.
See `godwit --help` for exit codes.

Examples:
  sudo godwit doctor
  sudo godwit doctor -o json
  sudo godwit doctor --self-test
  sudo godwit doctor --report godwit-report.json";

/// Check this host for problems and suggest fixes
///
/// Run this on a new host, before and after it becomes a node. Without --self-test or --report, it changes nothing. Some checks
/// need root.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(super) struct Doctor {
    #[command(flatten)]
    reach: Reach,
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    /// Also boot a small test VM, migrate it to each other node and back, and delete it. Without a daemon, use a
    /// temporary cluster on this host
    #[arg(long, help_heading = None)]
    self_test: bool,
    /// Also run the self-test, and write a new file for a bug report, with the hardware, checks and recent warnings of all
    /// nodes. It has names and addresses, but no keys, labels or guest data
    #[arg(long, value_name = "FILE", help_heading = None)]
    report: Option<PathBuf>,
    /// Same as -o json
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

impl Doctor {
    pub(super) fn execute(&self) -> ExitCode {
        let mut output = self.reach.output();
        if self.json {
            output.format = Format::Json;
        }
        let report = match self
            .report
            .as_deref()
            .map(report::Report::create)
            .transpose()
        {
            Ok(report) => report,
            Err(error) => return output.fail(&error),
        };
        let mut findings = self.look();
        if self.self_test || report.is_some() {
            findings.extend(self_test::run(&self.reach.for_this_host(), output));
        }
        if let Some((report, path)) = report.zip(self.report.as_ref()) {
            findings.push(match report.write(&self.reach.for_this_host(), &findings) {
                Ok(()) => Finding::ok(
                    "report",
                    format!("wrote {}; read it before you share it", path.display()),
                ),
                Err(error) => Finding::error("report", error),
            });
        }
        let problems: Vec<_> = findings.iter().filter_map(Finding::code).collect();
        let printed = match output.is_for_people() {
            true => print(&lines(&findings)),
            false => print(&output.format.document(&json!({"findings": findings}))),
        };
        let healthy = printed.and_then(|()| match problems[..] {
            [] => Ok(()),
            [first, ..] => {
                let text = match problems.len() {
                    1 => "found 1 problem".to_owned(),
                    count => format!("found {count} problems"),
                };
                Err(CodedError::new(ErrorCode::Other, text).with_number(first))
            }
        });
        match healthy {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => output.fail(&error),
        }
    }

    /// Checks that a witness skips, because it runs no VMs.
    fn for_vms(&self, subject: &'static str, look: impl FnOnce(&Found) + Send + 'static) -> Group {
        let data_dir = self.data_dir.clone();
        Group::new(subject, move |found| {
            if !Setup::of(&data_dir).is_witness() {
                look(found);
            }
        })
    }

    fn look(&self) -> Vec<Finding> {
        let host = Host::here();
        let (data_dir, reach) = (self.data_dir.clone(), self.reach.for_this_host());
        let (for_memory, for_node) = (host.clone(), host.clone());
        let (disk, for_network) = (self.data_dir.clone(), self.data_dir.clone());
        let to_daemon = reach.clone();
        let for_firewall = (host.clone(), data_dir.clone(), reach.clone());
        let groups = [
            self.for_vms("processors", move |found| found.add(processor::look(&host))),
            self.for_vms("memory", move |found| found.add(memory::look(&for_memory))),
            self.for_vms("kernel", |found| found.add(kernel::check(&Host::here()))),
            self.for_vms(firmware::SUBJECT, |found| found.add(firmware::check())),
            self.for_vms(tpm::SUBJECT, |found| found.add(tpm::look())),
            Group::new("disk", move |found| found.add(disk::look(&disk))),
            Group::new("clock", |found| found.add(clock::look())),
            self.for_vms("network", move |found| {
                found.add(network::look(&for_network, subnet(&to_daemon)));
            }),
            Group::new("node", move |found| {
                look_at_node(found, &for_node, &reach, &data_dir);
            }),
            Group::new("firewall", move |found| {
                let (host, data_dir, reach) = for_firewall;
                found.add(firewall::look(
                    &host,
                    &Setup::of(&data_dir),
                    &networks(&reach).unwrap_or_default(),
                ));
            }),
        ];
        let deadline = Instant::now() + PATIENCE;
        groups
            .into_iter()
            .flat_map(|group| group.findings(deadline))
            .collect()
    }
}

/// Where a group of checks puts its findings.
struct Found(Sender<Vec<Finding>>);

impl Found {
    fn add(&self, findings: impl IntoIterator<Item = Finding>) {
        // After its time nobody reads what a group finds.
        let _ = self.0.send(findings.into_iter().collect());
    }
}

/// Checks that run in a thread of their own.
struct Group {
    subject: &'static str,
    found: Receiver<Vec<Finding>>,
}

impl Group {
    fn new(subject: &'static str, look: impl FnOnce(&Found) + Send + 'static) -> Self {
        let (sender, found) = mpsc::channel();
        thread::spawn(move || look(&Found(sender)));
        Self { subject, found }
    }

    /// What the checks find until the deadline.
    fn findings(self, deadline: Instant) -> Vec<Finding> {
        let mut findings = Vec::new();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.found.recv_timeout(left) {
                Ok(more) => findings.extend(more),
                Err(RecvTimeoutError::Disconnected) => return findings,
                Err(RecvTimeoutError::Timeout) => {
                    let text = format!("check timed out after {} s", PATIENCE.as_secs());
                    let late = Finding::problem(self.subject, ErrorCode::Busy, text);
                    findings.push(late.with_fix("check for a hung file server or process"));
                    return findings;
                }
            }
        }
    }
}

/// This machine as a node, and the others as its daemon sees them.
fn look_at_node(found: &Found, host: &Host, reach: &Reach, data_dir: &Path) {
    let setup = Setup::of(data_dir);
    let client = reach
        .client()
        .map(|client| client.with_timeout(ANSWER_TIME));
    let status = client.clone().and_then(|client| {
        let deadline = Instant::now() + ELECTION_TIME;
        loop {
            let status = client.cluster_status().wait()?;
            if status.quorum || Instant::now() >= deadline {
                return Ok(status);
            }
            thread::sleep(ELECTION_TIME / 30);
        }
    });
    found.add(setup.look(host, &status));
    let daemon = status.as_ref().ok().and_then(|_| daemon(&reach.path()));
    found.add(limits::look(host, daemon));
    found.add(daemon.and_then(|daemon| priority::look(host, daemon)));
    found.add(reach.identity().map(|path| identity::look(&path)));
    let (Ok(status), Ok(client)) = (status, client) else {
        return;
    };
    match client.list::<Pool>().stale(true).wait() {
        Ok(page) => found.add(pools::look(&status.node.id, &page.items)),
        Err(error) => found.add([Finding::error("pool", error.into())]),
    }
    found.add(members::latency(&status.slow_links));
    let nodes = client.list::<Node>().stale(true).wait();
    match (nodes.map(|page| page.items), client.usage().wait()) {
        (Ok(nodes), Ok(usage)) => {
            found.add(conditions::check(&status.node.id, &nodes));
            found.add(members::look(&status.node.id, &nodes, &usage));
            found.add(members::mtu(&members::ways(&status.node.id, &nodes)));
        }
        (Err(error), _) | (_, Err(error)) => found.add([Finding::error("members", error.into())]),
    }
}

/// The cluster's networks, if the daemon responds.
fn networks(reach: &Reach) -> Option<Vec<Network>> {
    let client = reach.client().ok()?.with_timeout(ANSWER_TIME);
    Some(client.list::<Network>().stale(true).wait().ok()?.items)
}

/// The subnet of the cluster's NAT network, if the daemon knows one.
fn subnet(reach: &Reach) -> Option<Range> {
    networks(reach)?
        .into_iter()
        .find_map(|network| network.subnet?.parse().ok())
}

/// The process that listens at a socket.
fn daemon(socket: &Path) -> Option<i32> {
    let connection = unix_path::connect(socket).ok()?;
    Some(process_ids::peer(&connection).ok()?.as_raw_pid())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_that_hangs_does_not_hold_up_the_others_and_keeps_what_it_found() {
        let (release, held) = mpsc::channel::<()>();
        let (report, reported) = mpsc::channel();
        let hanging = Group::new("slow", move |found| {
            found.add([Finding::ok("first", "")]);
            report.send(()).unwrap();
            let _ = held.recv();
        });
        let quick = Group::new("quick", |found| found.add([Finding::ok("second", "")]));
        reported.recv().unwrap();
        let found = hanging.findings(Instant::now());
        assert_eq!((found.len(), found[1].code()), (2, Some(75)));
        assert_eq!(quick.findings(Instant::now() + PATIENCE).len(), 1);
        drop(release);
    }
}
