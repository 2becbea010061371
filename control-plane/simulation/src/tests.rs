//! Runs many seeds, and breaks each rule on purpose.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use godwit_control_plane::scheduler::{Demand, Purpose, Scheduler};
use godwit_control_plane::workload::Random;
use godwit_proto::cluster::{
    AccessCommand, ClusterCommand, Command, CpuChoice, Desired, FailoverPolicy, FeatureLevel,
    GuestCommand, Labels, NodeCommand, Owner, PoolKind, Quota, RaiseLevel, RbdPool,
    ResourceCommand, VolumeContent,
};
use godwit_proto::device::{Connection, DiskBus, Requested};
use godwit_proto::id::{GuestId, NodeId, PoolId, VolumeId};

use super::commands::{empty_cluster, put_target, start};
use super::host::{Disk, Host};
use super::world::{Event, Failure, World};
use super::{Broken, LEASE, Setup, projects};

/// The number of seeds that reach every situation several times.
const SEEDS: u64 = 200;
/// Too few to reach every situation. `.ci/run extended` runs enough, and checks that.
const QUICK_SEEDS: u64 = 15;
/// The only local pool, for the VMs with a standby.
const POOL: PoolId = PoolId::from_bytes([9; 16]);
const RBD_POOL: PoolId = PoolId::from_bytes([10; 16]);

impl World {
    /// A cluster whose nodes hold leases and own guests. Nothing runs yet.
    pub(super) fn new(setup: Setup) -> Self {
        Self::with_storage(setup, false)
    }

    /// With `on_rbd`, the volumes of HA VMs are in an RBD pool instead of a shared directory.
    fn with_storage(setup: Setup, on_rbd: bool) -> Self {
        let mut random = Random::new(setup.seed);
        let mut workload = empty_cluster();
        let settings = workload.state.settings();
        let configure = ClusterCommand::Configure {
            settings: Desired {
                name: "simulated".into(),
                lease: LEASE,
                ..settings.unchanged()
            },
            expected: None,
        };
        workload.apply(Command::Cluster(configure)).unwrap();
        let local = ResourceCommand::CreatePool {
            id: POOL,
            name: "local".into(),
            kind: PoolKind::Local,
            path: "/local".into(),
        };
        workload.apply(Command::Resource(local)).unwrap();
        if on_rbd {
            let create = ResourceCommand::CreateRbdPool {
                id: RBD_POOL,
                name: "ceph".into(),
                rbd: Box::new(RbdPool {
                    pool: "rbd".into(),
                    user: "godwit".into(),
                    options: BTreeMap::new(),
                    key_digest: [0; 32],
                }),
            };
            workload.apply(Command::Resource(create)).unwrap();
        }
        let report = workload.node(0);
        let ids: Vec<NodeId> = (0..setup.nodes)
            .map(|number| {
                let mut bytes = [number as u8 + 1; 16];
                if !setup.is_worker(number) {
                    return NodeId::from_bytes(bytes);
                }
                // Workers sort first, so that taking the first node that fits would favor them.
                bytes[0] = 0;
                NodeId::from_bytes(bytes).for_worker()
            })
            .collect();
        for (number, node) in ids.iter().copied().enumerate() {
            let mut report = report.clone();
            report.id = node;
            report.name = format!("n{number}");
            report.pools = (0..4)
                .map(|pool| PoolId::from_bytes([pool; 16]))
                .chain([POOL])
                .chain(on_rbd.then_some(RBD_POOL))
                .collect();
            let join = NodeCommand::Join {
                report: Box::new(report),
                lower_baseline: false,
            };
            workload.apply(Command::Node(join)).unwrap();
            let grant = NodeCommand::GrantLease { node };
            workload.apply(Command::Node(grant)).unwrap();
        }
        let raise = RaiseLevel {
            level: FeatureLevel::SUPPORTED,
            supporters: ids.clone(),
        };
        if !setup.upgrades() {
            workload.apply(Command::RaiseLevel(raise)).unwrap();
        }
        if setup.has_project() {
            projects::create(&mut workload, 1 + u32::from(setup.seed % 32 > 15));
        }
        if setup.has_jobs {
            workload.apply(put_target("target")).unwrap();
        }
        let numbers = match setup.has_standbys {
            true => vec![2, 5],
            false => Vec::from_iter(0..setup.nodes as u8 + 3),
        };
        for number in numbers {
            let mut new = workload.guest();
            new.id = GuestId::from_bytes([0xa0 + number; 16]);
            new.name = setup.name("g", number);
            new.labels = Labels::none();
            if number % 3 == 1 {
                new.template.volumes.clear();
            }
            new.template.networks.clear();
            new.template.hardware.hot_plug = setup.changes_hardware();
            if number % 3 == 2 && !setup.upgrades() {
                let root = Requested {
                    id: "root",
                    slot: Some(7),
                    connection: Connection::on(DiskBus::Nvme),
                };
                new.template.slots = new.template.device_set().arrange(&[root]).unwrap();
            }
            new.template.node_selector = Labels::none();
            new.template.memory_bytes = 1 << 30;
            new.template.vcpus = 1;
            new.template.cpu = CpuChoice::Cluster;
            new.failover = match number % 3 {
                0 => FailoverPolicy::Never,
                _ => FailoverPolicy::Restart { priority: number },
            };
            let guest = new.id;
            new.tuning.wants_standby = setup.has_standbys;
            let is_local = setup.has_standbys;
            if is_local || (on_rbd && number % 3 == 2) {
                let create = ResourceCommand::CreateVolume {
                    replicas: if setup.has_standbys { 2 } else { 0 },
                    id: new.template.volumes[0].volume,
                    name: new.name.clone(),
                    pool: if is_local { POOL } else { RBD_POOL },
                    node: is_local.then(|| ids[usize::from(number) % ids.len()]),
                    size_bytes: 1 << 30,
                    content: Some(VolumeContent { is_blank: true }),
                    image: None,
                };
                workload.apply(Command::Resource(create)).unwrap();
                let create = GuestCommand::Create(Box::new(new));
                workload.apply(Command::Guest(create)).unwrap();
            } else {
                workload.make(new);
            }
            let state = &workload.state;
            let found = state.guest(guest).unwrap();
            let demand = Demand::new(state, state.inventory(), found, Purpose::Start);
            let node = Scheduler::new().choose(state.inventory(), &demand).unwrap();
            workload.apply(start(guest, node)).unwrap();
        }
        for number in (1..=4).filter(|_| setup.changes_hardware()) {
            let create = ResourceCommand::CreateVolume {
                replicas: 0,
                id: VolumeId::from_bytes([number; 16]),
                name: setup.name("spare-", number),
                pool: PoolId::from_bytes([number % 2; 16]),
                node: None,
                size_bytes: 1 << 30,
                content: None,
                image: None,
            };
            workload.apply(Command::Resource(create)).unwrap();
        }
        if setup.has_project() {
            projects::limit(&mut workload);
        }
        let drift = i64::from(setup.drift_ppm());
        let hosts = ids.into_iter().map(|id| Host {
            id,
            // Clocks drift as far as allowed, or less.
            rate_ppm: match random.below(3) {
                0 => -drift,
                1 => drift,
                _ => random.below(2 * drift as u64 + 1) as i64 - drift,
            },
            offset: Duration::from_secs(1000 + random.below(1000)),
            disk: Disk::default(),
            daemon: None,
            boot: 0,
            stopped_until: None,
            processes: BTreeMap::new(),
            disks_out_until: Duration::ZERO,
            ledger_hangs_until: Duration::ZERO,
            replica: workload.state.clone(),
            applied: 0,
            view: (workload.state.clone(), 0),
        });
        let hosts = hosts.collect();
        let mut world = Self::empty(setup, hosts, workload.state);
        for host in 0..setup.nodes {
            world.at(Duration::ZERO, Event::StartDaemon { host });
        }
        if setup.has_standbys {
            world.at(Duration::ZERO, Event::StepVms);
        }
        world
    }

    /// Cuts all links of a host, until the test restores them.
    fn isolate(&mut self, host: usize) {
        let others = (0..self.hosts.len()).filter(|other| *other != host);
        let links = others.map(|other| (host.min(other), host.max(other)));
        self.cut.extend(links);
    }
}

fn five_nodes(seed: u64, voters: usize) -> Setup {
    Setup {
        nodes: 5,
        voters,
        ..Setup::of_seed(seed)
    }
}

fn run(setup: Setup) -> Result<BTreeMap<&'static str, u64>, Failure> {
    let mut world = World::new(setup);
    world.schedule_faults();
    world.run()
}

/// Runs a seed. If it fails, runs it again with a trace.
fn run_or_trace(setup: Setup) -> Result<BTreeMap<&'static str, u64>, Failure> {
    run(setup).map_err(|failure| {
        let traced = run(Setup {
            trace: true,
            ..setup
        });
        traced.err().unwrap_or(failure)
    })
}

/// The seeds that the environment asks for, or else `count` of them.
pub(super) fn chosen_seeds(count: u64) -> Range<u64> {
    let first = variable("GODWIT_SIM_FIRST").unwrap_or(0);
    first..first + variable("GODWIT_SIM_SEEDS").unwrap_or(count)
}

/// Runs the chosen seeds. Returns their number, and how often each situation occurred.
pub(super) fn run_seeds(
    default_count: u64,
    setup: impl Fn(u64) -> Setup,
) -> (u64, BTreeMap<&'static str, u64>) {
    let (seeds, mut seen) = (chosen_seeds(default_count), BTreeMap::new());
    let count = seeds.end - seeds.start;
    for seed in seeds {
        match run_or_trace(setup(seed)) {
            Ok(found) => {
                for (what, count) in found {
                    *seen.entry(what).or_insert(0) += count;
                }
            }
            Err(failure) => panic!(
                "{}\n{}\n{:?}\nGODWIT_SIM_FIRST={seed} GODWIT_SIM_SEEDS=1 repeats it",
                failure.trace, failure.what, failure.setup
            ),
        }
    }
    println!("{count} seeds: {seen:#?}");
    (count, seen)
}

pub(super) fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn a_cluster_keeps_its_promises_whatever_goes_wrong_and_comes_right_afterwards() {
    let (count, seen) = run_seeds(2 * QUICK_SEEDS, Setup::of_seed);
    if count >= SEEDS / 2 {
        for what in [
            "acknowledged",
            "commands above the level",
            "daemons killed",
            "elections",
            "entries lost with a leader",
            "entries taken over by a leader",
            "failovers",
            "guests that lost pages",
            "handovers",
            "handovers in place",
            "migrations of rebalances",
            "launches with explicit slots",
            "handovers of unknown fate",
            "moves that failed before the handover",
            "older desired states",
            "pauses for want of a proof",
            "power cuts",
            "host shutdowns",
            "revivals",
            "targets that gave up",
            "hardware changes",
            "failed hardware changes",
            "hardware changes that await the guest",
            "hardware requests that came too late",
            "late responses of guests",
            "failovers with a pending change",
            "handovers with a pending removal",
            "pauses",
            "reboots",
            "requests above the quota",
            "requests for an address that is not available",
            "requests for another project's volume",
            "VMs that a member has created",
            "VMs that a member has changed",
        ] {
            let times = seen.get(what).copied().unwrap_or(0);
            assert!(
                times >= if count < SEEDS { 1 } else { 5 },
                "{what}: {times} times"
            );
        }
        assert!(count < SEEDS || seen.contains_key("leader changes while the level rises"));
    }
}

#[test]
fn snapshots_and_backups_show_one_moment_and_no_process_outlives_a_rollback() {
    let (count, seen) = run_seeds(QUICK_SEEDS, |seed| Setup {
        has_jobs: true,
        ..Setup::of_seed(seed)
    });
    for what in [
        "backups",
        "backups that were interrupted",
        "incremental backups across processes",
        "snapshots",
        "rollbacks",
        "restores in place",
        "templates",
        "boot tests",
        "removals of test VMs",
    ] {
        let times = seen.get(what).copied().unwrap_or(0);
        assert!(count < SEEDS / 4 || times >= 4, "{what}: {times} times");
    }
}

#[test]
fn migrations_failovers_and_jobs_on_workers_keep_every_invariant() {
    let (count, seen) = run_seeds(QUICK_SEEDS, |seed| Setup {
        nodes: 6,
        voters: 3,
        has_jobs: seed % 2 == 1,
        has_workers: true,
        ..Setup::of_seed(seed)
    });
    for what in [
        "handovers from workers",
        "handovers to workers",
        "failovers from workers",
        "failovers to workers",
        "jobs that workers finished",
        "snapshots of stopped VMs",
        "rollbacks of stopped VMs",
    ] {
        let times = seen.get(what).copied().unwrap_or(0);
        assert!(count < SEEDS / 5 || times >= 2, "{what}: {times} times");
    }
}

/// Runs seeds until one detects the broken rule, and checks that an `expected` property fails.
///
/// Most rules are detected by one seed in ten, the rarest by one in sixty. There are enough seeds
/// to find even that one after any change of the scheduler, which changes all runs.
fn assert_found(broken: Broken, expected: &[&str]) {
    // These only save time: seeds that are likely to detect the rules.
    let first = match broken {
        Broken::ForwardedLapse => 16,
        Broken::StaleCopy => 50,
        Broken::NoSourceCheck => 45,
        Broken::SingleReport => 49,
        Broken::NoSeal => 22,
        Broken::FromArrival | Broken::NoRelinquish => 5,
        Broken::EarlyRemoval => 3,
        Broken::Drift | Broken::UnadmittedGrowth => 2,
        Broken::NoQuorum => 1,
        _ => 0,
    };
    for seed in first..10 * SEEDS {
        let setup = Setup {
            broken,
            has_jobs: broken == Broken::NoSourceCheck,
            ..Setup::of_seed(seed)
        };
        if let Err(failure) = run(setup) {
            let what = failure.what;
            println!("{broken:?}: seed {seed}: {what}");
            let is_expected = expected.iter().any(|name| what.starts_with(name));
            assert!(is_expected, "{broken:?}: {what}");
            return;
        }
    }
    panic!("the simulation does not see what {broken:?} does");
}

#[test]
fn each_rule_that_is_broken_on_purpose_is_found_in_a_simulation() {
    let [runner, memory, taken] = [
        "one runner",
        "memory fits the disks",
        "not taken while it runs",
    ];
    assert_found(Broken::NoWaiting, &[runner, taken]);
    assert_found(Broken::FromArrival, &[runner, memory, taken]);
    assert_found(Broken::ForwardedLapse, &[runner, taken]);
    assert_found(Broken::Drift, &[runner, taken]);
    // A target that has forgotten its process also claims that it never ran the VM.
    assert_found(Broken::NoLedger, &["begun once", memory]);
    // The other runner may have stopped by the time that the process continues.
    assert_found(Broken::LateClock, &[runner, memory]);
    // A stale copy may also continue while the current one still runs.
    assert_found(Broken::NoRelinquish, &[memory, runner]);
    assert_found(Broken::StaleCopy, &[memory, runner]);
    assert_found(Broken::NoQuorum, &[runner, memory, taken]);
    assert_found(Broken::NoDisk, &[runner, taken]);
    assert_found(Broken::NoAdoptionWait, &["pages kept"]);
    assert_found(Broken::NoLevelGate, &["readable log"]);
    assert_found(Broken::NoSourceCheck, &["one moment"]);
}

#[test]
fn each_rule_of_hardware_changes_that_is_broken_on_purpose_is_found() {
    assert_found(Broken::NoSeal, &["within the template", "same hardware"]);
    assert_found(Broken::UnadmittedGrowth, &["within the template"]);
    assert_found(Broken::EarlyRemoval, &["same hardware"]);
    assert_found(Broken::SingleReport, &["healed"]);
}

#[test]
fn a_project_above_its_quota_is_found() {
    let mut world = World::new(Setup::of_seed(12));
    world.check_project();
    assert_eq!(world.wrong, None);
    let mut workload = empty_cluster();
    workload.state = world.truth;
    let quota = Quota {
        vcpus: Some(1),
        ..Quota::default()
    };
    let lower = AccessCommand::SetQuota(projects::PROJECT_ID, quota);
    workload.apply(Command::Access(lower)).unwrap();
    world.truth = workload.state;
    world.check_project();
    assert!(world.wrong.unwrap().ends_with("of 1 vCPUs"));
}

#[test]
fn a_seed_gives_the_same_run_again() {
    let runs = [0, 1].map(|_| run(Setup::of_seed(7)).unwrap());
    assert_eq!(runs[0], runs[1]);
    // This one also changes hardware.
    let other = run(Setup::of_seed(8)).unwrap();
    assert_eq!(other, run(Setup::of_seed(8)).unwrap());
    assert_ne!(runs[0], other);
}

#[test]
fn without_a_quorum_only_guests_that_have_no_other_proof_stand_still_and_none_is_lost() {
    for seed in 0..5 {
        let mut world = World::new(five_nodes(seed, 3));
        world.until(Duration::from_secs(20));
        let owners = |world: &World| -> Vec<Owner> {
            let guests = world.truth.guests();
            guests.map(|guest| guest.ownership.owner).collect()
        };
        let before = owners(&world);
        for voter in 0..3 {
            world.kill_daemon(voter);
        }
        world.until(Duration::from_secs(80));
        let processes = world.hosts.iter().flat_map(|host| host.processes.values());
        for process in processes {
            let proven = !process.leased || process.disk.is_some();
            assert_eq!(process.runs(), proven, "seed {seed}");
        }
        for host in 0..3 {
            world.start_daemon(host);
        }
        world.until(Duration::from_secs(100));
        assert_eq!(owners(&world), before, "nobody was started anew");
        let processes = world.hosts.iter().flat_map(|host| host.processes.values());
        assert!(processes.clone().count() > 0);
        assert!(processes.into_iter().all(super::process::Process::runs));
    }
}

#[test]
fn a_vm_that_renews_its_disk_lease_outlives_a_partition_and_fails_over_when_it_dies() {
    for seed in 0..9 {
        let mut world = World::new(five_nodes(seed, 5));
        let second = Duration::from_secs(1);
        world.until(20 * second);
        let guest = world.truth.guest_named("g2").unwrap().id;
        let owner = |world: &World| {
            let ownership = &world.truth.guest(guest).unwrap().ownership;
            ownership.runners().next().unwrap()
        };
        let (node, epoch) = owner(&world);
        let host = world.host_of(node);
        world.isolate(host);
        world.until(32 * second);
        assert!(!world.truth.holds_lease(node), "seed {seed}");
        // The next leader finds the lease expired, and has seen no renewal yet.
        let leader = world.host_of(world.truth.leader().unwrap());
        world.kill_daemon(leader);
        world.start_daemon(leader);
        world.until(42 * second);
        world.cut.clear();
        world.until(55 * second);
        let is_kept = world
            .process(host, (guest, epoch))
            .is_some_and(|process| process.runs());
        let leader_reads_leases = !seed.is_multiple_of(3);
        assert_eq!(is_kept, leader_reads_leases, "seed {seed}");
        if is_kept {
            world.kill_daemon(host);
            world.until(65 * second);
            assert_eq!(owner(&world), (node, epoch), "seed {seed}");
            world.cut_power(host);
            world.until(75 * second);
            assert_ne!(owner(&world).0, node, "seed {seed}");
        }
        assert_eq!(world.wrong, None, "seed {seed}");
    }
}

#[test]
fn a_vm_on_rbd_has_no_disk_lease_and_fails_over_in_a_partition() {
    // Odd seeds start below the feature level of RBD pools.
    for seed in (0..10).step_by(2) {
        let setup = five_nodes(seed, 5);
        let mut world = World::with_storage(setup, true);
        world.until(Duration::from_secs(20));
        let guest = world.truth.guest_named("g2").unwrap().id;
        let runners = |world: &World| -> Vec<usize> {
            let runs = |host: &usize| {
                let mut processes = world.hosts[*host].processes.iter();
                processes.any(|(key, process)| key.0 == guest && process.runs())
            };
            (0..5).filter(runs).collect()
        };
        let host = runners(&world)[0];
        world.isolate(host);
        world.until(Duration::from_secs(50));
        let after = runners(&world);
        assert!(
            after.len() == 1 && after[0] != host,
            "seed {seed}: {after:?}"
        );
        assert_eq!(world.wrong, None, "seed {seed}");

        let mut world = World::with_storage(setup, true);
        world.schedule_faults();
        let wrong = world.run().err().map(|failure| failure.what);
        assert_eq!(wrong, None, "seed {seed}");
    }
}
