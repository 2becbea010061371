//! The settings of the whole cluster.

use godwit_control_plane::scheduler::cpu_groups;
use godwit_control_plane::state::State;
use godwit_proto::api::{CpuGroup, Settings};

pub(in super::super) fn settings(state: &State) -> Settings {
    let settings = state.settings();
    let baseline = settings.baseline.and_then(|id| state.baseline(id));
    let mut settings = Settings::new(settings, baseline);
    if state.has_level_5() {
        let groups = cpu_groups(state).into_iter().map(|(features, nodes)| {
            let mut nodes = Vec::from_iter(nodes.iter().map(|node| node.meta.name.clone()));
            nodes.sort();
            CpuGroup {
                nodes,
                baseline: (&features).into(),
            }
        });
        settings.cpu_groups = groups.collect();
        settings.cpu_baseline = settings
            .cpu_groups
            .first()
            .map(|group| group.baseline.clone());
    }
    settings
}
