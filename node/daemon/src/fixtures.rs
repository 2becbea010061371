//! Values that the tests of several modules need.

use godwit_control_plane::state::State;
use godwit_control_plane::workload::{Size, Workload};
use godwit_network::mesh::Placed;
use godwit_proto::cluster::{Command, Entry, MachineNet, NodeCommand, NodeReport};
use godwit_proto::id::{NodeId, Timestamp};

use crate::config::DataDir;
use crate::consensus::cluster_log::new_entry;

pub(crate) fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 16])
}

/// An empty data directory, which exists as long as the first value.
pub(crate) fn data_dir() -> (tempfile::TempDir, DataDir) {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    (dir, data)
}

/// VM 5 of the default NAT network on the node `at`.
pub(crate) fn placed(at: NodeId, next: Option<NodeId>) -> Placed {
    Placed {
        mac: godwit_network::mac(5),
        address: [10, 86, 0, 5].into(),
        at: vec![at],
        next,
        is_next_standby: false,
        homes: Vec::new(),
        left: None,
        access: godwit_network::mesh::Access::default(),
    }
}

pub(crate) fn size(nodes: u32, guests: u32, services: u32) -> Size {
    Size {
        nodes,
        guests,
        services,
    }
}

/// A cluster without nodes.
pub(crate) fn empty_cluster() -> Workload {
    Workload::new(size(0, 0, 0), 1)
}

pub(crate) fn join(report: NodeReport, lower_baseline: bool) -> Command {
    Command::Node(NodeCommand::Join {
        report: Box::new(report),
        lower_baseline,
    })
}

pub(crate) fn cordon(node: NodeId, reason: &str) -> Command {
    Command::Node(NodeCommand::Cordon {
        node,
        reason: reason.into(),
        use_reserve: false,
    })
}

/// An entry that does not advance the state's time.
pub(crate) fn entry(actor: &str, command: Command) -> Entry {
    let mut entry = new_entry(actor.into(), command);
    entry.header.now = Timestamp::from_millis(0);
    entry
}

pub(crate) fn apply(state: &mut State, command: Command) {
    state.try_apply(&entry("test", command)).unwrap();
}

/// A NIC without filters or a VLAN.
pub(crate) fn nic(id: &str, bridge: &str, mac: [u8; 6]) -> MachineNet {
    MachineNet {
        id: id.into(),
        bridge: bridge.into(),
        mac,
        filter: Default::default(),
        subnet: None,
        vlan: None,
    }
}
