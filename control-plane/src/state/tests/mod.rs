//! Tests of the whole state machine.

mod access;
mod admission;
mod backup_health;
mod backup_records;
mod bad_input;
mod baseline;
mod certificates;
mod changing;
mod clones;
mod cluster;
mod cpu_groups;
mod damage;
mod forced_removal;
mod growth;
mod guest_control;
mod hardware_change;
mod images;
mod jobs;
mod member_effects;
mod migration_resize;
pub(crate) mod moved_volumes;
mod offline_migration;
mod operations;
pub(crate) mod ownership;
mod pending_change;
mod pool_options;
mod ports;
mod quotas;
mod random;
mod random_controls;
mod random_replicas;
mod redundancy;
mod replicas;
pub(crate) mod replicated;
mod requests;
mod resize;
mod restore;
mod retention;
mod security_groups;
mod seeds;
mod slots;
pub(crate) mod standby;
mod target_damage;
mod teams;
mod typed_fields;
mod witness;

use super::{Restore, State};

/// Converts a state to a snapshot and back.
pub(crate) fn restored(state: &State) -> State {
    let mut restore = Restore::new();
    for chunk in state.snapshot().unwrap() {
        restore.push(&chunk).unwrap();
    }
    restore.finish().unwrap()
}
