//! The order of a roll, and what would hold it up now.

use std::collections::BTreeMap;
use std::fmt;

use godwit_client::Client;
use godwit_proto::api::{ClusterStatus, Guest, Named, Node};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde::Serialize;

use super::Unit;
use super::checks::{Snapshot, ids};
use super::command::Commands;
use crate::cli::common::table::Table;
use crate::cli::common::text::names;
use crate::cli::node::drain::survival;

#[derive(Debug, Serialize)]
pub(super) struct Plan {
    pub(super) batches: Vec<Batch>,
    commands: Commands,
}

/// Nodes that are maintained concurrently.
#[derive(Debug, Serialize)]
pub(super) struct Batch {
    pub(super) nodes: Vec<Named>,
    vms: u64,
    /// Whether a roll that is resumed stopped at these nodes.
    started: bool,
    blockers: Vec<String>,
    /// The VMs that `--stop-blocked` would shut down.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stops: Vec<Named>,
}

impl Plan {
    /// `started` has the IDs of the nodes at which a resumed roll stopped.
    pub(super) fn new(
        client: &Client,
        nodes: &[Node],
        started: &[String],
        unit: Unit,
        commands: &Commands,
        force: bool,
        stop_blocked: bool,
    ) -> Result<Self, CodedError> {
        let cluster = Snapshot::fetch(client)?;
        let mut batches = Vec::new();
        for members in order(nodes, started, unit, &cluster.status) {
            let named = members.iter().map(|node| Named {
                id: node.id.clone(),
                name: node.name.clone(),
            });
            let mut batch = Batch {
                nodes: named.collect(),
                vms: members.iter().map(|node| node.guests).sum(),
                started: members.iter().any(|node| started.contains(&node.id)),
                blockers: Vec::new(),
                stops: Vec::new(),
            };
            if !batch.started {
                let stops = stop_blocked.then_some(&mut batch.stops);
                batch.blockers = blockers(client, &cluster, &batch.nodes, force, stops)?;
            }
            batches.push(batch);
        }
        Ok(Self {
            batches,
            commands: commands.clone(),
        })
    }

    pub(super) fn check(&self) -> Result<(), CodedError> {
        let Some(blocked) = self.batches.iter().find(|batch| !batch.blockers.is_empty()) else {
            return Ok(());
        };
        let text = format!("cannot maintain {}", names(&blocked.nodes, ", "));
        let mut error = CodedError::new(ErrorCode::WrongState, text);
        error.causes.clone_from(&blocked.blockers);
        Err(error.with_fix("resolve the blockers; nothing was changed"))
    }
}

/// Why `batch` cannot be drained and stopped now. The VMs that cannot migrate go into `stops` instead, if that is given.
pub(super) fn blockers(
    client: &Client,
    cluster: &Snapshot,
    batch: &[Named],
    force: bool,
    mut stops: Option<&mut Vec<Named>>,
) -> Result<Vec<String>, CodedError> {
    let mut reasons = cluster.safety.against_draining(&ids(batch)?);
    let lacking = cluster
        .status
        .survival
        .as_ref()
        .filter(|now| !now.survives_loss && !force);
    reasons.extend(lacking.map(|now| format!("{}; --force ignores this", survival(now))));
    for node in batch {
        let drain = client.plan_drain(&node.id).wait()?;
        // Stopped VMs stay on their node.
        let running = client.list::<Guest>().on_node(Some(&node.id)).wait()?.items;
        for blocked in drain.blocked {
            if running.iter().any(|vm| vm.id == blocked.guest.id) {
                if let Some(stops) = &mut stops {
                    stops.push(blocked.guest);
                    continue;
                }
                let error = CodedError::from(blocked.failure);
                reasons.push(format!(
                    "{} cannot migrate: {error}; --stop-blocked shuts it down",
                    blocked.guest.name
                ));
            }
        }
        let rejected = drain.refused.filter(|_| !force);
        reasons.extend(rejected.map(|failure| CodedError::from(failure).to_string()));
    }
    Ok(reasons)
}

/// Started nodes come first. The leader comes late, so that there is one election, and the node that serves this command
/// last, because its reboot may end the command.
fn order<'a>(
    nodes: &'a [Node],
    started: &[String],
    unit: Unit,
    status: &ClusterStatus,
) -> Vec<Vec<&'a Node>> {
    let mut batches = BTreeMap::<_, Vec<&Node>>::new();
    for node in nodes {
        let shares_domain = unit == Unit::FailureDomain && !node.failure_domain.is_empty();
        let key = match started.contains(&node.id) {
            false if shares_domain => Some((&*node.failure_domain, "")),
            false => Some(("", &*node.name)),
            true => None,
        };
        batches.entry(key).or_default().push(node);
    }
    let mut batches: Vec<_> = batches.into_iter().collect();
    batches.sort_by_key(|(key, batch)| {
        let has = |other: &Named| batch.iter().any(|node| node.id == other.id);
        (
            key.is_some(),
            has(&status.node),
            status.leader.as_ref().is_some_and(has),
        )
    });
    batches.into_iter().map(|(_, batch)| batch).collect()
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new(&["ORDER", "NODES", "VMS", "STATUS"]);
        for (number, batch) in (1..).zip(&self.batches) {
            let status = match &batch.blockers[..] {
                [] if batch.started => "started".into(),
                [] if batch.stops.is_empty() => "ready".into(),
                [] => format!("ready; shuts down {}", names(&batch.stops, ", ")),
                blockers => format!("blocked: {}", blockers.join("; ")),
            };
            let nodes = names(&batch.nodes, ", ");
            table.row(vec![
                format!("{number}"),
                nodes,
                batch.vms.to_string(),
                status,
            ]);
        }
        writeln!(f, "{table}\nfor each node: drain, then")?;
        if self.commands.0.is_empty() {
            writeln!(f, "  wait for the operator")?;
        } else if !self.commands.0.iter().any(|command| command.reboots) {
            writeln!(
                f,
                "  (expects no reboot; use --reboots last if the last command causes one)"
            )?;
        }
        for command in &self.commands.0 {
            let reboot = if command.reboots {
                "    (waits for a reboot)"
            } else {
                ""
            };
            writeln!(f, "  {}{reboot}", command.text)?;
        }
        write!(
            f,
            "then wait for the node and its replicas, and migrate its VMs back"
        )
    }
}
