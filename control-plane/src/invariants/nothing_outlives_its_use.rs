//! Temporary data is removed with its purpose: a migration's token when the migration ends, and the
//! note of a copy that may be revived when the guest loses the owner that may revive it.

use godwit_proto::cluster::Owner;

use crate::state::State;

pub(super) fn check(state: &State) -> Vec<String> {
    let mut wrong = Vec::new();
    for migration in state.migrations() {
        if migration.phase.is_finished() && migration.token.is_some() {
            let name = &migration.meta.name;
            wrong.push(format!(
                "migration {name} has finished but still has a token"
            ));
        }
    }
    for guest in state.guests() {
        let Some(revives) = guest.ownership.revives else {
            continue;
        };
        let is_older =
            matches!(guest.ownership.owner, Owner::Node { epoch, .. } if revives < epoch);
        if !is_older {
            let name = &guest.meta.name;
            wrong.push(format!(
                "VM {name} resumes a copy that is not from an earlier epoch of its owner"
            ));
        }
    }
    wrong
}
