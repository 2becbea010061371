//! Keeps the threads of VMs on their preferred NUMA nodes, but only while those have CPU time to spare.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};
use tokio::task::block_in_place;

use super::{FILE, IS_ENABLED, policy, recorded, topology};
use crate::host::counters::parse_idle;
use crate::vms::processes::Guests;
use crate::vms::processes::usage::processor_time;

const INTERVAL: Duration = Duration::from_secs(1);

/// The counters of the previous pass, and its decisions.
#[derive(Default)]
struct Affinity {
    /// When `/proc/stat` was read, and its content.
    stat: Option<(Instant, String)>,
    /// The CPU time of each process.
    used: BTreeMap<i32, Duration>,
    /// The nodes whose VMs run only there.
    keeping: BTreeSet<u16>,
}

impl Guests {
    /// Never returns.
    pub(crate) async fn steer_threads(self: Arc<Self>) {
        if !topology::is_numa() {
            return std::future::pending().await;
        }
        let (mut affinity, mut has_failed) = (Affinity::default(), false);
        loop {
            let managed = block_in_place(|| affinity.pass(&self.live_processes()));
            if let (Err(error), false) = (&managed, has_failed) {
                tracing::warn!(%error, "cannot move a VM's threads between NUMA nodes; retrying");
            }
            has_failed = managed.is_err();
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn live_processes(&self) -> Vec<(i32, PathBuf)> {
        self.select(|process, known| {
            let pid = known.pid.filter(|_| known.found.is_alive())?;
            Some((pid, process.dir.clone()))
        })
    }
}

impl Affinity {
    fn pass(&mut self, processes: &[(i32, PathBuf)]) -> io::Result<()> {
        let placed = processes
            .iter()
            .filter_map(|(pid, dir)| Some((*pid, dir, recorded(dir)?.node)));
        let (placed, all): (Vec<_>, _) = (placed.collect(), sched_getaffinity(None)?);
        if placed.is_empty() || !*IS_ENABLED {
            self.stat = None;
            // An earlier daemon may have restricted them.
            return placed.iter().try_for_each(|(pid, dir, _)| {
                set_affinity(*pid, &all, &topology::read()?)?;
                fs::remove_file(dir.join(FILE))
            });
        }
        let (nodes, stat) = (topology::read()?, fs::read_to_string("/proc/stat")?);
        let used = placed
            .iter()
            .filter_map(|(pid, ..)| Some((*pid, processor_time(*pid)?)));
        let used_before = std::mem::replace(&mut self.used, used.collect());
        let Some((then, stat_before)) = self.stat.replace((Instant::now(), stat.clone())) else {
            return Ok(());
        };
        let keeping = nodes.iter().filter(|node| {
            let share = |time: Duration| time.div_duration_f64(then.elapsed() * node.cpus.count());
            // The kernel measures idle time, but only samples busy time with its ticks, which a virtual host can miss.
            let idle =
                parse_idle(&stat, &node.cpus).saturating_sub(parse_idle(&stat_before, &node.cpus));
            let own = placed
                .iter()
                .filter(|(.., preferred)| *preferred == node.id);
            let demand =
                own.filter_map(|(pid, ..)| self.used.get(pid)?.checked_sub(*used_before.get(pid)?));
            policy::keeps_threads(
                self.keeping.contains(&node.id),
                1.0 - share(idle),
                share(demand.sum()),
            )
        });
        self.keeping = keeping.map(|node| node.id).collect();
        let mut result = Ok(());
        for (pid, _, preferred) in placed {
            let node = nodes
                .iter()
                .find(|node| node.id == preferred && self.keeping.contains(&preferred));
            // One failure must not keep other VMs on a busy node.
            result = result.and(set_affinity(
                pid,
                node.map_or(&all, |node| &node.cpus),
                &nodes,
            ));
        }
        result
    }
}

/// Sets the CPUs of a process's threads, except for those that the operator has pinned to one CPU.
fn set_affinity(pid: i32, cpus: &CpuSet, nodes: &[topology::NumaNode]) -> io::Result<()> {
    let threads = match fs::read_dir(format!("/proc/{pid}/task")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        threads => threads?.flatten(),
    };
    for thread in
        threads.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
    {
        let set = sched_getaffinity(Some(thread)).and_then(|current| {
            let is_pinned = current.count() == 1 && nodes.iter().all(|node| node.cpus != current);
            if is_pinned || current == *cpus {
                Ok(())
            } else {
                sched_setaffinity(Some(thread), cpus)
            }
        });
        // The thread has exited, is a worker that the kernel places, or is in a cpuset without these CPUs.
        if !matches!(set, Err(Errno::SRCH | Errno::INVAL)) {
            set?;
        }
    }
    Ok(())
}
