//! The index agrees with the objects that it was built from.

use crate::state::State;

pub(super) fn check(state: &State) -> Vec<String> {
    let (kept, built) = state.describe_index();
    if kept == built {
        return Vec::new();
    }
    let odd = kept.iter().filter(|line| !built.contains(line));
    let lost = built.iter().filter(|line| !kept.contains(line));
    odd.map(|line| format!("wrong index entry: {line}"))
        .chain(lost.map(|line| format!("missing index entry: {line}")))
        .collect()
}
