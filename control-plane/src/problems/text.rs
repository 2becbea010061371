//! How problems are worded and grouped.

use std::collections::BTreeMap;

use godwit_proto::api::Severity::{self, Critical, Warning};
use godwit_proto::api::{self, Affected, Notification, ProblemKind as Kind};
use godwit_proto::cluster::{ObjectRef, Receiver};
use godwit_proto::id::Timestamp;

use super::{Batch, Problem};
use crate::state::State;

const MAX_NAMED: usize = 10;
const MAX_DETAIL_BYTES: usize = 400;
/// ntfy turns a message of more than 4096 bytes into an attachment.
const MAX_TEXT_BYTES: usize = 3600;

/// The severity, the titles for one object and for several, and the fix. `%` is the name or the number.
const fn wording(kind: Kind) -> (Severity, &'static str, &'static str, &'static str) {
    match kind {
        Kind::StoreFailed => (
            Critical,
            "Node % cannot write the cluster state",
            "% nodes cannot write the cluster state",
            "Check the disk of its data directory.",
        ),
        Kind::NotMember => (
            Critical,
            "Node % is not a member",
            "% nodes are not members",
            "Check its log, or connect to another node.",
        ),
        Kind::NoQuorum => (
            Critical,
            "Node % has no quorum",
            "% nodes have no quorum",
            "Nothing fails over, changes are rejected, and its HA VMs without a shared disk may be paused. Start the voters, or repair their network or disks; if they are lost for good, see `godwit cluster recover --help`.",
        ),
        Kind::Leaving => (
            Warning,
            "Node % is leaving the cluster",
            "% nodes are leaving the cluster",
            "Its VMs migrate to other nodes first.",
        ),
        Kind::NodeLost => (
            Critical,
            "Node % is lost",
            "% nodes are lost",
            "Check the host and its network.",
        ),
        Kind::VmDown => (
            Critical,
            "VM % is down",
            "% VMs are down",
            "See `godwit vm show`.",
        ),
        Kind::VmStalled => (
            Critical,
            "VM % is stalled",
            "% VMs are stalled",
            "See `godwit vm show`.",
        ),
        Kind::Failover => (
            Warning,
            "VM % failed over",
            "% VMs failed over",
            "Check the services in the guest after the failover.",
        ),
        Kind::VmUnprotected => (
            Warning,
            "HA VM % is unprotected",
            "% HA VMs are unprotected",
            "Failover is not possible now; `godwit vm show` gives the reason.",
        ),
        Kind::NoFailoverCapacity => (
            Warning,
            "Not enough failover capacity if node % fails",
            "Not enough failover capacity",
            "Add a node, or stop or shrink VMs.",
        ),
        Kind::DrainBlocked => (
            Warning,
            "The drain of node % is blocked",
            "% drains are blocked",
            "See `godwit operation list`. `godwit node drain --stop-blocked` shuts down the VMs that cannot migrate.",
        ),
        Kind::VolumeUnavailable => (
            Critical,
            "Volume % is unavailable",
            "% volumes are unavailable",
            "No in-sync replica is usable; see `godwit volume show`.",
        ),
        Kind::VolumeDamaged => (
            Critical,
            "Volume % is damaged",
            "% volumes are damaged",
            "Unless a scrub has repaired it since, restore or verify the data. Then run `godwit volume clear-damage`.",
        ),
        Kind::ReplicasDiffer => (
            Critical,
            "Volume % has conflicting replicas",
            "% volumes have conflicting replicas",
            "Remove the damaged replica with `godwit volume discard-replica`.",
        ),
        Kind::ReplicaDamaged => (
            Warning,
            "The replica of volume % is damaged or unusable",
            "% replicas are damaged or unusable",
            "Check its pool, and see `godwit volume show`.",
        ),
        Kind::VolumeDegraded => (
            Warning,
            "Volume % is degraded",
            "% volumes are degraded",
            "See `godwit volume show`.",
        ),
        Kind::PoolFilling => (
            Warning,
            "Pool % is nearly full",
            "% pools are nearly full",
            "Free or add space, or inodes if `df -i` shows none: VMs pause when their pool is full.",
        ),
        Kind::PoolFailed => (
            Warning,
            "Pool % has an error",
            "% pools have errors",
            "See `godwit pool list`.",
        ),
        Kind::RepositoryDamaged => (
            Critical,
            "Backup target % is damaged",
            "% backup targets are damaged",
            "Run `godwit backup repair`, then `godwit backup verify`.",
        ),
        Kind::RepositoryFileMissing => (
            Warning,
            "A file is missing from backup target %",
            "% files are missing from backup targets",
            "Run `godwit backup repair`, with `--password-file FILE` if a key is missing. If you deleted a snapshot with restic, run `restic prune` first.",
        ),
        Kind::BackupLost => (
            Warning,
            "Backups are missing from backup target %",
            "Backups are missing from % backup targets",
            "Make new backups, copy the missing files back, and run `godwit backup repair`. Add `--accept-loss` if they are gone for good, or another program or cluster deleted them. Until then, prunes free no space.",
        ),
        Kind::BackupOld => (
            Warning,
            "The backup of VM % is too old",
            "% backups are too old",
            "See `godwit job list` and `godwit backup schedule list`.",
        ),
        Kind::BackupFailed => (
            Warning,
            "The last backup of VM % failed",
            "% backups failed",
            "See `godwit job list`.",
        ),
        Kind::BackupMaintenanceFailed => (
            Warning,
            "Job % failed",
            "% backup maintenance jobs failed",
            "See `godwit job list`, and repeat the job.",
        ),
        Kind::CertificateExpiring => (
            Warning,
            "The certificate of % is expiring",
            "% certificates are expiring",
            "Renew the certificate, or revoke an identity that is no longer used.",
        ),
        Kind::ReceiverFailing => (
            Warning,
            "Receiver % is failing",
            "% receivers are failing",
            "Check with `godwit notify test`. A message that no recipient got is retried.",
        ),
        Kind::VmOpen => (
            Warning,
            "VM % has lost its last security group",
            "% VMs have lost their last security group",
            "All inbound traffic is accepted. Add a group, or confirm with `godwit vm set NAME --allow-open`.",
        ),
        Kind::StandbyMissing => (
            Warning,
            "VM % has no armed standby",
            "% VMs have no armed standby",
            "A failover would reboot the guest; see `godwit vm show`.",
        ),
        Kind::PoolUnavailable => (
            Critical,
            "Pool % is unavailable",
            "% pools are unavailable",
            "Check its disk or server, and the host's kernel log. The node gets no VMs or replicas that need the pool.",
        ),
        Kind::NetworkDown => (
            Critical,
            "Network % is down",
            "% networks are down",
            "Check the bridge, its cable and the switch port; a NAT network needs a subnet that the host does not use. The node gets no VMs that need the network.",
        ),
        Kind::VmUnreachable => (
            Critical,
            "VM % is cut off from its network or storage",
            "% VMs are cut off from their network or storage",
            "Repair the host; see `godwit node show`.",
        ),
        Kind::NetworkDegraded => (
            Warning,
            "The network of node % drops packets",
            "The networks of % nodes drop packets",
            "Check the NIC, its cable and the switch port; see `godwit node show`.",
        ),
        Kind::CpuBelowBaseline => (
            Warning,
            "The CPU of node % is below the cluster's baseline",
            "The CPUs of % nodes are below the cluster's baseline",
            "VMs that have the missing features cannot migrate there. Check the firmware settings, microcode and kernel, or accept the loss with `godwit cluster settings --reset-cpu-baseline`.",
        ),
        Kind::ClockSkew => (
            Warning,
            "The clock of node % is wrong",
            "The clocks of % nodes are wrong",
            "Synchronize all hosts with NTP.",
        ),
        Kind::NodeSilent => (
            Critical,
            "Node % does not respond",
            "% nodes do not respond",
            "Its VMs cannot fail over before the HA pause ends. If the host is powered off, run `godwit cluster ha resume --force`.",
        ),
        Kind::HaPaused => (
            Warning,
            "HA is paused",
            "HA is paused",
            "End the pause with `godwit cluster ha resume`.",
        ),
        Kind::RuleBroken => (
            Warning,
            "VM % breaks a required placement rule",
            "% VMs break a required placement rule",
            "Add or uncordon a node that satisfies the rule; see `godwit cluster rebalance`.",
        ),
        Kind::VmDiskErrors => (
            Critical,
            "VM % has had disk errors",
            "% VMs have had disk errors",
            "A guest's file systems may have become read-only. Once the storage works, run `godwit vm reboot`.",
        ),
        Kind::VmBackupUnreadable => (
            Warning,
            "VM % cannot read an attached backup",
            "% VMs cannot read an attached backup",
            "Check the target with `godwit backup verify`. If the reads keep failing, remove the disk with `godwit vm disk remove`, and attach an intact backup.",
        ),
        Kind::NatImpaired => (
            Warning,
            "NAT network % does not fully work",
            "% NAT networks do not fully work",
            "Remove the cause on that host; `godwit doctor` there has the details.",
        ),
        Kind::VmNetwork => (
            Warning,
            "VM % has a network problem",
            "% VMs have network problems",
            "Remove the cause, or migrate the VM. `godwit vm set` changes its ports and its address.",
        ),
        Kind::IdentityExpiring => (
            Warning,
            "Identity % is expiring",
            "% identities are expiring",
            "Create a new identity for its user, then revoke this one.",
        ),
        Kind::Unknown => (Warning, "% has a problem", "% objects have a problem", ""),
    }
}

pub(super) const fn is_critical(kind: Kind) -> bool {
    matches!(wording(kind).0, Critical)
}

/// One entry for each kind, the most severe first, with at most `max_affected` objects.
#[must_use]
pub fn summarize(state: &State, problems: &[Problem], max_affected: usize) -> Vec<api::Problem> {
    let mut groups: BTreeMap<_, Vec<&Problem>> = BTreeMap::new();
    for problem in problems {
        let kind = problem.key.kind;
        groups
            .entry((wording(kind).0, kind))
            .or_default()
            .push(problem);
    }
    let entries = groups.into_iter().map(|((severity, kind), mut group)| {
        group.sort_by(|a, b| a.name.cmp(&b.name));
        let (_, one, many, fix) = wording(kind);
        let (title, detail) = match group[..] {
            [only] => (
                one.replace('%', &only.name),
                capitalize(one_line(&only.detail, MAX_DETAIL_BYTES)),
            ),
            _ => (
                many.replace('%', &group.len().to_string()),
                names(group.iter().map(|one| &*one.name)),
            ),
        };
        let affected = group.iter().take(max_affected).map(|one| Affected {
            object: state.public_reference(one.key.object).into(),
            name: one.name.clone(),
            detail: one_line(&one.detail, MAX_DETAIL_BYTES),
        });
        api::Problem {
            kind,
            severity,
            title,
            message: match detail.trim_end_matches('.') {
                "" => fix.into(),
                detail => format!("{detail}. {fix}"),
            },
            count: group.len() as u64,
            affected: affected.collect(),
        }
    });
    entries.collect()
}

/// The message that `node` sends for a batch. An empty batch gives a test message.
#[must_use]
pub fn notification(state: &State, node: &str, now: Timestamp, batch: &Batch) -> Notification {
    let problems = summarize(state, &batch.raised, Receiver::MAX_ALERTS);
    let mut resolved = summarize(state, &batch.resolved, Receiver::MAX_ALERTS);
    let mut lines = Vec::new();
    for problem in &problems {
        let label = match problem.severity {
            Critical => "Critical",
            Warning => "Warning",
        };
        // Only a leader sends this, and the lost node's last message may have said the opposite.
        let quorum = match problem.kind {
            Kind::NodeLost => " The cluster has a quorum.",
            _ => "",
        };
        lines.push(format!(
            "{label}: {}. {}{quorum}",
            problem.title, problem.message
        ));
    }
    for problem in &mut resolved {
        problem.message = match problem.count {
            1 => String::new(),
            _ => names(problem.affected.iter().map(|one| &*one.name)),
        };
        lines.push(format!("Resolved: {}. {}", problem.title, problem.message));
    }
    let headline = match (problems.first(), resolved.first()) {
        (Some(first), _) => first.title.clone(),
        (None, Some(first)) => format!("Resolved: {}", first.title),
        (None, None) => {
            lines.push(format!("This is a test message from Godwit node {node}."));
            "Test message".into()
        }
    };
    let cluster = state.settings().meta.name.clone();
    let title = match lines.len() - 1 {
        0 => format!("[{cluster}] {headline}"),
        others => format!("[{cluster}] {headline} (and {others} more)"),
    };
    let orphaned = of_removed_nodes(state, &batch.resolved);
    if !orphaned.is_empty() {
        lines.push("The removal of a node also ends the alerts that it sent about itself.".into());
        for mut problem in summarize(state, &orphaned, Receiver::MAX_ALERTS) {
            problem.message.clear();
            resolved.push(problem);
        }
    }
    let text: Vec<_> = lines
        .iter()
        .map(|line| one_line(line, MAX_TEXT_BYTES / lines.len()))
        .collect();
    Notification {
        cluster,
        node: node.into(),
        at: now.into(),
        title: one_line(&title, MAX_DETAIL_BYTES),
        text: text.join("\n"),
        problems,
        resolved,
    }
}

/// What the lost nodes that were removed may have sent about themselves. Only they knew, and they cannot resolve it.
fn of_removed_nodes(state: &State, resolved: &[Problem]) -> Vec<Problem> {
    let removed = resolved.iter().filter(|one| {
        one.key.kind == Kind::NodeLost
            && matches!(one.key.object, ObjectRef::Node(id) if !id.is_worker() && state.node(id).is_none())
    });
    removed
        .flat_map(|one| {
            [Kind::NoQuorum, Kind::StoreFailed]
                .map(|kind| Problem::new(kind, one.key.object, &one.name))
        })
        .collect()
}

/// Text from anywhere as a single line of about `max_bytes` at most.
#[must_use]
pub fn one_line(text: &str, max_bytes: usize) -> String {
    let kept = &text[..text.floor_char_boundary(max_bytes)];
    let line = kept
        .trim()
        .replace(|c: char| c.is_control() || c.is_whitespace(), " ");
    if kept.len() < text.len() {
        line + "..."
    } else {
        line
    }
}

fn capitalize(mut text: String) -> String {
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}

fn names<'a>(sorted: impl Iterator<Item = &'a str>) -> String {
    let mut all = Vec::from_iter(sorted);
    // An object can have several problems of one kind.
    all.dedup();
    let others = all.len().saturating_sub(MAX_NAMED);
    all.truncate(MAX_NAMED);
    let shown = all.join(", ");
    match others {
        0 => format!("Affected: {shown}"),
        _ => format!("Affected: {shown} and {others} more"),
    }
}
