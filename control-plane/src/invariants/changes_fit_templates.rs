//! A VM's template has every device of its pending change, and its node is never asked to exceed the template (HOT-01).
//!
//! The template's volumes are exactly those that are attached, so a change never names a volume that is free.

use godwit_proto::cluster::Guest;

use crate::state::{State, controls_violation};

pub(super) fn check(state: &State) -> Vec<String> {
    let violation = |guest: &Guest| {
        let what = controls_violation(guest).or_else(|| {
            let (target, template) = (state.hardware_target(guest)?, &guest.template);
            (target.vcpus > template.vcpus || target.memory_bytes > template.memory_bytes)
                .then_some("is to grow beyond its template")
        })?;
        Some(format!("VM {} {what}", guest.meta.name))
    };
    state.guests().filter_map(violation).collect()
}
