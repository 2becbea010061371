//! The rights of a worker that depend on the state. The table of all requests is in the tests of `peer_rpc`.

use godwit_control_plane::workload::Workload;
use godwit_proto::cluster::{
    AbortCause, DrainPlan, DrainWay, FeatureLevel, NodeReport, PlannedMove, RaiseLevel,
};
use godwit_proto::id::{IdentityId, OperationId, PoolId, TargetId};
use godwit_proto::migrate::Terms;

use super::*;
use crate::fixtures::{self, cordon, empty_cluster, join, size};

const CORDON_REASON: &str = released_text::cordon_reason(CordonCause::HostShutdown);

fn labels(key: &str, value: &str) -> Labels {
    [(key, value)].into_iter().collect()
}

fn entry(command: Command) -> Entry {
    fixtures::entry("root", command)
}

fn allows(workload: &Workload, worker: NodeId, command: Command) -> bool {
    screen_entry(&workload.state, worker, &mut entry(command)).is_ok()
}

/// A node with one VM, and the report of a worker that has not joined.
fn cluster() -> (Workload, NodeReport) {
    let mut workload = Workload::new(size(1, 1, 1), 1);
    let new = workload.guest();
    workload.make(new);
    let mut report = workload.node(1);
    (report.id, report.labels) = (report.id.for_worker(), Labels::default());
    (workload, report)
}

fn cluster_with_worker() -> (Workload, NodeId) {
    let (mut workload, report) = cluster();
    let worker = report.id;
    workload.apply(join(report, true)).unwrap();
    (workload, worker)
}

#[test]
fn a_worker_proposes_nothing_about_other_nodes_or_their_vms() {
    let (workload, worker) = cluster_with_worker();
    let other = workload
        .state
        .nodes()
        .find(|node| node.id != worker)
        .unwrap()
        .id;
    let guest = workload.state.guests().next().unwrap().id;
    let volume = workload.state.volumes().next().unwrap().id;
    let migration = MigrationId::from_bytes([1; 16]);
    let drain = |node| {
        Command::Node(NodeCommand::Drain {
            node,
            operation: OperationId::from_bytes([1; 16]),
            plan: None,
            use_reserve: false,
            stopped_vms: false,
            move_replicas: false,
            stop_blocked_s: None,
        })
    };
    let remove = |node, force| Command::Node(NodeCommand::Remove { node, force });
    for command in [
        drain(other),
        remove(other, false),
        remove(worker, true),
        Command::Guest(GuestCommand::Start {
            guest,
            node: worker,
            expected: None,
            use_reserve: false,
        }),
        Command::Guest(GuestCommand::Stop {
            guest,
            expected: None,
        }),
        Command::Guest(GuestCommand::Delete {
            guest,
            expected: None,
        }),
        Command::Guest(GuestCommand::Control {
            guest,
            control: Box::new(GuestControl::Pause),
            expected: None,
        }),
        Command::Migration(MigrationCommand::PrepareInPlace { migration, guest }),
        Command::Migration(MigrationCommand::Abort {
            migration,
            cause: AbortCause::NotOpened,
            error: CodedError::new(ErrorCode::Cancelled, "canceled"),
        }),
        Command::Resource(ResourceCommand::EraseVolume { id: volume }),
        Command::Resource(ResourceCommand::DeleteVolume { id: volume }),
        Command::Cluster(ClusterCommand::Revoke { node: other }),
    ] {
        assert!(!allows(&workload, worker, command.clone()), "{command:?}");
    }
    for request in [
        PeerRequest::EndGuest { guest },
        PeerRequest::AwaitForecast { guest },
    ] {
        assert!(check_request(&workload.state, worker, &request).is_err());
    }
    assert!(allows(&workload, worker, remove(worker, false)));

    let mut own = entry(drain(worker));
    screen_entry(&workload.state, worker, &mut own).unwrap();
    assert_eq!(own.header.actor, "node node-1");
    own.header.identity = Some(IdentityId::from_bytes([1; 16]));
    assert!(screen_entry(&workload.state, worker, &mut own).is_err());
}

#[test]
fn a_workers_drain_cannot_name_another_nodes_vm() {
    let (mut workload, node) = cluster_with_worker();
    let guest = workload.state.guests().next().unwrap().id;
    let drain = |number, target| {
        let operation = OperationId::from_bytes([number; 16]);
        let plan = DrainPlan {
            node,
            operation,
            way: DrainWay::Out,
            terms: Terms::default(),
            parallel: None,
            moves: vec![PlannedMove {
                guest,
                target,
                epoch: None,
                departure: None,
            }],
        };
        Command::Node(NodeCommand::Drain {
            node,
            operation,
            plan: Some(Box::new(plan)),
            use_reserve: false,
            stopped_vms: false,
            move_replicas: false,
            stop_blocked_s: None,
        })
    };
    let target = NodeId::from_bytes([7; 16]);
    assert!(!allows(&workload, node, drain(1, target)));
    workload.apply(drain(1, target)).unwrap();
    assert!(!allows(&workload, node, drain(2, target)));
}

#[test]
fn a_worker_cannot_lift_an_operators_cordon() {
    let (mut workload, node) = cluster_with_worker();
    let cordon = |reason| cordon(node, reason);
    let uncordon = || Command::Node(NodeCommand::Uncordon { node, plan: None });
    assert!(allows(&workload, node, cordon(CORDON_REASON)));
    workload.apply(cordon(CORDON_REASON)).unwrap();
    assert!(allows(&workload, node, uncordon()));
    workload.apply(cordon("suspect")).unwrap();
    assert!(!allows(&workload, node, uncordon()));
    assert!(!allows(&workload, node, cordon(CORDON_REASON)));
}

#[test]
fn a_workers_rights_depend_on_no_reason_or_actor_from_level_4() {
    let (mut workload, node) = cluster_with_worker();
    let allow = |key| {
        Command::Node(NodeCommand::SetLabels {
            node,
            labels: labels(key, "allow"),
            expected: None,
        })
    };
    let keys = |workload: &Workload| {
        workload
            .state
            .node(node)?
            .keys
            .map(|keys| (keys.ceph, keys.backup))
    };
    workload.apply(allow("ceph-keys")).unwrap();
    assert_eq!(keys(&workload), None);
    let raise = RaiseLevel {
        level: FeatureLevel::OPERATIONS,
        supporters: workload.state.nodes().map(|node| node.id).collect(),
    };
    workload.apply(Command::RaiseLevel(raise)).unwrap();
    assert_eq!(keys(&workload), Some((true, false)));
    workload.apply(allow("backup-keys")).unwrap();
    assert_eq!(keys(&workload), Some((false, true)));

    let shutdown = Command::Node(NodeCommand::OwnCordon {
        node,
        change: Box::new(OwnCordon::HostShutdown),
    });
    let uncordon = Command::Node(NodeCommand::Uncordon { node, plan: None });
    let cordon = cordon(node, CORDON_REASON);
    let in_flight = [shutdown, uncordon.clone(), cordon.clone()].map(|command| {
        let mut entry = entry(command);
        screen_entry(&workload.state, node, &mut entry).unwrap();
        workload.state.try_apply(&entry).unwrap();
        entry
    });
    workload.apply(cordon).unwrap();
    assert!(!allows(&workload, node, uncordon.clone()));
    for entry in &in_flight {
        assert!(workload.state.try_apply(entry).is_err(), "{entry:?}");
    }
    let mut by_operator = entry(uncordon);
    by_operator.header.actor = "node node-1".into();
    workload.state.try_apply(&by_operator).unwrap();
}

#[test]
fn only_an_administrator_labels_a_worker_and_gives_it_keys() {
    let (mut workload, report) = cluster();
    let node = report.id;
    let labeled = NodeReport {
        labels: labels("ceph-keys", "allow"),
        ..report.clone()
    };
    assert!(!allows(&workload, node, join(labeled, false)));
    assert!(!allows(&workload, node, join(report.clone(), true)));
    assert!(allows(&workload, node, join(report.clone(), false)));
    workload.apply(join(report, true)).unwrap();

    let set = |workload: &Workload, (key, value): (&str, &str)| {
        Command::Node(NodeCommand::SetLabels {
            node,
            labels: labels(key, value),
            expected: workload.state.node(node).map(|own| own.meta.revision),
        })
    };
    assert!(allows(
        &workload,
        node,
        set(&workload, Firmware::NODE_LABEL)
    ));
    let requests = [
        PeerRequest::ReadCephKey {
            pool: PoolId::from_bytes([1; 16]),
        },
        PeerRequest::Data(Box::new(DataRequest::Secret(TargetId::from_bytes([1; 16])))),
    ];
    for (key, expected) in [
        ("zone", [false, false]),
        ("ceph-keys", [true, false]),
        ("backup-keys", [false, true]),
    ] {
        let command = set(&workload, (key, "allow"));
        assert!(!allows(&workload, node, command.clone()));
        workload.apply(command).unwrap();
        let found = requests
            .each_ref()
            .map(|request| check_request(&workload.state, node, request).is_ok());
        assert_eq!(found, expected, "{key}");
    }
}

/// A ready worker that has all pools, and a stopped VM whose pool no other node has.
fn cluster_with_pools_on_worker() -> (Workload, NodeId) {
    let mut workload = empty_cluster();
    let worker = NodeId::from_bytes([0; 16]).for_worker();
    add_with_pools(&mut workload, 0, worker);
    let new = workload.guest();
    workload.make(new);
    (workload, worker)
}

fn add_with_pools(workload: &mut Workload, number: u32, node: NodeId) {
    let mut report = workload.node(number);
    report.id = node;
    report.pools = workload.state.pools().map(|pool| pool.id).collect();
    workload.apply(join(report, true)).unwrap();
    workload
        .apply(Command::Node(NodeCommand::GrantLease { node }))
        .unwrap();
}

#[test]
fn a_worker_erases_a_shared_volume_only_if_no_other_node_can() {
    let (mut workload, worker) = cluster_with_pools_on_worker();
    let guest = workload.state.guests().next().unwrap().id;
    let id = workload.state.volumes().next().unwrap().id;
    for command in [
        Command::Guest(GuestCommand::Delete {
            guest,
            expected: None,
        }),
        Command::Resource(ResourceCommand::EraseVolume { id }),
    ] {
        workload.apply(command).unwrap();
    }
    let forget = || Command::Resource(ResourceCommand::DeleteVolume { id });
    assert!(allows(&workload, worker, forget()));
    add_with_pools(&mut workload, 1, NodeId::from_bytes([1; 16]));
    assert!(!allows(&workload, worker, forget()));
}

#[test]
fn a_worker_cannot_report_on_the_next_attempt_of_its_job() {
    let (mut workload, worker) = cluster_with_pools_on_worker();
    let guest = workload.state.guests().next().unwrap().id;
    let job = JobId::from_bytes([1; 16]);
    let task = Task::Snapshot {
        guest,
        name: "before".into(),
        memory: false,
        description: String::new(),
    };
    for command in [
        BackupCommand::CreateJob(job, Box::new(task)),
        BackupCommand::BeginJob(job, worker),
    ] {
        workload.apply(Command::Backup(command)).unwrap();
    }
    let finish = |attempt| {
        Command::Backup(BackupCommand::FinishJob {
            job,
            attempt,
            sizes: vec![1 << 30],
            result: Box::default(),
        })
    };
    assert!(allows(&workload, worker, finish(1)));
    // Another node may begin that attempt before this entry is committed.
    assert!(!allows(&workload, worker, finish(2)));
}

#[test]
fn a_workers_entry_in_flight_does_not_undo_an_operators_cordon() {
    let (mut workload, node) = cluster_with_worker();
    let cordon = |reason| cordon(node, reason);
    let screened = |workload: &Workload, command| {
        let mut entry = entry(command);
        entry.header.actor = "root, forced off on request".into();
        screen_entry(&workload.state, node, &mut entry).unwrap();
        entry
    };
    let replace = screened(&workload, cordon(CORDON_REASON));
    workload.state.try_apply(&replace).unwrap();
    let lift = screened(
        &workload,
        Command::Node(NodeCommand::Uncordon { node, plan: None }),
    );
    workload.state.try_apply(&lift).unwrap();

    workload.apply(cordon("suspect")).unwrap();
    assert!(workload.state.try_apply(&replace).is_err());
    assert!(workload.state.try_apply(&lift).is_err());
}
