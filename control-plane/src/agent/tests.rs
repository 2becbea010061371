//! Tests which actions follow from a desired state and the processes found.

use std::time::Duration;

use godwit_proto::cluster::{
    AbortCause, Command, DesiredGuest, DesiredState, GuestCommand, GuestMachine, HeartbeatAnswer,
    LeaseAnswer, LeaseProfile, Ledger, MachineCpu, MigrationCommand, Move, ObservedState, Role,
    RunIntent, Window,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::{BootSpec, HugePages, Kernel};
use godwit_proto::id::{Epoch, Generation, GuestId, Incarnation, MigrationId, NodeId, Revision};

use super::{Action, Agent, Doing, End, Found, LearnError, Sending, Stage};
use crate::lease::ClockBound;
use crate::ownership::Origin;
use crate::state::tests::commands;

mod standby;

const NODE: NodeId = NodeId::from_bytes([1; 16]);
const PEER: NodeId = NodeId::from_bytes([2; 16]);
const GUEST: GuestId = GuestId::from_bytes([3; 16]);
const MIGRATION: MigrationId = MigrationId::from_bytes([4; 16]);

const fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn agent(ledger: &Ledger) -> Agent {
    Agent::new(NODE, ClockBound::DEFAULT, ledger)
}

/// An agent without pledges.
fn fresh() -> Agent {
    agent(&Ledger::default())
}

/// The ledger of a node that has begun the guest under this epoch.
fn begun(epoch: u64) -> Ledger {
    Ledger {
        seen: Revision::new(1),
        pledges: vec![godwit_proto::cluster::Pledge {
            guest: GUEST,
            begun: Epoch::new(epoch),
            spent: Epoch::new(0),
        }],
    }
}

fn guest(epoch: u64, role: Role) -> DesiredGuest {
    DesiredGuest {
        id: GUEST,
        name: "web".into(),
        generation: Generation::new(1),
        epoch: Epoch::new(epoch),
        revives: None,
        role,
        intent: RunIntent::Running,
        leased: true,
        lease_pool: None,
        observed: ObservedState::Starting,
        observed_generation: Generation::new(1),
        limits: Default::default(),
        aborted: None,
        machine: GuestMachine {
            vcpus: 1,
            memory_bytes: 1 << 30,
            huge_pages: HugePages::None,
            cpu: MachineCpu::Host,
            boot: BootSpec {
                kernel: Kernel::BuiltIn,
                initrd: None,
                cmdline: None,
            },
            disks: Vec::new(),
            nets: Vec::new(),
            rng: false,
            firmware: None,
            slots: Default::default(),
            queues: Default::default(),
            guest_agent: false,
            hardware: Default::default(),
        },
        controls: Default::default(),
    }
}

fn moving(window: Window, token: Option<&str>) -> Move {
    Move {
        migration: MIGRATION,
        peer: PEER,
        peer_epoch: Epoch::new(9),
        window,
        token: token.map(Into::into),
    }
}

fn state(revision: u64, guests: Vec<DesiredGuest>) -> DesiredState {
    DesiredState {
        volumes: Vec::new(),
        node: NODE,
        revision: Revision::new(revision),
        incarnation: Some(Incarnation::new(1)),
        lease: LeaseProfile::DEFAULT,
        guests,
        serves: Vec::new(),
        ha_pause: None,
    }
}

/// The desired state of the node that owns the guest under this epoch.
fn owning(revision: u64, epoch: u64) -> DesiredState {
    state(revision, vec![guest(epoch, Role::Owner)])
}

fn found(epoch: u64, doing: Doing) -> Found {
    Found {
        guest: GUEST,
        epoch: Epoch::new(epoch),
        leased: true,
        doing,
        is_unread: false,
        sending: None,
        receipt: None,
        standby: None,
    }
}

fn sending(epoch: u64, stage: Stage) -> Found {
    let migration = MIGRATION;
    Found {
        sending: Some(Sending { migration, stage }),
        ..found(epoch, Doing::Running)
    }
}

fn relinquished(serving: bool) -> Stage {
    Stage::Relinquished {
        serving,
        lost: None,
    }
}

fn error() -> CodedError {
    CodedError::new(ErrorCode::LinkLost, "link lost")
}

/// Takes over a desired state and decides, with all pledges recorded. Returns the other actions.
fn decide(agent: &mut Agent, desired: &DesiredState, found: &[Found]) -> Vec<Action> {
    agent.learn(desired).unwrap();
    again(agent, found)
}

fn again(agent: &mut Agent, found: &[Found]) -> Vec<Action> {
    for _ in 0..4 {
        let mut actions = agent.decide(s(1), found);
        match actions.first() {
            Some(Action::Record(ledger)) => {
                agent.recorded(&ledger.clone());
                assert!(
                    !actions.iter().any(|action| matches!(
                        action,
                        Action::Start(_) | Action::PrepareReceive { .. }
                    )),
                    "not before it is on the disk"
                );
                actions.remove(0);
                if !actions.is_empty() {
                    return actions;
                }
            }
            _ => return actions,
        }
    }
    panic!("it records for ever");
}

fn reported(actions: &[Action]) -> Option<ObservedState> {
    actions.iter().find_map(|action| match action {
        Action::Propose(Command::Guest(GuestCommand::Report(report))) => Some(report.state.clone()),
        _ => None,
    })
}

fn reports_failure(actions: &[Action]) -> bool {
    matches!(reported(actions), Some(ObservedState::Failed(_)))
}

fn destroy(epoch: u64) -> Action {
    let (guest, epoch) = (GUEST, Epoch::new(epoch));
    Action::Destroy { guest, epoch }
}

fn aborted(actions: &[Action]) -> Option<AbortCause> {
    actions.iter().find_map(|action| match action {
        Action::Propose(Command::Migration(MigrationCommand::Abort { cause, .. })) => Some(*cause),
        _ => None,
    })
}

#[test]
fn a_guest_is_pledged_then_started_once() {
    let mut agent = fresh();
    agent.learn(&owning(5, 2)).unwrap();
    let first = agent.decide(s(0), &[]);
    let [Action::Record(ledger)] = first.as_slice() else {
        panic!("{first:?}");
    };
    assert_eq!(ledger.seen, Revision::new(5));
    assert_eq!(agent.decide(s(0), &[]), first, "it is not on the disk yet");
    agent.recorded(ledger);
    let second = agent.decide(s(0), &[]);
    let [Action::Start(launch)] = second.as_slice() else {
        panic!("{second:?}");
    };
    assert_eq!(launch.epoch, Epoch::new(2));
    assert_eq!(launch.origin, Origin::Fresh);
    assert_eq!(agent.decide(s(0), &[found(2, Doing::Starting)]), []);
    // The guest's process dies.
    let third = agent.decide(s(1), &[]);
    assert!(reports_failure(&third));
}

#[test]
fn a_daemon_that_died_between_the_pledge_and_the_start_does_not_start_the_guest() {
    let mut first = fresh();
    let desired = owning(5, 2);
    first.learn(&desired).unwrap();
    let actions = first.decide(s(0), &[]);
    let [Action::Record(ledger)] = actions.as_slice() else {
        panic!("{actions:?}");
    };
    let mut second = agent(ledger);
    let actions = decide(&mut second, &desired, &[]);
    assert!(reports_failure(&actions));
    // Under a fresh epoch it starts the guest.
    let actions = decide(&mut second, &owning(6, 3), &[]);
    assert!(matches!(actions.as_slice(), [Action::Start(_)]));
}

#[test]
fn an_older_desired_state_is_not_obeyed_even_by_a_daemon_that_was_started_anew() {
    let mut first = fresh();
    decide(&mut first, &owning(5, 2), &[]);
    let older = state(4, Vec::new());
    let refused = first.learn(&older);
    assert!(matches!(refused, Err(LearnError::Older { .. })));
    let ledger = Ledger {
        seen: Revision::new(5),
        pledges: Vec::new(),
    };
    let mut second = agent(&ledger);
    assert!(second.learn(&older).is_err());
    assert_eq!(second.decide(s(0), &[found(2, Doing::Running)]), []);
    let other = DesiredState {
        node: PEER,
        ..state(9, Vec::new())
    };
    let refused = second.learn(&other);
    assert_eq!(refused, Err(LearnError::OtherNode { node: PEER }));
}

#[test]
fn a_process_that_is_found_with_the_right_epoch_is_left_alone_and_reported_once() {
    let mut agent = fresh();
    let mut desired = guest(2, Role::Owner);
    let running = [found(2, Doing::Running)];
    let actions = decide(&mut agent, &state(5, vec![desired.clone()]), &running);
    assert_eq!(reported(&actions), Some(ObservedState::Running));
    assert_eq!(actions.len(), 1);
    assert_eq!(again(&mut agent, &running), [], "it is under way");
    assert!(!agent.decide(s(3), &running).is_empty(), "it was lost");
    desired.observed = ObservedState::Running;
    assert_eq!(decide(&mut agent, &state(6, vec![desired]), &running), []);
}

#[test]
fn a_copy_whose_epoch_has_passed_is_destroyed_before_the_guest_is_started_anew() {
    let mut agent = fresh();
    let desired = owning(5, 4);
    let stale = [found(2, Doing::Paused)];
    assert_eq!(decide(&mut agent, &desired, &stale), [destroy(2)]);
    assert!(matches!(again(&mut agent, &[])[..], [Action::Start(_)]));
    // A guest that belongs to another node is destroyed as well.
    let stale = [found(4, Doing::Running)];
    let actions = decide(&mut agent, &state(6, Vec::new()), &stale);
    assert_eq!(actions, [destroy(4)]);
}

#[test]
fn a_copy_that_was_given_up_is_kept_while_its_pages_are_needed() {
    let mut agent = fresh();
    let serving = [sending(2, relinquished(true))];
    assert_eq!(decide(&mut agent, &state(5, Vec::new()), &serving), []);
    let done = [sending(2, relinquished(false))];
    assert_eq!(again(&mut agent, &done).len(), 1, "destroyed");
}

#[test]
fn a_guest_that_is_to_stop_is_stopped_and_one_that_never_began_is_not_begun() {
    let mut stopped = guest(2, Role::Owner);
    stopped.intent = RunIntent::Stopped;
    let desired = state(5, vec![stopped]);
    let mut running = fresh();
    let actions = decide(&mut running, &desired, &[found(2, Doing::Running)]);
    assert!(matches!(actions.as_slice(), [Action::Stop { .. }]));
    let ended = [found(2, Doing::Ended(End::Stopped))];
    let actions = again(&mut running, &ended);
    assert_eq!(reported(&actions), Some(ObservedState::Stopped));

    let mut idle = fresh();
    let actions = decide(&mut idle, &desired, &[]);
    assert_eq!(reported(&actions), Some(ObservedState::Stopped));
    // An older desired state with the same epoch does not make it start the guest after all.
    let actions = decide(&mut idle, &owning(5, 2), &[]);
    assert!(reports_failure(&actions));
}

#[test]
fn during_a_host_shutdown_nothing_starts_or_migrates_and_only_ha_vms_are_released() {
    let during = |vm: DesiredGuest, found: &[Found]| {
        let mut agent = fresh();
        agent.set_shutting_down(true);
        decide(&mut agent, &state(5, vec![vm]), found)
    };
    let off = [found(2, Doing::Ended(End::Interrupted(error())))];
    let mut vm = guest(2, Role::Owner);
    assert_eq!(during(vm.clone(), &[]), []);
    let failed = Some(ObservedState::Failed(error()));
    assert_eq!(reported(&during(vm.clone(), &off)), failed);
    vm.leased = false;
    assert_eq!(during(vm.clone(), &off), []);
    vm.intent = RunIntent::Stopped;
    assert_eq!(reported(&during(vm, &off)), Some(ObservedState::Stopped));

    let source = guest(2, Role::Source(moving(Window::Closed, Some("token"))));
    let actions = during(source, &[sending(2, Stage::WantsWindow)]);
    assert!(actions.len() == 1 && aborted(&actions).is_some());
}

#[test]
fn a_policy_is_real_when_the_process_has_it() {
    let mut agent = fresh();
    let mut desired = guest(2, Role::Owner);
    desired.generation = Generation::new(4);
    desired.observed = ObservedState::Running;
    let desired = state(5, vec![desired]);
    let mut process = found(2, Doing::Running);
    process.leased = false;
    let actions = decide(&mut agent, &desired, std::slice::from_ref(&process));
    assert!(matches!(
        actions.as_slice(),
        [Action::SetLeased { leased: true, .. }]
    ));
    process.leased = true;
    let actions = again(&mut agent, &[process]);
    let [Action::Propose(Command::Guest(GuestCommand::Report(report)))] = actions.as_slice() else {
        panic!("{actions:?}");
    };
    assert_eq!(report.generation, Generation::new(4));
}

fn renewed(incarnation: u64) -> HeartbeatAnswer {
    HeartbeatAnswer {
        sequence: 1,
        lease: LeaseAnswer::Renewed {
            incarnation: Incarnation::new(incarnation),
            valid_for_ms: 10_000,
        },
        renew_ms: 2_000,
        desired: None,
        informed: Vec::new(),
        extension: None,
        silent: Vec::new(),
    }
}

#[test]
fn a_proof_is_for_what_was_this_nodes_under_the_lease_that_it_holds() {
    let mut agent = fresh();
    agent.answered(s(10), &renewed(1)).unwrap();
    assert_eq!(agent.proofs().count(), 0, "nothing is known to be its own");
    agent.learn(&owning(5, 2)).unwrap();
    let proof = agent.proofs().next().unwrap();
    assert_eq!((proof.guest, proof.epoch), (GUEST, Epoch::new(2)));
    assert!(proof.until > s(19) && proof.until < s(20));
    // The guest may have been taken between two leases, and the desired state dates from the first
    // one.
    agent.answered(s(30), &renewed(2)).unwrap();
    assert_eq!(agent.proofs().count(), 0);
    let mut next = owning(9, 2);
    next.incarnation = Some(Incarnation::new(2));
    agent.learn(&next).unwrap();
    assert!(agent.proofs().next().unwrap().until > s(39));
}

#[test]
fn a_target_has_a_proof_from_the_opening_of_the_window_on() {
    let mut agent = fresh();
    agent.answered(s(10), &renewed(1)).unwrap();
    for (revision, window, proofs) in [(5, Window::Closed, 0), (6, Window::Open, 1)] {
        let target = guest(9, Role::Target(moving(window, None)));
        agent.learn(&state(revision, vec![target])).unwrap();
        assert_eq!(agent.proofs().count(), proofs, "{window:?}");
    }
}

#[test]
fn a_source_sends_when_the_target_is_ready_and_switches_when_the_target_knows_that_it_may() {
    let mut agent = fresh();
    let source = |revision, window, token| {
        let mut source = guest(2, Role::Source(moving(window, token)));
        source.observed = ObservedState::Running;
        state(revision, vec![source])
    };
    let running = [found(2, Doing::Running)];
    let waits = source(5, Window::Closed, None);
    assert_eq!(decide(&mut agent, &waits, &running), []);
    let ready = source(6, Window::Closed, Some("t"));
    let actions = decide(&mut agent, &ready, &running);
    assert!(matches!(actions.as_slice(), [Action::BeginSend { .. }]));
    assert_eq!(again(&mut agent, &[sending(2, Stage::Copying)]), []);
    let wants = [sending(2, Stage::WantsWindow)];
    let actions = again(&mut agent, &wants);
    assert_eq!(actions, [Action::Propose(commands::open_window(MIGRATION))]);
    let opened = source(7, Window::Open, Some("t"));
    assert_eq!(decide(&mut agent, &opened, &wants), []);
    let informed = HeartbeatAnswer {
        lease: LeaseAnswer::Unconfirmed,
        informed: vec![MIGRATION],
        ..renewed(1)
    };
    agent.answered(s(1), &informed).unwrap();
    let actions = again(&mut agent, &wants);
    assert!(matches!(actions.as_slice(), [Action::AllowSwitch { .. }]));
}

#[test]
fn a_source_says_what_became_of_its_guest() {
    let lost = Stage::Relinquished {
        serving: false,
        lost: Some(error()),
    };
    let away = relinquished(true);
    let begun = begun(2);
    let kept = Some(AbortCause::SourceKept);
    let gone = Some(AbortCause::SourceGone);
    let closed = Some(AbortCause::NotOpened);
    let ended = found(2, Doing::Ended(End::Stopped));
    for (window, process, cause) in [
        (Window::Closed, Some(sending(2, Stage::Kept(error()))), kept),
        (Window::Open, Some(sending(2, Stage::Kept(error()))), kept),
        (Window::Closed, Some(ended.clone()), closed),
        (Window::Open, Some(ended), gone),
        (Window::Open, Some(sending(2, lost)), gone),
        (Window::Open, Some(sending(2, away)), None),
        (Window::Open, None, gone),
        (Window::Closed, None, None),
    ] {
        let mut agent = agent(&begun);
        let mut source = guest(2, Role::Source(moving(window, Some("t"))));
        source.observed = ObservedState::Running;
        let process: Vec<Found> = process.into_iter().collect();
        let actions = decide(&mut agent, &state(5, vec![source]), &process);
        assert_eq!(aborted(&actions), cause, "{window:?} {process:?}");
        let dead = process.is_empty() && window == Window::Closed;
        assert_eq!(reported(&actions).is_some(), dead);
    }
}

#[test]
fn a_target_says_what_became_of_the_guest() {
    let begun = begun(9);
    let nothing = Ledger::default();
    let never = || found(9, Doing::Ended(End::NeverRan(error())));
    let failed = || found(9, Doing::Ended(End::Failed(error())));
    let closed = Some(AbortCause::NotOpened);
    let gone = Some(AbortCause::TargetGone);
    let never_ran = Some(AbortCause::TargetNeverRan);
    for (window, ledger, process, cause) in [
        (Window::Closed, &begun, Some(never()), closed),
        (Window::Closed, &begun, Some(failed()), closed),
        (Window::Closed, &begun, None, closed),
        (Window::Open, &begun, None, gone),
        (Window::Open, &begun, Some(failed()), gone),
        (Window::Open, &begun, Some(never()), never_ran),
        (Window::Open, &nothing, None, never_ran),
    ] {
        let mut agent = agent(ledger);
        let target = guest(9, Role::Target(moving(window, None)));
        let process: Vec<Found> = process.into_iter().collect();
        let actions = decide(&mut agent, &state(5, vec![target]), &process);
        assert_eq!(aborted(&actions), cause, "{window:?} {process:?}");
    }
    for doing in [Doing::Running, Doing::Paused, Doing::Ended(End::Stopped)] {
        let mut agent = agent(&begun);
        let target = guest(9, Role::Target(moving(Window::Open, None)));
        let actions = decide(&mut agent, &state(5, vec![target]), &[found(9, doing)]);
        let complete = Action::Propose(commands::complete(MIGRATION, Epoch::new(9)));
        assert!(actions.contains(&complete), "it was handed over");
    }
}

#[test]
fn a_target_prepares_once_and_tells_how_to_reach_it() {
    let mut agent = fresh();
    let target = |revision, token| {
        let role = Role::Target(moving(Window::Closed, token));
        state(revision, vec![guest(9, role)])
    };
    let actions = decide(&mut agent, &target(5, None), &[]);
    let [Action::PrepareReceive { launch, source, .. }] = actions.as_slice() else {
        panic!("{actions:?}");
    };
    assert_eq!((launch.origin, source.node), (Origin::Moved, PEER));
    let receiving = |token: Option<&str>| {
        let migration = MIGRATION;
        let token = token.map(Into::into);
        [found(9, Doing::Receiving { migration, token })]
    };
    assert_eq!(again(&mut agent, &receiving(None)), []);
    let mut restarted = fresh();
    let actions = decide(&mut restarted, &target(5, None), &receiving(None));
    let cause = aborted(&actions);
    assert_eq!(cause, Some(AbortCause::NotOpened), "the token is lost");
    let actions = again(&mut agent, &receiving(Some("t")));
    let (migration, token) = (MIGRATION, "t".into());
    let ready = MigrationCommand::TargetReady { migration, token };
    assert_eq!(actions, [Action::Propose(Command::Migration(ready))]);
    let known = target(6, Some("t"));
    assert_eq!(decide(&mut agent, &known, &receiving(Some("t"))), []);
    // The source is gone, so the guest will not arrive any more.
    let alone = owning(7, 9);
    let actions = decide(&mut agent, &alone, &receiving(Some("t")));
    assert!(matches!(actions.as_slice(), [Action::Destroy { .. }]));
    let actions = again(&mut agent, &[]);
    assert!(reports_failure(&actions));
}

#[test]
fn a_source_that_may_have_switched_is_not_destroyed_before_it_is_known() {
    let mut in_post_copy = owning(5, 4);
    in_post_copy.guests[0].lease_pool = Some("/shared".into());
    for desired in [state(5, Vec::new()), in_post_copy] {
        let mut agent = fresh();
        decide(&mut agent, &desired, &[sending(2, Stage::MaySwitch)]);
        for stage in [Stage::WantsWindow, Stage::MaySwitch] {
            let actions = again(&mut agent, &[sending(2, stage)]);
            assert!(matches!(actions.as_slice(), [Action::CancelSend { .. }]));
        }
        let actions = again(&mut agent, &[sending(2, relinquished(true))]);
        assert!(!actions.contains(&destroy(2)));
        // A process that is known to have kept its guest, or whose memory is not needed, is
        // destroyed.
        for stage in [Stage::Copying, Stage::Kept(error()), relinquished(false)] {
            assert!(again(&mut agent, &[sending(2, stage)]).contains(&destroy(2)));
        }
    }
}

#[test]
fn only_the_copy_that_never_ran_elsewhere_is_revived() {
    let given_up = |serving| [sending(2, relinquished(serving))];
    let revived = |revives: Option<u64>| DesiredGuest {
        revives: revives.map(Epoch::new),
        ..guest(5, Role::Owner)
    };
    let mut first = fresh();
    let desired = state(5, vec![revived(Some(2))]);
    let actions = decide(&mut first, &desired, &given_up(false));
    assert!(matches!(actions.as_slice(), [Action::Revive { .. }]));
    assert_eq!(again(&mut first, &given_up(true)), actions);
    let actions = again(&mut first, &[]);
    assert!(reports_failure(&actions), "it died on the way");
    // No target needs the memory of a VM that boots again.
    for (revives, serving) in [(None, false), (Some(1), false), (None, true)] {
        let mut agent = fresh();
        let desired = state(5, vec![revived(revives)]);
        let actions = decide(&mut agent, &desired, &given_up(serving));
        assert!(matches!(actions.as_slice(), [Action::Destroy { .. }]));
    }
    let mut without = fresh();
    let actions = decide(&mut without, &desired, &[]);
    assert!(matches!(actions[..], [Action::Start(_)]), "from its disks");
}

#[test]
fn what_was_handed_over_and_lost_there_is_reported() {
    let mut agent = fresh();
    let stage = relinquished(true);
    let desired = owning(5, 2);
    let actions = decide(&mut agent, &desired, &[sending(2, stage)]);
    assert!(reports_failure(&actions));
}

#[test]
fn a_migration_that_is_over_is_cancelled_at_the_source() {
    let mut agent = fresh();
    let mut desired = guest(2, Role::Owner);
    desired.observed = ObservedState::Running;
    let copying = [sending(2, Stage::Copying)];
    let actions = decide(&mut agent, &state(5, vec![desired]), &copying);
    assert!(matches!(actions.as_slice(), [Action::CancelSend { .. }]));
    let kept = [sending(2, Stage::Kept(error()))];
    assert_eq!(again(&mut agent, &kept), []);
}

#[test]
fn an_adopted_process_is_spared_until_it_responds_if_a_vm_may_need_its_memory() {
    let mut agent = fresh();
    let mut desired = state(5, Vec::new());
    desired.serves.push(MIGRATION);
    let mut unread = [found(2, Doing::Starting)];
    let actions = decide(&mut agent, &desired, &unread);
    assert!(matches!(actions.as_slice(), [Action::Destroy { .. }]));
    unread[0].is_unread = true;
    assert_eq!(agent.decide(s(1), &unread), []);
    assert_eq!(agent.decide(s(300), &unread), []);
    let actions = agent.decide(s(301), &unread);
    assert!(matches!(actions.as_slice(), [Action::Destroy { .. }]));
}

#[test]
fn without_a_desired_state_nothing_is_done() {
    let mut agent = fresh();
    let processes = [found(2, Doing::Running), sending(3, Stage::WantsWindow)];
    assert_eq!(agent.decide(s(1), &processes), []);
    assert_eq!(agent.heartbeat(1).seen, Revision::new(0));
}
