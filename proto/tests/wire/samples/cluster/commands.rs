//! Samples of the commands in the log.

use godwit_proto::api::Startup;
use godwit_proto::cluster::{
    AbortCause, ClusterCommand, CpuChoice, CpuLevel, Desired, FailoverPolicy, GuestCommand,
    GuestReport, GuestTemplate, ImageCommand, LeaseProfile, MigrationCommand, MigrationReason,
    NodeCommand, NodeReport, ObservedState, Overcommit, PoolKind, ResourceCommand, RuleKind, Scope,
    Settings, Strategy, Strength,
};
use godwit_proto::id::{Epoch, Generation, Incarnation};

use super::{
    GUEST, IMAGE, MIGRATION, NETWORK, NODE, OPERATION, OTHER, POOL, REVISION, RULE, VOLUME,
    blocker, capacity, cpu, labels, new_guest, software_cpu, template,
};
use crate::samples::{Sample, coded_error, record};

pub(super) fn records() -> Vec<Sample> {
    let mut samples = Vec::new();
    samples.extend(node_commands().map(|(name, command)| record(name, command)));
    samples.extend(guest_commands().map(|(name, command)| record(name, command)));
    samples.extend(migration_commands().map(|(name, command)| record(name, command)));
    samples.extend(resource_commands().map(|(name, command)| record(name, command)));
    samples.extend(cluster_commands().map(|(name, command)| record(name, command)));
    samples.extend(image_commands().map(|(name, command)| record(name, command)));
    samples
}

pub(super) fn report() -> Box<NodeReport> {
    Box::new(NodeReport {
        id: NODE,
        name: "host-1".into(),
        labels: labels(),
        address: "10.0.0.1:7000".into(),
        certificate: [0xab; 32],
        capacity: capacity(),
        cpu: cpu(),
        failure_domain: String::new(),
        pools: vec![POOL],
        networks: vec![NETWORK],
    })
}

fn node_commands() -> impl Iterator<Item = (&'static str, NodeCommand)> {
    let with_kvm = report();
    let in_software = Box::new(NodeReport {
        cpu: software_cpu(),
        ..with_kvm.as_ref().clone()
    });
    let join = |report| NodeCommand::Join {
        report,
        lower_baseline: true,
    };
    let commands = [
        join(with_kvm),
        join(in_software),
        NodeCommand::GrantLease { node: NODE },
        NodeCommand::LapseLease {
            node: NODE,
            incarnation: Incarnation::new(4),
            reign: REVISION,
        },
        NodeCommand::SetLabels {
            node: NODE,
            labels: labels(),
            expected: Some(REVISION),
        },
        NodeCommand::Cordon {
            node: NODE,
            reason: "new disks".into(),
            use_reserve: false,
        },
        NodeCommand::Uncordon {
            node: NODE,
            plan: None,
        },
        super::added::drain(false, false, None),
        NodeCommand::Remove {
            node: NODE,
            force: true,
        },
    ];
    // No wildcard here and below: a new command must get a name, and then a sample.
    let name = |command: &NodeCommand| match command {
        NodeCommand::Join { .. } => "node-command-join",
        NodeCommand::GrantLease { .. } => "node-command-grant-lease",
        NodeCommand::LapseLease { .. } => "node-command-lapse-lease",
        NodeCommand::SetLabels { .. } => "node-command-set-labels",
        NodeCommand::Cordon { .. } => "node-command-cordon",
        NodeCommand::Uncordon { .. } => "node-command-uncordon",
        NodeCommand::Drain { .. } => "node-command-drain",
        NodeCommand::Remove { .. } => "node-command-remove",
        NodeCommand::OwnCordon { .. } => "node-command-own-cordon",
        NodeCommand::PrepareDrain { .. } => "node-command-prepare-drain",
    };
    commands.into_iter().map(move |c| (name(&c), c))
}

fn guest_commands() -> impl Iterator<Item = (&'static str, GuestCommand)> {
    let (guest, expected) = (GUEST, Some(REVISION));
    let commands = [
        GuestCommand::Create(Box::new(new_guest("web-1"))),
        GuestCommand::Update {
            guest,
            template: GuestTemplate {
                cpu: CpuChoice::Level(CpuLevel::V2),
                ..template()
            },
            expected,
        },
        GuestCommand::SetPolicy {
            guest,
            labels: labels(),
            failover: FailoverPolicy::Restart { priority: 1 },
            expected: None,
            options: Default::default(),
        },
        GuestCommand::Start {
            guest,
            node: NODE,
            expected,
            use_reserve: false,
        },
        GuestCommand::Stop { guest, expected },
        GuestCommand::Report(GuestReport {
            guest,
            node: NODE,
            epoch: Epoch::new(7),
            state: ObservedState::Running,
            generation: Generation::new(3),
            note: None,
        }),
        GuestCommand::FailOver { guest, node: OTHER },
        GuestCommand::Delete { guest, expected },
        GuestCommand::Tune {
            guest,
            tuning: Box::new(super::rebalancing::tuning()),
            expected,
        },
    ];
    let name = |command: &GuestCommand| match command {
        GuestCommand::Create(_) => "guest-command-create",
        GuestCommand::Update { .. } => "guest-command-update",
        GuestCommand::SetPolicy { .. } => "guest-command-set-policy",
        GuestCommand::Start { .. } => "guest-command-start",
        GuestCommand::Stop { .. } => "guest-command-stop",
        GuestCommand::StopWithin { .. } => "guest-command-stop-within",
        GuestCommand::Configure { .. } => "guest-command-configure",
        GuestCommand::Report(_) => "guest-command-report",
        GuestCommand::FailOver { .. } => "guest-command-fail-over",
        GuestCommand::Release { .. } => "guest-command-release",
        GuestCommand::Delete { .. } => "guest-command-delete",
        GuestCommand::Tune { .. } => "guest-command-tune",
        GuestCommand::Control { .. } => "guest-command-control",
    };
    commands.into_iter().map(move |c| (name(&c), c))
}

fn migration_commands() -> impl Iterator<Item = (&'static str, MigrationCommand)> {
    let migration = MIGRATION;
    let commands = [
        MigrationCommand::Prepare {
            migration,
            guest: GUEST,
            target: OTHER,
            reason: MigrationReason::Asked,
            terms: crate::samples::process::terms(),
            expected: Some(REVISION),
        },
        MigrationCommand::TargetReady {
            migration,
            token: "godwit1_AA".into(),
        },
        MigrationCommand::OpenWindow { migration },
        MigrationCommand::MemoryArrived { migration },
        MigrationCommand::Complete {
            migration,
            epoch: Epoch::new(8),
            receipt: Some("{}".into()),
        },
        MigrationCommand::Abort {
            migration,
            cause: AbortCause::TargetNeverRan,
            error: coded_error(),
        },
        MigrationCommand::NoteReceipt {
            migration,
            receipt: "{}".into(),
        },
        MigrationCommand::PrepareWithVolumes {
            migration,
            guest: GUEST,
            target: OTHER,
            reason: MigrationReason::Asked,
            terms: crate::samples::process::terms(),
            expected: None,
        },
        MigrationCommand::PrepareOffline {
            migration,
            guest: GUEST,
            target: OTHER,
            reason: MigrationReason::Asked,
            terms: crate::samples::process::terms(),
            expected: None,
        },
        MigrationCommand::PrepareInPlace {
            migration,
            guest: GUEST,
        },
    ];
    let name = |command: &MigrationCommand| match command {
        MigrationCommand::PrepareInPlace { .. } => "migration-command-prepare-in-place",
        MigrationCommand::PrepareWithSize { .. } => "migration-command-prepare-with-size",
        MigrationCommand::PrepareOffline { .. } => "migration-command-prepare-offline",
        MigrationCommand::Prepare { .. } => "migration-command-prepare",
        MigrationCommand::TargetReady { .. } => "migration-command-target-ready",
        MigrationCommand::OpenWindow { .. } => "migration-command-open-window",
        MigrationCommand::MemoryArrived { .. } => "migration-command-memory-arrived",
        MigrationCommand::Complete { .. } => "migration-command-complete",
        MigrationCommand::Abort { .. } => "migration-command-abort",
        MigrationCommand::NoteReceipt { .. } => "migration-command-note-receipt",
        MigrationCommand::PrepareWithVolumes { .. } => "migration-command-prepare-with-volumes",
    };
    commands.into_iter().map(move |c| (name(&c), c))
}

fn resource_commands() -> impl Iterator<Item = (&'static str, ResourceCommand)> {
    let commands = [
        ResourceCommand::CreatePool {
            id: POOL,
            name: "fast".into(),
            kind: PoolKind::Shared,
            path: "pools/fast".into(),
        },
        ResourceCommand::DeletePool { id: POOL },
        ResourceCommand::CreateRbdPool {
            id: POOL,
            name: "ceph".into(),
            rbd: Box::new(super::added::rbd_pool()),
        },
        ResourceCommand::UpdateRbdPool {
            id: POOL,
            rbd: Box::new(super::added::rbd_pool()),
        },
        ResourceCommand::GrowVolume {
            id: VOLUME,
            size_bytes: 20 << 30,
        },
        ResourceCommand::CreateVolume {
            replicas: 0,
            id: VOLUME,
            name: "web-1-root".into(),
            pool: POOL,
            node: None,
            size_bytes: 10 << 30,
            content: None,
            image: None,
        },
        ResourceCommand::EraseVolume { id: VOLUME },
        ResourceCommand::DeleteVolume { id: VOLUME },
        ResourceCommand::CreateNetwork {
            id: NETWORK,
            name: "lan".into(),
            bridge: "br0".into(),
            subnet: None,
            vlan: None,
            nat: godwit_proto::cluster::NatOptions::default(),
        },
        ResourceCommand::DeleteNetwork { id: NETWORK },
        ResourceCommand::CreateRule {
            id: RULE,
            name: "web-apart".into(),
            guests: labels(),
            kind: RuleKind::AntiAffinity(Scope::FailureDomain),
            strength: Strength::Preferred { weight: 100 },
        },
        ResourceCommand::DeleteRule { id: RULE },
    ];
    let name = |command: &ResourceCommand| match command {
        ResourceCommand::ChangeRetained(..) => "resource-command-change-retained",
        ResourceCommand::CreatePool { .. } => "resource-command-create-pool",
        ResourceCommand::DeletePool { .. } => "resource-command-delete-pool",
        ResourceCommand::CreateRbdPool { .. } => "resource-command-create-rbd-pool",
        ResourceCommand::UpdateRbdPool { .. } => "resource-command-update-rbd-pool",
        ResourceCommand::GrowVolume { .. } => "resource-command-grow-volume",
        ResourceCommand::BeginGrowth { .. }
        | ResourceCommand::CancelGrowth { .. }
        | ResourceCommand::EndGrowth(_) => unreachable!("`growth` has these samples"),
        ResourceCommand::CreateBackupVolume(_) => unreachable!("`digests` has this sample"),
        ResourceCommand::ChangeNetwork(..)
        | ResourceCommand::SetNetworkMtu(..)
        | ResourceCommand::LimitAddresses(..) => unreachable!("`added` or `nat` has this sample"),
        ResourceCommand::ChangePool(..) => unreachable!("`pool_options` has these samples"),
        ResourceCommand::CreateVolume { .. } => "resource-command-create-volume",
        ResourceCommand::EraseVolume { .. } => "resource-command-erase-volume",
        ResourceCommand::DeleteVolume { .. } => "resource-command-delete-volume",
        ResourceCommand::CreateNetwork { .. } => "resource-command-create-network",
        ResourceCommand::DeleteNetwork { .. } => "resource-command-delete-network",
        ResourceCommand::CreateRule { .. } => "resource-command-create-rule",
        ResourceCommand::DeleteRule { .. } => "resource-command-delete-rule",
    };
    commands.into_iter().map(move |c| (name(&c), c))
}

fn image_commands() -> impl Iterator<Item = (&'static str, ImageCommand)> {
    let create = ImageCommand::Create {
        id: IMAGE,
        name: "debian-13".into(),
        size_bytes: 3 << 30,
        digest: [0xcd; 32],
        home: NODE,
        startup: None,
        provisioning: Default::default(),
    };
    let set_startup = ImageCommand::SetStartup {
        id: IMAGE,
        startup: Startup::Firmware,
    };
    [
        ("image-command-create", create),
        ("image-command-set-startup", set_startup),
        ("image-command-delete", ImageCommand::Delete { id: IMAGE }),
    ]
    .into_iter()
}

fn cluster_commands() -> impl Iterator<Item = (&'static str, ClusterCommand)> {
    let operation = OPERATION;
    let commands = [
        ClusterCommand::Configure {
            settings: Desired {
                name: "lab".into(),
                overcommit: Overcommit {
                    cpu_permille: 2_000,
                    memory_permille: 1_100,
                },
                strategy: Strategy::Balanced,
                migrations_per_node: 3,
                migrations_per_cluster: 9,
                lease: LeaseProfile::FAST,
                ..Settings::default().unchanged()
            },
            expected: Some(REVISION),
        },
        ClusterCommand::RaiseBaseline,
        ClusterCommand::PauseOperation { operation },
        ClusterCommand::ResumeOperation { operation },
        ClusterCommand::AbortOperation {
            operation,
            reason: "not today".into(),
        },
        ClusterCommand::ReportBlockers {
            operation,
            blockers: vec![blocker()],
            volumes: Vec::new(),
            plan: None,
        },
        ClusterCommand::Lead { node: NODE },
        ClusterCommand::Admit {
            by: report(),
            machine: super::added::admitted(),
        },
        ClusterCommand::Revoke { node: OTHER },
    ];
    let name = |command: &ClusterCommand| match command {
        ClusterCommand::Configure { .. } => "cluster-command-configure",
        ClusterCommand::RaiseBaseline => "cluster-command-raise-baseline",
        ClusterCommand::PauseOperation { .. } => "cluster-command-pause-operation",
        ClusterCommand::ResumeOperation { .. } => "cluster-command-resume-operation",
        ClusterCommand::AbortOperation { .. } => "cluster-command-abort-operation",
        ClusterCommand::ReportBlockers { .. } => "cluster-command-report-blockers",
        ClusterCommand::Lead { .. } => "cluster-command-lead",
        ClusterCommand::Admit { .. } => "cluster-command-admit",
        ClusterCommand::Revoke { .. } => "cluster-command-revoke",
        ClusterCommand::SetTimeBack { .. } => "cluster-command-set-time-back",
    };
    commands.into_iter().map(move |c| (name(&c), c))
}
