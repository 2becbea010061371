//! The words for conditions and the HA pause, which events, problems, plans, the CLI and the dashboard share.

use godwit_proto::api::Time;
use godwit_proto::cluster::{
    Condition, Fault, HaPause, HaPausePhase, NetworkFault, PoolFault, VmNetworkFault,
};

use crate::state::State;

/// A fault as a phrase, such as `pool ssd is hanging`.
#[must_use]
pub fn summary(state: &State, fault: Fault) -> String {
    const DELETED: &str = "(deleted)";
    let vm_name = |id| state.guest(id).map_or(DELETED, |vm| &vm.meta.name);
    match fault {
        Fault::Pool(id, how) => {
            let name = state.pool(id).map_or(DELETED, |pool| &pool.meta.name);
            let how = match how {
                PoolFault::Hanging => "is hanging",
                PoolFault::Errors => "has I/O errors",
                PoolFault::ReadOnly => "is read-only",
                PoolFault::Unreachable => "is unreachable",
            };
            format!("pool {name} {how}")
        }
        Fault::Network(id, how) => {
            let name = state
                .network(id)
                .map_or(DELETED, |network| &network.meta.name);
            let how = match how {
                NetworkFault::NoBridge => "has no working bridge",
                NetworkFault::NoCarrier => "has no carrier",
                NetworkFault::Mtu => "drops large frames",
                NetworkFault::Impaired => "does not fully work",
            };
            format!("network {name} {how}")
        }
        Fault::Link(id) => {
            let name = state.node(id).map_or(DELETED, |node| &node.meta.name);
            format!("the link to node {name} loses packets")
        }
        Fault::VmNetwork(id, how) => {
            let what = match how {
                VmNetworkFault::Port => "has a port that is not forwarded",
                VmNetworkFault::Address => "has a LAN address that does not work",
                VmNetworkFault::Connections => "has too many connections",
            };
            format!("VM {} {what}", vm_name(id))
        }
        Fault::Cpu => "its CPU is below the cluster's baseline".into(),
        Fault::Clock => "its clock differs from those of the other nodes".into(),
        Fault::DataDirectory => "it cannot write to its data directory".into(),
        Fault::Silent => "it does not respond".into(),
        Fault::Unresponsive(id) => format!("the process of VM {} does not respond", vm_name(id)),
        Fault::DiskStalled(id) => format!("VM {} is waiting for a disk", vm_name(id)),
        Fault::DiskRetries(id) => format!("the disk I/O of VM {} fails", vm_name(id)),
        Fault::DiskErrors(id) => format!("VM {} gets I/O errors", vm_name(id)),
        Fault::BackupUnreadable(id) => format!("VM {} cannot read an attached backup", vm_name(id)),
    }
}

/// A condition as a phrase, with what was measured.
#[must_use]
pub fn describe(state: &State, condition: &Condition) -> String {
    let summary = summary(state, condition.fault);
    match condition.detail.as_str() {
        "" => summary,
        detail => format!("{summary} ({detail})"),
    }
}

/// What an HA pause means in its current phase.
#[must_use]
pub fn describe_pause(pause: &HaPause) -> String {
    let until = Time(pause.until).readable();
    match pause.phase {
        HaPausePhase::Starting => {
            "not every node has confirmed the pause yet; do not interrupt the network".into()
        }
        HaPausePhase::Active => {
            format!("until {until}, HA VMs keep running without a quorum, and do not fail over")
        }
        HaPausePhase::Ending | HaPausePhase::EndingByForce => {
            format!("HA resumes when every node has confirmed that, or else at about {until}")
        }
    }
}
