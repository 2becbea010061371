//! The settings of the whole cluster.

use godwit_control_plane::state::State;
use godwit_proto::api::Settings;

pub(in super::super) fn settings(state: &State) -> Settings {
    let settings = state.settings();
    let baseline = settings.baseline.and_then(|id| state.baseline(id));
    Settings::new(settings, baseline)
}
