//! Plans migrations that improve the placement of running VMs (`docs/guide/rebalancing.md`).
//!
//! ```text
//! state, loads --> repair rules --> restore N+1 --> relieve waiting VMs --> pack --> moves
//! ```
//!
//! Every phase works on one board, so it sees the earlier moves, and no VM moves twice. No migration violates a
//! rule that was met, or reduces the failover capacity.

mod automatic;
mod board;
mod gains;
mod loads;
mod pack;
mod progress;
mod relieve;
mod repair;
mod room;
pub mod simulation;
#[cfg(test)]
mod tests;
mod wait;

use godwit_proto::cluster::{Guest, RebalanceMove, Strategy, limits};
use godwit_proto::id::{NodeId, Timestamp};

use self::board::Board;
use crate::scheduler::Space;
use crate::state::State;

pub use automatic::{ROLL_LABEL, automatic_request, check_interval};
pub use gains::{awaits_gains, measure_gains};
pub use loads::Loads;
pub use progress::{Round, round};

/// What to plan for.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// The current time.
    pub now: Timestamp,
    /// Whether to empty nodes.
    pub pack: bool,
    /// Whether VMs that migrated recently may move too.
    pub ignores_cooldown: bool,
    /// The most migrations.
    pub max_moves: usize,
    /// How fast migrations copy.
    pub rates: CopyRates,
}

impl Request {
    /// The request that follows the cluster's settings.
    #[must_use]
    pub fn new(state: &State, now: Timestamp) -> Self {
        Self {
            now,
            pack: state.settings().strategy == Strategy::Pack,
            ignores_cooldown: false,
            max_moves: limits::MAX_REBALANCE_MOVES,
            rates: CopyRates::default(),
        }
    }
}

/// How fast migrations copy, in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CopyRates {
    /// Memory.
    pub memory: f64,
    /// Disks.
    pub disk: f64,
}

impl Default for CopyRates {
    /// A link of 1 Gb/s.
    fn default() -> Self {
        Self {
            memory: 120e6,
            disk: 120e6,
        }
    }
}

/// A plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proposal {
    /// The migrations, in order.
    pub moves: Vec<RebalanceMove>,
    /// What the plan could not consider or fix, for people.
    pub notes: Vec<String>,
}

/// Plans the migrations that are worth their cost.
#[must_use]
pub fn plan(state: &State, space: &Space, loads: &Loads, request: Request) -> Proposal {
    let mut board = Board::new(state, space, loads, request);
    board.guarded(repair::rules);
    repair::failover_capacity(&mut board);
    board.guarded(relieve::relieve);
    if request.pack {
        pack::pack(&mut board);
    }
    board.finish()
}

/// Plans a few migrations after which `guest`, which need not exist yet, can start on some node, or on `only`. There are
/// none if it fits already, or if they would not help. Cooldowns do not apply.
#[must_use]
pub fn make_room(
    state: &State,
    (space, loads): (&Space, &Loads),
    guest: &Guest,
    only: Option<NodeId>,
) -> Vec<RebalanceMove> {
    let request = Request {
        ignores_cooldown: true,
        ..Request::new(state, state.now())
    };
    let mut board = Board::new(state, space, loads, request);
    match state.settings().reserve_failover_capacity {
        true => board.guarded(|board| room::for_start(board, guest, only)),
        false => room::for_start(&mut board, guest, only),
    }
    board.finish().moves
}
