//! Collects the figures for rebalancing, and runs it on the leader. The decisions are in the control plane.

use std::sync::Arc;

use godwit_control_plane::plan::rebalance::{self, Loads, Proposal, Request};
use godwit_control_plane::scheduler::Space;
use godwit_control_plane::state::State;
use godwit_proto::cluster::{Command, RebalanceCommand};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::RebalanceId;
use godwit_system::random;

use super::cluster::Cluster;
use super::forecast::PastMoves;
use super::service::{look, now};
use super::usage::ask_nodes;

/// The actor of automatic rebalances in the log.
const ACTOR: &str = "controller";

/// What a plan is made from. The state is a copy, so that planning does not hold up the log.
pub(super) struct Figures {
    pub(super) state: State,
    pub(super) space: Space,
    pub(super) loads: Loads,
}

impl Figures {
    pub(super) async fn collect(cluster: &Arc<dyn Cluster>) -> Self {
        let mut space = Space::at(look(cluster, State::revision));
        let hosts = ask_nodes(cluster).await;
        let (state, mut loads) = (look(cluster, State::clone), Loads::default());
        for (node, usage) in &hosts {
            space.add(*node, usage);
            if let Some(load) = &usage.load {
                loads.add(&state, *node, load);
            }
        }
        Self {
            state,
            space,
            loads,
        }
    }

    pub(super) fn plan(&self, request: Request) -> Proposal {
        let rates = PastMoves::of(&self.state).rates().unwrap_or_default();
        rebalance::plan(
            &self.state,
            &self.space,
            &self.loads,
            Request { rates, ..request },
        )
    }

    /// Runs `work` on a thread that may be busy for a while.
    pub(super) async fn with<T: Send + 'static>(
        self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, CodedError> {
        let done = tokio::task::spawn_blocking(move || work(&self)).await;
        done.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
    }
}

/// Starts automatic rebalances, and records the gains of all rebalances, whenever this node leads. Never returns.
pub async fn rebalance_when_leading(cluster: Arc<dyn Cluster>) {
    let mut checked = tokio::time::Instant::now();
    loop {
        // A shorter window takes effect without waiting for the old interval.
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        if checked.elapsed() < look(&cluster, rebalance::check_interval) {
            continue;
        }
        checked = tokio::time::Instant::now();
        let status = cluster.status();
        let has_work = |state: &State| {
            rebalance::awaits_gains(state, now()).next().is_some()
                || rebalance::automatic_request(state, now()).is_some()
        };
        if status.leader == Some(status.node)
            && look(&cluster, has_work)
            && let Err(error) = check(&cluster).await
        {
            tracing::info!(%error, "cannot rebalance now; retrying later");
        }
    }
}

async fn check(cluster: &Arc<dyn Cluster>) -> Result<(), CodedError> {
    let id = RebalanceId::from_bytes(random::id()?);
    let decide = move |figures: &Figures| {
        let unmeasured = rebalance::awaits_gains(&figures.state, now());
        let gains = unmeasured.filter_map(|found| rebalance::measure_gains(found, &figures.loads));
        let moves = rebalance::automatic_request(&figures.state, now())
            .map(|request| figures.plan(request).moves);
        let start = moves
            .filter(|moves| !moves.is_empty())
            .map(|moves| RebalanceCommand::Start {
                id,
                automatic: true,
                moves,
            });
        gains.chain(start).collect::<Vec<_>>()
    };
    for command in Figures::collect(cluster).await.with(decide).await? {
        cluster
            .propose(Command::Rebalance(command), ACTOR.into(), None, None)
            .await?;
    }
    Ok(())
}
