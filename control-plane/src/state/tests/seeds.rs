//! New replicas start from their relatives (REP-25).

use godwit_proto::api::{HostSpace, HostUsage, PoolSpace};
use godwit_proto::cluster::{
    Command, FailoverPolicy, FeatureLevel, ImageCommand, PoolChange, PoolStatus, ReplicaChange,
    ReplicaCommand, ReplicaProblem, ResourceCommand, Task, WriterReport,
};
use godwit_proto::id::{ImageId, VolumeId};

use super::replicated::{Cluster, VM, node, pool, volume};
use crate::plan::{self, ReplicaFacts};
use crate::scheduler::Space;
use crate::volumes::{Seed, seeds};

/// A VM on node 1 with ten snapshots, which all want a second replica. Returns the versions of its disk, the newest first.
fn with_snapshots(shares_blocks: bool) -> (Cluster, Vec<VolumeId>) {
    let mut cluster = Cluster::new(3);
    for number in 1..=3 {
        let status = PoolStatus {
            shares_blocks,
            ..PoolStatus::default()
        };
        let report = Box::new(PoolChange::Report(node(number), status));
        cluster
            .apply(Command::Resource(ResourceCommand::ChangePool(
                pool(1),
                report,
            )))
            .unwrap();
    }
    cluster.failover = FailoverPolicy::Never;
    cluster.create_volume(1, &[1]);
    cluster.create_vm(&[1]);
    let mut chain = vec![volume(1)];
    for number in 0..10 {
        let job = cluster
            .begin(Task::Snapshot {
                guest: VM,
                name: format!("s{number}"),
                memory: false,
            })
            .unwrap();
        chain.insert(1, cluster.job(job).volumes[0]);
        cluster.finish(job).unwrap();
    }
    cluster.change(1, ReplicaChange::SetWanted(2)).unwrap();
    (cluster, chain)
}

/// One round of the planner, which must add replicas only on node 2. Returns their volumes.
fn add_replicas(cluster: &mut Cluster, space: &Space) -> Vec<VolumeId> {
    let plan = plan::replicas(cluster.state(), space, &ReplicaFacts::default());
    for command in &plan.commands {
        assert_eq!(command.change, ReplicaChange::Add(node(2)));
        cluster.apply(Command::Replica(command.clone())).unwrap();
    }
    plan.commands.iter().map(|one| one.volume).collect()
}

fn change(cluster: &mut Cluster, volume: VolumeId, change: ReplicaChange) {
    cluster
        .apply(Command::Replica(ReplicaCommand { volume, change }))
        .unwrap();
}

fn admit(cluster: &mut Cluster, id: VolumeId) {
    let found = cluster.state().volume(id).unwrap().mirrored().unwrap();
    let report = WriterReport::Admit {
        replica: 2,
        version: found.version,
        bytes: 0,
    };
    let report = ReplicaChange::Report(found.writer.term, report);
    change(cluster, id, report);
}

fn seeds_on_second(cluster: &Cluster, id: VolumeId) -> Vec<Seed> {
    seeds(
        cluster.state(),
        cluster.state().volume(id).unwrap(),
        node(2),
        pool(1),
    )
}

/// Each complete copy has 100 bytes, and 20 are free.
fn tight_space(cluster: &Cluster) -> Space {
    let mut space = Space::at(cluster.state().revision());
    for on in [1, 2, 3].map(node) {
        let free = PoolSpace {
            file_system: 1,
            free_bytes: 20,
            reserve_bytes: 1,
        };
        let volumes = cluster.state().volumes_on(on);
        let measured = HostSpace {
            pools: [(pool(1).to_string(), free)].into(),
            volumes: volumes.map(|one| (one.id.to_string(), 100)).collect(),
        };
        space.add(
            on,
            &HostUsage {
                space: Some(measured),
                ..HostUsage::default()
            },
        );
    }
    space
}

#[test]
fn snapshots_follow_their_disk_one_step_at_a_time_into_a_pool_where_they_fit_shared() {
    let (mut cluster, chain) = with_snapshots(true);
    assert_eq!(add_replicas(&mut cluster, &Space::default()), chain[..1]);
    for pair in chain.windows(2) {
        assert_eq!(add_replicas(&mut cluster, &Space::default()), []);
        assert!(!seeds_on_second(&cluster, pair[1]).contains(&Seed::Volume(pair[0])));
        admit(&mut cluster, pair[0]);
        let space = tight_space(&cluster);
        assert_eq!(add_replicas(&mut cluster, &space), pair[1..]);
        assert_eq!(seeds_on_second(&cluster, pair[1])[0], Seed::Volume(pair[0]));
    }
}

#[test]
fn without_shared_blocks_snapshots_need_their_full_size_and_no_order() {
    let (mut cluster, chain) = with_snapshots(false);
    cluster.change(1, ReplicaChange::Add(node(2))).unwrap();
    cluster.sync();
    let space = tight_space(&cluster);
    assert_eq!(add_replicas(&mut cluster, &space), []);
    assert_eq!(add_replicas(&mut cluster, &Space::default()), chain[1..]);
}

#[test]
fn a_snapshot_does_not_wait_for_a_copy_that_fails() {
    let (mut cluster, chain) = with_snapshots(true);
    add_replicas(&mut cluster, &Space::default());
    cluster.sync();
    assert_eq!(add_replicas(&mut cluster, &Space::default()), chain[1..2]);
    let problem = ReplicaProblem {
        reason: "bad disk".into(),
        is_lost: false,
    };
    change(
        &mut cluster,
        chain[1],
        ReplicaChange::Unavailable(2, problem),
    );
    assert_eq!(add_replicas(&mut cluster, &Space::default()), chain[2..3]);
    assert_eq!(
        seeds_on_second(&cluster, chain[2]),
        [Seed::Volume(volume(1))]
    );
}

#[test]
fn a_clone_starts_from_its_source_from_level_4_on() {
    for level in [FeatureLevel::COMMITTED, FeatureLevel::SUPPORTED] {
        let mut cluster = Cluster::at_level(3, level);
        cluster.create_volume(1, &[1, 2]);
        cluster.create_vm(&[1]);
        let mut new = Box::new(cluster.workload.guest());
        new.template = cluster.vm().template.clone();
        new.template.networks.clear();
        new.template.slots = Default::default();
        let job = cluster
            .begin(Task::Clone {
                guest: VM,
                snapshot: None,
                new,
            })
            .unwrap();
        let copy = cluster.job(job).volumes[0];
        cluster.finish(job).unwrap();
        let expected = cluster
            .state()
            .has_level_4()
            .then_some(Seed::Volume(volume(1)));
        assert_eq!(seeds_on_second(&cluster, copy), expected.as_slice());
    }
}

#[test]
fn a_volume_starts_from_its_image_or_a_sibling_but_never_from_another_project() {
    let (mut cluster, id) = (Cluster::new(2), ImageId::from_bytes([1; 16]));
    cluster
        .apply(Command::Image(ImageCommand::Create {
            id,
            name: "debian".into(),
            size_bytes: 512,
            digest: [0; 32],
            home: node(1),
            provisioning: Default::default(),
        }))
        .unwrap();
    for number in [1, 2] {
        cluster
            .apply(Command::Resource(ResourceCommand::CreateVolume {
                id: volume(number),
                name: format!("v{number}"),
                pool: pool(1),
                node: Some(node(number)),
                size_bytes: 512,
                content: None,
                replicas: 1,
                image: Some(id),
            }))
            .unwrap();
    }
    let image = Seed::Image {
        id,
        may_fetch: true,
    };
    assert_eq!(
        seeds_on_second(&cluster, volume(1)),
        [image, Seed::Volume(volume(2))]
    );
    let mut exposed = cluster.state().volume(volume(1)).unwrap().clone();
    exposed.replication.as_mut().unwrap().replicas[0].node = node(1).for_worker();
    assert_eq!(seeds(cluster.state(), &exposed, node(2), pool(1)), [image]);
    let mut foreign = cluster.state().volume(volume(1)).unwrap().clone();
    foreign.meta.name = godwit_proto::cluster::project_name::join("red", "v1");
    assert_eq!(seeds(cluster.state(), &foreign, node(2), pool(1)), [image]);
}
