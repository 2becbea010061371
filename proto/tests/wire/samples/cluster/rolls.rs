//! Samples of rolls and upgrades.

use godwit_proto::cluster::{
    DriverReport, HostCommand, PendingOutage, Roll, RollChange, RollCommand, RollDecision,
    RollNode, RollOptions, RollStep, VmUpgradeStep,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Generation, OperationId, Timestamp, VolumeId};

use super::{GUEST, NODE, OTHER, Sample, meta, record};

const ROLL: OperationId = OperationId::from_bytes([0x3b; 16]);

pub(super) fn records() -> Vec<Sample> {
    let driver = |report| RollChange::Driver(7, report);
    let leader = |decision| RollChange::Leader(Generation::new(2), decision);
    let advance = RollDecision::Advance {
        node: NODE,
        from: RollStep::Down,
        to: RollStep::Drained,
        boot: Some(9),
        plan: None,
    };
    let changes = [
        (
            "start",
            RollChange::Start(options(), vec![vec![NODE], vec![OTHER]]),
        ),
        ("resume", RollChange::Resume(options(), vec![vec![OTHER]])),
        ("abort", RollChange::Abort),
        ("acknowledge", driver(DriverReport::Acknowledge)),
        ("request-drain", driver(DriverReport::RequestDrain(NODE))),
        (
            "request-command",
            driver(DriverReport::RequestCommand(NODE, 1)),
        ),
        (
            "succeeded",
            driver(DriverReport::Succeeded {
                node: NODE,
                index: 1,
                went_down: true,
            }),
        ),
        ("failed", driver(DriverReport::Failed(error().into()))),
        ("advance", leader(advance)),
        (
            "advance-vm",
            leader(RollDecision::AdvanceVm(GUEST, VmUpgradeStep::Moving)),
        ),
        (
            "wait",
            leader(RollDecision::Wait(vec!["node a is down".into()])),
        ),
        ("fail", leader(RollDecision::Fail(error().into()))),
        ("complete", leader(RollDecision::Complete)),
    ];
    let commands = changes.into_iter().map(|(name, change)| {
        record(
            &format!("roll-command-{name}"),
            RollCommand { roll: ROLL, change },
        )
    });
    commands.chain([record("roll", roll())]).collect()
}

pub(super) fn roll() -> Roll {
    use RollStep::*;
    let steps = [
        Pending,
        DrainRequested,
        Cordoned,
        Draining,
        Drained,
        CommandRequested,
        CommandGranted,
        Rebooting,
        Down,
        Restarting,
        Returning,
        Restoring,
        Done,
    ];
    let node = |step| RollNode {
        id: NODE,
        batch: 2,
        step,
        commands_done: 1,
        boot: Some(9),
        behind: vec![VolumeId::from_bytes([3; 16])],
        outage: None,
    };
    Roll {
        id: ROLL,
        meta: meta("roll"),
        options: options(),
        nodes: steps.map(node).into(),
        vms: vec![
            (GUEST, VmUpgradeStep::Upgraded),
            (GUEST, VmUpgradeStep::Skipped("paused".into())),
        ],
        waits_for: vec!["node a is down".into()],
        error: Some(error().into()),
        ended: Some(Timestamp::from_millis(5)),
        is_acknowledged: true,
    }
}

fn options() -> RollOptions {
    RollOptions {
        is_upgrade: false,
        driver: 7,
        commands: vec![HostCommand {
            digest: 8,
            reboots: true,
        }],
        timeout_s: 1800,
        settle_s: 10,
        force: true,
        stop_blocked_s: None,
    }
}

fn error() -> CodedError {
    CodedError::new(ErrorCode::TimedOut, "node a did not reboot")
}

pub(super) fn with_outage() -> Sample {
    let mut roll = roll();
    roll.nodes[0].outage = Some(PendingOutage {
        until: Timestamp::from_millis(6),
        is_reboot: true,
    });
    record("roll-with-outage", roll)
}
