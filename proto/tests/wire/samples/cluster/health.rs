//! Samples of conditions and the HA pause.

use godwit_proto::cluster::{
    Condition, CpuGrouping, Fault, HaPause, HaPausePhase, HealthCommand, Heartbeat,
    HeartbeatAnswer, HostFaultPolicy, LeaderReport, LeaseAnswer, LeaseExtension, NetworkFault,
    Node, NodeState, PoolFault, Scheduling, Settings,
};
use godwit_proto::id::{GuestId, Incarnation, NetworkId, Revision, Timestamp};

use super::{NODE, POOL, Sample, node, record};

pub(super) fn records() -> Vec<Sample> {
    let network = NetworkId::from_bytes([0x50; 16]);
    let faults = [
        Fault::Pool(POOL, PoolFault::Hanging),
        Fault::Pool(POOL, PoolFault::Errors),
        Fault::Pool(POOL, PoolFault::ReadOnly),
        Fault::Pool(POOL, PoolFault::Unreachable),
        Fault::Network(network, NetworkFault::NoBridge),
        Fault::Network(network, NetworkFault::NoCarrier),
        Fault::Network(network, NetworkFault::Mtu),
        Fault::Link(NODE),
        Fault::Cpu,
        Fault::Clock,
        Fault::Unresponsive(GuestId::from_bytes([0x51; 16])),
    ];
    let (request, incarnation) = (Revision::new(7), Incarnation::new(2));
    let leader = |report| HealthCommand::Leader(Revision::new(3), report);
    let silent = Node {
        conditions: vec![Condition {
            fault: Fault::Silent,
            detail: "detail".into(),
            since: Timestamp::from_millis(5),
        }],
        ..node(NodeState::Ready, Scheduling::Enabled)
    };
    let mut below = node(NodeState::Ready, Scheduling::Enabled);
    below.missed_baseline = Some(Box::new(below.cpu.features.clone()));
    let paused = Settings {
        on_host_fault: HostFaultPolicy::Alert,
        ha_pause: Some(HaPause {
            request,
            phase: HaPausePhase::EndingByForce,
            remaining_ms: 60_000,
            until: Timestamp::from_millis(9),
        }),
        ..Settings::default()
    };
    let heartbeat = Heartbeat {
        node: NODE,
        sequence: 1,
        incarnation,
        seen: request,
        extended: Some(request),
    };
    let answer = HeartbeatAnswer {
        sequence: 1,
        lease: LeaseAnswer::Renewed {
            incarnation,
            valid_for_ms: 3000,
        },
        renew_ms: 1000,
        desired: None,
        informed: Vec::new(),
        silent: Vec::new(),
        extension: Some(LeaseExtension {
            request,
            valid_for_ms: 60_000,
            step_ms: 3000,
        }),
    };
    let vm = GuestId::from_bytes([0x51; 16]);
    let of_disks = [
        Fault::DataDirectory,
        Fault::DiskStalled(vm),
        Fault::DiskErrors(vm),
        Fault::DiskRetries(vm),
    ];
    let of_disks = of_disks.map(|fault| (fault, "disk0".into())).to_vec();
    let faults = faults.map(|fault| (fault, "detail".into())).to_vec();
    vec![
        record("health-report", HealthCommand::Report(NODE, faults)),
        record("health-report-disks", HealthCommand::Report(NODE, of_disks)),
        record(
            "health-report-backup",
            HealthCommand::Report(NODE, vec![(Fault::BackupUnreadable(vm), "backup0".into())]),
        ),
        record("health-pause", HealthCommand::PauseHa(60)),
        record("health-resume", HealthCommand::ResumeHa { force: true }),
        record("health-silent", leader(LeaderReport::Silent(NODE, true))),
        record(
            "health-pause-active",
            leader(LeaderReport::PauseActive(request)),
        ),
        record(
            "health-pause-remaining",
            leader(LeaderReport::PauseRemaining(request, 9)),
        ),
        record(
            "health-pause-ended",
            leader(LeaderReport::PauseEnded(request)),
        ),
        record("node-conditions", silent),
        record("node-missed-baseline", below),
        record(
            "settings-cpu-grouping",
            Settings {
                cpu_grouping: CpuGrouping::Vendor,
                ..Settings::default()
            },
        ),
        record("settings-ha-pause", paused),
        record("heartbeat-extended", heartbeat),
        record("heartbeat-answer-extension", answer),
    ]
}
