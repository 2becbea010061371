//! Tests of the whole state machine.

mod access;
mod admission;
mod attached_backups;
mod backup_health;
mod backup_records;
mod bad_input;
mod baseline;
mod certificates;
mod changing;
mod clones;
mod cluster;
pub(crate) mod commands;
mod cpu_groups;
mod damage;
mod forced_removal;
mod growth;
mod guest_control;
mod hardware_change;
mod images;
mod in_place;
mod interrupted_operations;
mod jobs;
mod member_effects;
mod migration_resize;
pub(crate) mod moved_volumes;
mod nat;
mod offline_migration;
mod operations;
pub(crate) mod ownership;
mod pending_change;
mod pool_options;
mod ports;
pub(crate) mod preparation;
mod quotas;
mod random;
mod random_controls;
mod random_replicas;
mod redundancy;
mod replicas;
pub(crate) mod replicated;
mod requests;
mod rescue;
mod resize;
mod restore;
mod retention;
mod security_groups;
pub(crate) mod seeds;
mod slots;
pub(crate) mod standby;
mod target_damage;
pub(crate) mod tasks;
mod teams;
mod typed_fields;
mod witness;

use godwit_proto::cluster::{
    Command, CpuChoice, Desired, FeatureLevel, Labels, MigrationCommand, NewGuest,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::MigrationId;
use proptest::prelude::ProptestConfig;

use super::{Refusal, Restore, State};
use crate::workload::{Size, Workload};

impl Workload {
    /// A cluster without guests and placement rules.
    pub(crate) fn of_nodes(nodes: u32, seed: u64) -> Self {
        Self::of_guests(nodes, 0, seed)
    }

    /// A cluster with running guests, but without placement rules.
    pub(crate) fn of_guests(nodes: u32, guests: u32, seed: u64) -> Self {
        let size = Size {
            nodes,
            guests,
            services: 0,
        };
        Self::full(size, seed)
    }

    /// Generates a guest that needs no pool, network or node label.
    pub(crate) fn plain_guest(&mut self, cpu: CpuChoice) -> NewGuest {
        let mut new = self.guest();
        new.template.volumes.clear();
        new.template.networks.clear();
        (new.template.node_selector, new.template.cpu) = (Labels::none(), cpu);
        new
    }

    pub(crate) fn configure(&mut self, edit: impl FnOnce(&mut Desired)) {
        self.apply(commands::configure(&self.state, edit)).unwrap();
    }

    pub(crate) fn raise_level(&mut self, level: FeatureLevel) {
        self.apply(commands::raise_level(&self.state, level))
            .unwrap();
    }

    /// Takes a prepared migration to its end.
    pub(crate) fn migrate(&mut self, migration: MigrationId) {
        self.hand_over(migration);
        let arrived = MigrationCommand::MemoryArrived { migration };
        self.apply(Command::Migration(arrived)).unwrap();
    }

    /// Gives the guest of a prepared migration to its target. Its memory has yet to arrive.
    pub(crate) fn hand_over(&mut self, migration: MigrationId) {
        self.apply(commands::open_window(migration)).unwrap();
        let epoch = self.state.migration(migration).unwrap().successor;
        self.apply(commands::complete(migration, epoch)).unwrap();
    }
}

/// Checks the code of a refusal.
#[track_caller]
pub(crate) fn rejected<T>(result: Result<T, Refusal>, code: ErrorCode) {
    let refusal = result.map(drop).unwrap_err();
    assert_eq!(refusal.code(), code, "{refusal}");
}

/// Converts a state to a snapshot and back.
pub(crate) fn restored(state: &State) -> State {
    let mut restore = Restore::new();
    for chunk in state.snapshot().unwrap() {
        restore.push(&chunk).unwrap();
    }
    restore.finish().unwrap()
}

/// Checks a part of the message of a refusal.
#[track_caller]
pub(crate) fn assert_refused<T>(result: Result<T, Refusal>, expected: &str) {
    let message = result.map(drop).unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

/// The configuration of a property test that leaves no files behind.
pub(crate) fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}
