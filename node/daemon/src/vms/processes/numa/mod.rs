//! Gives each VM that fits one NUMA node a preference for it.
//!
//! A VM process inherits its memory policy, so that it needs no further system calls in its jail, and the policy holds from
//! the first page that a migration delivers. Linux has no such preference for threads; [`affinity`] provides one.

mod affinity;
mod policy;
mod topology;

use std::fs;
use std::io;
use std::path::Path;
use std::sync::{LazyLock, Mutex};

use godwit_proto::cluster::GuestMachine;
use godwit_proto::guest::HugePages;
use godwit_system::memory_policy::{self, Preference};

use self::policy::{Placement, Size};
use crate::threads::locked;

/// Holds the [`Placement`] in the directory of a process, where the next daemon finds it too.
const FILE: &str = "numa.json";

static IS_ENABLED: LazyLock<bool> = LazyLock::new(|| {
    if !topology::is_numa() || std::env::var_os("GODWIT_NUMA").is_some_and(|value| value == "off") {
        return false;
    }
    match memory_policy::is_default() {
        Ok(true) => return true,
        Ok(false) => tracing::info!("VMs inherit the daemon's NUMA policy"),
        Err(error) => {
            tracing::warn!(%error, "VMs cannot prefer a NUMA node; in a container, grant CAP_SYS_NICE");
        }
    }
    false
});

/// Chooses the node for the process in `dir`, which the calling thread must start while it holds the result. A process that
/// takes over the memory of the one in `predecessor` keeps its node.
pub(super) fn prefer(
    dir: &Path,
    machine: &GuestMachine,
    predecessor: Option<&Path>,
) -> Option<Preference> {
    if !*IS_ENABLED {
        return None;
    }
    let size = Size {
        vcpus: machine.vcpus,
        memory_bytes: machine.memory_bytes,
        is_reserved: machine.huge_pages == HugePages::Huge2M,
    };
    place(dir, size, predecessor).unwrap_or_else(|error| {
        tracing::warn!(%error, dir = %dir.display(), "cannot choose a NUMA node for a VM; it uses all nodes");
        None
    })
}

fn place(dir: &Path, size: Size, predecessor: Option<&Path>) -> io::Result<Option<Preference>> {
    // VMs that start together must see each other's choices.
    static CHOOSING: Mutex<()> = Mutex::new(());
    let _choosing = locked(&CHOOSING);
    let placement = match predecessor {
        Some(predecessor) => recorded(predecessor).map(|before| Placement { size, ..before }),
        None => {
            let processes = fs::read_dir(dir.join(".."))?.flatten();
            let others: Vec<_> = processes
                .filter_map(|other| recorded(&other.path()))
                .collect();
            policy::choose(&topology::read()?, &others, size)
        }
    };
    let Some(placement) = placement else {
        tracing::info!(dir = %dir.display(), "a VM uses all NUMA nodes");
        return Ok(None);
    };
    let preference = Preference::set(placement.node)?;
    fs::write(dir.join(FILE), serde_json::to_vec(&placement)?)?;
    tracing::info!(numa_node = placement.node, dir = %dir.display(), "a VM prefers a NUMA node");
    Ok(Some(preference))
}

fn recorded(dir: &Path) -> Option<Placement> {
    serde_json::from_slice(&fs::read(dir.join(FILE)).ok()?).ok()
}
