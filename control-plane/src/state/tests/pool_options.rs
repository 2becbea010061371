//! File-backed pools, and the nodes' reports.

use godwit_proto::cluster::{Command, PoolChange, PoolOptions, PoolStatus, ResourceCommand};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::commands::change_pool;
use super::replicated::{Cluster, node, pool, volume};

fn resize(number: u8, gib: u64) -> Command {
    let set = PoolChange::Set {
        size_bytes: Some(gib << 30),
        direct_io: None,
        verify_reads: None,
    };
    change_pool(pool(number), set)
}

#[test]
fn a_pool_never_shrinks_but_a_failed_growth_can_be_taken_back() {
    let mut cluster = Cluster::new(2);
    let create = |path: &str, size| {
        let options = PoolOptions {
            size_bytes: Some(size),
            direct_io: true,
            verify_reads: false,
        };
        let (name, path) = ("fast".into(), path.into());
        let create = PoolChange::Create {
            name,
            path,
            options,
        };
        change_pool(pool(3), create)
    };
    for (path, size) in [
        ("/srv", 2 << 30),
        ("", 0),
        ("", (2 << 30) + 512),
        ("", 1 << 60),
    ] {
        cluster.apply(create(path, size)).unwrap_err();
    }
    cluster.apply(create("", 2 << 30)).unwrap();
    cluster.apply(resize(1, 2)).unwrap_err();
    cluster.apply(resize(3, 5000)).unwrap();
    let status = PoolStatus {
        shares_blocks: true,
        size_bytes: Some(2 << 30),
        error: Some(CodedError::new(ErrorCode::Disk, "no space")),
    };
    let report = change_pool(pool(3), PoolChange::Report(node(1), status));
    cluster.apply(report).unwrap();
    cluster.apply(resize(3, 1)).unwrap_err();
    cluster.apply(resize(3, 2)).unwrap();
    cluster.join(1, |_| {});
    let status = cluster.state().node(node(1)).unwrap().pool_status(pool(3));
    assert!(status.shares_blocks && status.error.is_none());
    assert!(cluster.state().pool(pool(3)).unwrap().options.direct_io);

    let delete = ResourceCommand::DeletePool { id: pool(3) };
    cluster.apply(Command::Resource(delete)).unwrap();
    assert_eq!(cluster.state().node(node(1)).unwrap().pool_reports, []);
}

#[test]
fn deleting_its_volumes_lets_a_lost_pool_file_be_replaced() {
    let mut cluster = Cluster::new(1);
    cluster.create_volume(1, &[1]);
    assert!(cluster.state().has_volumes_in(node(1), pool(1)));
    cluster.erase(1).unwrap();
    assert!(cluster.state().volume(volume(1)).is_some());
    assert!(!cluster.state().has_volumes_in(node(1), pool(1)));
}

#[test]
fn every_replica_counts_as_data_in_its_pool() {
    let cluster = Cluster::running(3);
    let has = |(on, number)| cluster.state().has_volumes_in(node(on), pool(number));
    assert_eq!(
        [(1, 1), (2, 1), (3, 1), (1, 2)].map(has),
        [true, true, false, false]
    );
}
