//! Samples with added fields, and their conversion to and from the formats below feature level 3.

use godwit_proto::api::{Provisioner, Provisioning, Startup};
use godwit_proto::cluster::{
    ArchCapabilities, BootCpu, ClusterCommand, CpuDetails, Desired, GuestCommand, GuestNote,
    GuestOptions, GuestReport, HeartbeatAnswer, HostTsc, ImageCommand, NewGuest, Protocol,
    PublishedPort, RbdPool, Released, ResourceCommand,
};
use godwit_proto::firmware::Firmware;
use godwit_proto::record::{HAS_REQUIRED_FIELDS, Kind, Record, RecordReader};

use super::*;

fn transports() -> Desired {
    Desired {
        nat_tunnel: Some(godwit_proto::cluster::NatTunnel::Vxlan),
        migration_transport: Some(godwit_proto::migrate::Transport::Tcp),
        ..Settings::default().unchanged()
    }
}

fn guest_in_rescue() -> Guest {
    let mut guest = guest_with_fields();
    guest.controls.rescue = Some(Box::new(godwit_proto::cluster::Rescue {
        original: guest.template.clone(),
        temporary: Some(VOLUME),
    }));
    guest
}

fn heartbeat_answer_with_rescue() -> HeartbeatAnswer {
    let mut answer = heartbeat_answer();
    answer.desired.as_mut().unwrap().guests[0]
        .controls
        .exits_on_reset = true;
    answer
}

pub(super) fn records() -> Vec<Sample> {
    let settings = Settings {
        reserve_failover_capacity: true,
        ..settings(Strategy::Pack)
    };
    vec![
        record("guest-with-fields", guest_with_fields()),
        record("guest-in-rescue", guest_in_rescue()),
        record(
            "heartbeat-answer-with-rescue",
            heartbeat_answer_with_rescue(),
        ),
        record(
            "resource-command-change-network",
            ResourceCommand::ChangeNetwork(
                NetworkId::from_bytes([4; 16]),
                Box::new(("br1".into(), Some(20))),
            ),
        ),
        record("guest-with-nic-filter", guest_with_nic_filter()),
        record("heartbeat-answer-with-nic-filter", answer_with_nic_filter()),
        record("guest-with-queues", guest_with_queues()),
        record("guest-with-boot-cpu", guest_with_boot_cpu()),
        record("node-with-cpu-details", node_with_cpu_details()),
        record("node-witness", witness()),
        record(
            "heartbeat-answer-with-silent-nodes",
            HeartbeatAnswer {
                silent: vec![(NodeId::from_bytes([2; 16]), Timestamp::from_millis(3))],
                ..heartbeat_answer()
            },
        ),
        record(
            "settings-with-image-mirror",
            Settings {
                image_mirror: "https://mirror.example".into(),
                ..Settings::default()
            },
        ),
        record::<ImageCommand>(
            "image-command-create-with-startup",
            ImageCommand::Create {
                id: ImageId::from_bytes([1; 16]),
                name: "freebsd".into(),
                size_bytes: 1 << 30,
                digest: [7; 32],
                home: NodeId::from_bytes([2; 16]),
                provisioning: Provisioning::default(),
                startup: Some(Startup::Firmware),
            },
        ),
        record("volume-with-fields", volume()),
        record(
            "migration-offline",
            Migration {
                offline: true,
                ..prepared_migration()
            },
        ),
        record("migration-tcp", {
            let mut migration = prepared_migration();
            migration.terms.transport = Some(godwit_proto::migrate::Transport::Tcp);
            migration
        }),
        record(
            "settings-with-transports",
            Settings::default().with(&transports()),
        ),
        record::<ClusterCommand>(
            "cluster-command-configure-transports",
            ClusterCommand::Configure {
                settings: transports(),
                expected: None,
            },
        ),
        record("migration-urgent", {
            let mut migration = prepared_migration();
            migration.terms.urgent = true;
            migration
        }),
        record(
            "operation-with-fields",
            Operation {
                stopped_vms: true,
                ..operation(OperationState::Running)
            },
        ),
        record("node-command-drain-stopped", drain(true, false, None)),
        record(
            "operation-moving-replicas",
            Operation {
                move_replicas: true,
                volume_blockers: volume_blockers(),
                ..operation(OperationState::Running)
            },
        ),
        record("node-command-drain-replicas", drain(true, true, None)),
        record(
            "cluster-command-report-volume-blockers",
            ClusterCommand::ReportBlockers {
                operation: OPERATION,
                blockers: Vec::new(),
                plan: None,
                volumes: volume_blockers(),
            },
        ),
        record("image-with-fields", image()),
        record(
            "image-with-provisioning",
            Image {
                provisioning: Provisioning {
                    provisioner: Some(Provisioner::Nuageinit),
                    default_user: Some("freebsd".into()),
                },
                ..image()
            },
        ),
        record(
            "pool-rbd",
            Pool {
                meta: meta("ceph"),
                path: "rbd:vms".into(),
                rbd: Some(rbd_pool()),
                ..pool(PoolKind::Rbd)
            },
        ),
        record("settings-with-fields", settings),
        record(
            "network-with-fields",
            Network {
                meta: meta("default"),
                bridge: "godwit0".into(),
                subnet: Some("172.29.0.0/16".into()),
                ..network()
            },
        ),
        record(
            "network-with-vlan",
            Network {
                vlan: Some(20),
                ..network()
            },
        ),
        record("heartbeat-answer-with-vlan", answer_with_vlan()),
        record(
            "resource-command-create-network-with-vlan",
            ResourceCommand::CreateNetwork {
                id: NETWORK,
                name: "lan".into(),
                bridge: "br0".into(),
                subnet: None,
                vlan: Some(20),
                nat: godwit_proto::cluster::NatOptions::default(),
            },
        ),
        record("heartbeat-answer-with-fields", heartbeat_answer()),
        record(
            "guest-with-tuning",
            Guest {
                tuning: super::rebalancing::tuning(),
                ..guest(Owner::Nobody)
            },
        ),
        record(
            "heartbeat-answer-with-limits",
            super::rebalancing::answer_with_limits(),
        ),
        record("settings-with-rebalancing", super::rebalancing::settings()),
    ]
}

/// Each command as an entry below level 3 and at level 3.
pub(super) fn entries() -> Vec<Sample> {
    let levels = [FeatureLevel::IMAGES, FeatureLevel::COMMITTED];
    let samples = commands().into_iter().flat_map(|(name, command)| {
        levels.map(|level| {
            entry_sample(
                format!("cluster-entry-{name}.level{level}"),
                command.clone(),
                level,
            )
        })
    });
    samples.collect()
}

pub(super) fn drain(
    stopped_vms: bool,
    move_replicas: bool,
    stop_blocked_s: Option<u32>,
) -> NodeCommand {
    NodeCommand::Drain {
        node: NODE,
        operation: OPERATION,
        plan: None,
        use_reserve: false,
        stopped_vms,
        move_replicas,
        stop_blocked_s,
    }
}

pub(super) fn rbd_pool() -> RbdPool {
    RbdPool {
        pool: "vms".into(),
        user: "godwit".into(),
        options: [("mon_host".into(), "192.0.2.1".into())].into(),
        key_digest: [9; 32],
    }
}

pub(super) fn admitted() -> AdmittedMachine {
    AdmittedMachine {
        id: OTHER,
        name: "host-2".into(),
        since: NOW,
    }
}

fn guest_with_fields() -> Guest {
    let mut guest = guest(Owner::Nobody);
    guest.template.boot.kernel = Kernel::BuiltIn;
    guest.template.firmware = Some(Firmware::Installed);
    guest.options = GuestOptions {
        ports: vec![PublishedPort {
            protocol: Protocol::Tcp,
            host_port: 8080,
            guest_port: 80,
        }],
        image: Some("debian-13".into()),
    };
    guest
}

fn guest_with_queues() -> Guest {
    let mut guest = guest_with_fields();
    guest.template.queues = godwit_proto::device::Queues::PerVcpu;
    guest
}

fn guest_with_nic_filter() -> Guest {
    let mut guest = guest(Owner::Nobody);
    guest.template.networks[0].filter.anti_spoofing = true;
    guest
}

fn answer_with_nic_filter() -> HeartbeatAnswer {
    let mut answer = heartbeat_answer();
    let nic = &mut answer.desired.as_mut().unwrap().guests[0].machine.nets[0];
    nic.filter.host_isolation = true;
    nic.subnet = Some("172.29.0.0/16".into());
    answer
}

fn answer_with_vlan() -> HeartbeatAnswer {
    let mut answer = heartbeat_answer();
    answer.desired.as_mut().unwrap().guests[0].machine.nets[0].vlan = Some(20);
    answer
}

fn volume_blockers() -> Vec<godwit_proto::cluster::VolumeBlocker> {
    vec![godwit_proto::cluster::VolumeBlocker {
        volume: volume().id,
        error: super::blocker().error,
    }]
}

fn guest_with_boot_cpu() -> Guest {
    let mut guest = guest(Owner::Nobody);
    guest.boot_cpu = Some(BootCpu {
        tsc_khz: 2_400_000,
        physical_bits: Some(39),
        arch_capabilities: Some(ArchCapabilities(0x44)),
    });
    guest
}

fn witness() -> Node {
    Node {
        cpu: NodeCpu::of_witness(),
        pools: Vec::new(),
        networks: Vec::new(),
        ..node(NodeState::Ready, Scheduling::Enabled)
    }
}

fn node_with_cpu_details() -> Node {
    let mut node = node(NodeState::Ready, Scheduling::Enabled);
    node.cpu.details = Some(CpuDetails {
        tsc: HostTsc {
            khz: 2_400_000,
            min_khz: 2_399_400,
        },
        arch_capabilities: Some(ArchCapabilities(0x44)),
    });
    node
}

pub(super) fn volume() -> Volume {
    Volume {
        replication: Default::default(),
        id: VOLUME,
        meta: meta("web-1-root"),
        pool: POOL,
        node: None,
        size_bytes: 512,
        attached: None,
        growth: None,
        erasing: false,
        content: Some(VolumeContent { is_blank: false }),
        holder: None,
        inherited_id: None,
        restored_from: None,
        backup: None,
        sharing: Vec::new(),
    }
}

fn image() -> Image {
    Image {
        id: IMAGE,
        meta: meta("freebsd-14"),
        size_bytes: 512,
        digest: [0xcd; 32],
        home: NODE,
        startup: Some(Startup::Firmware),
        provisioning: Default::default(),
    }
}

pub(super) fn heartbeat_answer() -> HeartbeatAnswer {
    let mut desired = super::super::agent::desired();
    desired.guests.truncate(2);
    desired.guests[1].machine.boot.kernel = Kernel::BuiltIn;
    desired.guests[1].machine.firmware = Some(Firmware::File("/fw/OVMF.fd".into()));
    HeartbeatAnswer {
        sequence: 1,
        lease: godwit_proto::cluster::LeaseAnswer::NotHeld,
        renew_ms: 2000,
        desired: Some(desired),
        informed: Vec::new(),
        extension: None,
        silent: Vec::new(),
    }
}

fn commands() -> Vec<(&'static str, Command)> {
    let plan = Some(Box::new(DrainPlan {
        node: NODE,
        operation: OPERATION,
        way: DrainWay::Out,
        terms: Terms::default(),
        parallel: Some(2),
        moves: Vec::new(),
    }));
    let Guest {
        template, options, ..
    } = guest_with_fields();
    let (node, guest, operation, expected, use_reserve) = (NODE, GUEST, OPERATION, None, true);
    let failover = FailoverPolicy::Never;
    let new = NewGuest {
        template: template.clone(),
        options: options.clone(),
        ..new_guest("web-1")
    };
    let report = GuestReport {
        guest,
        node,
        epoch: Epoch::new(1),
        state: ObservedState::Paused,
        generation: Generation::new(1),
        note: Some(GuestNote {
            message: "its pool is full".into(),
            fact: None,
        }),
    };
    let settings = Desired {
        reserve_failover_capacity: Some(false),
        ..Settings::default().unchanged()
    };
    let create_volume = ResourceCommand::CreateVolume {
        replicas: 0,
        id: VOLUME,
        name: "root".into(),
        pool: POOL,
        node: None,
        size_bytes: 512,
        content: Some(VolumeContent { is_blank: true }),
        image: None,
    };
    vec![
        (
            "cordon",
            Command::Node(NodeCommand::Cordon {
                node,
                reason: String::new(),
                use_reserve,
            }),
        ),
        (
            "uncordon",
            Command::Node(NodeCommand::Uncordon {
                node,
                plan: plan.clone(),
            }),
        ),
        (
            "drain",
            Command::Node(NodeCommand::Drain {
                node,
                operation,
                plan: plan.clone(),
                use_reserve,
                stopped_vms: false,
                move_replicas: false,
                stop_blocked_s: None,
            }),
        ),
        (
            "blockers",
            Command::Cluster(ClusterCommand::ReportBlockers {
                operation,
                blockers: Vec::new(),
                plan,
                volumes: Vec::new(),
            }),
        ),
        (
            "admit",
            Command::Cluster(ClusterCommand::Admit {
                by: super::commands::report(),
                machine: admitted(),
            }),
        ),
        (
            "configure",
            Command::Cluster(ClusterCommand::Configure { settings, expected }),
        ),
        (
            "create-guest",
            Command::Guest(GuestCommand::Create(Box::new(new))),
        ),
        (
            "update",
            Command::Guest(GuestCommand::Update {
                guest,
                template,
                expected,
            }),
        ),
        (
            "set-policy",
            Command::Guest(GuestCommand::SetPolicy {
                guest,
                labels: labels(),
                failover,
                expected,
                options,
            }),
        ),
        (
            "start",
            Command::Guest(GuestCommand::Start {
                guest,
                node,
                expected,
                use_reserve,
            }),
        ),
        ("report", Command::Guest(GuestCommand::Report(report))),
        ("create-volume", Command::Resource(create_volume)),
    ]
}

/// Whether a payload has no table of added fields, which released versions would ignore.
fn is_released(version: u16, payload: &[u8]) -> bool {
    version & HAS_REQUIRED_FIELDS == 0 && !payload.starts_with(b"\xffGWF")
}

#[test]
fn below_level_3_a_command_has_no_added_field_and_its_digest_is_that_of_the_released_record() {
    for (name, command) in commands() {
        assert_eq!(command.newest_field(), None, "{name}");
        let digested = command.encode().unwrap();
        let header = header();
        let bytes = Entry { header, command }
            .encode(FeatureLevel::IMAGES)
            .unwrap();
        let reader = RecordReader::new(&bytes).unwrap();
        let records = reader.remaining();
        assert!(
            records.iter().all(|it| is_released(it.version, it.payload)),
            "{name}"
        );
        let mandatory: Vec<_> = records.iter().filter(|it| it.mandatory).collect();
        let [_, command] = mandatory[..] else {
            panic!("{name}: {mandatory:?}")
        };
        assert!(digested.ends_with(command.payload), "{name}");
        assert_eq!(
            name == "admit",
            records.iter().any(|it| it.kind == Kind::AdmittedMachine)
        );
    }
}

#[test]
fn below_level_3_an_object_is_written_with_the_released_spellings_and_read_back_whole() {
    fn released<T: Released + Record + PartialEq + std::fmt::Debug>(value: &T) -> T {
        let released = value.at_level(FeatureLevel::IMAGES).into_owned();
        let (version, payload) = released.to_payload().unwrap();
        assert!(is_released(version, &payload));
        assert_eq!(T::decode(&released.encode().unwrap()).unwrap(), *value);
        assert_eq!(*value.at_level(FeatureLevel::COMMITTED), *value);
        released
    }
    let guest = released(&guest_with_fields());
    assert_eq!(
        guest.template.boot.kernel,
        Kernel::File("firmware:auto".into())
    );
    assert_eq!(guest.meta.labels.value("publish-tcp-8080"), Some("80"));
    assert_eq!(guest.meta.labels.value("image"), Some("debian-13"));
    assert_eq!(guest.meta.labels, *guest_with_fields().labels());
    assert_eq!(
        released(&volume()).meta.labels.value("content"),
        Some("data")
    );
    assert_eq!(
        released(&image()).meta.labels.value("startup"),
        Some("firmware")
    );
    let desired = released(&heartbeat_answer()).desired.unwrap();
    let kernel = &desired.guests[1].machine.boot.kernel;
    assert_eq!(*kernel, Kernel::File("firmware:/fw/OVMF.fd".into()));
}

#[test]
fn a_released_version_has_no_spelling_for_a_bios() {
    let mut guest = guest_with_fields();
    guest.template.firmware = Some("bios".into());
    let released = guest.at_level(FeatureLevel::IMAGES);
    assert_eq!(released.template.firmware, Some(Firmware::Bios));
    let (version, payload) = released.to_payload().unwrap();
    assert!(!is_released(version, &payload));
}

#[test]
fn a_released_version_cannot_preserve_the_claim_that_a_volume_is_blank() {
    let content = Some(VolumeContent { is_blank: true });
    let blank = Volume {
        content,
        ..volume()
    };
    let stored = blank.at_level(FeatureLevel::IMAGES).into_owned();
    assert_eq!(stored.to_payload().unwrap().0, 1, "it can read the record");
    assert_eq!(Volume::decode(&stored.encode().unwrap()).unwrap(), blank);
    let rewritten = Volume {
        content: None,
        ..stored
    };
    assert_eq!(
        Volume::decode(&rewritten.encode().unwrap())
            .unwrap()
            .content,
        None
    );
}
