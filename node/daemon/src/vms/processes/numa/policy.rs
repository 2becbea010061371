//! Decides which NUMA node a VM prefers, and when its threads may leave that node.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::topology::NumaNode;

/// The share of a node's CPU time from which the threads of its VMs may run anywhere.
const RELEASE_FROM: f64 = 0.8;
/// The share below which they return.
const RETURN_BELOW: f64 = 0.6;

/// The size of a VM when its process starts.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Size {
    pub(super) vcpus: u32,
    pub(super) memory_bytes: u64,
    /// Whether the memory is reserved huge pages.
    pub(super) is_reserved: bool,
}

/// The node that a VM prefers.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Placement {
    pub(super) node: u16,
    pub(super) size: Size,
}

/// Among the nodes that the VM fits, chooses the one with the fewest vCPUs per CPU, then the most spare memory.
pub(super) fn choose(nodes: &[NumaNode], others: &[Placement], size: Size) -> Option<Placement> {
    let candidates = nodes.iter().filter_map(|node| {
        let others = others
            .iter()
            .filter(|other| other.node == node.id)
            .map(|other| other.size);
        let memory = if size.is_reserved {
            node.huge_pages
        } else {
            node.memory
        };
        // The kernel reports memory as free until a guest touches it.
        let unallocated = others
            .clone()
            .filter(|other| other.is_reserved == size.is_reserved)
            .fold(memory.total_bytes, |left, other| {
                left.saturating_sub(other.memory_bytes)
            });
        let spare = unallocated
            .min(memory.available_bytes)
            .checked_sub(size.memory_bytes)?;
        let vcpus: u64 = others.chain([size]).map(|vm| u64::from(vm.vcpus)).sum();
        let load = (vcpus * 1000).checked_div(node.cpus.count().into())?;
        (size.vcpus <= node.cpus.count()).then_some((load, Reverse(spare), node.id))
    });
    candidates
        .min()
        .map(|(_, _, node)| Placement { node, size })
}

/// Whether the VMs of a node should run on its CPUs only. `busy` is the use of those CPUs, and `demand` what the VMs use
/// on any CPU, both as shares of the node's CPU time. Without `demand`, a release would undo itself.
pub(super) fn keeps_threads(kept_before: bool, busy: f64, demand: f64) -> bool {
    busy.max(demand)
        < if kept_before {
            RELEASE_FROM
        } else {
            RETURN_BELOW
        }
}

#[cfg(test)]
mod tests {
    use rustix::thread::CpuSet;

    use super::super::topology::Memory;
    use super::*;

    fn node(id: u16, available_bytes: u64) -> NumaNode {
        let mut cpus = CpuSet::new();
        (0..4).for_each(|cpu| cpus.set(usize::from(id) * 4 + cpu));
        NumaNode {
            id,
            cpus,
            memory: Memory {
                total_bytes: 100,
                available_bytes,
            },
            huge_pages: Memory::default(),
        }
    }

    fn size(vcpus: u32, memory_bytes: u64) -> Size {
        Size {
            vcpus,
            memory_bytes,
            is_reserved: false,
        }
    }

    #[test]
    fn vms_are_spread_over_the_numa_nodes_that_they_fit() {
        let (nodes, mut placed) = ([node(0, 80), node(2, 90)], Vec::new());
        let mut start = |vcpus, memory_bytes| {
            let placement = choose(&nodes, &placed, size(vcpus, memory_bytes))?;
            placed.push(placement);
            Some(placement.node)
        };
        assert_eq!([start(5, 1), start(1, 95)], [None, None]);
        assert_eq!(
            [start(4, 10), start(1, 60), start(1, 10)],
            [Some(2), Some(0), Some(0)]
        );
        // No guest has touched its memory yet.
        assert_eq!([start(1, 60), start(1, 40)], [Some(2), None]);
    }

    #[test]
    fn reserved_huge_pages_count_separately() {
        let mut nodes = [node(0, 100), node(1, 0)];
        nodes[1].huge_pages = nodes[0].memory;
        let huge = Size {
            is_reserved: true,
            ..size(1, 60)
        };
        let other = Placement {
            node: 1,
            size: size(1, 100),
        };
        let placement = choose(&nodes, &[other], huge).unwrap();
        assert_eq!(placement.node, 1);
        assert!(choose(&nodes, &[placement], huge).is_none());
    }

    #[test]
    fn threads_leave_a_busy_numa_node_until_they_fit_again() {
        let mut keeps = false;
        let loads = [
            (0.1, 0.1),
            (0.7, 0.7),
            (1.0, 0.2),
            (0.5, 1.1),
            (0.7, 0.3),
            (0.3, 0.5),
        ];
        let kept = loads.map(|(busy, demand)| {
            keeps = keeps_threads(keeps, busy, demand);
            keeps
        });
        assert_eq!(kept, [true, true, false, false, false, true]);
    }
}
