//! What nodes and guests use, as rows that can be sorted. Pure.

use std::collections::BTreeMap;

use clap::ValueEnum;
use godwit_proto::api::{Guest, GuestUsage, Node, Usage};
use godwit_system::size::bytes;
use serde::Serialize;

use crate::cli::common::table::Table;

/// What rows are sorted by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum SortBy {
    /// Highest CPU usage first
    #[default]
    #[value(name = "cpu", alias = "processor")]
    Processor,
    /// Highest memory usage first
    Memory,
    /// Highest disk throughput first
    Disk,
    /// Highest network throughput first
    Network,
    /// By name
    Name,
}

/// Bytes in a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
struct Traffic {
    read_bytes_per_second: u64,
    written_bytes_per_second: u64,
    received_bytes_per_second: u64,
    sent_bytes_per_second: u64,
}

/// A node, with the traffic of its guests.
#[derive(Clone, Debug, Serialize)]
pub(super) struct NodeRow {
    id: String,
    name: String,
    state: &'static str,
    guests: u64,
    processors: u32,
    /// The load average: tasks that ran or waited. `None` if the node does not answer, as in the next field.
    load: Option<f64>,
    available_bytes: Option<u64>,
    #[serde(flatten)]
    traffic: Traffic,
}

/// A guest that runs.
#[derive(Clone, Debug, Serialize)]
pub(super) struct GuestRow {
    id: String,
    name: String,
    node: String,
    vcpus: u32,
    /// Processors that are busy with it.
    processors: Option<f64>,
    memory_bytes: u64,
    resident_bytes: u64,
    #[serde(flatten)]
    traffic: Traffic,
}

/// Everything that is shown.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Rows {
    at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) nodes: Option<Vec<NodeRow>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) guests: Option<Vec<GuestRow>>,
}

impl Traffic {
    fn of(usage: &GuestUsage) -> Self {
        Self {
            read_bytes_per_second: usage.read_bytes_per_second.unwrap_or(0),
            written_bytes_per_second: usage.written_bytes_per_second.unwrap_or(0),
            received_bytes_per_second: usage.received_bytes_per_second.unwrap_or(0),
            sent_bytes_per_second: usage.sent_bytes_per_second.unwrap_or(0),
        }
    }

    fn add(&mut self, other: Self) {
        self.read_bytes_per_second += other.read_bytes_per_second;
        self.written_bytes_per_second += other.written_bytes_per_second;
        self.received_bytes_per_second += other.received_bytes_per_second;
        self.sent_bytes_per_second += other.sent_bytes_per_second;
    }

    fn disk(self) -> u64 {
        self.read_bytes_per_second + self.written_bytes_per_second
    }

    fn network(self) -> u64 {
        self.received_bytes_per_second + self.sent_bytes_per_second
    }

    fn cells(self) -> [String; 2] {
        [self.disk(), self.network()].map(|rate| format!("{}/s", bytes(rate)))
    }
}

impl Rows {
    /// `nodes` and `guests` are what the cluster has, and `usage` is what was measured.
    pub(super) fn new(usage: &Usage, nodes: &[Node], guests: &[Guest]) -> Self {
        let mut by_node = BTreeMap::<_, Traffic>::new();
        let mut running = Vec::new();
        for guest in guests {
            let Some(used) = usage.guests.get(&guest.id) else {
                continue;
            };
            let traffic = Traffic::of(used);
            let node = guest.node.as_ref();
            if let Some(node) = node {
                by_node.entry(&node.id).or_default().add(traffic);
            }
            running.push(GuestRow {
                id: guest.id.clone(),
                name: guest.name.clone(),
                node: node.map_or_else(String::new, |node| node.name.clone()),
                vcpus: guest.vcpus,
                processors: used
                    .processor_permille
                    .map(|permille| f64::from(permille) / 1e3),
                memory_bytes: guest.memory_bytes,
                resident_bytes: used.resident_bytes,
                traffic,
            });
        }
        let nodes = nodes.iter().map(|node| {
            let used = usage.nodes.get(&node.id);
            NodeRow {
                id: node.id.clone(),
                name: node.name.clone(),
                state: node
                    .unconfirmed_since
                    .map_or(node.state.name(), |_| "unknown"),
                guests: node.guests,
                processors: node.cpus,
                load: used.map(|used| f64::from(used.load_permille) / 1e3),
                available_bytes: used.map(|used| used.available_bytes),
                traffic: by_node.get(&node.id).copied().unwrap_or_default(),
            }
        });
        Self {
            at: usage.at.to_string(),
            nodes: Some(nodes.collect()),
            guests: Some(running),
        }
    }

    pub(super) fn sort(&mut self, by: SortBy) {
        let largest_first = |one: f64, other: f64| other.total_cmp(&one);
        if let Some(nodes) = &mut self.nodes {
            let measure = |node: &NodeRow| match by {
                SortBy::Processor => node.load.unwrap_or(0.0) / f64::from(node.processors.max(1)),
                // The least that is left comes first.
                SortBy::Memory => node.available_bytes.map_or(f64::MIN, |free| -(free as f64)),
                SortBy::Disk => node.traffic.disk() as f64,
                SortBy::Network => node.traffic.network() as f64,
                SortBy::Name => 0.0,
            };
            nodes.sort_by(|one, other| {
                let order = largest_first(measure(one), measure(other));
                order.then_with(|| one.name.cmp(&other.name))
            });
        }
        if let Some(guests) = &mut self.guests {
            let measure = |guest: &GuestRow| match by {
                SortBy::Processor => guest.processors.unwrap_or(0.0),
                SortBy::Memory => guest.resident_bytes as f64,
                SortBy::Disk => guest.traffic.disk() as f64,
                SortBy::Network => guest.traffic.network() as f64,
                SortBy::Name => 0.0,
            };
            guests.sort_by(|one, other| {
                let order = largest_first(measure(one), measure(other));
                order.then_with(|| one.name.cmp(&other.name))
            });
        }
    }

    /// A table of nodes and one of guests, with an empty line between them.
    pub(super) fn tables(&self) -> String {
        let nodes = self.nodes.as_ref().map(|nodes| {
            let mut table = Table::new(&[
                "NODE",
                "STATE",
                "LOAD",
                "CPUS",
                "AVAILABLE",
                "VMS",
                "DISKS",
                "NETWORKS",
            ]);
            for node in nodes {
                let load = node
                    .load
                    .map_or_else(String::new, |load| format!("{load:.2}"));
                let mut row = vec![
                    node.name.clone(),
                    node.state.into(),
                    load,
                    node.processors.to_string(),
                    node.available_bytes.map_or_else(String::new, bytes),
                    node.guests.to_string(),
                ];
                row.extend(node.traffic.cells());
                table.row(row);
            }
            table.to_string()
        });
        let guests = self.guests.as_ref().map(|guests| {
            let mut table = Table::new(&[
                "VM", "NODE", "CPU", "VCPUS", "MEMORY", "SIZE", "DISKS", "NETWORKS",
            ]);
            for guest in guests {
                let busy = guest.processors;
                let mut row = vec![
                    guest.name.clone(),
                    guest.node.clone(),
                    busy.map_or_else(String::new, |busy| format!("{busy:.2}")),
                    guest.vcpus.to_string(),
                    bytes(guest.resident_bytes),
                    bytes(guest.memory_bytes),
                ];
                row.extend(guest.traffic.cells());
                table.row(row);
            }
            table.to_string()
        });
        let tables = [nodes, guests].into_iter().flatten();
        tables.collect::<Vec<_>>().join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest(name: &str, processors: f64, resident_bytes: u64, read: u64, sent: u64) -> GuestRow {
        GuestRow {
            id: name.into(),
            name: name.into(),
            node: "a".into(),
            vcpus: 1,
            processors: Some(processors),
            memory_bytes: 1 << 30,
            resident_bytes,
            traffic: Traffic {
                read_bytes_per_second: read,
                sent_bytes_per_second: sent,
                ..Traffic::default()
            },
        }
    }

    #[test]
    fn the_largest_come_first_and_equal_ones_by_name() {
        let mut rows = Rows {
            at: String::new(),
            nodes: None,
            guests: Some(vec![
                guest("b", 0.5, 3, 0, 7),
                guest("a", 0.5, 1, 9, 0),
                guest("c", 2.0, 2, 0, 0),
            ]),
        };
        for (by, wanted) in [
            (SortBy::Processor, "cab"),
            (SortBy::Memory, "bca"),
            (SortBy::Disk, "abc"),
            (SortBy::Network, "bac"),
            (SortBy::Name, "abc"),
        ] {
            rows.sort(by);
            let guests = rows.guests.iter().flatten();
            let names: String = guests.map(|guest| guest.name.as_str()).collect();
            assert_eq!(names, wanted, "{by:?}");
        }
    }
}
