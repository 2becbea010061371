//! Memory is bounded: no list in the state grows beyond its limit.

use godwit_proto::cluster::{OperationState, limits};

use crate::state::State;

pub(super) fn check(state: &State) -> Vec<String> {
    let finished = state.migrations().filter(|m| m.phase.is_finished()).count();
    let (changes, requests) = state.remembered();
    let ended = |state: &OperationState| state.is_finished();
    let operations = state.operations().filter(|o| ended(&o.state)).count();
    [
        (
            "removed nodes",
            state.former_nodes().len(),
            limits::MAX_FORMER_NODES,
        ),
        (
            "admitted hosts",
            state.admitted().len(),
            limits::MAX_ADMITTED,
        ),
        ("baselines", state.baselines().len(), limits::MAX_BASELINES),
        (
            "finished migrations",
            finished,
            limits::MAX_FINISHED_MIGRATIONS,
        ),
        (
            "finished operations",
            operations,
            limits::MAX_FINISHED_OPERATIONS,
        ),
        ("events", state.events().len(), limits::MAX_EVENTS),
        ("changes", changes, limits::MAX_CHANGES),
        ("requests", requests, limits::MAX_REQUESTS),
    ]
    .into_iter()
    .chain(state.table_sizes())
    .filter(|(_, found, max)| found > max)
    .map(|(what, found, max)| format!("{found} {what} exceed the limit of {max}"))
    .collect()
}
