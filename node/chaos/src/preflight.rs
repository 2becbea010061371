//! Checks that this machine has the memory and disk space for a run, before anything starts.

use std::fs;
use std::path::Path;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::size::bytes;

use crate::workload::CANARY_MEMORY_BYTES;

/// Upper bounds per node and per VM. A VM counts twice, for the two ends of its migration.
const NODE_MEMORY_BYTES: u64 = 96 << 20;
const VM_MEMORY_BYTES: u64 = 2 * (CANARY_MEMORY_BYTES + (16 << 20));
const NODE_DISK_BYTES: u64 = 128 << 20;
const VM_DISK_BYTES: u64 = 16 << 20;

/// Checks a run whose files go below `dir`. What cannot be measured is assumed to suffice.
pub(crate) fn check(dir: &Path, nodes: usize, vms: usize) -> Result<(), CodedError> {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let available = meminfo.lines().find_map(|line| {
        let kib = line.strip_prefix("MemAvailable:")?.trim_end_matches("kB");
        Some(kib.trim().parse::<u64>().ok()? << 10)
    });
    // The limit of a container, if this runs in one.
    let limit = fs::read_to_string("/sys/fs/cgroup/memory.max").unwrap_or_default();
    let memory = available.into_iter().chain(limit.trim().parse()).min();
    let existing = dir
        .ancestors()
        .find_map(|dir| rustix::fs::statvfs(dir).ok());
    let free = existing.map(|found| found.f_bavail.saturating_mul(found.f_frsize));
    judge(dir, (nodes as u64, vms as u64), memory, free)
}

fn judge(
    dir: &Path,
    (nodes, vms): (u64, u64),
    memory: Option<u64>,
    free: Option<u64>,
) -> Result<(), CodedError> {
    let needed = nodes * NODE_MEMORY_BYTES + vms * VM_MEMORY_BYTES;
    if let Some(memory) = memory.filter(|memory| *memory < needed) {
        let (needed, memory) = (bytes(needed), bytes(memory));
        let text = format!(
            "{nodes} nodes and {vms} VMs need {needed} of memory, but only {memory} is available"
        );
        let error = CodedError::new(ErrorCode::Memory, text);
        return Err(error.with_fix("free up memory, or use fewer nodes or VMs"));
    }
    let needed = nodes * NODE_DISK_BYTES + vms * VM_DISK_BYTES;
    if let Some(free) = free.filter(|free| *free < needed) {
        let (needed, free, dir) = (bytes(needed), bytes(free), dir.display());
        let text = format!("the run needs {needed} of free space, but {dir} has only {free}");
        let error = CodedError::new(ErrorCode::Disk, text);
        return Err(error.with_fix("free up space, or choose another directory with --dir"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_little_memory_or_space_is_an_error() {
        let code = |memory, free| judge(Path::new("d"), (3, 3), memory, free).map_err(|e| e.code());
        assert_eq!(code(Some(1 << 30), None), Ok(()));
        assert_eq!(code(Some(1 << 28), None), Err(ErrorCode::Memory));
        assert_eq!(code(None, Some(1 << 28)), Err(ErrorCode::Disk));
    }
}
