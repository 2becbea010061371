//! Translates a process's view of its migration into the agent's.

use godwit_control_plane::agent::Stage;
use godwit_proto::process::{Leaving, Parting};

/// The stage of a migration away. `over`: the process has given the guest up.
pub(super) fn stage(leaving: &Leaving, over: bool) -> Stage {
    let relinquished = |serving, lost| Stage::Relinquished { serving, lost };
    match leaving {
        Leaving::Copying | Leaving::AwaitsWindow | Leaving::MaySwitch if over => {
            relinquished(true, None)
        }
        Leaving::Copying => Stage::Copying,
        Leaving::AwaitsWindow => Stage::WantsWindow,
        Leaving::MaySwitch => Stage::MaySwitch,
        // The cluster has revived the VM under a later epoch, and the process still reports its last migration.
        Leaving::Ended {
            parting: Parting::NeverRan(error) | Parting::Unconfirmed(error),
            ..
        } if !over => Stage::Kept(error.clone()),
        Leaving::Ended { parting, .. } => match parting {
            // If the guest never ran at the target, the target reports that.
            Parting::Moved | Parting::NeverRan(_) => relinquished(false, None),
            Parting::Unconfirmed(error) => relinquished(false, Some(error.clone())),
            Parting::Kept(error) => Stage::Kept(error.clone()),
        },
    }
}
