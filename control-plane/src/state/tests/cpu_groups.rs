//! Clusters with several CPU vendors and generations, and hosts whose CPU changes (CLU-36).

use godwit_proto::cluster::{
    ClusterCommand, Command, CpuChoice, CpuGrouping, CpuLevel, FeatureLevel, NodeReport,
    ObservedState,
};

use super::commands;
use super::replicated::{Cluster, node};
use crate::plan;
use crate::scheduler::cpu_groups;

type Cpu = (&'static str, CpuLevel, &'static [&'static str]);

const OLD: Cpu = ("GenuineIntel", CpuLevel::V2, &["sse2"]);
const NEW: Cpu = ("GenuineIntel", CpuLevel::V3, &["avx2", "pku", "sse2"]);
const NEW_WITHOUT_PKU: Cpu = ("GenuineIntel", CpuLevel::V3, &["avx2", "sse2"]);
const AMD: Cpu = ("AuthenticAMD", CpuLevel::V3, &["avx2", "sse2"]);

fn set(report: &mut NodeReport, (vendor, level, features): Cpu) {
    let cpu = &mut report.cpu;
    (cpu.features.vendor, cpu.level) = (vendor.into(), Some(level));
    cpu.features.features = features.iter().map(ToString::to_string).collect();
}

impl Cluster {
    fn of_cpus(level: FeatureLevel, cpus: &[Cpu]) -> Self {
        let mut cluster = Self::at_level(0, level);
        for (number, cpu) in (1..).zip(cpus) {
            cluster.add_cpu(number, *cpu);
        }
        cluster.create_vm(&[]);
        cluster.update(|vm| vm.cpu = CpuChoice::Cluster).unwrap();
        cluster
    }

    fn add_cpu(&mut self, number: u8, cpu: Cpu) {
        self.join(number, |report| set(report, cpu));
        self.grant(number).unwrap();
    }

    fn features(&self) -> String {
        let baseline = self.state().baseline(self.vm().baseline.unwrap()).unwrap();
        baseline.features.features.join(" ")
    }

    fn groups(&self) -> Vec<Vec<u8>> {
        let groups = cpu_groups(self.state()).into_iter();
        let numbers = groups.map(|(_, nodes)| {
            let mut numbers = Vec::from_iter(nodes.iter().map(|node| node.id.as_bytes()[0]));
            numbers.sort_unstable();
            numbers
        });
        numbers.collect()
    }

    fn live_targets(&self) -> Vec<u8> {
        let count = self.state().nodes().count() as u8;
        (1..=count)
            .filter(|to| self.clone().migrate(*to).is_ok())
            .collect()
    }

    fn is_below(&self, number: u8) -> bool {
        self.state()
            .node(node(number))
            .unwrap()
            .missed_baseline
            .is_some()
    }

    fn restart_on(&mut self, number: u8) {
        self.stop().unwrap();
        self.observe(ObservedState::Stopped).unwrap();
        self.start(number).unwrap();
    }
}

fn mixed(cpus: &[Cpu]) -> Cluster {
    Cluster::of_cpus(FeatureLevel::HEALTH, cpus)
}

#[test]
fn an_old_host_holds_back_no_other_and_vms_migrate_only_to_what_is_safe() {
    let mut cluster = mixed(&[NEW, NEW, OLD, AMD]);
    assert_eq!(cluster.groups(), [vec![1, 2], vec![3], vec![4]]);
    for (host, features, targets) in [
        (1, "avx2 pku sse2", vec![2]),
        (3, "sse2", vec![1, 2]),
        (4, "avx2 sse2", vec![]),
    ] {
        let mut cluster = cluster.clone();
        cluster.start(host).unwrap();
        assert_eq!(
            (cluster.features(), cluster.live_targets()),
            (features.into(), targets)
        );
    }
    cluster.configure(|settings| settings.cpu_grouping = Some(CpuGrouping::Vendor));
    cluster.start(1).unwrap();
    assert_eq!(cluster.live_targets(), [2, 3]);
}

#[test]
fn a_single_new_host_shares_the_baseline_of_the_older_ones() {
    let mut cluster = mixed(&[NEW, OLD, OLD]);
    cluster.start(1).unwrap();
    assert_eq!(cluster.live_targets(), [2, 3]);
}

#[test]
fn a_vm_fails_over_to_any_cpu_but_prefers_its_own_and_plans_name_the_restart() {
    let mut cluster = mixed(&[NEW, AMD, OLD, NEW]);
    cluster.start(1).unwrap();
    let failover_target = |cluster: &Cluster| {
        let mut cluster = cluster.clone();
        cluster.lapse(1).unwrap();
        plan::fail_over(cluster.state()).steps[0].node
    };
    assert_eq!(failover_target(&cluster), node(4));
    (3..=4).for_each(|number| cluster.cordon(number));
    let blocked = plan::drain(cluster.state(), node(1)).blocked;
    assert!(
        blocked[0].error.message.contains("only by a restart"),
        "{blocked:?}"
    );
    assert_eq!(
        plan::survives_node_loss(cluster.state(), cluster.vm()),
        Ok(())
    );
    assert_eq!(failover_target(&cluster), node(2));
    cluster.lapse(1).unwrap();
    cluster.fail_over(2).unwrap();
    let mut events = cluster.state().events();
    assert!(events.any(|event| event.message.ends_with("no longer has vendor GenuineIntel")));
}

#[test]
fn a_host_that_loses_features_lowers_no_baseline_until_that_is_accepted() {
    for changed in [NEW_WITHOUT_PKU, OLD] {
        let mut cluster = mixed(&[NEW, NEW]);
        cluster.start(1).unwrap();
        cluster.join(2, |report| set(report, changed));
        assert!(cluster.is_below(2) && cluster.live_targets().is_empty());
        cluster.restart_on(1);
        assert_eq!(cluster.features(), "avx2 pku sse2");
        cluster.clone().restart_on(2);

        let mut repaired = cluster.clone();
        repaired.join(2, |report| set(report, NEW));
        assert!(!repaired.is_below(2));
        repaired.migrate(2).unwrap();

        cluster
            .apply(Command::Cluster(ClusterCommand::RaiseBaseline))
            .unwrap();
        cluster.restart_on(1);
        assert!(!cluster.is_below(2));
        assert_eq!(cluster.live_targets(), [2]);
    }
}

#[test]
fn hosts_that_change_their_vendor_form_a_group_without_a_problem() {
    let mut cluster = mixed(&[NEW, NEW]);
    cluster.start(1).unwrap();
    cluster.join(2, |report| set(report, AMD));
    assert!(!cluster.is_below(2) && cluster.live_targets().is_empty());
    cluster.restart_on(2);
    cluster.join(1, |report| set(report, AMD));
    assert!(!cluster.is_below(1) && cluster.live_targets() == [1]);
}

#[test]
fn a_new_host_lowers_the_baseline_of_existing_vms_only_on_request() {
    let mut cluster = mixed(&[NEW, NEW]);
    cluster.start(1).unwrap();
    cluster.add_cpu(3, NEW_WITHOUT_PKU);
    cluster.add_cpu(4, OLD);
    assert!(cluster.is_below(3) && !cluster.is_below(4));
    cluster.restart_on(1);
    assert_eq!(cluster.live_targets(), [2]);

    let report = Cluster::report_of(4, |report| set(report, OLD));
    cluster.apply(commands::join(report, true)).unwrap();
    cluster.restart_on(1);
    assert_eq!(cluster.live_targets(), [2, 3, 4]);
}

#[test]
fn an_upgraded_cluster_keeps_its_single_baseline() {
    let mut cluster = Cluster::of_cpus(FeatureLevel::OPERATIONS, &[NEW, NEW, OLD]);
    cluster.raise_level(FeatureLevel::HEALTH);
    cluster.start(1).unwrap();
    assert_eq!(
        (cluster.groups().len(), cluster.live_targets()),
        (1, vec![2, 3])
    );
}
