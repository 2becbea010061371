//! A node's disk hangs. Its VM continues on the other replica, and then migrates there (REP-33, HLT-09).
//!
//! This step runs before the other VMs exist. All nodes share one real disk, and while other VMs keep that busy, a node takes a
//! hang for overload, and waits up to 20 s.

use std::time::{Duration, Instant};

use godwit_chaos::ledger::Replies;
use godwit_lab::SyncGate;
use godwit_proto::api::{Guest, Node, NodeState};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::cluster::{Cluster, NODES};
use super::ledger::{self, ENOUGH_REPLIES};
use super::report::Report;
use super::steps::node_of;

/// The node whose disk hangs. It has joined last, so its restarts rarely cause an election.
const VICTIM: usize = NODES.len() - 1;
/// Longer than any node waits for a disk if another replica works.
const SILENCE_LIMIT: Duration = Duration::from_secs(45);
/// A longer gap is not the usual one of 2 s, so the demo explains it.
const USUAL_GAP_LIMIT: Duration = Duration::from_secs(5);

pub(super) fn hang(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let node = NODES[VICTIM];
    let step = report.begin(
        "hang a disk",
        "Leave a hanging disk",
        &format!("Simulating a hanging disk on node {node}: no flush in its pool returns."),
    );
    let lab = &mut cluster.lab;
    let pool = lab.data_dirs()[VICTIM].join(lab.pool_dir("default"));
    let gated = SyncGate::around(&pool, || {
        lab.kill_daemon(VICTIM);
        lab.start(VICTIM)
    });
    let detail = match gated {
        Err(error) => format!("skipped: this needs seccomp user notifications ({error})"),
        Ok((gate, started)) => {
            let detail = started.and_then(|()| run_gated(cluster, &gate, report));
            // No process may outlive the gate, and with `--keep` the cluster outlives the demo.
            cluster.lab.kill_node(VICTIM);
            let detail = detail?;
            cluster.lab.start(VICTIM)?;
            until_victim_is_ready(cluster)?;
            detail
        }
    };
    report.done(&step, &detail);
    Ok(())
}

fn until_victim_is_ready(cluster: &Cluster) -> Result<(), CodedError> {
    cluster.lab.until_listening(VICTIM)?;
    cluster.until("the node is ready", |cluster| {
        let node = cluster.client(VICTIM).show::<Node>(NODES[VICTIM]).wait()?;
        Ok((node.state == NodeState::Ready).then_some(()))
    })
}

/// Takes a new VM through the hang, deletes it, and describes what its client has seen.
fn run_gated(
    cluster: &mut Cluster,
    gate: &SyncGate,
    report: &mut Report,
) -> Result<String, CodedError> {
    until_victim_is_ready(cluster)?;
    let (client, name, from) = (cluster.client(0), "orders", NODES[VICTIM]);
    client
        .create(&ledger::prepare(&client, name, from)?)
        .wait()?;
    let vm = cluster.until(&format!("{name} replies"), |cluster| {
        let vm = client.show::<Guest>(name).wait()?;
        Ok(ledger::is_ready(cluster, &vm)?.then_some(vm))
    })?;
    report.say(&format!(
        "a client talks to the new VM {name}, which flushes to its replicated disk before each reply"
    ));
    gate.set_closed(true);
    let replies = until_migrated(cluster, &vm);
    gate.set_closed(false);
    let replies = replies?;
    let to = NODES[node_of(&client, name)?];
    ledger::delete(cluster, name, 0)?;
    report.disk_hang(&replies, from, to);
    if replies.gap > USUAL_GAP_LIMIT {
        report.say(
            "the gap is usually 2 s; to rule out overload, a node waits up to 20 s if the real disk is busy,\n\
             and 10 s on tmpfs, overlayfs, Btrfs or ZFS (--dir selects another file system)",
        );
    }
    Ok(format!(
        "{name} continued on its other replica and migrated from {from} to {to} without a reboot: \
         {} ms gap in flushes and replies, {} of {} replies lost",
        replies.gap.as_millis(),
        replies.lost,
        replies.count
    ))
}

/// Waits until the VM has replied for a while from another node. Returns its replies with their longest gap.
fn until_migrated(cluster: &Cluster, vm: &Guest) -> Result<Replies, CodedError> {
    let before = cluster.canaries.replies(&vm.id);
    let (mut count, mut replied_at) = (before.count, Instant::now());
    let (mut gap, mut count_on_source) = (Duration::ZERO, count);
    // No request to the API, because its time would count as a gap.
    let replies = cluster.until("the VM replies from another node", |cluster| {
        let (replies, silence) = (cluster.canaries.replies(&vm.id), replied_at.elapsed());
        if replies.count == count && silence > SILENCE_LIMIT {
            let text = format!("VM {} has not replied for {} s", vm.name, silence.as_secs());
            return Err(CodedError::new(ErrorCode::TimedOut, text));
        } else if replies.count == count {
            return Ok(None);
        }
        (count, replied_at, gap) = (replies.count, Instant::now(), gap.max(silence));
        if replies.epoch == before.epoch {
            count_on_source = count;
        }
        Ok((count >= count_on_source + ENOUGH_REPLIES).then_some(Replies { gap, ..replies }))
    })?;
    if replies.has_booted {
        let text = format!("VM {} rebooted while its disk hung", vm.name);
        return Err(CodedError::new(ErrorCode::Other, text));
    }
    Ok(replies)
}
