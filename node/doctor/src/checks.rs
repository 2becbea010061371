//! Runs the groups of checks concurrently, so that one that hangs, as on a dead file server, does not hold up the others.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use godwit_network::Range;
use godwit_proto::api::{Network, Node, Pool};
use godwit_proto::codes::ErrorCode;
use godwit_system::{process_ids, unix_path};

use crate::host::Host;
use crate::node::Setup;
use crate::{
    Daemon, Finding, clock, conditions, disk, firewall, firmware, identity, kernel, limits,
    members, memory, network, pools, priority, processor, tpm,
};

/// How long all checks may take together.
const TIMEOUT: Duration = Duration::from_secs(8);
/// How long the daemon may take for each answer. It waits half a second for a dead member.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// How long a daemon that has just started may take to find a leader.
const ELECTION_TIME: Duration = Duration::from_secs(3);

/// Checks this host, and the cluster as its daemon sees it. Changes nothing.
#[must_use]
pub fn check(daemon: &Daemon, data_dir: &Path) -> Vec<Finding> {
    type Check = fn(&Found, &Host, &Daemon, &Path);
    let shared = Arc::new((daemon.clone(), data_dir.to_owned()));
    let start = |subject, is_for_vms: bool, check: Check| {
        let shared = Arc::clone(&shared);
        Group::new(subject, move |found| {
            let (daemon, data_dir) = &*shared;
            if !is_for_vms || !Setup::of(data_dir).is_witness() {
                check(found, &Host::here(), daemon, data_dir);
            }
        })
    };
    let for_vms = |subject, check: Check| start(subject, true, check);
    let for_all = |subject, check: Check| start(subject, false, check);
    let groups = [
        for_vms("processors", |found, host, _, _| {
            found.add(processor::look(host));
        }),
        for_vms("memory", |found, host, _, _| found.add(memory::look(host))),
        for_vms("kernel", |found, host, _, _| found.add(kernel::check(host))),
        for_vms(firmware::SUBJECT, |found, _, _, _| {
            found.add(firmware::check());
        }),
        for_vms(tpm::SUBJECT, |found, _, _, _| found.add(tpm::look())),
        for_all("disk", |found, _, _, data_dir| {
            found.add(disk::look(data_dir));
        }),
        for_all("clock", |found, _, _, _| found.add(clock::look())),
        for_vms("network", |found, _, daemon, data_dir| {
            found.add(network::look(data_dir, subnet(daemon)));
        }),
        for_all("node", look_at_node),
        for_all("firewall", |found, host, daemon, data_dir| {
            let networks = networks(daemon).unwrap_or_default();
            found.add(firewall::look(host, &Setup::of(data_dir), &networks));
        }),
    ];
    let deadline = Instant::now() + TIMEOUT;
    let findings = groups.into_iter().map(|group| group.findings(deadline));
    findings.flatten().collect()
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
                    let text = format!("check timed out after {} s", TIMEOUT.as_secs());
                    let late = Finding::problem(self.subject, ErrorCode::Busy, text);
                    findings.push(late.with_fix("check for a hung file server or process"));
                    return findings;
                }
            }
        }
    }
}

/// This machine as a node, and the others as its daemon sees them.
fn look_at_node(found: &Found, host: &Host, daemon: &Daemon, data_dir: &Path) {
    let setup = Setup::of(data_dir);
    let client = daemon
        .client
        .clone()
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
    let process = status.as_ref().ok().and_then(|_| listener(&daemon.socket));
    found.add(limits::look(host, process));
    found.add(process.and_then(|process| priority::look(host, process)));
    found.add(daemon.identity.as_deref().map(identity::look));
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
fn networks(daemon: &Daemon) -> Option<Vec<Network>> {
    let client = daemon.client.as_ref().ok()?.with_timeout(ANSWER_TIME);
    Some(client.list::<Network>().stale(true).wait().ok()?.items)
}

/// The subnet of the cluster's NAT network, if the daemon knows one.
fn subnet(daemon: &Daemon) -> Option<Range> {
    networks(daemon)?
        .into_iter()
        .find_map(|network| network.subnet?.parse().ok())
}

/// The process that listens at a socket.
fn listener(socket: &Path) -> Option<i32> {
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
        assert_eq!(quick.findings(Instant::now() + TIMEOUT).len(), 1);
        drop(release);
    }
}
