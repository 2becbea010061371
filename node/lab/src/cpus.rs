//! Confines nodes to CPUs, so that they do not compete as they otherwise do on one machine.

use std::fs;

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::Lab;

impl Lab {
    /// Gives each node one CPU, in turn, until its daemon restarts. The node then reports that capacity.
    /// Returns the number of different CPUs.
    #[must_use]
    pub fn confine_to_one_cpu_each(&self) -> usize {
        let allowed = sched_getaffinity(None).unwrap_or_default();
        let cpus: Vec<usize> = (0..CpuSet::MAX_CPU)
            .filter(|cpu| allowed.is_set(*cpu))
            .collect();
        for (node, cpu) in (0..self.names().len()).zip(cpus.iter().cycle()) {
            let mut set = CpuSet::new();
            set.set(*cpu);
            self.set_affinity(node, &set);
        }
        cpus.len().min(self.names().len())
    }

    /// Undoes [`Self::confine_to_one_cpu_each`].
    pub fn allow_all_cpus(&self) {
        if let Ok(allowed) = sched_getaffinity(None) {
            (0..self.names().len()).for_each(|node| self.set_affinity(node, &allowed));
        }
    }

    fn set_affinity(&self, node: usize, cpus: &CpuSet) {
        // The second pass finds the threads that were created during the first.
        for process in (0..2).flat_map(|_| self.processes(node)) {
            let threads = fs::read_dir(format!("/proc/{}/task", process.pid))
                .into_iter()
                .flatten()
                .flatten();
            for thread in
                threads.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
            {
                // The thread may have exited.
                let _ = sched_setaffinity(Some(thread), cpus);
            }
        }
    }
}
