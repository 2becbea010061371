//! The conditions that the daemons measure. They are the same that placement and the list of problems read.

use godwit_proto::api::{ConditionKind, Node};
use godwit_proto::codes::ErrorCode;

use super::finding::Finding;

const SUBJECT: &str = "health";

/// `own` is the ID of the node that has responded.
pub(crate) fn check(own: &str, nodes: &[Node]) -> Vec<Finding> {
    let conditions = nodes
        .iter()
        .filter(|node| node.id == own)
        .flat_map(|node| &node.conditions);
    let findings = conditions.filter_map(|condition| {
        let (code, fix) = match condition.kind {
            ConditionKind::PoolHanging
            | ConditionKind::PoolErrors
            | ConditionKind::PoolReadOnly
            | ConditionKind::PoolUnreachable => (
                ErrorCode::Disk,
                "check the pool's disk or server, and the kernel log",
            ),
            ConditionKind::DataDirectory => (
                ErrorCode::Store,
                "check that disk, its free space, and the kernel log",
            ),
            ConditionKind::NoBridge | ConditionKind::NoCarrier => (
                ErrorCode::Tap,
                "check the bridge, its cable and the switch port; a NAT network needs a subnet that the host does not use",
            ),
            ConditionKind::Mtu => (
                ErrorCode::Tap,
                "give the bridge and its uplink the same MTU",
            ),
            ConditionKind::NatImpaired => (ErrorCode::Tap, "remove that cause; the node checks again within 30 s"),
            ConditionKind::VmNetwork => (
                ErrorCode::Tap,
                "remove that cause, choose another port or address with `godwit vm set`, or migrate the VM",
            ),
            ConditionKind::PacketLoss => (
                ErrorCode::LinkLost,
                "check the NICs, cables and switch ports of both nodes",
            ),
            ConditionKind::CpuBelowBaseline => (
                ErrorCode::Other,
                "check the host's firmware settings, microcode and kernel, or run `godwit cluster settings --reset-cpu-baseline`",
            ),
            ConditionKind::VmUnresponsive => (
                ErrorCode::Other,
                "check whether the process is stopped or waits for a disk",
            ),
            ConditionKind::VmDiskStalled | ConditionKind::VmDiskErrors | ConditionKind::VmDiskRetries => (
                ErrorCode::Disk,
                "check the VM's pool and replicas, and the kernel log",
            ),
            ConditionKind::VmBackupUnreadable => (
                ErrorCode::Disk,
                "check the backup and its target; if the reads keep failing, remove the disk, and attach an intact backup",
            ),
            // The checks of the members report these, for all nodes.
            ConditionKind::ClockSkew | ConditionKind::Silent => return None,
            ConditionKind::Unknown => (ErrorCode::Other, "see `godwit cluster status`"),
        };
        Some(Finding::problem(SUBJECT, code, condition.message.clone()).with_fix(fix))
    });
    findings.collect()
}
