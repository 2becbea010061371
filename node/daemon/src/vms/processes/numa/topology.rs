//! The host's NUMA nodes, as far as the daemon may use them.

use std::fs;
use std::io;

use rustix::thread::{CpuSet, sched_getaffinity};

const NODES: &str = "/sys/devices/system/node";
const HUGE_PAGE_BYTES: u64 = 2 << 20;

/// A NUMA node that has memory and CPUs.
#[derive(Clone, Copy, Debug)]
pub(super) struct NumaNode {
    pub(super) id: u16,
    pub(super) cpus: CpuSet,
    pub(super) memory: Memory,
    /// Reserved huge pages, which are not part of `memory`.
    pub(super) huge_pages: Memory,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Memory {
    pub(super) total_bytes: u64,
    /// Free, or in the page cache.
    pub(super) available_bytes: u64,
}

/// Whether the host has more than one node with memory.
pub(super) fn is_numa() -> bool {
    fs::read_to_string(format!("{NODES}/has_memory")).is_ok_and(|nodes| list(&nodes).count() > 1)
}

pub(super) fn read() -> io::Result<Vec<NumaNode>> {
    let allowed = sched_getaffinity(None)?;
    let mut nodes = Vec::new();
    for id in list(&fs::read_to_string(format!("{NODES}/has_memory"))?) {
        let read = |file: &str| fs::read_to_string(format!("{NODES}/node{id}/{file}"));
        let mut cpus = CpuSet::new();
        list(&read("cpulist")?)
            .map(usize::from)
            .filter(|cpu| *cpu < CpuSet::MAX_CPU && allowed.is_set(*cpu))
            .for_each(|cpu| cpus.set(cpu));
        // The files are missing for page sizes that the host does not support.
        let pages = |kib: u64, kind: &str| {
            let count = read(&format!("hugepages/hugepages-{kib}kB/{kind}_hugepages"));
            (count.unwrap_or_default().trim().parse::<u64>().unwrap_or(0) * kib) << 10
        };
        let huge_pages = Memory {
            total_bytes: pages(HUGE_PAGE_BYTES >> 10, "nr"),
            available_bytes: pages(HUGE_PAGE_BYTES >> 10, "free"),
        };
        let memory = memory(
            &read("meminfo")?,
            huge_pages.total_bytes + pages(1 << 20, "nr"),
        );
        if cpus.count() > 0 {
            nodes.push(NumaNode {
                id,
                cpus,
                memory,
                huge_pages,
            });
        }
    }
    Ok(nodes)
}

/// Parses a list such as `0-3,8`.
fn list(text: &str) -> impl Iterator<Item = u16> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
    };
    text.trim().split(',').filter_map(range).flatten()
}

fn memory(meminfo: &str, reserved_bytes: u64) -> Memory {
    let bytes = |name: &str| {
        let kib = meminfo
            .split_whitespace()
            .skip_while(|word| *word != name)
            .nth(1);
        kib.and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) << 10
    };
    Memory {
        total_bytes: bytes("MemTotal:").saturating_sub(reserved_bytes),
        // Not `FilePages`, which includes guest memory.
        available_bytes: bytes("MemFree:") + bytes("Active(file):") + bytes("Inactive(file):"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_node_files_are_parsed() {
        assert_eq!(Vec::from_iter(list("0-2,8,64-65\n")), [0, 1, 2, 8, 64, 65]);
        assert_eq!(list("\n").count(), 0);
        let meminfo = "Node 1 MemTotal:  900 kB\nNode 1 MemFree: 100 kB\nNode 1 Active(file): 20 kB\n\
                       Node 1 Inactive(file): 3 kB\nNode 1 FilePages: 500 kB\n";
        let expected = Memory {
            total_bytes: 800 << 10,
            available_bytes: 123 << 10,
        };
        assert_eq!(memory(meminfo, 100 << 10), expected);
    }
}
