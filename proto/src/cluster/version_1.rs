//! Version 1 of the records that describe a node's processors. It implies that the node has KVM.
//!
//! Below feature level 3, a node with KVM is still written in version 1, so that a cluster can be upgraded one member
//! at a time: builds that know only version 1 can read it.

use rkyv::{Archive, Deserialize, Serialize};

use super::{CpuFeatures, CpuLevel, Node, NodeCommand, NodeCpu, NodeProcessor, NodeReport};
use crate::record::Previous;

/// [`NodeCpu`] in version 1.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NodeCpuV1 {
    features: CpuFeatures,
    level: Option<CpuLevel>,
}

impl From<NodeCpuV1> for NodeCpu {
    fn from(NodeCpuV1 { features, level }: NodeCpuV1) -> Self {
        Self {
            features,
            level,
            processor: NodeProcessor::Kvm,
            details: None,
            witness: false,
            pc: Default::default(),
        }
    }
}

impl Previous<NodeCpuV1> for NodeCpu {
    fn previous(&self) -> Option<NodeCpuV1> {
        (self.processor == NodeProcessor::Kvm
            && self.details.is_none()
            && !self.witness
            && self.pc == Default::default())
        .then(|| NodeCpuV1 {
            features: self.features.clone(),
            level: self.level,
        })
    }
}

impl From<Node<NodeCpuV1>> for Node {
    fn from(node: Node<NodeCpuV1>) -> Self {
        let cpu = node.cpu.clone().into();
        node.with_cpu(cpu)
    }
}

impl Previous<Node<NodeCpuV1>> for Node {
    fn previous(&self) -> Option<Node<NodeCpuV1>> {
        Some(self.clone().with_cpu(self.cpu.previous()?))
    }
}

impl From<NodeCommand<NodeCpuV1>> for NodeCommand {
    fn from(command: NodeCommand<NodeCpuV1>) -> Self {
        let command = command.map_cpu(|cpu| Some(cpu.into()));
        command.expect("every processor of version 1 has one of version 2")
    }
}

impl Previous<NodeCommand<NodeCpuV1>> for NodeCommand {
    fn previous(&self) -> Option<NodeCommand<NodeCpuV1>> {
        self.clone().map_cpu(|cpu| cpu.previous())
    }
}

impl<Cpu> Node<Cpu> {
    fn with_cpu<Other>(self, cpu: Other) -> Node<Other> {
        Node {
            id: self.id,
            meta: self.meta,
            address: self.address,
            certificate: self.certificate,
            capacity: self.capacity,
            cpu,
            failure_domain: self.failure_domain,
            pools: self.pools,
            networks: self.networks,
            state: self.state,
            scheduling: self.scheduling,
            rotation: self.rotation,
            keys: self.keys,
            pool_reports: self.pool_reports,
            findings: self.findings,
            conditions: self.conditions,
            missed_baseline: self.missed_baseline,
            preparation: self.preparation,
        }
    }
}

impl<Cpu> NodeReport<Cpu> {
    fn map_cpu<Other>(self, map: impl FnOnce(Cpu) -> Option<Other>) -> Option<NodeReport<Other>> {
        Some(NodeReport {
            id: self.id,
            name: self.name,
            labels: self.labels,
            address: self.address,
            certificate: self.certificate,
            capacity: self.capacity,
            cpu: map(self.cpu)?,
            failure_domain: self.failure_domain,
            pools: self.pools,
            networks: self.networks,
        })
    }
}

impl<Cpu> NodeCommand<Cpu> {
    fn map_cpu<Other>(self, map: impl FnOnce(Cpu) -> Option<Other>) -> Option<NodeCommand<Other>> {
        Some(match self {
            Self::Join {
                report,
                lower_baseline,
            } => NodeCommand::Join {
                report: Box::new(report.map_cpu(map)?),
                lower_baseline,
            },
            Self::GrantLease { node } => NodeCommand::GrantLease { node },
            Self::LapseLease {
                node,
                incarnation,
                reign,
            } => NodeCommand::LapseLease {
                node,
                incarnation,
                reign,
            },
            Self::SetLabels {
                node,
                labels,
                expected,
            } => NodeCommand::SetLabels {
                node,
                labels,
                expected,
            },
            Self::Cordon {
                node,
                reason,
                use_reserve,
            } => NodeCommand::Cordon {
                node,
                reason,
                use_reserve,
            },
            Self::Uncordon { node, plan } => NodeCommand::Uncordon { node, plan },
            Self::Drain {
                node,
                operation,
                plan,
                use_reserve,
                stopped_vms,
                move_replicas,
                stop_blocked_s,
            } => NodeCommand::Drain {
                node,
                operation,
                plan,
                use_reserve,
                stopped_vms,
                move_replicas,
                stop_blocked_s,
            },
            Self::Remove { node, force } => NodeCommand::Remove { node, force },
            Self::OwnCordon { node, change } => NodeCommand::OwnCordon { node, change },
            Self::PrepareDrain { node, change } => NodeCommand::PrepareDrain { node, change },
        })
    }
}
