//! New replicas start from their relatives (REP-25).

use godwit_proto::cluster::{
    Command, FailoverPolicy, PoolChange, PoolStatus, ReplicaChange, ReplicaProblem, Replication,
    ResourceCommand, Task, WriterReport,
};
use godwit_proto::id::{ImageId, JobId, NodeId, VolumeId};

use super::replicated::{Cluster, VM, node, pool, usage, volume};
use super::{commands, tasks};
use crate::plan::{self, ReplicaFacts};
use crate::scheduler::Space;
use crate::volumes::{Seed, seeds};

const GIB: u64 = 1 << 30;

fn cluster(shares_blocks: bool) -> Cluster {
    let mut cluster = Cluster::new(3);
    for number in 1..=3 {
        let status = PoolStatus {
            shares_blocks,
            ..PoolStatus::default()
        };
        let report = commands::change_pool(pool(1), PoolChange::Report(node(number), status));
        cluster.apply(report).unwrap();
    }
    cluster.failover = FailoverPolicy::Never;
    cluster
}

pub(super) fn add_worker(cluster: &mut Cluster) -> NodeId {
    let node = node(4).for_worker();
    cluster.join(4, |report| report.id = node);
    cluster.apply(commands::grant_lease(node)).unwrap();
    node
}

fn create(cluster: &mut Cluster, number: u8, on: NodeId, size_bytes: u64, image: Option<ImageId>) {
    let create = ResourceCommand::CreateVolume {
        id: volume(number),
        name: format!("v{number}"),
        pool: pool(1),
        node: Some(on),
        size_bytes,
        content: None,
        replicas: 1,
        image,
    };
    cluster.apply(Command::Resource(create)).unwrap();
}

/// The VM is stopped on node 1, which is being drained. Another disk from its image has just arrived on node 2.
pub(crate) fn with_arrived_sibling() -> Cluster {
    let (mut cluster, image) = (cluster(true), ImageId::from_bytes([1; 16]));
    let import = commands::create_image(image, "debian", 512, node(1));
    cluster.apply(import).unwrap();
    for (number, on) in [(1, 1), (2, 3), (3, 2)] {
        create(&mut cluster, number, node(on), GIB, Some(image));
    }
    cluster.create_vm(&[1]);
    cluster.change(2, ReplicaChange::SetWanted(2)).unwrap();
    cluster.change(2, ReplicaChange::Add(node(2))).unwrap();
    cluster.sync();
    cluster.drain(1, false).unwrap();
    cluster
}

/// A VM on node 1 with ten snapshots, which all want a second replica.
fn with_snapshots(shares_blocks: bool) -> (Cluster, Vec<VolumeId>) {
    let mut cluster = cluster(shares_blocks);
    let chain = create_chain(&mut cluster, node(1));
    cluster.change(1, ReplicaChange::SetWanted(2)).unwrap();
    (cluster, chain)
}

/// Returns the versions of a new VM's disk, the newest first.
fn create_chain(cluster: &mut Cluster, on: NodeId) -> Vec<VolumeId> {
    create(cluster, 1, on, GIB, None);
    cluster.create_vm(&[1]);
    let mut chain = vec![volume(1)];
    for number in 0..10 {
        let job = cluster
            .begin(tasks::snapshot(VM, &format!("s{number}"), false))
            .unwrap();
        chain.insert(1, cluster.job(job).volumes[0]);
        cluster.finish(job).unwrap();
    }
    chain
}

fn replication(cluster: &Cluster, id: VolumeId) -> &Replication {
    cluster.volume(id).replication.as_ref().unwrap()
}

fn begin_clone(cluster: &mut Cluster) -> (JobId, VolumeId) {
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
    (job, cluster.job(job).volumes[0])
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
    cluster.change_volume(volume, change).unwrap();
}

fn admit(cluster: &mut Cluster, id: VolumeId) {
    cluster.admit_to(id, 2).unwrap();
}

fn seeds_on_second(cluster: &Cluster, id: VolumeId) -> Vec<Seed> {
    seeds(cluster.state(), cluster.volume(id), node(2), pool(1))
}

/// Each complete copy has 100 bytes, and 20 are free.
fn tight_space(cluster: &Cluster) -> Space {
    let mut space = Space::at(cluster.state().revision());
    for on in [1, 2, 3].map(node) {
        let volumes = cluster.state().volumes_on(on).map(|one| (one.id, 100));
        space.add(on, &usage(20, volumes));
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
    let fail = ReplicaChange::Unavailable(2, problem);
    change(&mut cluster, chain[1], fail);
    assert_eq!(add_replicas(&mut cluster, &Space::default()), chain[2..3]);
    assert_eq!(
        seeds_on_second(&cluster, chain[2]),
        [Seed::Volume(volume(1))]
    );
}

/// A running VM and its snapshots on nodes 1 and 3.
fn running_with_snapshots() -> (Cluster, Vec<VolumeId>) {
    let (mut cluster, chain) = with_snapshots(true);
    for &id in &chain {
        change(&mut cluster, id, ReplicaChange::Add(node(3)));
        admit(&mut cluster, id);
    }
    cluster.sync();
    cluster.start(1).unwrap();
    cluster.sync();
    (cluster, chain)
}

#[test]
fn in_a_drain_snapshots_wait_for_the_disk_of_a_migrating_vm() {
    let (mut cluster, _) = running_with_snapshots();
    cluster.drain(1, true).unwrap();
    cluster.migrate(3).unwrap();
    assert!(cluster.is_migrating());
    // The first round only moves the snapshots' primaries.
    cluster.lead();
    cluster.lead();
    assert_eq!(cluster.state().volumes_on(node(2)).count(), 0);
}

#[test]
fn in_a_drain_snapshots_are_blocked_only_by_what_blocks_their_disk() {
    let (mut cluster, chain) = running_with_snapshots();
    cluster.drain(3, true).unwrap();
    let blocked =
        |space: &Space| plan::replicas(cluster.state(), space, &ReplicaFacts::default()).blocked;
    assert!(blocked(&Space::default()).is_empty());
    let errors = blocked(&tight_space(&cluster));
    for id in &chain {
        let fix = errors[id].fix.as_deref().unwrap();
        assert!(fix.starts_with("free 1 MiB in pool"), "{fix}");
    }
}

#[test]
fn a_clone_shares_its_source_only_before_a_vm_can_use_it() {
    for shares_blocks in [true, false] {
        let mut cluster = cluster(shares_blocks);
        cluster.create_volume(1, &[1, 2]);
        create(&mut cluster, 2, node(1), 1 << 20, None);
        cluster.change(2, ReplicaChange::SetWanted(2)).unwrap();
        cluster.change(2, ReplicaChange::Add(node(2))).unwrap();
        cluster.sync();
        cluster.create_vm(&[1, 2]);
        let (job, copy) = begin_clone(&mut cluster);
        // The small disk may get a new cloud-init identity.
        let plans = cluster.state().clone_plans(cluster.job(job));
        assert_eq!(
            Vec::from_iter(plans.iter().map(|one| one.copy)),
            shares_blocks.then_some(copy).as_slice()
        );
        assert_eq!(seeds_on_second(&cluster, copy), [Seed::Volume(volume(1))]);
        cluster.finish(job).unwrap();
        assert_eq!(
            replication(&cluster, copy).on(node(2)).is_some(),
            shares_blocks
        );
        assert_eq!(seeds_on_second(&cluster, copy), []);
    }
}

#[test]
fn the_disk_of_a_vm_starts_only_from_its_image() {
    let (mut cluster, id) = (cluster(true), ImageId::from_bytes([1; 16]));
    let import = commands::create_image(id, "debian", 512, node(1));
    cluster.apply(import).unwrap();
    for number in [1, 2] {
        create(&mut cluster, number, node(2), GIB, Some(id));
    }
    cluster.create_vm(&[1]);
    cluster.snapshot();
    let (job, copy) = begin_clone(&mut cluster);
    cluster.finish(job).unwrap();
    for (disk, may_fetch) in [(volume(1), true), (copy, false)] {
        assert_eq!(
            seeds_on_second(&cluster, disk),
            [Seed::Image { id, may_fetch }]
        );
    }
}

#[test]
fn a_worker_sends_its_snapshots_as_differences_only_from_what_it_has() {
    let mut cluster = cluster(true);
    let worker = add_worker(&mut cluster);
    let chain = create_chain(&mut cluster, worker);
    cluster.migrate(2).unwrap();
    cluster.sync();
    cluster.sync();
    assert_eq!(cluster.layout(1), "2*");
    for (index, &id) in chain.iter().enumerate().skip(1) {
        for _ in 0..3 {
            cluster.lead();
            cluster.confirm();
        }
        let newer = (index > 1).then_some(Seed::Volume(chain[index - 1]));
        assert_eq!(seeds_on_second(&cluster, id), newer.as_slice());
        admit(&mut cluster, id);
        cluster.lead();
        let term = replication(&cluster, id).writer.term;
        let opened = ReplicaChange::Report(term, WriterReport::Opened(2));
        change(&mut cluster, id, opened);
    }
    cluster.settle();
    assert!(
        chain
            .iter()
            .all(|id| replication(&cluster, *id).on(worker).is_none())
    );
}

#[test]
fn a_seeded_replica_is_removed_when_a_worker_becomes_its_writer() {
    for is_worker in [true, false] {
        let (mut cluster, chain) = with_snapshots(true);
        let next = if is_worker {
            add_worker(&mut cluster)
        } else {
            node(3)
        };
        change(&mut cluster, chain[1], ReplicaChange::Add(next));
        admit(&mut cluster, chain[1]);
        change(&mut cluster, chain[1], ReplicaChange::Add(node(2)));
        change(&mut cluster, chain[1], ReplicaChange::Promote(2));
        assert_eq!(
            replication(&cluster, chain[1]).on(node(2)).is_none(),
            is_worker
        );
    }
}

#[test]
fn a_seeded_replica_is_removed_when_a_vm_gets_its_volume() {
    let mut cluster = cluster(true);
    cluster.create_volume(1, &[1, 2]);
    cluster.create_vm(&[1]);
    let (job, copy) = begin_clone(&mut cluster);
    cluster.replicate(job).unwrap();
    change(&mut cluster, copy, ReplicaChange::Add(node(2)));
    cluster.drop_replica(1, 2).unwrap();
    cluster.apply(commands::finish_job(job, vec![GIB])).unwrap();
    let found = replication(&cluster, copy);
    assert_eq!((found.replicas.len(), found.removed.len()), (1, 1));
}

#[test]
fn disks_of_one_family_on_one_node_are_siblings() {
    let (mut cluster, image) = (cluster(true), ImageId::from_bytes([1; 16]));
    cluster
        .apply(commands::create_image(image, "debian", 512, node(1)))
        .unwrap();
    for (number, on, image) in [
        (1, 1, None),
        (2, 1, None),
        (3, 1, Some(image)),
        (4, 1, Some(image)),
        (5, 2, Some(image)),
    ] {
        create(&mut cluster, number, node(on), GIB, image);
    }
    cluster.create_vm(&[1]);
    cluster.snapshot();
    let (job, clone) = begin_clone(&mut cluster);
    let of = |cluster: &Cluster, id| {
        crate::volumes::siblings(cluster.state(), cluster.volume(id), node(1), pool(1))
    };
    assert_eq!(
        of(&cluster, volume(1)),
        [],
        "neither its snapshot nor an unfinished clone"
    );
    cluster.finish(job).unwrap();
    assert_eq!(
        (of(&cluster, volume(1)), of(&cluster, clone)),
        (vec![clone], vec![volume(1)])
    );
    assert_eq!(
        (of(&cluster, volume(2)), of(&cluster, volume(3))),
        (vec![], vec![volume(4)])
    );
}

#[test]
fn a_plan_says_that_a_disk_may_fit_only_if_it_has_a_sibling() {
    let mut cluster = with_arrived_sibling();
    let plan = |cluster: &Cluster| {
        let plan = plan::evacuate(cluster.state(), &tight_space(cluster), node(1), false);
        (
            plan.blocked[0].error.message.contains("may fit"),
            plan.may_fit,
        )
    };
    assert_eq!(plan(&cluster), (false, vec![]));
    create(
        &mut cluster,
        4,
        node(1),
        GIB,
        Some(ImageId::from_bytes([1; 16])),
    );
    assert_eq!(plan(&cluster), (true, vec![VM]));
}

#[test]
fn a_plan_counts_an_image_only_where_the_target_can_start_from_it() {
    let cluster = with_arrived_sibling();
    let image = ImageId::from_bytes([1; 16]).to_string();
    for (has_image, free, expected) in [(true, 999, 60), (false, 999, 0), (true, 150, 0)] {
        let mut space = Space::default();
        space.add(node(1), &usage(0, [(volume(1), 500)].into_iter()));
        let mut target = usage(free, std::iter::empty());
        let images = &mut target.space.as_mut().unwrap().images;
        images.extend(has_image.then(|| (image.clone(), 100)));
        space.add(node(2), &target);
        space.add_image_bytes(&[(volume(1).to_string(), 60)].into());
        let found = space.bytes_from_images(cluster.state(), cluster.vm(), node(2));
        assert_eq!(found, expected, "{has_image} {free}");
    }
}
