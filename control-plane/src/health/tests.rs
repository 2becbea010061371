//! What conditions mean for placement, protection, standbys and problems.

use godwit_proto::api::ProblemKind as Kind;
use godwit_proto::cluster::{
    Command, Fault, FeatureLevel, GuestCommand, HealthCommand, Labels, NetworkFault, ObservedState,
    PoolFault, PoolKind, ResourceCommand, RuleKind, StandbyChange, Strength,
};
use godwit_proto::id::{NetworkId, RuleId};

use super::Health;
use crate::scheduler::{Demand, Purpose, Scheduler, check};
use crate::state::tests::replicated::{Cluster, VM, node, pool};
use crate::state::tests::{commands, restored};
use crate::{feature_level, plan, problems};

const LAN: NetworkId = NetworkId::from_bytes([0; 16]);
pub(crate) const UNPLUGGED: Fault = Fault::Network(LAN, NetworkFault::NoCarrier);
pub(crate) const HANGING: Fault = Fault::Pool(pool(1), PoolFault::Hanging);

pub(crate) fn report(number: u8, faults: &[Fault]) -> Command {
    let faults = faults.iter().map(|fault| (*fault, "measured".into()));
    Command::Health(HealthCommand::Report(node(number), faults.collect()))
}

impl Cluster {
    fn has(&mut self, number: u8, faults: &[Fault]) {
        self.apply(report(number, faults)).unwrap();
    }

    /// The nodes that may take the VM. Both ways to find them must agree.
    pub(crate) fn targets(&self, purpose: Purpose) -> Vec<u8> {
        let (state, inventory) = (self.state(), self.state().inventory());
        let demand = Demand::new(state, inventory, self.vm(), purpose);
        let fitting = state
            .nodes()
            .filter(|node| check(state, inventory, &demand, node).is_empty());
        let fitting: Vec<_> = fitting.map(|node| node.id).collect();
        let chosen = Scheduler::new().choose(inventory, &demand);
        assert!(chosen.map_or(fitting.is_empty(), |node| fitting.contains(&node)));
        fitting.iter().map(|node| node.as_bytes()[0]).collect()
    }

    pub(crate) fn problems(&self, kind: Kind) -> Vec<problems::Problem> {
        let state = self.state();
        let all = problems::of_cluster(state, state.now(), &plan::survival(state), &[]);
        Vec::from_iter(all.into_iter().filter(|one| one.key.kind == kind))
    }

    /// The detail of the last problem of a kind; empty if there is none.
    pub(crate) fn detail(&self, kind: Kind) -> String {
        let last = self.problems(kind).pop();
        last.map(|problem| problem.detail).unwrap_or_default()
    }
}

#[test]
fn only_a_fault_that_concerns_a_vm_keeps_it_off_a_node() {
    let other_pool = Fault::Pool(pool(2), PoolFault::Errors);
    let harmless = [
        other_pool,
        Fault::Network(LAN, NetworkFault::Mtu),
        Fault::Clock,
        Fault::Cpu,
        Fault::Link(node(3)),
    ];
    let no_lan = Fault::VmNetwork(VM, godwit_proto::cluster::VmNetworkFault::Address);
    let cases = [UNPLUGGED, HANGING, Fault::DataDirectory, no_lan].map(|fault| (fault, vec![3]));
    for (fault, expected) in cases
        .into_iter()
        .chain(harmless.map(|fault| (fault, vec![2, 3])))
    {
        let mut cluster = Cluster::running(3);
        cluster.has(2, &[fault]);
        assert_eq!(cluster.targets(Purpose::Move), expected, "{fault:?}");
        assert_eq!(
            cluster.clone().migrate(2).is_ok(),
            expected.contains(&2),
            "{fault:?}"
        );
        assert_eq!(
            restored(cluster.state()).inventory().describe(),
            cluster.state().inventory().describe()
        );
        cluster.has(2, &[]);
        assert_eq!(cluster.targets(Purpose::Move), [2, 3]);
    }
}

#[test]
fn a_fault_on_every_node_blocks_neither_starts_nor_drains() {
    let mut cluster = Cluster::new(3);
    cluster.create_vm(&[]);
    (1..=2).for_each(|number| cluster.has(number, &[UNPLUGGED]));
    assert_eq!(cluster.targets(Purpose::Start), [3]);
    cluster.has(3, &[UNPLUGGED]);
    assert_eq!(cluster.targets(Purpose::Start), [1, 2, 3]);
    cluster.start(1).unwrap();
    assert_eq!(cluster.targets(Purpose::Move), [2, 3]);
    cluster.has(1, &[]);
    assert_eq!(
        cluster.targets(Purpose::Move),
        [0; 0],
        "it is reachable only where it is"
    );
}

#[test]
fn a_vm_is_not_protected_by_a_node_where_it_would_not_work() {
    let lossy = [Fault::Link(node(1)), Fault::Link(node(3))];
    for (faults, cause) in [
        (&[UNPLUGGED][..], "no carrier"),
        (&[HANGING], "is hanging"),
        (&lossy, "loses packets"),
    ] {
        for mut cluster in [Cluster::running(3), Cluster::armed()] {
            assert_eq!(
                plan::survives_node_loss(cluster.state(), cluster.vm()),
                Ok(())
            );
            cluster.has(2, faults);
            let reason = plan::survives_node_loss(cluster.state(), cluster.vm()).unwrap_err();
            assert!(
                reason.contains("node n2") && reason.contains(cause),
                "{reason}"
            );
            assert_eq!(plan::survival(cluster.state()).waiting, [VM]);
            assert_eq!(cluster.vm().standby(), None);
            cluster.lapse(1).unwrap();
            assert_eq!(
                plan::fail_over(cluster.state()).steps.len(),
                1,
                "the fault may end"
            );
        }
    }
}

#[test]
fn a_failover_accepts_packet_loss_if_the_fit_nodes_are_full() {
    let mut cluster = Cluster::new(4);
    cluster.create_vm(&[]);
    cluster.start(1).unwrap();
    for number in [3, 4] {
        cluster.join(number, |report| {
            report.capacity.reserved_bytes = report.capacity.memory_bytes - 1;
        });
    }
    cluster.has(2, &[Fault::Link(node(3)), Fault::Link(node(4))]);
    cluster.lapse(1).unwrap();
    assert_eq!(plan::fail_over(cluster.state()).steps[0].node, node(2));
    cluster.fail_over(2).unwrap();
}

#[test]
fn a_standby_stays_but_protects_nothing_if_its_primary_has_the_same_fault() {
    let mut cluster = Cluster::armed();
    (1..=2).for_each(|number| cluster.has(number, &[UNPLUGGED]));
    assert!(cluster.vm().standby().is_some());
    plan::survives_node_loss(cluster.state(), cluster.vm()).unwrap_err();
}

#[test]
fn packet_loss_is_blamed_on_the_node_that_all_lossy_links_share() {
    let mut cluster = Cluster::new(5);
    let blamed = |cluster: &Cluster| {
        let health = Health::of(cluster.state());
        Vec::from_iter((1..=5).filter(|number| health.blamed_links(node(*number)).is_some()))
    };
    let named = |cluster: &Cluster| {
        let all = cluster.problems(Kind::NetworkDegraded);
        Vec::from_iter(all.into_iter().map(|one| one.name))
    };
    cluster.has(1, &[Fault::Link(node(4))]);
    assert_eq!(blamed(&cluster), [0; 0]);
    assert_eq!(named(&cluster), ["n1", "n4"]);
    // Only the senders notice what a node fails to receive.
    for number in 1..=3 {
        cluster.has(number, &[Fault::Link(node(4)), Fault::Link(node(5))]);
    }
    assert_eq!(blamed(&cluster), [4, 5]);
    assert_eq!(named(&cluster), ["n4", "n5"]);
}

#[test]
fn a_vm_that_is_cut_off_is_a_problem_that_gives_the_reason_why_it_stays() {
    let mut cluster = Cluster::running(3);
    let detail = |cluster: &Cluster| cluster.detail(Kind::VmUnreachable);
    cluster.has(2, &[UNPLUGGED, HANGING]);
    assert_eq!(detail(&cluster), "");
    assert_eq!(
        [Kind::NetworkDown, Kind::PoolUnavailable].map(|kind| cluster.problems(kind).len()),
        [1, 1]
    );
    cluster.has(1, &[HANGING]);
    assert!(detail(&cluster).ends_with("no healthy node has a replica of its disks"));
    cluster.has(1, &[UNPLUGGED]);
    assert!(detail(&cluster).ends_with("trying to migrate it"));
    cluster.has(3, &[UNPLUGGED]);
    assert!(detail(&cluster).ends_with("no healthy node can take it"));
    (1..=3).for_each(|number| cluster.lapse(number).unwrap());
    assert_eq!(detail(&cluster), "");
    let unrepaired = cluster.problems(Kind::NetworkDown);
    assert!(
        unrepaired.len() == 3 && unrepaired[0].detail.ends_with("as last reported"),
        "{unrepaired:?}"
    );
}

#[test]
fn only_its_own_node_can_report_that_a_vm_does_not_respond() {
    let mut cluster = Cluster::running(2);
    for (reporter, expected) in [(2, 0), (1, 1)] {
        cluster.has(reporter, &[Fault::Unresponsive(VM)]);
        assert_eq!(cluster.problems(Kind::VmStalled).len(), expected);
    }
}

/// The standby on node 2 has taken over, although a rule has confined the VM to nodes 1 and 3 since it was armed.
pub(crate) fn with_broken_rule() -> Cluster {
    let mut cluster = Cluster::armed();
    let zone: Labels = [("zone", "main")].into_iter().collect();
    for number in [1, 3] {
        let label = godwit_proto::cluster::NodeCommand::SetLabels {
            node: node(number),
            labels: zone.clone(),
            expected: None,
        };
        cluster.apply(Command::Node(label)).unwrap();
    }
    let label = GuestCommand::SetPolicy {
        guest: VM,
        labels: zone.clone(),
        options: cluster.vm().options.clone(),
        failover: cluster.vm().failover,
        expected: None,
    };
    cluster.apply(Command::Guest(label)).unwrap();
    let rule = ResourceCommand::CreateRule {
        id: RuleId::from_bytes([9; 16]),
        name: "main-zone".into(),
        guests: zone.clone(),
        kind: RuleKind::NodeAffinity { nodes: zone },
        strength: Strength::Required,
    };
    cluster.apply(Command::Resource(rule)).unwrap();
    assert_eq!(cluster.problems(Kind::RuleBroken), []);
    cluster.standby(2, StandbyChange::TakeOver(1)).unwrap();
    cluster.observe(ObservedState::Running).unwrap();
    cluster.sync();
    cluster
}

#[test]
fn a_required_rule_that_a_takeover_has_broken_is_a_problem() {
    let found = with_broken_rule().problems(Kind::RuleBroken);
    assert!(
        found.len() == 1 && found[0].detail.contains("main-zone"),
        "{found:?}"
    );
}

#[test]
fn conditions_need_feature_level_5_and_a_node_cannot_report_silence() {
    let old = Cluster::at_level(1, FeatureLevel::OPERATIONS);
    let needed = feature_level::requirement(old.state(), &report(1, &[]));
    assert_eq!(needed.unwrap().level, FeatureLevel::HEALTH);
    let mut cluster = Cluster::new(1);
    cluster.apply(report(1, &[Fault::Silent])).unwrap_err();
    cluster.apply(report(1, &[Fault::Cpu; 257])).unwrap_err();
}

#[test]
fn no_plan_copies_a_disk_that_cannot_be_read() {
    let mut detached = Cluster::running(3);
    detached.drop_replica(1, 1).unwrap();
    assert_eq!(detached.targets(Purpose::Move), [2]);
    let last_replicas = plan::last_replicas(detached.state());
    assert_eq!(Vec::from_iter(last_replicas), [(node(2), vec![VM])]);

    let mut cluster = Cluster::running(3);
    cluster.has(1, &[HANGING]);
    assert_eq!(cluster.targets(Purpose::Move), [2]);
    cluster.has(2, &[HANGING]);
    cluster.clone().migrate(3).unwrap_err();
    let plan = plan::drain(cluster.state(), node(1));
    assert!(plan.steps.is_empty());
    let message = &plan.blocked[0].error.message;
    assert!(message.contains("its pool is hanging"));
}

#[test]
fn a_replica_that_was_left_stays_a_problem_while_its_pool_hangs() {
    let mut cluster = Cluster::running(3);
    cluster.drop_replica(1, 2).unwrap();
    assert_eq!(cluster.problems(Kind::ReplicaDamaged), []);
    cluster.has(2, &[HANGING]);
    assert_eq!(cluster.problems(Kind::ReplicaDamaged).len(), 1);
}

#[test]
fn a_vm_that_waits_for_a_disk_is_a_problem_even_if_no_cause_is_known() {
    let mut cluster = Cluster::running(2);
    let counts = |cluster: &Cluster| {
        [Kind::VmStalled, Kind::VmUnreachable].map(|kind| cluster.problems(kind).len())
    };
    cluster.has(2, &[Fault::DiskStalled(VM)]);
    assert_eq!(counts(&cluster), [0, 0], "it does not run there");
    cluster.has(1, &[Fault::DiskStalled(VM)]);
    assert_eq!(counts(&cluster), [1, 0]);
    assert_eq!(cluster.targets(Purpose::Move), [2]);
    cluster.has(1, &[Fault::DiskStalled(VM), HANGING]);
    assert_eq!(counts(&cluster), [0, 1]);
}

#[test]
fn disk_errors_stay_a_problem_until_the_vm_boots() {
    let mut cluster = Cluster::running(2);
    cluster.has(2, &[Fault::DiskErrors(VM)]);
    assert_eq!(cluster.problems(Kind::VmDiskErrors), []);
    cluster.has(1, &[Fault::DiskErrors(VM)]);
    assert!(cluster.detail(Kind::VmDiskErrors).contains("still"));
    cluster.has(1, &[]);
    assert!(cluster.detail(Kind::VmDiskErrors).contains("last one"));
    cluster.lapse(1).unwrap();
    cluster.fail_over(2).unwrap();
    assert_eq!(cluster.problems(Kind::VmDiskErrors), []);
}

#[test]
fn a_vm_leaves_a_shared_pool_that_fails_but_not_one_that_hangs() {
    let mut cluster = Cluster::new(0);
    let create_pool = commands::create_pool(pool(3), "nfs", PoolKind::Shared, "/nfs");
    cluster.apply(create_pool).unwrap();
    for number in 1..=2 {
        cluster.join(number, |report| report.pools.push(pool(3)));
        cluster.grant(number).unwrap();
    }
    cluster.create_shared(1, pool(3));
    cluster.create_vm(&[1]);
    cluster.start(1).unwrap();
    for fault in [
        Fault::Pool(pool(3), PoolFault::Errors),
        Fault::DiskRetries(VM),
    ] {
        cluster.has(1, &[fault]);
        assert!(plan::misplaced(cluster.state()).contains_key(&VM));
        let detail = cluster.detail(Kind::VmUnreachable);
        assert!(detail.ends_with("trying to migrate it"));
    }
    cluster.has(1, &[Fault::Pool(pool(3), PoolFault::Hanging)]);
    assert!(plan::misplaced(cluster.state()).is_empty());
    cluster.clone().migrate(2).unwrap_err();
    let detail = cluster.detail(Kind::VmUnreachable);
    assert!(detail.ends_with("power the node off"));
    cluster.lapse(1).unwrap();
    assert_eq!(plan::fail_over(cluster.state()).steps[0].node, node(2));
}
