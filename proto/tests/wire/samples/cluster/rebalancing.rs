//! Samples of rebalances, and of the settings and limits that go with them.

use godwit_proto::cluster::{
    BootSettings, GuestTuning, HeartbeatAnswer, MoveOutcome, MoveReason, Rebalance,
    RebalanceCommand, RebalanceMode, RebalanceMove, RebalanceSettings, ResourceLimits,
};
use godwit_proto::id::RebalanceId;

use super::*;

const REBALANCE: RebalanceId = RebalanceId::from_bytes([0x21; 16]);

pub(super) fn records() -> Vec<Sample> {
    let rebalance = Rebalance {
        id: REBALANCE,
        meta: meta("rebalance"),
        automatic: true,
        state: OperationState::Running,
        moves: moves(),
    };
    let commands = [
        RebalanceCommand::Start {
            id: REBALANCE,
            automatic: false,
            moves: moves(),
        },
        RebalanceCommand::Pause(REBALANCE),
        RebalanceCommand::Resume(REBALANCE),
        RebalanceCommand::Abort(REBALANCE),
        RebalanceCommand::Skip(REBALANCE, vec![(GUEST, "it has stopped".into())]),
        RebalanceCommand::RecordGains(REBALANCE, vec![(GUEST, -20)]),
    ];
    let name = |command: &RebalanceCommand| match command {
        RebalanceCommand::Start { .. } => "rebalance-command-start",
        RebalanceCommand::Pause(_) => "rebalance-command-pause",
        RebalanceCommand::Resume(_) => "rebalance-command-resume",
        RebalanceCommand::Abort(_) => "rebalance-command-abort",
        RebalanceCommand::Skip(..) => "rebalance-command-skip",
        RebalanceCommand::RecordGains(..) => "rebalance-command-record-gains",
    };
    let commands = commands
        .into_iter()
        .map(|command| record(name(&command), command));
    commands.chain([record("rebalance", rebalance)]).collect()
}

/// Every reason and every outcome.
fn moves() -> Vec<RebalanceMove> {
    let reasons = [
        MoveReason::CpuWait,
        MoveReason::MemoryPressure,
        MoveReason::Rule,
        MoveReason::FailoverCapacity,
        MoveReason::Pack,
        MoveReason::MakeRoom,
    ];
    let outcomes = [
        MoveOutcome::Pending,
        MoveOutcome::Migrated,
        MoveOutcome::failed("no space"),
    ];
    let moves = reasons.into_iter().zip(outcomes.into_iter().cycle());
    let moves = moves.map(|(reason, outcome)| RebalanceMove {
        guest: GUEST,
        source: NODE,
        target: OTHER,
        reason,
        detail: "waits".into(),
        expected_gain: 900,
        wait_before: Some([1500, 10]),
        actual_gain: Some(850),
        outcome,
    });
    moves.collect()
}

pub(super) fn tuning() -> GuestTuning {
    GuestTuning {
        pinned: true,
        wants_standby: false,
        start_priority: Some(7),
        limits: ResourceLimits {
            cpu_weight: 200,
            cpu_permille: 1500,
            disk_bytes_per_second: 1 << 20,
            disk_iops: 500,
            network_bytes_per_second: 2 << 20,
        },
    }
}

pub(super) fn answer_with_limits() -> HeartbeatAnswer {
    let mut answer = added::heartbeat_answer();
    let guest = &mut answer.desired.as_mut().unwrap().guests[0];
    guest.limits = tuning().limits;
    guest.aborted = Some(Epoch::new(9));
    answer
}

pub(super) fn settings() -> Settings {
    Settings {
        rebalance: RebalanceSettings {
            mode: RebalanceMode::Auto,
            window_s: 60,
            cooldown_s: 600,
            per_hour: 5,
        },
        boot: BootSettings {
            per_node: 2,
            time_s: 30,
        },
        ..Settings::default()
    }
}
