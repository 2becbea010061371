//! `godwit cluster status`.

use std::process::ExitCode;

use clap::Args;
use godwit_proto::api::{Admitted, ClusterStatus, Counts, Problem, SlowLink, Standing};

use crate::cli::common::by_name;
use crate::cli::common::session::Reach;
use crate::cli::common::table::Facts;
use crate::cli::common::text::{MAX_SHOWN, age, names, sign, without_kvm};
use crate::cli::node::drain::survival;

/// Show this node's view of the cluster status, even without quorum
#[derive(Args, Debug)]
pub(crate) struct Status {
    #[command(flatten)]
    reach: Reach,
}

impl Status {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.run(|session| {
            let document = session.client.cluster_status().raw().wait()?;
            session.write(document, facts)
        })
    }
}

fn facts(status: &ClusterStatus) -> String {
    // The term and the revision help to compare the views of nodes that have lost contact.
    let is_cut_off = !status.quorum || status.fault.is_some();
    let leader = match &status.leader {
        Some(leader) if !is_cut_off => leader.name.clone(),
        Some(leader) => format!("{}, term {}", leader.name, status.term),
        None => format!("unknown, term {}", status.term),
    };
    let majority = match (status.quorum, &status.fault) {
        (true, _) => "reachable",
        (false, None) => "NOT reachable: changes are rejected, and reads require --stale",
        (false, Some(_)) => "unknown to this node: query another node",
    };
    let changing = match status.voters_changing {
        true => " (changing)",
        false => "",
    };
    let voters = status.voters.iter().map(|voter| match voter.reachable {
        Some(false) => format!("{} (not responding)", voter.name),
        _ => voter.name.clone(),
    });
    let mut voters: Vec<String> = voters.collect();
    voters.sort_by(|one, other| by_name::compare(one, other));
    let has_peers = is_cut_off || voters.len() > 1 || status.nodes.values().sum::<u64>() > 1;
    let (nodes, guests, volume_counts) = match &status.unconfirmed {
        Some(shown) => (&shown.nodes, &shown.guests, &shown.volumes),
        None => (&status.nodes, &status.guests, &status.volumes),
    };
    let unconfirmed = status
        .unconfirmed
        .as_ref()
        .map(|found| format!("{} (last confirmed {} ago)", found.reason, age(found.since)));
    let facts = Facts::default()
        .add("problems", problems(status))
        .add("cluster", &status.name)
        .add(
            "node",
            format!("{} (version {})", status.node.name, status.version),
        )
        .add("level", feature_level(status))
        .add_if(has_peers, "leader", leader)
        .add_if(has_peers, "quorum", majority)
        .add_if(has_peers, "voters", voters.join(", ") + changing)
        .add("learners", names(&status.learners, ", "))
        .add("slow links", SlowLink::list(&status.slow_links))
        .add_if(is_cut_off, "revision", status.revision.to_string())
        .add_some("unknown", unconfirmed)
        .add("nodes", counts(nodes))
        .add("witnesses", names(&status.witnesses, ", "))
        .add("not joined", not_joined(&status.admitted))
        .add_some("without kvm", without_kvm(status))
        .add("vms", counts(guests))
        .add("volumes", volumes(volume_counts, status.resync_percent))
        .add_if(
            status.migrations > 0,
            "migrations",
            format!("{} in progress", status.migrations),
        )
        .add_if(!status.guests.is_empty(), "failover", node_loss(status));
    let facts = facts.add_some("FAULT", status.fault.as_ref());
    let standing = match status.standing {
        Standing::Invited => "not admitted yet",
        Standing::Member => return facts.to_string(),
        Standing::Leaving => "leaving",
        Standing::Left => "left",
        Standing::Removed => "NOT a member: it was removed",
    };
    let facts = facts.add("membership", standing);
    let label = match status.standing {
        Standing::Leaving => "blocked by",
        _ => "reason",
    };
    facts
        .add(label, status.held_up.as_deref().unwrap_or(""))
        .to_string()
}

fn volumes(states: &Counts, resync_percent: Option<u8>) -> String {
    match resync_percent.filter(|_| !states.keys().eq(["unknown"])) {
        _ if states.is_empty() => String::new(),
        Some(percent) => format!("{}; the slowest resync is at {percent}%", counts(states)),
        None => counts(states),
    }
}

fn problems(status: &ClusterStatus) -> String {
    let line = |one: &Problem| {
        let severity = sign(&one.severity).to_uppercase();
        format!("{severity}: {}. {}", one.title, one.message)
    };
    match status.problems.as_deref() {
        None => "unknown: this node's version does not list them; see -o json".into(),
        Some([]) => "none".into(),
        Some(problems) => problems.iter().map(line).collect::<Vec<_>>().join("\n"),
    }
}

/// What the loss of a node would mean, and whether the cluster keeps room for it.
fn node_loss(status: &ClusterStatus) -> String {
    let Some(loss) = &status.survival else {
        return String::new();
    };
    match (status.keep_room_for_node_loss, loss.survives_loss) {
        (false, _) => survival(loss),
        (true, true) => format!("{}; failover capacity is reserved", survival(loss)),
        (true, false) => format!(
            "{}; failover capacity is reserved, so requests that need more of it are rejected",
            survival(loss)
        ),
    }
}

fn feature_level(status: &ClusterStatus) -> String {
    match (status.feature_level, status.supported_feature_level) {
        (Some(level), Some(supported)) if level < supported => format!(
            "feature level {level}; rises to {supported} when all nodes are upgraded and running (`godwit doctor` lists them)"
        ),
        _ => String::new(),
    }
}

/// Machines that were admitted and have not joined: the first few, one per line.
fn not_joined(admitted: &[Admitted]) -> String {
    let shown = admitted.iter().take(MAX_SHOWN).map(|machine| {
        let (id, since) = (&machine.id, age(machine.since));
        match machine.name.as_str() {
            "" => format!("{id}, admitted {since} ago"),
            name => format!("{id} ({name}), admitted {since} ago"),
        }
    });
    let mut lines: Vec<String> = shown.collect();
    if let Some(others) = admitted.len().checked_sub(MAX_SHOWN + 1) {
        lines.push(format!("and {} more (see -o json)", others + 1));
    }
    lines.join("\n")
}

fn counts(counts: &Counts) -> String {
    let counts = counts
        .iter()
        .map(|(state, count)| format!("{count} {state}"));
    match counts.collect::<Vec<_>>().join(", ") {
        none if none.is_empty() => "none".into(),
        some => some,
    }
}
