//! What is listed, and what a receiver gets.

use std::collections::BTreeSet;
use std::time::Duration;

use godwit_proto::api::{PoolRoom, ProblemKind as Kind, ReceiverType};
use godwit_proto::cluster::{
    AccessCommand, AccessRole, Command, Credential, Grant, GuestCommand, NotifyCommand, ObjectRef,
    ObservedState, Receiver, ReplicaChange, SealedEndpoint,
};
use godwit_proto::id::{GuestId, IdentityId, ReceiverId, Timestamp};
use proptest::prelude::*;

use super::*;
use crate::plan::{survival, survives_node_loss};
use crate::state::tests::replicated::{Cluster, VM, node, pool};
use crate::state::tests::restored;

const RECEIVER: ReceiverId = ReceiverId::from_bytes([9; 16]);

fn notify(cluster: &mut Cluster, command: NotifyCommand) {
    cluster.apply(Command::Notify(command)).unwrap();
}

fn with_receiver(mut cluster: Cluster) -> Cluster {
    let endpoint = SealedEndpoint {
        kind: ReceiverType::Webhook,
        key_digest: [0; 32],
        ciphertext: Vec::new(),
    };
    let create = NotifyCommand::Create(RECEIVER, "hook".into(), endpoint);
    notify(&mut cluster, create);
    cluster
}

fn later(cluster: &Cluster, seconds: u64) -> Timestamp {
    Timestamp::from_millis(cluster.state().now().as_millis() + seconds * 1000)
}

fn kinds(cluster: &Cluster) -> Vec<Kind> {
    let state = &restored(cluster.state());
    let is_unprotected = survives_node_loss(state, cluster.vm()).is_err();
    let unprotected = Vec::from_iter(is_unprotected.then_some(VM));
    let problems = of_cluster(state, later(cluster, 100), &survival(state), &unprotected);
    problems.iter().map(|problem| problem.key.kind).collect()
}

fn measure(cluster: &mut Cluster, set: impl FnOnce(&mut HostFacts)) {
    let mut facts = HostFacts::default();
    set(&mut facts);
    let state = cluster.state();
    let found = findings(state.node(node(1)).unwrap(), &facts, state.now());
    notify(cluster, NotifyCommand::Report(node(1), found));
}

fn free(cluster: &mut Cluster, free_bytes: u64) {
    let room = PoolRoom {
        pool: pool(1).to_string(),
        total_bytes: 100,
        free_bytes,
        largest_file_bytes: None,
    };
    measure(cluster, |facts| facts.pools = vec![room]);
}

fn dashboard(cluster: &mut Cluster, days: u64) {
    let dashboard_expiry = Some(later(cluster, days * 86_400));
    measure(cluster, |facts| facts.dashboard_expiry = dashboard_expiry);
}

fn client(cluster: &mut Cluster, days: u64) {
    let clients = [("laptop".into(), later(cluster, days * 86_400))].into();
    measure(cluster, |facts| facts.clients = clients);
    restart(cluster);
}

fn pinned(cluster: &mut Cluster, days: u64, is_receiver: bool) {
    let expiry = later(cluster, days * 86_400);
    measure(cluster, |facts| match is_receiver {
        true => facts.receivers = [("hook".into(), expiry)].into(),
        false => facts.provider_expiry = Some(expiry),
    });
}

/// A daemon that has restarted has measured nothing yet.
fn restart(cluster: &mut Cluster) {
    cluster.join(1, |_| {});
    measure(cluster, |_| {});
}

#[test]
fn each_problem_is_listed_from_its_cause_until_its_fix() {
    type Step = fn(&mut Cluster);
    let expiring = Kind::CertificateExpiring;
    let table: [(Kind, Step, Step); _] = [
        (
            Kind::NodeLost,
            |c| c.lapse(3).unwrap(),
            |c| c.grant(3).unwrap(),
        ),
        (
            Kind::VmUnprotected,
            |c| c.lapse(2).unwrap(),
            |c| c.grant(2).unwrap(),
        ),
        (
            Kind::VmDown,
            |c| c.lapse(1).unwrap(),
            |c| c.fail_over(2).unwrap(),
        ),
        (
            Kind::Failover,
            |c| c.lapse(1).and(c.fail_over(2)).unwrap(),
            |c| c.grant(1).unwrap(),
        ),
        (
            Kind::Failover,
            |c| {
                c.lapse(1).unwrap();
                c.apply(Command::Guest(GuestCommand::Release { guest: VM }))
                    .unwrap();
                c.start(2).unwrap();
            },
            |c| c.grant(1).unwrap(),
        ),
        (
            Kind::VolumeDegraded,
            |c| c.drop_replica(1, 2).unwrap(),
            Cluster::sync,
        ),
        (
            Kind::VolumeUnavailable,
            |c| c.lapse(1).and(c.lapse(2)).unwrap(),
            |c| c.grant(2).unwrap(),
        ),
        (
            Kind::ReplicaDamaged,
            |c| c.damage(1, 2, false).unwrap(),
            |c| c.lapse(2).and(c.remove(2, true)).unwrap(),
        ),
        (
            Kind::VolumeDamaged,
            |c| {
                c.change(1, ReplicaChange::Scrub).unwrap();
                c.end_scrub(1, Some(512));
            },
            |c| c.change(1, ReplicaChange::ClearDamage).unwrap(),
        ),
        (
            Kind::PoolFilling,
            |c| {
                free(c, 9);
                restart(c);
                free(c, 11);
            },
            |c| {
                free(c, 12);
                free(c, 11);
            },
        ),
        (expiring, |c| dashboard(c, 6), |c| dashboard(c, 8)),
        (expiring, |c| client(c, 6), |c| client(c, 8)),
        (expiring, |c| pinned(c, 6, true), |c| pinned(c, 8, true)),
        (expiring, |c| pinned(c, 6, false), |c| pinned(c, 8, false)),
        (
            Kind::ReceiverFailing,
            |c| notify(c, NotifyCommand::Failed(RECEIVER, "timeout".into())),
            |c| {
                let receiver = c.state().object(RECEIVER).unwrap();
                notify(c, Batch::default().delivered(receiver));
            },
        ),
    ];
    let mut healthy = with_receiver(Cluster::running(3));
    healthy.observe(ObservedState::Running).unwrap();
    assert_eq!(kinds(&healthy), []);
    for (kind, cause, fix) in table {
        let mut cluster = healthy.clone();
        cause(&mut cluster);
        assert!(kinds(&cluster).contains(&kind), "{kind:?} is not listed");
        fix(&mut cluster);
        assert!(!kinds(&cluster).contains(&kind), "{kind:?} stays");
    }
}

#[test]
fn a_token_is_listed_for_a_week_before_and_after_its_expiry_unless_it_is_revoked() {
    let (mut cluster, id) = (Cluster::running(3), IdentityId::from_bytes([7; 16]));
    let create = AccessCommand::CreateIdentity {
        id,
        name: "ci".into(),
        credential: Credential::Token([1; 32]),
        grants: vec![Grant {
            role: AccessRole::Viewer,
            project: None,
        }],
        valid_s: 90 * 86_400,
    };
    cluster.apply(Command::Access(create)).unwrap();
    let is_listed = |cluster: &Cluster, day: u64| {
        let (state, now) = (cluster.state(), later(cluster, day * 86_400));
        let problems = of_cluster(state, now, &survival(state), &[]);
        problems
            .iter()
            .any(|one| one.key.kind == Kind::IdentityExpiring)
    };
    assert_eq!(
        [82, 84, 96, 98].map(|day| is_listed(&cluster, day)),
        [false, true, true, false]
    );
    cluster
        .apply(Command::Access(AccessCommand::Revoke(id)))
        .unwrap();
    assert!(!is_listed(&cluster, 84));
}

/// A leader, and a receiver that checks that problems and resolutions alternate.
struct Run {
    cluster: Cluster,
    outbox: Outbox,
    now: Duration,
    is_down: bool,
    open: BTreeSet<ProblemKey>,
    titles: Vec<String>,
}

impl Run {
    fn new() -> Self {
        Self {
            cluster: with_receiver(Cluster::new(0)),
            outbox: Outbox::default(),
            now: Duration::ZERO,
            is_down: false,
            open: BTreeSet::new(),
            titles: Vec::new(),
        }
    }

    fn pass(&mut self, seconds: u64, problems: &[Problem]) {
        for _ in 0..seconds / 5 {
            self.now += Duration::from_secs(5);
            let state = self.cluster.state();
            let receiver: &Receiver = state.object(RECEIVER).unwrap();
            self.outbox.adopt(&receiver.owed);
            let Some(batch) = self.outbox.poll(self.now, problems, &receiver.alerts) else {
                continue;
            };
            if self.is_down {
                self.outbox.failed(self.now);
                if let Some(owed) = self.outbox.record_owed(self.now, receiver) {
                    self.cluster.apply(Command::Notify(owed)).unwrap();
                }
                continue;
            }
            let mut raised = batch.raised.iter();
            assert!(raised.all(|one| self.open.insert(one.key.clone())));
            assert!(batch.resolved.iter().all(|one| self.open.remove(&one.key)));
            let title = notification(state, "a", state.now(), &batch).title;
            self.titles.push(title.split_once("] ").unwrap().1.into());
            let record = Command::Notify(batch.delivered(receiver));
            self.cluster.apply(record.clone()).unwrap();
            self.cluster.apply(record).unwrap_err();
            self.outbox.delivered(self.now);
        }
    }
}

fn problem(kind: Kind, number: u16) -> Problem {
    let id = GuestId::from_bytes(u128::from(number).to_be_bytes());
    Problem::new(kind, ObjectRef::Guest(id), &format!("x{number}"))
}

#[test]
fn a_dead_node_with_many_vms_is_one_message_and_a_new_leader_resolves_it() {
    let mut problems = vec![problem(Kind::NodeLost, 0)];
    let mut run = Run::new();
    run.pass(5, &problems);
    problems.extend((0..100).map(|number| problem(Kind::Failover, number)));
    for problems in [&problems[..], &problems[..], &[]] {
        run.pass(60, problems);
        run.outbox = Outbox::default();
    }
    assert_eq!(
        run.titles,
        [
            "Node x0 is lost (and 1 more)",
            "Resolved: Node x0 is lost (and 1 more)"
        ]
    );
}

#[test]
fn flapping_does_not_flood() {
    for (kind, present_s, absent_s, messages) in [
        (Kind::NodeLost, 5, 5, 1),
        (Kind::NodeLost, 30, 30, 3),
        (Kind::NodeLost, 300, 300, 5),
        (Kind::VmDown, 10, 5, 1),
        (Kind::VmDown, 10, 60, 1),
        (Kind::StandbyMissing, 5, 15, 1),
        (Kind::VolumeDegraded, 200, 400, 3),
        (Kind::VmDown, 10, 700, 0),
    ] {
        let mut run = Run::new();
        for _ in 0..20 {
            run.pass(present_s, &[problem(kind, 0)]);
            run.pass(absent_s, &[]);
        }
        assert_eq!(
            run.titles.len(),
            messages,
            "{kind:?} {present_s} {absent_s}"
        );
    }
}

#[test]
fn a_problem_that_keeps_returning_is_sent_within_its_delay_and_routine_work_is_not() {
    for (present_s, absent_s, cycles, messages) in [(5, 15, 15, 1), (30, 45, 4, 1), (20, 60, 3, 0)]
    {
        let mut run = Run::new();
        for _ in 0..cycles {
            run.pass(present_s, &[problem(Kind::StandbyMissing, 0)]);
            run.pass(absent_s, &[]);
        }
        assert_eq!(run.titles.len(), messages, "{present_s} {absent_s}");
        run.pass(200, &[]);
        assert_eq!(run.titles.len(), 2 * messages, "{present_s} {absent_s}");
    }
}

#[test]
fn a_stream_of_problems_is_limited_but_does_not_delay_a_lost_node() {
    let mut run = Run::new();
    for number in 0..100 {
        run.pass(10, &[problem(Kind::BackupFailed, number)]);
    }
    assert!(run.titles.len() <= 25, "{}", run.titles.len());
    run.pass(40, &[problem(Kind::VmDown, 0)]);
    assert!(run.open.contains(&problem(Kind::VmDown, 0).key));
    run.pass(10, &[problem(Kind::NodeLost, 0)]);
    assert!(run.open.contains(&problem(Kind::NodeLost, 0).key));

    let mut run = Run::new();
    run.pass(
        25,
        &Vec::from_iter((0..1100).map(|number| problem(Kind::Failover, number))),
    );
    assert_eq!(run.titles, ["1000 VMs failed over"]);
}

#[test]
fn a_problem_that_ends_while_the_receiver_is_down_is_still_sent() {
    let mut run = Run {
        is_down: true,
        ..Run::new()
    };
    run.pass(60, &[problem(Kind::NodeLost, 0)]);
    run.pass(9000, &[]);
    // A new leader.
    run.outbox = Outbox::default();
    run.is_down = false;
    run.pass(140, &[]);
    assert_eq!(run.titles, ["Node x0 is lost", "Resolved: Node x0 is lost"]);
}

#[test]
fn the_removal_of_a_lost_node_resolves_what_it_may_have_sent() {
    let mut cluster = Cluster::running(3);
    let resolved = vec![Problem::new(Kind::NodeLost, ObjectRef::Node(node(3)), "c")];
    let batch = Batch {
        raised: Vec::new(),
        resolved,
    };
    let ends_quorum_alert = |cluster: &Cluster| {
        let message = notification(cluster.state(), "a", later(cluster, 0), &batch);
        message
            .resolved
            .iter()
            .any(|one| one.kind == Kind::NoQuorum)
    };
    assert!(!ends_quorum_alert(&cluster));
    cluster.lapse(3).and(cluster.remove(3, true)).unwrap();
    assert!(ends_quorum_alert(&cluster));
}

proptest! {
    #![proptest_config(crate::state::tests::cases(32))]

    #[test]
    fn a_receiver_converges_on_the_list_through_outages_and_leader_changes(
        steps in prop::collection::vec((0..16_u16, 5..90_u64, any::<bool>(), any::<bool>()), 1..30),
    ) {
        let all = [Kind::NodeLost, Kind::VmDown, Kind::PoolFilling, Kind::VolumeDegraded];
        let (mut run, mut problems) = (Run::new(), Vec::new());
        for (mask, seconds, is_down, is_new_leader) in steps {
            problems = (0..).zip(all).filter(|(bit, _)| mask >> bit & 1 == 1).map(|(bit, kind)| problem(kind, bit)).collect();
            run.is_down = is_down;
            if is_new_leader {
                run.outbox = Outbox::default();
            }
            run.pass(seconds, &problems);
        }
        run.is_down = false;
        run.pass(4300, &problems);
        prop_assert_eq!(run.open, BTreeSet::from_iter(problems.into_iter().map(|one| one.key)));
    }

    #[test]
    fn no_name_or_detail_adds_a_line_to_a_message(text in "[a\r\n\u{1b}\u{2028}é%]{0,3000}") {
        let raised = vec![Problem::new(Kind::VmDown, ObjectRef::Settings, &text).because(&text)];
        let state = crate::state::State::new("lab");
        let message = notification(&state, "a", state.now(), &Batch { raised, resolved: Vec::new() });
        let all = message.title + &message.text;
        let is_one_line = !all.contains(['\r', '\n', '\u{1b}', '\u{2028}']);
        prop_assert!(is_one_line && all.len() < 4096);
    }
}
