//! A deterministic simulation of one replicated volume: the real writer, replica, cluster state and planner, on simulated disks,
//! connections and processes.
//!
//! After every step, each in-sync replica must have every flushed write on its disk, and the guest must read what it wrote. After
//! the faults have ended, the VM must run, with all replicas in sync and identical.

mod clones;
mod cluster;
mod crash_digests;
mod damage;
mod detach;
mod disk;
mod first_copy;
mod guest;
mod history;
mod images;
mod load;
mod network;
mod process;
mod saved_blocks;
mod standby;
mod verification;

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use godwit_control_plane::workload::{Random, Workload};
use godwit_proto::cluster::{
    AbortCause, FailoverPolicy, Owner, ReplicaChange, ReplicaId, Replication, SyncState,
    VolumeReplica,
};
use godwit_proto::id::Epoch;

use self::cluster::{POOLS, committed, committed_size};
use self::disk::Disk;
use self::history::History;
use self::network::Connection;
use self::process::Process;

const RUNS: u64 = 200;
const NODES: u8 = 4;
const STEPS: u32 = 20_000;
const RECOVERY_STEPS: u32 = 300_000;

#[derive(Clone)]
struct Node {
    view: Replication,
    size: u64,
    is_off: bool,
    /// Its processes keep running with an outdated view.
    has_no_daemon: bool,
    /// Its replication traffic is held up.
    is_isolated: bool,
}

struct World {
    random: Random,
    now: Duration,
    log: Workload,
    /// They are committed late, in any order, or never.
    proposals: Vec<ReplicaChange>,
    nodes: Vec<Node>,
    /// Each replica's node and files.
    disks: BTreeMap<ReplicaId, (u8, Rc<RefCell<Disk>>)>,
    processes: Vec<Process>,
    connections: Vec<Connection>,
    started: BTreeSet<Epoch>,
    /// The source has promised not to hand the VM over to this term.
    canceled_term: u64,
    history: History,
    resync_rate: Option<u64>,
    write_interval: u64,
    read_interval: u64,
    commit_interval: u64,
    /// Until then, no job of a writer ends, as on a saturated disk.
    jobs_resume_at: Duration,
    events: BTreeMap<&'static str, u64>,
    is_traced: bool,
    keeps_vm_stopped: bool,
    /// Whether writers may continue without their primary (REP-33).
    may_detach: bool,
    /// Whether first copies check the digests.
    verifies: bool,
    /// After this time, regions get digests in the background.
    idle_time: Option<Duration>,
    /// Whether writers now and then lose their turn for that.
    random_turns: bool,
    /// Since when the VM is detached after the faults have ended, in seconds.
    detached_at: Option<u64>,
    /// Whether a test has changed a disk behind the writer's back, so that the invariants cannot hold.
    is_damaged: bool,
    /// The replicas that a writer with uncertain digests may set aside without damage (REP-23).
    may_be_set_aside: std::collections::BTreeSet<ReplicaId>,
}

impl World {
    fn new(seed: u64, is_traced: bool) -> Self {
        let mut random = Random::new(seed);
        let log = cluster::initial(if random.one_in(5) {
            FailoverPolicy::Never
        } else {
            FailoverPolicy::Restart { priority: 1 }
        });
        let node = Node {
            view: committed(&log).clone(),
            size: committed_size(&log),
            is_off: false,
            has_no_daemon: false,
            is_isolated: false,
        };
        Self {
            now: Duration::ZERO,
            log,
            proposals: Vec::new(),
            nodes: vec![node; NODES.into()],
            disks: BTreeMap::new(),
            processes: Vec::new(),
            connections: Vec::new(),
            started: BTreeSet::new(),
            canceled_term: 0,
            history: History::new(),
            resync_rate: random.one_of(&[None, None, Some(200)]),
            write_interval: random.one_of(&[1, 2, 8, 40]),
            read_interval: u64::MAX,
            commit_interval: 1,
            jobs_resume_at: Duration::ZERO,
            events: BTreeMap::new(),
            is_traced,
            keeps_vm_stopped: false,
            may_detach: false,
            verifies: false,
            idle_time: None,
            random_turns: false,
            detached_at: None,
            is_damaged: false,
            may_be_set_aside: Default::default(),
            random,
        }
    }

    fn run(&mut self) {
        (self.read_interval, self.may_detach) = (4, !self.random.one_in(3));
        (self.verifies, self.random_turns) = (self.may_detach, self.may_detach);
        let idle_time = Duration::from_millis(self.random.one_of(&[5, 100, 2000]));
        self.idle_time = self.verifies.then_some(idle_time);
        let fault_interval = self.random.one_of(&[80, 200, 400]);
        for _ in 0..STEPS {
            if self.random.one_in(fault_interval) {
                self.disturb();
            }
            self.step();
        }
        self.recover();
    }

    fn settle(&mut self) {
        (0..NODES).for_each(|node| self.restore(node));
        (self.write_interval, self.commit_interval) = (u64::MAX, 1);
        let has_recovered = (0..RECOVERY_STEPS).any(|_| {
            self.now += Duration::from_millis(3);
            self.evacuate();
            self.step();
            self.is_settled()
        });
        assert!(
            has_recovered,
            "no recovery: {:?} {:#?}",
            self.owner(),
            committed(&self.log)
        );
    }

    fn recover(&mut self) {
        self.settle();
        let contents: BTreeSet<_> = committed(&self.log)
            .in_sync()
            .map(|replica| self.disks[&replica.id].1.borrow().durable)
            .collect();
        assert_eq!(contents.len(), 1, "the replicas differ");
    }

    /// Takes at least one step, and more until the condition holds.
    #[track_caller]
    fn until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        let is_reached = (0..100_000).any(|_| {
            self.step();
            holds(self)
        });
        assert!(is_reached, "never: {what}; {:#?}", committed(&self.log));
    }

    fn step(&mut self) {
        self.now += Duration::from_millis(self.random.below(3));
        let node = self.random.below(NODES.into()) as u8;
        let pick = self.random.number() as usize;
        match self.random.below(100) {
            0 => self.lead(node),
            1..5 if self.is_connected(node) => self.supervise(node),
            5..12 if !self.proposals.is_empty() && self.random.one_in(self.commit_interval) => {
                let change = self.proposals.swap_remove(pick % self.proposals.len());
                self.proposals.truncate(12);
                self.change(change);
            }
            12..55 if !self.connections.is_empty() => {
                let mut connection = self.connections.swap_remove(pick % self.connections.len());
                if self.transmit(&mut connection) {
                    self.connections.push(connection);
                }
            }
            action @ 55.. if !self.processes.is_empty() => {
                // Most servers are idle, so writers get more turns.
                let busy = self
                    .processes
                    .iter()
                    .position(|one| one.writer.is_some() && action >= 60 && !self.random.one_in(4));
                let mut process = self
                    .processes
                    .swap_remove(busy.unwrap_or(pick % self.processes.len()));
                match action {
                    _ if self.watch(&process) => {}
                    55..60 if self.is_connected(process.node) => self.poll(&mut process),
                    60..63 => drop(self.hand_over(&mut process)),
                    63..75 => drop(self.run_guest(&mut process)),
                    _ => self.work(&mut process),
                }
                self.dispatch(&mut process);
                if !process.has_exited {
                    self.processes.push(process);
                }
            }
            _ => return,
        }
        self.check();
    }

    /// A fault, the end of one, or an operator's command.
    fn disturb(&mut self) {
        let (node, kind) = (self.random.below(NODES.into()) as u8, self.random.below(40));
        if self.is_traced {
            println!("{:?} disturbance {kind} on n{node}", self.now);
        }
        match kind {
            0 | 1 => self.cut_power(node),
            2 if self.random.one_in(3) => {
                for node in 0..NODES {
                    self.cut_power(node);
                    self.restore(node);
                }
            }
            3 => self
                .processes
                .retain(|one| one.node != node || self.random.one_in(2)),
            4 | 5 => self.nodes[usize::from(node)].has_no_daemon = true,
            6 => self.nodes[usize::from(node)].is_isolated = true,
            7 | 8 => self
                .connections
                .iter_mut()
                .filter(|_| self.random.one_in(2))
                .for_each(Connection::close),
            9 => self.fail_disks(node, ErrorKind::Other),
            10 => self.fail_disks(node, ErrorKind::StorageFull),
            11 => self.disks_on(node).for_each(|mut disk| disk.write_back()),
            12 => self.expire_lease(node),
            13..16 => self.now += Duration::from_secs(self.random.below(15)),
            16..21 => self.migrate(node),
            21 => self.abort(AbortCause::NotOpened),
            22 => self.change(ReplicaChange::SetWanted(node)),
            23 => self.change(ReplicaChange::MovePool(POOLS[usize::from(node % 2)])),
            24 | 38 | 39 => self.change(ReplicaChange::Scrub),
            25 => self.commit_interval = self.random.one_of(&[1, 1, 1, 20]),
            26..30 => (0..NODES).for_each(|node| self.restore(node)),
            30 | 31 => self.grow(),
            32 if let Some(replica) = committed(&self.log).replicas.get(usize::from(node)) => {
                self.change(ReplicaChange::Discard(replica.id));
            }
            33 if self.may_detach => self.hang(node),
            34 | 35 if self.may_detach => self.hang_primary(),
            _ => self.restore(node),
        }
    }

    fn disks_on(&self, node: u8) -> impl Iterator<Item = RefMut<'_, Disk>> {
        let disks = self.disks.values().filter(move |(on, _)| *on == node);
        disks.map(|(_, disk)| disk.borrow_mut())
    }

    fn fail_disks(&self, node: u8, kind: ErrorKind) {
        self.disks_on(node)
            .for_each(|mut disk| disk.fault = Some(kind));
    }

    fn cut_power(&mut self, node: u8) {
        self.note("power cut");
        self.processes.retain(|one| one.node != node);
        self.disks_on(node).for_each(|mut disk| disk.cut_power());
        self.nodes[usize::from(node)].is_off = true;
    }

    fn kill_processes(&mut self) {
        self.processes.clear();
        self.connections.clear();
    }

    fn restore(&mut self, node: u8) {
        self.disks_on(node).for_each(|mut disk| disk.recover());
        let node = &mut self.nodes[usize::from(node)];
        (node.is_off, node.has_no_daemon, node.is_isolated) = (false, false, false);
    }

    fn check(&mut self) {
        if self.is_damaged {
            return;
        }
        self.check_digests();
        let view = committed(&self.log);
        let is_explained = || {
            self.disks
                .values()
                .any(|(_, disk)| disk.borrow().has_seemed_unreadable)
        };
        assert!(
            view.damage.is_none() || is_explained(),
            "a false alarm: {:?}",
            view.damage
        );
        assert!(
            view.replicas.iter().all(|one| !one.is_disputed
                || one.is_discarded && self.may_be_set_aside.contains(&one.id)),
            "a false alarm"
        );
        for replica in view.in_sync().filter(|replica| replica.is_created) {
            self.history
                .check(replica.id, self.disks[&replica.id].1.borrow().durable);
        }
        if self.random.one_in(20) {
            let disk = |replica: &VolumeReplica| Some(self.disks.get(&replica.id)?.1.borrow());
            // A new replica is compared in full, whatever its marks are (REP-07).
            let admitted = view
                .replicas
                .iter()
                .filter(|one| one.sync != SyncState::New);
            for pair in Vec::from_iter(admitted.filter_map(disk)).windows(2) {
                pair[0].check_marks(&pair[1]);
            }
            for own in view.in_sync().filter_map(disk) {
                for other in view.replicas.iter().filter_map(disk) {
                    own.check_generation(&other, view.generation);
                }
            }
        }
        let current = self
            .processes
            .iter()
            .filter(|one| view.writers().any(|writer| writer.epoch == one.epoch));
        current
            .filter(|one| one.reads_primary())
            .filter_map(|one| one.guest.as_ref())
            .for_each(guest::Guest::check_reads);
    }

    /// Whether the VM runs, and its replicas are in sync, have its size and no marks.
    fn is_settled(&self) -> bool {
        let (view, Owner::Node { epoch, .. }) = (committed(&self.log), self.owner()) else {
            return false;
        };
        let is_clean = |id| {
            self.disks.get(&id).is_some_and(|(_, disk)| {
                let is_unmarked = disk.borrow().metadata.marks.0.iter().all(|m| *m == 0);
                disk.borrow().size == committed_size(&self.log) && (view.wanted == 1 || is_unmarked)
            })
        };
        self.processes
            .iter()
            .any(|one| one.epoch == Some(epoch) && one.writer.is_some() && one.guest.is_some())
            && view.replicas.len() == usize::from(view.wanted)
            && view.removed.is_empty()
            && !view.is_moving()
            && !view.scrub.is_requested
            && view
                .replicas
                .iter()
                .all(|replica| replica.is_usable() && is_clean(replica.id))
    }

    fn note(&mut self, event: &'static str) {
        if self.is_traced {
            println!("{:?} {event}", self.now);
        }
        *self.events.entry(event).or_default() += 1;
    }
}

#[test]
fn no_sequence_of_faults_loses_a_flushed_write() {
    let setting =
        |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = setting("GODWIT_SIM_FIRST", 0);
    let runs = setting("GODWIT_SIM_SEEDS", RUNS / 4);
    let mut events = BTreeMap::<_, u64>::new();
    for seed in first..first + runs {
        let mut world = World::new(seed, runs == 1);
        assert!(
            catch_unwind(AssertUnwindSafe(|| world.run())).is_ok(),
            "trace this with GODWIT_SIM_FIRST={seed} GODWIT_SIM_SEEDS=1"
        );
        for (event, count) in world.events {
            *events.entry(event).or_default() += count;
        }
    }
    println!("{events:#?}");
    for event in [
        "flush",
        "failed write",
        "batch of marks",
        "drop",
        "scrub",
        "repeated read",
        "deletion",
        "promotion",
        "failover",
        "release",
        "primary failure",
        "remote read",
        "live migration",
        "offline migration",
        "abort",
        "pool switch",
        "growth of a running VM's disk",
    ] {
        assert!(
            events.contains_key(event) || runs < RUNS,
            "no run had a {event}"
        );
    }
}

#[test]
fn a_power_cut_at_any_step_of_a_growth_loses_no_flushed_write() {
    for delay in 0..150 {
        let mut world = World::new(delay, false);
        world.recover();
        world.write_interval = 1;
        world.grow();
        (0..delay * 4).for_each(|_| world.step());
        // The primary's node, the other replica's, or both.
        (0..2)
            .filter(|node| u64::from(*node) != delay % 3)
            .for_each(|node| world.cut_power(node));
        (0..500).for_each(|_| world.step());
        world.recover();
        assert!(committed_size(&world.log) > disk::INITIAL_SIZE);
    }
}

#[test]
fn a_scrub_rewrites_what_a_replica_cannot_read() {
    let mut world = World::new(0, false);
    world.write_interval = 1;
    (0..STEPS).for_each(|_| world.step());
    world.recover();
    let copy = world.disks[&world.secondary().unwrap().id].1.clone();
    copy.borrow_mut().spoil_first_data().unwrap();
    world.change(ReplicaChange::Scrub);
    world.recover();
    assert_eq!(copy.borrow().bad_sector, None);
    assert!(committed(&world.log).scrub.repaired_bytes > 0);
}
