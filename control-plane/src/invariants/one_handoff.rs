//! A migrating guest has exactly one migration, which agrees with the guest's ownership. A
//! migration that has not ended has a migrating guest, or, if it is offline, one without an owner whose volumes are at
//! its source.

use godwit_proto::cluster::{MigrationPhase, Owner, Window};

use crate::state::State;

pub(super) fn check(state: &State) -> Vec<String> {
    let mut wrong = Vec::new();
    for guest in state.guests() {
        let name = &guest.meta.name;
        for node in guest.ownership.hosts() {
            if state.node(node).is_none() {
                wrong.push(format!(
                    "VM {name} is assigned to node {node}, which does not exist"
                ));
            }
        }
        let Owner::Moving(handoff) = guest.ownership.owner else {
            continue;
        };
        let Some(migration) = state.migration(handoff.migration) else {
            wrong.push(format!(
                "VM {name} refers to a migration that does not exist"
            ));
            continue;
        };
        let phase = match handoff.window {
            Window::Closed => MigrationPhase::Prepared,
            Window::Open => MigrationPhase::WindowOpen,
        };
        let same = (migration.guest, &migration.phase) == (guest.id, &phase)
            && (migration.source, migration.epoch) == (handoff.source, handoff.epoch)
            && (migration.target, migration.successor) == (handoff.target, handoff.successor)
            && handoff.is_in_place()
                == (migration.terms.mode == Some(godwit_proto::migrate::Mode::Local))
            && handoff.epoch < handoff.successor;
        if !same {
            wrong.push(format!("VM {name} is inconsistent with its migration"));
        }
    }
    for migration in state.migrations().filter(|m| !m.phase.is_finished()) {
        let owner = state
            .guest(migration.guest)
            .map(|guest| guest.ownership.owner);
        let agrees = match migration.offline {
            true => {
                owner == Some(Owner::Nobody)
                    && state.offline_migration_of(migration.guest) == Some(migration)
                    && state.guest(migration.guest).is_some_and(|guest| {
                        // Another replica may take over as the primary during the copy.
                        state.volume_node(guest) == Some(migration.source)
                            || state.replicated_volumes(guest).next().is_some()
                    })
            }
            false => {
                matches!(owner, Some(Owner::Moving(handoff)) if handoff.migration == migration.id)
            }
        };
        if !agrees {
            wrong.push(format!(
                "migration {} has no migrating VM",
                migration.meta.name
            ));
        }
    }
    wrong
}
