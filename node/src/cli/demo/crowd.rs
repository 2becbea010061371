//! The demo's last step: busy VMs crowd a node, and the cluster rebalances them.

use std::time::{Duration, Instant};

use godwit_proto::api::{
    Configure, CreateGuest, Guest, MoveState, Overcommit, Rebalance, RebalanceMove,
};
use godwit_proto::cluster::RebalanceMode;
use godwit_proto::codes::CodedError;

use super::cluster::{Cluster, NODES};
use super::report::Report;
use super::steps::node_of;

const VMS: [&str; 2] = ["busy-1", "busy-2"];
/// Never sleeps.
const BUSY: &str = "every=1000 chase=2M";
const WINDOW_S: u32 = 3;
/// If other programs keep all CPUs busy, no migration helps, and the cluster rightly starts none.
const PATIENCE: Duration = Duration::from_secs(20);

pub(super) fn crowd(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    // On the emulator, db needs a part of a CPU too, so its node is the worst target.
    let node = NODES[node_of(&cluster.client(0), "db")?];
    let step = report.begin(
        "rebalance a crowded node",
        "Rebalance a crowded node",
        &format!("Confining each node to one CPU, starting two busy VMs on node {node}, and enabling automatic rebalancing."),
    );
    let client = cluster.client(0);
    let detail = match cluster.lab.confine_to_one_cpu_each() {
        ..2 => "skipped: this needs two CPUs".into(),
        _ => {
            let usual = client.settings().wait()?;
            // With one CPU, a node would otherwise have capacity for only four VMs.
            let overcommit = Overcommit {
                cpu_permille: 16_000,
                ..usual.overcommit
            };
            let configure = |rebalance, rebalance_window_seconds, overcommit| {
                let request = Configure {
                    rebalance,
                    rebalance_window_seconds,
                    overcommit: Some(overcommit),
                    ..Configure::default()
                };
                client.change_settings(&request).wait()
            };
            configure(Some(RebalanceMode::Auto), Some(WINDOW_S), overcommit)?;
            let outcome = run_busy_vms(cluster, node, report)?;
            let window = usual.rebalance_window_seconds;
            configure(usual.rebalance, window, usual.overcommit)?;
            for name in VMS {
                cluster.force_off(&client, name, "a busy VM has stopped")?;
                client.delete::<Guest>(name).wait()?;
            }
            outcome.map_or_else(
                || "no migration would help: the other CPUs are busy too".into(),
                |one| describe(&one),
            )
        }
    };
    cluster.lab.allow_all_cpus();
    report.done(&step, &detail);
    Ok(())
}

/// Returns the migration of a busy VM, if possible with its measured gain.
fn run_busy_vms(
    cluster: &Cluster,
    node: &str,
    report: &Report,
) -> Result<Option<RebalanceMove>, CodedError> {
    let client = cluster.client(0);
    for name in VMS {
        let mut vm = CreateGuest {
            memory_bytes: 32 << 20,
            node: Some(node.into()),
            ..CreateGuest::new(name)
        };
        vm.boot.cmdline = Some(BUSY.into());
        client.create(&vm).wait()?;
    }
    let (began, mut is_reported) = (Instant::now(), false);
    loop {
        cluster.lab.sleep(Duration::from_millis(250))?;
        let rebalances = client.list::<Rebalance>().wait()?.items;
        let mut moves = rebalances.into_iter().flat_map(|found| found.moves);
        let found = moves
            .find(|one| one.state == MoveState::Migrated && VMS.contains(&one.guest.name.as_str()));
        if let Some(one) = &found
            && !std::mem::replace(&mut is_reported, true)
        {
            report.say(&format!(
                "the cluster migrated {}: {}",
                one.guest.name, one.detail
            ));
        }
        let gain = found.as_ref().and_then(|one| one.actual_gain_permille);
        if began.elapsed() >= PATIENCE || gain.is_some() {
            return Ok(found);
        }
    }
}

fn describe(one: &RebalanceMove) -> String {
    let cpus = |permille: i32| f64::from(permille) / 1e3;
    let measured = one
        .actual_gain_permille
        .map_or_else(String::new, |gain| format!(", measured {:.2}", cpus(gain)));
    format!(
        "{} migrated to {}; expected gain {:.2} CPUs{measured}",
        one.guest.name,
        one.target.name,
        cpus(one.expected_gain_permille)
    )
}
