//! No lost write: at every instant a durable file has every write that a VM has flushed to its local volume, and the VM
//! only ever runs on a copy that has them.

use crate::host::Key;
use crate::world::World;

impl World {
    /// Called after each flush and each change of a directory.
    pub(crate) fn check_flushed_writes_exist(&mut self) {
        let lost = self.checks.flushed.iter().find(|(guest, flushed)| {
            let volume = self
                .local_volume(**guest)
                .expect("it was written")
                .to_string();
            !self.hosts.iter().map(|host| &host.disk.pool).any(|pool| {
                let mut copies = pool
                    .names
                    .iter()
                    .filter(|(name, _)| name.starts_with(&volume));
                copies.any(|(_, inode)| pool.files[*inode].durable.write >= **flushed)
            })
        });
        if let Some((guest, flushed)) = lost {
            self.fail(format!(
                "no lost write: no durable file has write {flushed} of {guest}"
            ));
        }
    }

    /// Called when a VM's vCPUs start to run.
    pub(crate) fn check_volume_is_current(&mut self, host: usize, key: Key) {
        let flushed = self.checks.flushed.get(&key.0).copied().unwrap_or(0);
        let found = self.open_file(host, key).map(|file| file.cached.write);
        if let Some(found) = found.filter(|found| *found < flushed) {
            self.fail(format!(
                "no lost write: {} runs on host {host} from write {found}, and has flushed {flushed}",
                key.0
            ));
        }
    }
}
