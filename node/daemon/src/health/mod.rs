//! Measures this node's conditions, and commits them when they change (`docs/spec/health.md`).

mod clock;
mod links;
mod networks;
mod pools;

use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::health::{Faults, Tracker};
use godwit_control_plane::problems::one_line;
use godwit_control_plane::state::State;
use godwit_peers::peers::Peers;
use godwit_proto::cluster::{Command, Fault, HealthCommand};
use tokio::task::JoinSet;

use crate::host::clock::boot_time;
use crate::host::poll::next_poll;
use crate::node::Node;

const INTERVAL: Duration = Duration::from_secs(1);
const MAX_DETAIL_BYTES: usize = 200;

/// Runs as long as the daemon. No probe blocks this task.
pub(crate) async fn run(node: Arc<Node>, peers: Peers) {
    let mut pools = pools::PoolProbes::default();
    let mut networks = networks::NetworkProbes::default();
    let mut links = links::LinkProbes::default();
    let mut clock = clock::ClockProbe::default();
    let mut tracker = None;
    let mut report = JoinSet::new();
    loop {
        next_poll(INTERVAL).await;
        let committed = node.log.with_state(|state| {
            let own = state.node(node.id).filter(|_| state.has_level_5());
            own.map(|own| own.conditions.clone())
        });
        let Some(committed) = committed else {
            continue;
        };
        let mut sample = Faults::new();
        pools.sample(&node, &mut sample);
        networks.sample(&node, &mut sample);
        links.sample(&node, &peers, &mut sample);
        clock.sample(&node, &mut sample);
        sample.extend(
            node.reporter
                .missing_cpu_features()
                .map(|missing| (Fault::Cpu, missing)),
        );
        sample
            .values_mut()
            .for_each(|detail| *detail = one_line(detail, MAX_DETAIL_BYTES));
        let tracker = tracker.get_or_insert_with(|| Tracker::resume(boot_time(), &committed));
        let mut faults = tracker.update(boot_time(), sample);
        node.log
            .with_state(|state| faults.retain(|fault, _| has_subject(state, *fault)));
        let known = committed
            .iter()
            .map(|one| &one.fault)
            .filter(|fault| **fault != Fault::Silent);
        while report.try_join_next().is_some() {}
        if !faults.keys().eq(known) && report.is_empty() {
            let (log, faults) = (node.log.clone(), faults.into_iter().collect());
            let command = Command::Health(HealthCommand::Report(node.id, faults));
            report.spawn(async move {
                // The next comparison needs the result in this node's copy of the log, which a worker fetches rarely.
                let committed = async {
                    log.propose_as_node(command).await?;
                    log.linearize().await
                };
                if let Err(error) = committed.await {
                    tracing::debug!(%error, "cannot report this node's conditions; retrying");
                }
            });
        }
    }
}

fn has_subject(state: &State, fault: Fault) -> bool {
    match fault {
        Fault::Pool(id, _) => state.pool(id).is_some(),
        Fault::Network(id, _) => state.network(id).is_some(),
        Fault::Link(id) => state.holds_lease(id),
        Fault::Cpu | Fault::Clock | Fault::Silent => true,
    }
}
