//! Samples of the fields and commands that replace text from feature level 4 on.

use std::time::Duration;

use godwit_proto::api::StallReason;
use godwit_proto::cluster::{
    CordonCause, Forced, GuestCommand, GuestFact, GuestNote, GuestPreferences, GuestStall,
    KeyAccess, OwnCordon,
};

use super::*;

const GRACE: Duration = Duration::from_secs(45);

pub(super) fn records() -> Vec<Sample> {
    let cordoned = |name, cause| {
        let mut node = node(
            NodeState::Ready,
            Scheduling::Cordoned {
                reason: "fan".into(),
                cause: Some(cause),
            },
        );
        node.keys = Some(KeyAccess {
            ceph: true,
            backup: false,
        });
        record(name, node)
    };
    let own = |name, change| {
        let command: NodeCommand = NodeCommand::OwnCordon {
            node: NODE,
            change: Box::new(change),
        };
        record(name, command)
    };
    let note = |name, fact| {
        record(
            name,
            GuestNote {
                message: "an event".into(),
                fact: Some(fact),
            },
        )
    };
    vec![
        cordoned("node-cordon-requested", CordonCause::Requested),
        cordoned("node-cordon-drained", CordonCause::Drained),
        cordoned("node-cordon-drain-aborted", CordonCause::DrainAborted),
        cordoned("node-cordon-host-shutdown", CordonCause::HostShutdown),
        own("node-command-own-cordon-shutdown", OwnCordon::HostShutdown),
        own(
            "node-command-own-cordon-set",
            OwnCordon::Set {
                reason: "fan".into(),
                use_reserve: true,
            },
        ),
        own("node-command-own-cordon-lift", OwnCordon::Lift),
        note(
            "guest-note-stalled",
            GuestFact::Stalled(StallReason::NoSpace, "pool fast".into()),
        ),
        note("guest-note-resumed", GuestFact::Resumed),
        note("guest-note-reset", GuestFact::Reset),
        note(
            "guest-note-forced-off",
            GuestFact::ForcedOff(Forced::OnRequest),
        ),
        record(
            "guest-command-stop-within",
            GuestCommand::StopWithin {
                guest: GUEST,
                grace_seconds: 45,
                expected: Some(REVISION),
            },
        ),
        record("guest-with-preferences", with_fields()),
    ]
}

fn with_fields() -> Guest {
    let mut guest = guest(Owner::Nobody);
    guest.preferences = GuestPreferences {
        stop_grace: Some(GRACE),
        no_backup: true,
        ssh_user: Some("debian".into()),
    };
    guest.controls.stop_grace = Some(GRACE * 2);
    guest.observed.forced = Some(Forced::After(GRACE));
    guest.observed.stall = Some(Box::new(GuestStall {
        reason: StallReason::PostCopy,
        details: "node a".into(),
        since: NOW,
    }));
    guest
}
