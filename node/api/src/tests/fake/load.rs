//! What the nodes and VMs of the fake cluster use.

use godwit_control_plane::state::State;
use godwit_proto::api::{GuestUsage, MarkKind};
use godwit_proto::peer::{HistoryPoint, HistoryQuery, SeriesId};

use super::StoredHistory;

/// What each guest uses.
pub(super) const GUEST_USAGE: GuestUsage = GuestUsage {
    port_conflicts: Vec::new(),
    processor_permille: Some(1250),
    resident_bytes: 300 << 20,
    huge_page_bytes: Some(296 << 20),
    dirty_bytes_per_second: Some(12 << 20),
    read_bytes_per_second: Some(3 << 20),
    written_bytes_per_second: Some(1 << 20),
    received_bytes_per_second: Some(512 << 10),
    sent_bytes_per_second: Some(0),
    outdated: false,
    limits_error: None,
    guest_memory: None,
    standby: None,
    addresses: std::collections::BTreeMap::new(),
};

/// Each node has used two CPUs all the time, and each VM one CPU for half of it.
pub(super) fn stored(state: &State, query: &HistoryQuery) -> StoredHistory {
    let point = |value, covered_ms| HistoryPoint {
        end: query.to,
        covered_ms,
        marks: MarkKind::Backup.bit(),
        values: [value; 7],
    };
    let nodes = state
        .nodes()
        .map(|node| (SeriesId::Node(node.id), vec![point(2000, 8000)]));
    let guests = state
        .guests()
        .map(|vm| (SeriesId::Guest(vm.id), vec![point(1000, 4000)]));
    StoredHistory {
        series: nodes.chain(guests).collect(),
        is_incomplete: false,
    }
}
