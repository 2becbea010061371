//! Rolls and upgrades of a few nodes with a replicated VM. The test acts as the leader, the hosts and the driver.

use godwit_proto::cluster::{
    DriverReport, FeatureLevel, GuestControl, HostCommand, NodeCommand, ObservedState,
    OperationRecord, OperationType, RollOptions, Scheduling, VmUpgradeStep,
};

use super::*;
use crate::plan::rebalance::ROLL_LABEL;
use crate::plan::{Return, returns};
use crate::state::Cancellation;
use crate::state::tests::assert_refused;
use crate::state::tests::replicated::{Cluster, node};

const ROLL: OperationId = OperationId::from_bytes([9; 16]);

#[derive(Clone)]
struct World {
    id: OperationId,
    cluster: Cluster,
    facts: Facts,
    memory: Memory,
    has_driver: bool,
    hosts_reboot: bool,
    /// The node of each command that ran, and of each restart.
    maintained: Vec<NodeId>,
}

fn options(driver: u32, reboots: bool) -> RollOptions {
    let commands =
        [(1, false), (2, reboots)].map(|(digest, reboots)| HostCommand { digest, reboots });
    RollOptions {
        driver,
        commands: commands.into(),
        timeout_s: 200,
        settle_s: 2,
        ..RollOptions::default()
    }
}

/// A different command, which does not reboot.
fn other_command() -> RollOptions {
    RollOptions {
        commands: vec![HostCommand {
            digest: 7,
            reboots: false,
        }],
        ..options(2, false)
    }
}

fn batches() -> Vec<Vec<NodeId>> {
    (1..=3).map(|number| vec![node(number)]).collect()
}

impl World {
    fn new() -> Self {
        Self::of(3)
    }

    fn of(voters: u8) -> Self {
        let (cluster, mut facts) = (Cluster::running(voters), Facts::default());
        for id in (1..=voters).map(node) {
            facts.group.voters.push((id, None));
            let host = Host {
                boot: Some(0),
                is_outdated: true,
                outdated_vms: [cluster.vm().id].into(),
                ..Host::default()
            };
            facts.hosts.insert(id, host);
        }
        Self {
            id: ROLL,
            cluster,
            facts,
            memory: Memory::default(),
            has_driver: true,
            hosts_reboot: true,
            maintained: Vec::new(),
        }
    }

    fn rolling() -> Self {
        let mut world = Self::new();
        world.start(options(1, true));
        world
    }

    fn upgrading() -> Self {
        let mut world = Self {
            has_driver: false,
            ..Self::new()
        };
        let options = RollOptions {
            is_upgrade: true,
            timeout_s: 30,
            ..RollOptions::default()
        };
        world.start(options);
        world
    }

    /// No command reboots a host, and no restart replaces a daemon.
    fn without_reboots(mut self) -> Self {
        self.hosts_reboot = false;
        self
    }

    fn start(&mut self, options: RollOptions) {
        self.change(RollChange::Start(options, batches())).unwrap();
    }

    fn resume(&mut self, options: RollOptions) {
        self.change(RollChange::Resume(options, batches())).unwrap();
    }

    fn state(&self) -> &State {
        self.cluster.state()
    }

    fn actions(&mut self) -> Vec<Action> {
        next(self.cluster.state(), &self.facts, &mut self.memory)
    }

    fn change(&mut self, change: RollChange) -> Result<(), ErrorCode> {
        self.cluster
            .workload
            .apply(Command::Roll(RollCommand {
                roll: self.id,
                change,
            }))
            .map(drop)
            .map_err(|refusal| refusal.to_coded_error().code())
    }

    fn roll(&self) -> &Roll {
        self.state().object(self.id).unwrap()
    }

    fn record(&self) -> &OperationRecord {
        self.state().object(self.id).unwrap()
    }

    fn step(&self) -> RollStep {
        self.roll().nodes[0].step
    }

    fn waits_for(&self) -> String {
        let progress = self.state().progress(self.record());
        progress.unwrap().waits_for.join("; ")
    }

    fn are_all_open(&self) -> bool {
        self.state()
            .nodes()
            .all(|node| node.scheduling == Scheduling::Enabled)
    }

    /// One party acts for a second. Every command is sent twice.
    fn tick(&mut self) {
        self.facts.now += Duration::from_secs(1);
        if self.has_driver
            && let Some(report) = self.drive()
        {
            let change = RollChange::Driver(self.roll().options.driver, report);
            self.change(change.clone()).unwrap();
            self.change(change).unwrap();
            return;
        }
        self.migrate();
        for action in self.actions() {
            match action {
                Action::Propose(command) => {
                    self.cluster.apply((*command).clone()).unwrap();
                    let once = self.roll().clone();
                    let _ = self.cluster.workload.apply(*command);
                    assert_eq!(*self.roll(), once);
                }
                Action::Restart(id) => {
                    self.maintained.push(id);
                    self.facts.hosts.get_mut(&id).unwrap().is_outdated = !self.hosts_reboot;
                }
            }
        }
    }

    fn drive(&mut self) -> Option<DriverReport> {
        let needs_driver = [
            RollStep::Pending,
            RollStep::Drained,
            RollStep::CommandGranted,
        ];
        let first = self
            .roll()
            .batch()
            .find(|one| needs_driver.contains(&one.step))?;
        let (id, index) = (first.id, first.commands_done);
        Some(match first.step {
            RollStep::Pending => DriverReport::RequestDrain(id),
            RollStep::Drained => DriverReport::RequestCommand(id, index),
            RollStep::CommandGranted => {
                self.maintained.push(id);
                if self.hosts_reboot && index == 1 {
                    self.facts.hosts.get_mut(&id).unwrap().boot = Some(self.facts.now.as_secs());
                }
                DriverReport::Succeeded {
                    node: id,
                    index,
                    went_down: false,
                }
            }
            _ => return None,
        })
    }

    /// Only node 1 has a VM to drain and restore.
    fn migrate(&mut self) {
        let (cluster, space) = (&mut self.cluster, &self.facts.space);
        let state = cluster.state();
        let is_called = |plan| {
            returns(state, space, plan)
                .iter()
                .any(|(_, status)| *status == Return::Waiting)
        };
        if state.is_drained(node(1)) && state.guests_on(node(1)).next().is_some() {
            cluster.migrate(2).unwrap();
        } else if state.drain_plan(node(1)).is_some_and(is_called) {
            cluster.migrate(1).unwrap();
        }
        if cluster.is_migrating() {
            cluster.sync();
            cluster.open_window().unwrap();
            cluster.complete().unwrap();
            cluster.sync();
        }
    }

    fn until(&mut self, is_reached: impl Fn(&Self) -> bool) {
        for _ in 0..400 {
            if is_reached(self) {
                return;
            }
            self.tick();
        }
        panic!("{:#?}", self.roll());
    }

    fn reach(&mut self, step: RollStep) {
        self.until(|world| world.step() == step);
    }

    fn pass(&mut self, seconds: u32) {
        (0..seconds).for_each(|_| self.tick());
    }

    /// Continues until the roll ends or stops, and returns its error.
    fn finish(&mut self) -> Option<String> {
        self.until(|world| world.roll().ended.is_some() || world.roll().error.is_some());
        self.roll()
            .error
            .as_ref()
            .map(|error| error.message.clone())
    }

    /// Calls `test` with a copy of the world at each moment of an undisturbed run.
    fn at_each_step(mut self, test: impl Fn(Self)) {
        while self.roll().ended.is_none() {
            assert_eq!(self.roll().error, None);
            // The other nodes of a roll take the same steps.
            if self.roll().options.is_upgrade || self.step() != RollStep::Done {
                test(self.clone());
            }
            self.tick();
        }
    }

    fn children(&self, kind: OperationType) -> usize {
        self.state()
            .objects::<OperationRecord>()
            .filter(|record| (record.kind, record.parent) == (kind, Some(ROLL)))
            .count()
    }
}

#[test]
fn a_roll_runs_each_command_once_with_a_new_leader_or_driver_at_any_step() {
    for resumes in [false, true] {
        World::rolling().at_each_step(|mut world| {
            world.memory = Memory::default();
            if resumes {
                world.resume(options(2, true));
                assert_eq!(
                    world.change(RollChange::Driver(1, DriverReport::RequestDrain(node(1)))),
                    Err(ErrorCode::Conflict)
                );
            }
            assert_eq!(world.finish(), None);
            assert_eq!(world.maintained, [1, 1, 2, 2, 3, 3].map(node));
            assert_eq!(world.state().guests_on(node(1)).count(), 1);
            assert_eq!(world.children(OperationType::Drain), 3);
            assert!(world.are_all_open() && world.record().ended.is_some());
        });
    }
}

#[test]
fn a_roll_stops_at_a_failed_command_or_a_missing_reboot_and_resumes_there() {
    let mut world = World::rolling().without_reboots();
    world.until(|world| world.roll().nodes[0].commands_done == 1);
    world.reach(RollStep::CommandGranted);
    let failed = DriverReport::Failed(CodedError::new(ErrorCode::Other, "failed").into());
    world.change(RollChange::Driver(1, failed)).unwrap();
    assert_eq!(world.actions(), []);
    assert_eq!(world.state().guests_on(node(1)).count(), 0);
    assert_eq!(
        world.state().roll_label(node(2)).unwrap(),
        "00000001.pending"
    );

    world.resume(options(2, true));
    assert_eq!(
        world.finish().unwrap(),
        "node n1 did not reboot after 200 s"
    );
    world.hosts_reboot = true;
    world.resume(options(3, true));
    assert_eq!(world.finish(), None);
    // Only the command that did not reboot its node has run again.
    assert_eq!(world.maintained, [1, 1, 1, 2, 2, 3, 3].map(node));
    assert_eq!(world.state().guests_on(node(1)).count(), 1);
}

#[test]
fn a_node_that_stays_down_stops_its_roll_and_blocks_the_next() {
    let mut world = World::rolling();
    world.reach(RollStep::Returning);
    world.facts.hosts.remove(&node(1));
    assert_eq!(world.finish().unwrap(), "node n1 is not back after 202 s");

    world.change(RollChange::Abort).unwrap();
    world.id = OperationId::from_bytes([0xab; 16]);
    let start = RollChange::Start(options(2, true), vec![vec![node(3)]]);
    world.change(start).unwrap();
    world.until(|world| world.waits_for().contains("would lose its quorum"));
    assert!(world.finish().is_some() && world.step() < RollStep::Cordoned);
}

#[test]
fn a_batch_is_maintained_together_unless_the_quorum_needs_it() {
    let start = |batch: &[u8]| {
        let (mut world, batch) = (World::of(5), batch.iter().copied().map(node).collect());
        world
            .change(RollChange::Start(options(1, true), vec![batch]))
            .unwrap();
        world
    };
    let mut world = start(&[1, 4]);
    let all_at = |step| move |world: &World| world.roll().nodes.iter().all(|one| one.step == step);
    world.until(all_at(RollStep::CommandGranted));
    assert_eq!(world.state().guests_on(node(1)).count(), 0);
    world.until(all_at(RollStep::Restoring));
    assert_eq!(world.finish(), None);
    assert_eq!(world.maintained, [1, 4, 1, 4].map(node));
    assert_eq!(world.state().guests_on(node(1)).count(), 1);

    let mut world = start(&[3, 4, 5]);
    world.until(|world| world.waits_for().contains("2 of 5 voters would remain"));
    assert!(world.finish().is_some() && world.are_all_open());
}

#[test]
fn no_step_of_a_roll_or_an_upgrade_follows_its_cancellation() {
    for world in [World::rolling(), World::upgrading()] {
        world.at_each_step(|mut world| {
            let late = world.actions();
            let Ok(Cancellation::Command(cancel)) = world.state().cancellation(world.record())
            else {
                panic!("it cannot be canceled");
            };
            world.cluster.apply(*cancel).unwrap();
            for action in late {
                if let Action::Propose(command) = action {
                    world.cluster.apply(*command).unwrap_err();
                }
            }
            assert_eq!(world.actions(), []);
            assert_eq!(
                world.record().error.as_ref().unwrap().code(),
                ErrorCode::Cancelled
            );
            assert_eq!(world.state().roll_label(node(3)), None);
        });
    }
}

#[test]
fn without_its_driver_a_roll_restores_the_maintained_node_and_drains_no_other() {
    let mut world = World::rolling();
    world.reach(RollStep::Rebooting);
    assert_eq!(
        world.state().roll_label(node(1)).unwrap(),
        "00000001.command-2-2-0"
    );
    world.has_driver = false;
    world.pass(20);
    assert!(world.step() == RollStep::Done && world.waits_for().contains("--resume"));
    assert_eq!(
        world.finish().unwrap(),
        "node n2 is still waiting after 200 s"
    );
    assert!(world.are_all_open());
    let progress = world.state().progress(world.record());
    assert_eq!(progress.unwrap().phase, "stopped");
}

#[test]
fn the_leader_allows_no_drain_and_no_command_that_risks_the_quorum_or_a_last_replica() {
    for step in [RollStep::DrainRequested, RollStep::CommandRequested] {
        let mut world = World::rolling();
        world.reach(step);
        let host = world.facts.hosts.remove(&node(2)).unwrap();
        world.pass(5);
        assert_eq!(world.step(), step);
        assert!(
            world.waits_for().contains("1 of 3 voters")
                && world.waits_for().contains("no in-sync replica")
        );
        let report = DriverReport::Succeeded {
            node: node(1),
            index: 0,
            went_down: false,
        };
        world.change(RollChange::Driver(1, report)).unwrap_err();

        // The request of a driver that has gone meanwhile drains nothing.
        world.has_driver = false;
        world.pass(10);
        world.facts.hosts.insert(node(2), host);
        world.pass(5);
        assert_eq!(world.are_all_open(), step == RollStep::DrainRequested);
    }
}

#[test]
fn an_outage_with_the_same_boot_id_holds_a_roll_up_but_not_forever() {
    let mut world = World::rolling().without_reboots();
    world.reach(RollStep::Rebooting);
    assert_eq!(
        world.clone().finish().unwrap(),
        "node n1 did not reboot after 200 s"
    );
    let host = world.facts.hosts.remove(&node(1)).unwrap();
    // Together with the wait that follows, this exceeds the time limit.
    world.pass(150);
    world.facts.hosts.insert(node(1), host);
    world.pass(100);
    assert!(world.waits_for().contains("same boot ID"));
    world.clone().reach(RollStep::Done);
    world.resume(options(2, false));
    assert_eq!(world.step(), RollStep::Returning);
}

#[test]
fn a_roll_is_resumed_at_a_command_only_after_the_same_earlier_ones() {
    for (changed, done) in [(0, 0), (1, 1)] {
        let (mut world, mut options) = (World::rolling(), options(2, true));
        world.until(|world| world.roll().nodes[0].commands_done == 1);
        options.commands[changed].digest = 7;
        world.resume(options);
        assert_eq!(world.roll().nodes[0].commands_done, done);
    }
}

#[test]
fn rolls_upgrades_and_label_rolls_exclude_each_other() {
    let start = || RollChange::Start(options(2, true), batches());
    let labels =
        godwit_proto::api::labels(&[(ROLL_LABEL.into(), "0badcafe.pending".into())].into());
    let label = Command::Node(NodeCommand::SetLabels {
        node: node(1),
        labels,
        expected: None,
    });
    for mut world in [World::rolling(), World::upgrading()] {
        assert_eq!(world.change(start()), Err(ErrorCode::InUse));
        world.cluster.apply(label.clone()).unwrap_err();
    }
    let mut world = World::new();
    world.cluster.apply(label).unwrap();
    assert_eq!(world.change(start()), Err(ErrorCode::InUse));
    let old = Cluster::at_level(3, FeatureLevel::COMMITTED);
    let (roll, change) = (ROLL, start());
    let command = Command::Roll(RollCommand { roll, change });
    assert!(crate::feature_level::requirement(old.state(), &command).is_some());
}

#[test]
fn a_roll_continues_without_a_removed_node_and_ends_with_a_recovery() {
    let mut world = World::rolling();
    world.until(|world| world.roll().nodes[2].step == RollStep::Rebooting);
    let recovered = world.cluster.recovered(&[2], 1);
    let record: &OperationRecord = recovered.object(ROLL).unwrap();
    assert!(record.error.is_some());
    world.cluster.remove(3, false).unwrap();
    assert!(world.record().ended.is_some() && world.record().error.is_none());
}

#[test]
fn an_upgrade_completes_without_a_client_and_with_a_new_leader_at_any_step() {
    World::upgrading().at_each_step(|mut world| {
        world.memory = Memory::default();
        assert_eq!(world.finish(), None);
        assert_eq!(world.maintained, [1, 2, 3].map(node));
        assert_eq!(
            world.roll().vms,
            [(world.cluster.vm().id, VmUpgradeStep::Upgraded)]
        );
        assert_eq!(world.children(OperationType::VmUpgrade), 1);
    });
}

#[test]
fn an_upgrade_ends_at_a_missing_voter_a_rejected_binary_or_a_harmed_vm() {
    let mut world = World::upgrading();
    world.facts.hosts.remove(&node(3));
    assert!(world.finish().is_some() && world.maintained.is_empty());

    let mut world = World::upgrading().without_reboots();
    world.until(|world| !world.maintained.is_empty());
    world
        .memory
        .restart_failed(CodedError::new(ErrorCode::WrongState, "broken"));
    assert_eq!(
        world.finish().unwrap(),
        "cannot restart the daemon of node n1"
    );

    let mut world = World::upgrading();
    world.until(|world| !world.roll().vms.is_empty());
    world.tick();
    let crash = CodedError::new(ErrorCode::GuestCrashed, "crashed");
    world.cluster.observe(ObservedState::Failed(crash)).unwrap();
    assert!(
        world.finish().unwrap().contains("did not keep running") && world.record().ended.is_some()
    );
}

#[test]
fn a_grant_is_rejected_if_the_other_replica_was_lost_after_the_decision() {
    let mut world = World::rolling();
    world.reach(RollStep::CommandRequested);
    let Some(Action::Propose(grant)) = world.actions().pop() else {
        panic!("the command is not granted");
    };
    world.cluster.lapse(2).unwrap();
    assert_refused(world.cluster.apply(*grant), "no in-sync replica");
}

#[test]
fn a_new_roll_waits_for_the_command_of_an_aborted_one() {
    let waits = |world: &mut World| {
        world.pass(5);
        let roll = world.state().active_roll().unwrap();
        roll.waits_for.join("; ").contains("may still stop node n1")
    };
    let steps = [RollStep::CommandGranted, RollStep::Rebooting];
    for (step, resumes) in steps
        .into_iter()
        .flat_map(|step| [(step, false), (step, true)])
    {
        let mut world = World::rolling().without_reboots();
        world.reach(step);
        if resumes {
            world.resume(other_command());
        }
        world.change(RollChange::Abort).unwrap();
        world.has_driver = false;
        let start = RollCommand {
            roll: OperationId::from_bytes([0xab; 16]),
            change: RollChange::Start(options(2, true), vec![vec![node(3)]]),
        };
        world.cluster.apply(Command::Roll(start)).unwrap();
        assert!(waits(&mut world));

        let mut restored = world.clone();
        restored.cluster.uncordon(1).unwrap();
        assert!(!waits(&mut restored));
        world.facts.hosts.get_mut(&node(1)).unwrap().boot = Some(u64::MAX);
        assert!(!waits(&mut world));
    }
}

#[test]
fn a_node_is_not_restored_before_the_reboot_of_a_resumed_or_aborted_roll() {
    for step in [RollStep::CommandGranted, RollStep::Rebooting] {
        for aborts in [false, true] {
            let mut world = World::rolling().without_reboots();
            world.until(|world| world.roll().nodes[0].commands_done == 1);
            world.reach(step);
            world.resume(other_command());
            if aborts {
                world.change(RollChange::Abort).unwrap();
                world.id = OperationId::from_bytes([0xab; 16]);
                world.start(other_command());
                world.until(|world| world.waits_for().contains("node n1 is cordoned"));
                assert!(!world.are_all_open());
                continue;
            }
            world.reach(RollStep::Returning);
            world.pass(20);
            assert!(world.waits_for().contains("may still reboot node n1"));
            assert!(!world.are_all_open());

            let mut restored = world.clone();
            restored.cluster.uncordon(1).unwrap();
            restored.reach(RollStep::Done);
            world.facts.hosts.get_mut(&node(1)).unwrap().boot = Some(u64::MAX);
            world.reach(RollStep::Done);
        }
    }
}

#[test]
fn an_upgrade_continues_if_a_user_stops_the_vm_whose_turn_it_is() {
    let mut world = World::upgrading();
    world.until(|world| !world.roll().vms.is_empty());
    world.tick();
    world.cluster.observe(ObservedState::Stopped).unwrap();
    assert_eq!(world.finish(), None);
}

#[test]
fn a_pause_ends_an_upgrade_only_if_no_user_has_asked_for_it() {
    for is_requested in [false, true] {
        let mut world = World::upgrading();
        if is_requested {
            world.cluster.control(GuestControl::Pause).unwrap();
        }
        world.until(|world| !world.roll().vms.is_empty());
        world.tick();
        world.cluster.observe(ObservedState::Paused).unwrap();
        assert_eq!(world.finish().is_none(), is_requested);
    }
}

#[test]
fn a_roll_or_an_upgrade_waits_for_a_standby_that_can_be_armed() {
    for mut world in [World::rolling(), World::upgrading()] {
        world.cluster.want_standby();
        world.pass(6);
        assert!(world.waits_for().contains("is not armed yet"));
        assert!(world.maintained.is_empty() && world.are_all_open());
        let mut never_armed = world.clone();
        never_armed.until(|world| world.step() > RollStep::DrainRequested);
        let mut blocked = world.clone();
        blocked.cluster.cordon(2);
        world.cluster.arm(2).unwrap();
        for mut world in [world, blocked] {
            world.until(|world| world.step() > RollStep::DrainRequested);
            assert!(world.facts.now < Duration::from_secs(14));
        }
    }
}
