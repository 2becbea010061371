//! Saves and restores what the driver has selected, and what it has not received.

use godwit_proto::record::{Record, RecordError};
use godwit_proto::state::input::{InputState, PointerState};

use super::waiting::{BUTTONS, MAX_POSITION, MOST_WAITING, Pointer, Waiting};

/// Why a saved tablet was refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum InputRestoreError {
    #[error("cannot read its saved state")]
    Record(#[source] RecordError),
    #[error("it has {found} pending events, but the limit is {MOST_WAITING}")]
    Waiting { found: usize },
    #[error("invalid pointer state {found:?}")]
    Pointer { found: PointerState },
}

pub(super) fn save(selected: [u8; 2], waiting: &Waiting) -> Vec<u8> {
    let changes = waiting.changes.iter();
    let state = InputState {
        selected,
        buttons: waiting.buttons,
        sent: waiting.sent,
        waiting: changes
            .map(|change| PointerState {
                x: change.x,
                y: change.y,
                buttons: change.buttons,
                wheel: change.wheel,
            })
            .collect(),
    };
    state
        .encode()
        .expect("256 changes are far below the limit of a record")
}

pub(super) fn restore(state: &[u8]) -> Result<([u8; 2], Waiting), InputRestoreError> {
    let state = InputState::decode(state).map_err(InputRestoreError::Record)?;
    let found = state.waiting.len();
    if found > MOST_WAITING {
        return Err(InputRestoreError::Waiting { found });
    }
    let known = PointerState {
        buttons: state.buttons,
        ..PointerState::default()
    };
    let is_possible = |change: &PointerState| {
        change.x <= MAX_POSITION && change.y <= MAX_POSITION && change.buttons >> BUTTONS.len() == 0
    };
    let mut changes = state.waiting.iter().chain([&known]);
    if let Some(&found) = changes.find(|change| !is_possible(change)) {
        return Err(InputRestoreError::Pointer { found });
    }
    let changes = state.waiting.iter().map(|change| Pointer {
        x: change.x,
        y: change.y,
        buttons: change.buttons,
        wheel: change.wheel,
    });
    let waiting = Waiting {
        changes: changes.collect(),
        sent: state.sent,
        buttons: state.buttons,
    };
    Ok((state.selected, waiting))
}
