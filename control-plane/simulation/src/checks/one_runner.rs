//! One runner: at every instant of true time at most one process runs a guest, apart from a primary whose standby has
//! taken over.

use crate::host::Key;
use crate::world::World;

impl World {
    /// Called when a guest's vCPUs start to run.
    pub(crate) fn check_runs(&mut self, host: usize, key: Key, has_old_memory: bool) {
        self.note_process(host, key, "runs");
        self.count("runs");
        if self.hosts[host].processes[&key].vm.is_superseded {
            return;
        }
        let others = self.hosts.iter().enumerate().flat_map(|(other, found)| {
            let processes = found.processes.iter();
            processes.map(move |(found, process)| (other, *found, process.runs_visibly()))
        });
        let second = others
            .filter(|(_, found, runs)| found.0 == key.0 && *runs)
            .find(|(other, found, _)| (*other, *found) != (host, key));
        if let Some((other, found, _)) = second {
            self.fail(format!(
                "one runner: guest {} runs on host {host} at epoch {} and on host {other} at {}",
                key.0, key.1, found.1
            ));
        }
        // With standbys, the content of memory and disks is compared instead.
        if !self.setup.has_standbys {
            self.check_memory(host, key, has_old_memory);
        }
    }
}
