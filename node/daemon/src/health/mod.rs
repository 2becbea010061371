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
use crate::network::nat_activation::NatActivation;
use crate::node::Node;
use crate::vms::processes::Guests;

const INTERVAL: Duration = Duration::from_secs(1);
/// How long a committed report is trusted over the local copy of the log.
const REPORT_MEMORY: Duration = Duration::from_secs(60);
/// The number of samples within which a working cluster commits a report.
const COMMIT_SAMPLES: u64 = 5;
const MAX_DETAIL_BYTES: usize = 400;

/// Runs as long as the daemon. No probe blocks this task.
pub(crate) async fn run(
    node: Arc<Node>,
    peers: Peers,
    guests: Arc<Guests>,
    nat: Arc<NatActivation>,
) {
    let mut pools = pools::PoolProbes::new(guests.program.path.clone());
    let mut networks = networks::NetworkProbes::default();
    let mut links = links::LinkProbes::default();
    let mut clock = clock::ClockProbe::default();
    let (mut tracker, mut unlogged_samples) = (None, 0_u64);
    let (mut report, mut reported) = (JoinSet::new(), None::<(Faults, Duration)>);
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
        networks.sample(&node, &mut sample).await;
        node.log
            .with_state(|state| nat.faults.sample(state, node.id, &mut sample));
        links.sample(&node, &peers, &mut sample);
        clock.sample(&node, &mut sample);
        let with_errors = node.log.with_state(|state| {
            let vms = state
                .guests_on(node.id)
                .filter(|vm| vm.controls.disk_errors_at.is_some());
            vms.map(|vm| vm.id).collect()
        });
        sample.extend(guests.faults(&with_errors));
        sample.extend(node.log.with_state(|state| {
            let own = state.node(node.id)?;
            let missing = own.missed_baseline.as_ref()?.missing_in(&own.cpu.features);
            Some((Fault::Cpu, format!("it lacks {}", missing.join(", "))))
        }));
        sample
            .values_mut()
            .for_each(|detail| *detail = one_line(detail, MAX_DETAIL_BYTES));
        let tracker = tracker.get_or_insert_with(|| Tracker::resume(boot_time(), &committed));
        let mut faults = tracker.update(boot_time(), sample);
        node.log
            .with_state(|state| faults.retain(|fault, _| has_subject(state, *fault)));
        let is_logged = committed
            .iter()
            .any(|one| one.fault == Fault::DataDirectory);
        let unlogged = faults.get(&Fault::DataDirectory).filter(|_| !is_logged);
        unlogged_samples = unlogged.map_or(0, |_| unlogged_samples + 1);
        let unlogged = unlogged.filter(|_| unlogged_samples > COMMIT_SAMPLES);
        node.log.sample_commits(unlogged.is_some());
        node.unlogged_fault.send_replace(unlogged.cloned());
        let known = committed.iter().filter(|one| one.fault != Fault::Silent);
        let known = known.map(|one| identity((&one.fault, &one.detail)));
        if let Some(Ok(result)) = report.try_join_next() {
            reported = result;
        }
        // This node's copy of the log lags if it is a worker, or if its disk hangs.
        let is_known = match reported
            .as_ref()
            .filter(|(_, at)| boot_time() < *at + REPORT_MEMORY)
        {
            Some((last, _)) => faults.iter().map(identity).eq(last.iter().map(identity)),
            None => faults.iter().map(identity).eq(known),
        };
        if !is_known && report.is_empty() {
            report.spawn(commit(node.clone(), faults));
        }
    }
}

/// What of a condition is worth another log entry when it changes.
fn identity<'a>((fault, detail): (&Fault, &'a String)) -> (Fault, Option<&'a String>) {
    (*fault, fault.has_exact_detail().then_some(detail))
}

/// Returns what the log has now, and since when.
async fn commit(node: Arc<Node>, faults: Faults) -> Option<(Faults, Duration)> {
    let report = HealthCommand::Report(node.id, faults.clone().into_iter().collect());
    let result = node.log.propose_as_node(Command::Health(report)).await;
    let log = |error: &_| tracing::debug!(%error, "cannot report this node's conditions; retrying");
    result.inspect_err(log).ok().map(|_| (faults, boot_time()))
}

fn has_subject(state: &State, fault: Fault) -> bool {
    match fault {
        Fault::Pool(id, _) => state.pool(id).is_some(),
        Fault::Network(id, _) => state.network(id).is_some(),
        Fault::Link(id) => state.holds_lease(id),
        Fault::Unresponsive(id)
        | Fault::DiskStalled(id)
        | Fault::DiskErrors(id)
        | Fault::DiskRetries(id)
        | Fault::BackupUnreadable(id)
        | Fault::VmNetwork(id, _) => state.guest(id).is_some(),
        Fault::Cpu | Fault::Clock | Fault::Silent | Fault::DataDirectory => true,
    }
}
