//! The source of a run's steps, and what they need of the throwaway cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use godwit_proto::cluster::OperationType;

use crate::generate::Seed;
use crate::scenario::{Action, Create, DiskKind, FaultKind, FileSystem, Scenario, Step};

/// Where the steps come from.
#[derive(Clone, Debug)]
pub enum Plan {
    /// A scenario, run to its end.
    Scenario(Scenario),
    /// Steps that are drawn until the time is up.
    Random {
        /// The seed.
        seed: Seed,
        /// How long steps are drawn.
        duration: Duration,
        /// The number of nodes.
        nodes: usize,
        /// The number of VMs.
        vms: usize,
        /// The kinds of faults.
        faults: Vec<FaultKind>,
        /// Whether every type of operation runs, overlapping, on VMs with several replicated disks.
        all_operations: bool,
        /// Concentrates on backups, and replaces `duration`: the run ends with the round in which this many have succeeded.
        backups: Option<u64>,
        /// Replaces `duration` and `vms`: this many faults hit one VM with a standby.
        standby: Option<u64>,
        /// Replaces `duration`, `vms` and `faults`: the switch reboots this many times.
        switch_outages: Option<u64>,
        /// How many of the VMs write as fast as they can.
        unthrottled: usize,
        /// What the nodes keep their files on.
        file_system: FileSystem,
    },
}

impl Plan {
    /// Random plans never use RBD, so that a seed has the same steps on every host.
    pub(crate) fn needs_ceph(&self) -> bool {
        self.creations().any(|create| create.disk == DiskKind::Rbd)
    }

    /// Whether the plan has a fault for which `is_wanted` holds.
    pub(crate) fn has_fault(&self, is_wanted: impl Fn(FaultKind) -> bool) -> bool {
        match self {
            Self::Random { seed, faults, .. } => {
                (faults.iter()).any(|kind| seed.has_fault(*kind) && is_wanted(*kind))
            }
            Self::Scenario(scenario) => scenario
                .steps
                .iter()
                .any(|step| matches!(&step.action, Action::Fault(fault) if is_wanted(fault.kind))),
        }
    }

    pub(crate) fn needs_lan(&self) -> bool {
        match self {
            Self::Random { .. } => self.has_fault(FaultKind::is_partial),
            Self::Scenario(_) => {
                self.creations().any(|create| create.net.needs_lan())
                    || self.has_fault(|kind| kind == FaultKind::PullCable)
            }
        }
    }

    /// Plans without TCP migrations keep the default jail.
    pub(crate) fn needs_tcp(&self) -> bool {
        match self {
            Self::Random { seed, .. } => seed.varies_transfer(),
            Self::Scenario(scenario) => scenario.steps.iter().any(Step::uses_tcp),
        }
    }

    /// Whether the lab must be prepared for a type of operation that ordinary seeds do not draw.
    pub(crate) fn needs(&self, kind: OperationType) -> bool {
        match self {
            Self::Random { all_operations, .. } => *all_operations,
            Self::Scenario(scenario) => scenario
                .steps
                .iter()
                .any(|step| step.operation_type() == Some(kind)),
        }
    }

    /// How long the cluster may delay a restart on purpose. Outages in quick succession look like a crash loop (CLU-07).
    pub(crate) fn restart_backoff(&self) -> Duration {
        match self {
            Self::Random {
                all_operations,
                backups,
                standby,
                ..
            } if *all_operations || backups.is_some() || standby.is_some() => {
                Duration::from_mins(5)
            }
            _ => Duration::ZERO,
        }
    }

    /// The numbers of nodes and VMs.
    pub(crate) fn size(&self) -> (usize, usize) {
        match self {
            Self::Random {
                seed, nodes, vms, ..
            } => (
                *nodes,
                *vms + usize::from(seed.has_hot_plug()) + usize::from(self.needs_lan()),
            ),
            Self::Scenario(scenario) => {
                let names = self.creations().map(|create| &create.vm);
                (scenario.nodes, names.collect::<BTreeSet<_>>().len())
            }
        }
    }

    /// The `create` steps that are known before the run.
    fn creations(&self) -> impl Iterator<Item = &Create> {
        let steps = match self {
            Self::Scenario(scenario) => &scenario.steps[..],
            Self::Random { .. } => &[],
        };
        steps.iter().filter_map(Step::creation)
    }
}
