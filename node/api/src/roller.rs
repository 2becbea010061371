//! Collects the facts for a roll or an upgrade, and carries it out on the leader. The decisions are in the control plane.

use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::plan::roll::{self, Action, Facts, Group, Host, Memory};
use godwit_control_plane::scheduler::Space;
use godwit_control_plane::state::State;
use godwit_proto::api::HostUsage;
use godwit_proto::id::Revision;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64;

use super::cluster::Cluster;
use super::service::look;
use super::usage::ask_nodes;

const ACTOR: &str = "controller";
/// The time between two rounds, unless the roll changes. Each round sends a request to every node.
const INTERVAL: Duration = Duration::from_millis(400);
const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// Carries out rolls and upgrades whenever this node leads.
pub async fn roll_when_leading(cluster: Arc<dyn Cluster>) {
    let (mut changes, began) = (cluster.changes(), Instant::now());
    let (mut memory, mut term) = (Memory::default(), 0);
    loop {
        let seen = look(&cluster, running);
        if seen.is_some() {
            let status = cluster.status();
            if std::mem::replace(&mut term, status.term) != status.term {
                memory = Memory::default();
            }
            if status.leader == Some(status.node) {
                let facts = collect(&cluster, began).await;
                // A grant must rest on facts that are newer than its request.
                let next = |state: &State| {
                    (running(state) == seen).then(|| roll::next(state, &facts, &mut memory))
                };
                let actions = look(&cluster, next).unwrap_or_default();
                execute(&cluster, term, actions, &mut memory).await;
            }
        }
        let changed =
            async { while look(&cluster, running) == seen && changes.changed().await.is_ok() {} };
        match seen {
            Some(_) => timeout(INTERVAL, changed).await.unwrap_or_default(),
            None => changed.await,
        }
        sleep(MIN_INTERVAL).await;
    }
}

/// The revision of the roll that is running.
fn running(state: &State) -> Option<Revision> {
    state
        .active_roll()
        .filter(|roll| roll.error.is_none())
        .map(|roll| roll.meta.revision)
}

async fn collect(cluster: &Arc<dyn Cluster>, began: Instant) -> Facts {
    let mut space = Space::at(look(cluster, State::revision));
    let hosts = ask_nodes(cluster).await;
    for (node, usage) in &hosts {
        space.add(*node, usage);
    }
    let status = cluster.status();
    Facts {
        now: began.elapsed(),
        group: Group {
            voters: status.voters,
            learners: status.learners,
            is_changing: status.voters_changing,
        },
        hosts: hosts
            .iter()
            .map(|(node, usage)| (*node, host(usage)))
            .collect(),
        space,
    }
}

fn host(usage: &HostUsage) -> Host {
    let outdated = usage.guests.iter().filter(|(_, usage)| usage.outdated);
    Host {
        boot: usage.node.boot_id.as_ref().map(|id| xxh3_64(id.as_bytes())),
        feature_level: usage.node.feature_level.unwrap_or_default(),
        is_outdated: usage.node.outdated == Some(true),
        outdated_vms: outdated.filter_map(|(id, _)| id.parse().ok()).collect(),
    }
}

async fn execute(cluster: &Arc<dyn Cluster>, term: u64, actions: Vec<Action>, memory: &mut Memory) {
    for action in actions {
        // A successor rejects these decisions, but this node may have been elected again.
        if cluster.status().term != term {
            return;
        }
        match action {
            Action::Propose(command) => {
                if let Err(error) = cluster.propose(*command, ACTOR.into(), None, None).await {
                    tracing::info!(%error, "cannot take the roll's next step; retrying");
                    return;
                }
            }
            Action::Restart(node) => {
                // A deposed leader may not know that the upgrade was canceled.
                let restart = async {
                    cluster.linearize().await?;
                    match look(cluster, running) {
                        Some(_) if cluster.status().term == term => cluster.restart(node).await,
                        _ => Ok(()),
                    }
                };
                if let Err(error) = restart.await {
                    memory.restart_failed(error);
                }
            }
        }
    }
}
