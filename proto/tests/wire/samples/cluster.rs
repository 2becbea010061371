//! Samples of the records of the control plane, one per variant.

use godwit_proto::cluster::{
    AdmittedMachine, Applied, Blocker, Capacity, Change, Command, CommittedLevel, CpuBaseline,
    CpuChoice, CpuFeatures, CpuLevel, Departure, DiskLease, DiskOwner, DiskRequest, DoneRequest,
    DrainPlan, DrainWay, Entry, EntryHeader, Event, EventKind, FailoverPolicy, FeatureLevel,
    FormerNode, Guest, GuestTemplate, Handoff, Image, Labels, Lease, LeaseProfile, LeaseState,
    Meta, Migration, MigrationPhase, MigrationReason, Network, NetworkAttachment, NewGuest, Node,
    NodeCommand, NodeCpu, NodeProcessor, NodeState, ObjectRef, Observed, ObservedState, Operation,
    OperationKind, OperationState, Owner, Ownership, PlacementRule, PlannedMove, Pool, PoolKind,
    ProposerLevel, RaiseLevel, Reign, Response, RestoreList, RoomForNodeLoss, RuleKind, RunIntent,
    Scheduling, Scope, Settings, StateHeader, Strategy, Strength, Volume, VolumeAttachment,
    VolumeContent, Window, XsaveComponent,
};
use godwit_proto::guest::{BootSpec, HugePages, Kernel};
use godwit_proto::id::{
    BaselineId, Epoch, Generation, GuestId, ImageId, Incarnation, MigrationId, NetworkId, NodeId,
    OperationId, PoolId, RequestId, Revision, RuleId, Timestamp, VolumeId,
};

use godwit_proto::migrate::Terms;

use super::{Sample, coded_error, record};

mod access;
mod added;
mod backups;
mod certificates;
mod commands;
mod controls;
mod damage;
mod digests;
mod growth;
mod health;
mod migration_resize;
mod nat;
mod notify;
mod operation_records;
mod origins;
mod parking;
mod pool_options;
mod preparation;
mod rebalancing;
mod replicas;
mod restores;
mod retained;
mod rolls;
mod security_groups;
mod standby;
mod target_damage;
mod typed_fields;

pub(super) const NODE: NodeId = NodeId::from_bytes([0x11; 16]);
pub(super) const OTHER: NodeId = NodeId::from_bytes([0x12; 16]);
pub(super) const GUEST: GuestId = GuestId::from_bytes([0x21; 16]);
pub(super) const MIGRATION: MigrationId = MigrationId::from_bytes([0x31; 16]);
const POOL: PoolId = PoolId::from_bytes([0x41; 16]);
const VOLUME: VolumeId = VolumeId::from_bytes([0x51; 16]);
const IMAGE: ImageId = ImageId::from_bytes([0x52; 16]);
const NETWORK: NetworkId = NetworkId::from_bytes([0x61; 16]);
const RULE: RuleId = RuleId::from_bytes([0x71; 16]);
const OPERATION: OperationId = OperationId::from_bytes([0x81; 16]);
pub(super) const REVISION: Revision = Revision::new(0x1234);
const NOW: Timestamp = Timestamp::from_millis(1_750_000_000_123);

pub(super) fn records() -> Vec<Sample> {
    let mut samples = objects();
    samples.extend(commands::records());
    samples.extend(access::records());
    samples.extend(certificates::records());
    samples.extend(added::records());
    samples.extend(backups::records());
    samples.extend(backups::template_and_boot_test_records());
    samples.extend(controls::records());
    samples.extend(typed_fields::records());
    samples.extend(parking::records());
    samples.extend(standby::records());
    samples.extend(growth::records());
    samples.extend(pool_options::records());
    samples.extend(rebalancing::records());
    samples.extend(migration_resize::records());
    samples.extend(origins::records());
    samples.extend(damage::records());
    samples.extend(digests::records());
    samples.extend(replicas::records());
    samples.extend(rolls::records());
    samples.push(rolls::with_outage());
    samples.extend(notify::records());
    samples.extend(health::records());
    samples.extend(preparation::records());
    samples.extend(operation_records::records());
    samples.extend(restores::records());
    samples.extend(retained::records());
    samples.extend(target_damage::records());
    samples.extend(nat::records());
    samples.extend(security_groups::records());
    samples.extend(ownerships().map(|(name, owner)| record(name, guest(owner))));
    samples
}

/// Complete entries of the log.
pub(super) fn entries() -> Vec<Sample> {
    let uncordon = Command::Node(NodeCommand::Uncordon {
        node: NODE,
        plan: None,
    });
    let mut samples = added::entries();
    samples.push(access::entry());
    samples.push(entry_sample(
        "cluster-entry.v1".into(),
        uncordon,
        FeatureLevel::INITIAL,
    ));
    samples
}

fn entry_sample(name: String, command: Command, level: FeatureLevel) -> Sample {
    let header = header();
    sample_of(name, Entry { header, command }, level)
}

fn sample_of(name: String, entry: Entry, level: FeatureLevel) -> Sample {
    let bytes = entry.encode(level).unwrap();
    Sample::new(name, entry, bytes, Entry::decode)
}

fn header() -> EntryHeader {
    EntryHeader {
        now: NOW,
        actor: "ann".into(),
        request: Some(RequestId::from_bytes([0x91; 16])),
        identity: None,
    }
}

fn meta(name: &str) -> Meta {
    Meta {
        name: name.into(),
        labels: labels(),
        revision: REVISION,
        generation: Generation::new(3),
        created: NOW,
    }
}

fn labels() -> Labels {
    [("disk", "ssd"), ("zone", "a")].into_iter().collect()
}

fn cpu() -> NodeCpu {
    NodeCpu {
        features: CpuFeatures {
            vendor: "GenuineIntel".into(),
            signature: 0x0003_06c3,
            physical_bits: 46,
            features: vec!["avx".into(), "sse2".into(), "xsave".into()],
            components: vec![XsaveComponent {
                number: 2,
                size: 256,
                offset: 576,
                flags: 0,
                needed_by: vec!["avx".into()],
            }],
        },
        level: Some(CpuLevel::V3),
        processor: NodeProcessor::Kvm,
        details: None,
        witness: false,
        pc: Default::default(),
    }
}

fn software_cpu() -> NodeCpu {
    NodeCpu {
        processor: NodeProcessor::Software { max_vcpus: 8 },
        ..cpu()
    }
}

fn capacity() -> Capacity {
    Capacity {
        memory_bytes: 64 << 30,
        reserved_bytes: 2 << 30,
        cpus: 32,
    }
}

fn node(state: NodeState, scheduling: Scheduling) -> Node {
    Node {
        id: NODE,
        meta: meta("host-1"),
        address: "10.0.0.1:7000".into(),
        certificate: [0xab; 32],
        capacity: capacity(),
        cpu: cpu(),
        failure_domain: "rack-1".into(),
        pools: vec![POOL],
        networks: vec![NETWORK],
        state,
        scheduling,
        rotation: None,
        keys: None,
        pool_reports: Vec::new(),
        findings: Vec::new(),
        conditions: Vec::new(),
        missed_baseline: None,
        preparation: None,
    }
}

fn template() -> GuestTemplate {
    GuestTemplate {
        vcpus: 4,
        memory_bytes: 8 << 30,
        huge_pages: HugePages::Transparent,
        cpu: CpuChoice::Cluster,
        boot: BootSpec {
            kernel: Kernel::File("vmlinuz".into()),
            initrd: None,
            cmdline: Some("console=ttyS0".into()),
        },
        volumes: vec![VolumeAttachment {
            id: "root".into(),
            volume: VOLUME,
            read_only: false,
        }],
        networks: vec![NetworkAttachment {
            id: "lan".into(),
            network: NETWORK,
            mac: [0x52, 0x54, 0, 1, 2, 3],
            filter: Default::default(),
        }],
        rng: true,
        node_selector: labels(),
        firmware: None,
        slots: Default::default(),
        queues: Default::default(),
        guest_agent: false,
        hardware: Default::default(),
    }
}

fn guest(owner: Owner) -> Guest {
    Guest {
        id: GUEST,
        meta: meta("web-1"),
        template: template(),
        failover: FailoverPolicy::Restart { priority: 200 },
        leased_from: Generation::new(1),
        intent: RunIntent::Running,
        baseline: Some(BaselineId::new(2)),
        boot_cpu: None,
        ownership: Ownership {
            highest: Epoch::new(8),
            owner,
            revives: Some(Epoch::new(6)),
            lingers: true,
        },
        observed: Observed {
            state: ObservedState::Failed(coded_error()),
            generation: Generation::new(2),
            at: NOW,
            failed_on: vec![NODE],
            stall: None,
            forced: None,
        },
        options: Default::default(),
        tuning: Default::default(),
        details: Default::default(),
        backups: None,
        controls: Default::default(),
        preferences: Default::default(),
    }
}

fn new_guest(name: &str) -> NewGuest {
    NewGuest {
        id: GUEST,
        name: name.into(),
        labels: labels(),
        template: template(),
        failover: FailoverPolicy::Never,
        options: Default::default(),
        tuning: Default::default(),
        details: Default::default(),
    }
}

fn ownerships() -> impl Iterator<Item = (&'static str, Owner)> {
    let handoff = |window| {
        Owner::Moving(Handoff {
            migration: MIGRATION,
            source: NODE,
            epoch: Epoch::new(7),
            target: OTHER,
            successor: Epoch::new(8),
            window,
        })
    };
    let epoch = Epoch::new(8);
    [
        ("guest-stopped", Owner::Nobody),
        ("guest-running", Owner::Node { node: NODE, epoch }),
        ("guest-moving", handoff(Window::Closed)),
        ("guest-moving-open", handoff(Window::Open)),
    ]
    .into_iter()
}

fn migration(phase: MigrationPhase, reason: MigrationReason) -> Migration {
    Migration {
        id: MIGRATION,
        meta: meta("web-1-8"),
        guest: GUEST,
        source: NODE,
        epoch: Epoch::new(7),
        target: OTHER,
        successor: Epoch::new(8),
        target_certificate: [0xcd; 32],
        token: Some("godwit1_AA".into()),
        reason,
        asked_by: "ann".into(),
        terms: super::process::terms(),
        phase,
        receipt: Some("{}".into()),
        memory_follows: true,
        offline: false,
        resize: None,
    }
}

fn prepared_migration() -> Migration {
    migration(MigrationPhase::Prepared, MigrationReason::Asked)
}

fn pool(kind: PoolKind) -> Pool {
    Pool {
        id: POOL,
        meta: meta("fast"),
        kind,
        path: "pools/fast".into(),
        rbd: None,
        options: Default::default(),
    }
}

fn network() -> Network {
    Network {
        id: NETWORK,
        meta: meta("lan"),
        bridge: "br0".into(),
        subnet: None,
        vlan: None,
        nat: godwit_proto::cluster::NatOptions::default(),
    }
}

fn change_of(object: ObjectRef) -> Change {
    Change {
        revision: REVISION,
        object,
        deleted: false,
    }
}

fn operation(state: OperationState) -> Operation {
    Operation {
        id: OPERATION,
        meta: meta("drain-host-1"),
        stopped_vms: false,
        move_replicas: false,
        volume_blockers: Vec::new(),
        kind: OperationKind::Drain { node: NODE },
        state,
        blockers: vec![blocker()],
        stop_blocked_s: None,
    }
}

fn blocker() -> Blocker {
    Blocker {
        guest: GUEST,
        error: coded_error(),
    }
}

fn settings(strategy: Strategy) -> Settings {
    Settings {
        meta: meta("lab"),
        strategy,
        baseline: Some(BaselineId::new(2)),
        lease: LeaseProfile::FAST,
        ..Settings::default()
    }
}

fn rule(kind: RuleKind, strength: Strength) -> PlacementRule {
    PlacementRule {
        id: RULE,
        meta: meta("web-apart"),
        guests: labels(),
        kind,
        strength,
    }
}

fn lease(state: LeaseState) -> Lease {
    Lease {
        node: NODE,
        meta: meta("host-1"),
        profile: LeaseProfile::DEFAULT,
        incarnation: Incarnation::new(4),
        state,
    }
}

fn applied() -> Applied {
    Applied {
        revision: REVISION,
        object: ObjectRef::Guest(GUEST),
    }
}

fn objects() -> Vec<Sample> {
    let draining = Scheduling::Draining {
        operation: OPERATION,
    };
    let cordoned = Scheduling::Cordoned {
        cause: None,
        reason: "new disks".into(),
    };
    let aborted = MigrationPhase::Aborted {
        at: NOW,
        error: coded_error(),
    };
    let given_up = OperationState::Aborted {
        at: NOW,
        reason: "not today".into(),
    };
    let disk_owner = |number| DiskOwner {
        node: NODE,
        epoch: Epoch::new(number),
    };
    let level = FeatureLevel(3);
    let software = Node {
        cpu: software_cpu(),
        ..node(NodeState::Ready, Scheduling::Enabled)
    };
    vec![
        record("cluster-entry", header()),
        record("node-ready", node(NodeState::Ready, Scheduling::Enabled)),
        record("node-software", software),
        record("node-joining", node(NodeState::Joining, cordoned)),
        record("node-lost", node(NodeState::Lost, draining)),
        record("migration-prepared", prepared_migration()),
        record(
            "migration-open",
            migration(
                MigrationPhase::WindowOpen,
                MigrationReason::Drain(OPERATION),
            ),
        ),
        record(
            "migration-completed",
            migration(
                MigrationPhase::Completed { at: NOW },
                MigrationReason::Rebalance,
            ),
        ),
        record(
            "migration-aborted",
            migration(aborted, MigrationReason::Asked),
        ),
        record(
            "volume",
            Volume {
                node: Some(NODE),
                size_bytes: 10 << 30,
                attached: Some(GUEST),
                content: None,
                ..added::volume()
            },
        ),
        record(
            "image",
            Image {
                id: IMAGE,
                meta: meta("debian-13"),
                size_bytes: 3 << 30,
                digest: [0xcd; 32],
                home: NODE,
                startup: None,
                provisioning: Default::default(),
            },
        ),
        record("network", network()),
        record(
            "placement-rule-node",
            rule(
                RuleKind::NodeAffinity { nodes: labels() },
                Strength::Required,
            ),
        ),
        record(
            "placement-rule-together",
            rule(
                RuleKind::Affinity(Scope::FailureDomain),
                Strength::Preferred { weight: 10 },
            ),
        ),
        record(
            "placement-rule-apart",
            rule(RuleKind::AntiAffinity(Scope::Node), Strength::Required),
        ),
        record("lease-held", lease(LeaseState::Held)),
        record("lease-lapsed", lease(LeaseState::Lapsed)),
        record("operation-running", operation(OperationState::Running)),
        record("operation-paused", operation(OperationState::Paused)),
        record(
            "operation-done",
            operation(OperationState::Done { at: NOW }),
        ),
        record("operation-aborted", operation(given_up)),
        record(
            "event",
            Event {
                revision: REVISION,
                at: NOW,
                object: ObjectRef::Lease(NODE),
                kind: EventKind::NodeLost,
                actor: "leader".into(),
                message: "the lease of node host-1 has lapsed".into(),
            },
        ),
        record(
            "cpu-baseline",
            CpuBaseline {
                id: BaselineId::new(2),
                features: cpu().features,
            },
        ),
        record(
            "cluster-state",
            StateHeader {
                revision: REVISION,
                now: NOW,
                last_baseline: BaselineId::new(2),
                oldest_change: Revision::new(9),
                reign: Some(Reign {
                    node: NODE,
                    since: REVISION,
                }),
                objects: 77,
            },
        ),
        record(
            "done-request",
            DoneRequest {
                id: RequestId::from_bytes([0x91; 16]),
                digest: 0x0123_4567_89ab_cdef,
                applied: applied(),
            },
        ),
        record(
            "change",
            Change {
                revision: REVISION,
                object: ObjectRef::Baseline(BaselineId::new(2)),
                deleted: true,
            },
        ),
        record(
            "former-node",
            FormerNode {
                id: NODE,
                name: "node-1".into(),
                removed: REVISION,
                by_recovery: false,
            },
        ),
        record(
            "admitted-machine",
            AdmittedMachine {
                id: NODE,
                name: "node-1".into(),
                since: NOW,
            },
        ),
        record(
            "drain-plan",
            DrainPlan {
                node: NODE,
                operation: OperationId::from_bytes([7; 16]),
                way: DrainWay::Home,
                terms: Terms::default(),
                parallel: Some(2),
                moves: vec![PlannedMove {
                    guest: GUEST,
                    target: NODE,
                    epoch: Some(Epoch::new(4)),
                    departure: Some(Departure {
                        planned: NODE,
                        reason: "it is cordoned".into(),
                    }),
                }],
            },
        ),
        record(
            "restore-list",
            RestoreList {
                node: NODE,
                operation: OperationId::from_bytes([7; 16]),
                parallel: Some(2),
                has_ended: true,
                vms: vec![(GUEST, NODE)],
            },
        ),
        record("room-for-node-loss", RoomForNodeLoss { kept: true }),
        record(
            "raise-level",
            RaiseLevel {
                level,
                supporters: vec![NODE],
            },
        ),
        record("committed-level", CommittedLevel { level }),
        record("proposer-level", ProposerLevel { level }),
        record("volume-content", VolumeContent { is_blank: true }),
        record(
            "guest-note",
            godwit_proto::cluster::GuestNote {
                message: "VM web is no longer stalled".into(),
                fact: None,
            },
        ),
        record("response-applied", Response::Applied(applied())),
        record("response-refused", Response::Refused(coded_error())),
        record(
            "disk-lease",
            DiskLease {
                guest: GUEST,
                owner: disk_owner(7),
                counter: 99,
                lease_ms: 10_000,
                successor: Some(disk_owner(8)),
                released: true,
            },
        ),
        record(
            "disk-request",
            DiskRequest {
                guest: GUEST,
                by: disk_owner(9),
            },
        ),
        record("pool-local", pool(PoolKind::Local)),
        record("pool-shared", pool(PoolKind::Shared)),
        record("settings-pack", settings(Strategy::Pack)),
        record("settings-spread", settings(Strategy::Spread)),
        record("settings-balanced", settings(Strategy::Balanced)),
    ]
}
