//! Samples of drains that stop VMs, of VMs that have lost their groups, and of a conditional change of a target.

use godwit_proto::cluster::{BackupCommand, Parked, SecurityGroupCommand, TargetAccess};
use godwit_proto::id::TargetId;

use super::*;

pub(super) fn records() -> Vec<Sample> {
    let stop_blocked_s = Some(45);
    let mut vm = guest(Owner::Nobody);
    vm.controls.parked = Some(Parked {
        node: NODE,
        restarts: true,
    });
    vm.controls.has_lost_groups = true;
    let mut roll = rolls::roll();
    roll.options.stop_blocked_s = stop_blocked_s;
    let drain = added::drain(false, false, stop_blocked_s);
    let put = BackupCommand::PutTarget {
        id: TargetId::from_bytes([1; 16]),
        name: "offsite".into(),
        access: Box::new(TargetAccess {
            location: "/backups".into(),
            endpoint: None,
            region: None,
            repository: "1".into(),
            secret_digest: [2; 32],
        }),
        expected: Some(REVISION),
    };
    vec![
        record("guest-parked-and-open", vm),
        record("roll-stop-blocked", roll),
        record("node-command-drain-stop-blocked", drain),
        record(
            "operation-stop-blocked",
            Operation {
                stop_blocked_s,
                ..operation(OperationState::Running)
            },
        ),
        record(
            "security-group-command-confirm-open",
            SecurityGroupCommand::ConfirmOpen(vec![GUEST]),
        ),
        record("backup-command-put-target-expected", put),
    ]
}
