//! Applies each VM's CPU weight and limits to its process.
//!
//! This is separate from the supervisors, because systemd can take seconds to respond, and they must pass on lease proofs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use godwit_control_plane::feature_level::UNSUPPORTED_RELEASES;
use godwit_guest::guest_process::client::Client;
use godwit_proto::cluster::{DesiredState, ResourceLimits};
use godwit_proto::id::{Epoch, GuestId};
use tokio::task::{JoinHandle, spawn_blocking};

use super::Guests;
use crate::host::binary;
use crate::host::poll::next_poll;
use crate::threads::locked;

const INTERVAL: Duration = Duration::from_millis(500);
/// The pause before limits that have failed are tried again.
const RETRY: Duration = Duration::from_secs(10);
/// Exists in the directory of a process that may have limits, so that the next daemon knows to lift them.
const MARKER: &str = "limited";

/// The wanted limits, and what the processes have.
#[derive(Default)]
pub(super) struct Enforcement(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    wanted: BTreeMap<(GuestId, Epoch), ResourceLimits>,
    applied: BTreeMap<PathBuf, Applied>,
}

struct Applied {
    guest: GuestId,
    limits: ResourceLimits,
    error: Option<(String, Instant)>,
}

struct Change {
    guest: GuestId,
    dir: PathBuf,
    pid: i32,
    limits: ResourceLimits,
}

impl Enforcement {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        locked(&self.0)
    }
}

impl Guests {
    pub(crate) fn want_limits(&self, desired: &DesiredState) {
        let wanted = desired
            .guests
            .iter()
            .map(|guest| ((guest.id, guest.epoch), guest.limits));
        self.limits.lock().wanted = wanted.collect();
    }

    /// Why the limits of a VM are not in effect.
    pub(crate) fn limits_error(&self, guest: GuestId) -> Option<String> {
        let inner = self.limits.lock();
        let mut of_guest = inner
            .applied
            .values()
            .filter(|applied| applied.guest == guest);
        of_guest.find_map(|applied| Some(applied.error.as_ref()?.0.clone()))
    }

    /// Never returns.
    pub(crate) async fn enforce_limits(self: Arc<Self>) {
        // A task for each process, so that one that hangs delays no other.
        let mut tasks: BTreeMap<PathBuf, JoinHandle<()>> = BTreeMap::new();
        loop {
            next_poll(INTERVAL).await;
            tasks.retain(|_, task| !task.is_finished());
            for change in self.limit_changes() {
                let guests = self.clone();
                tasks
                    .entry(change.dir.clone())
                    .or_insert_with(|| spawn_blocking(move || guests.change_limits(change)));
            }
        }
    }

    fn limit_changes(&self) -> Vec<Change> {
        let alive = self.select(|process, known| {
            let found = Some(&known.found).filter(|found| found.is_alive() && !found.is_unread)?;
            Some((found.guest, found.epoch, process.dir.clone(), known.pid?))
        });
        let mut inner = self.limits.lock();
        inner
            .applied
            .retain(|dir, _| alive.iter().any(|(_, _, other, _)| other == dir));
        let changes = alive.into_iter().filter_map(|(guest, epoch, dir, pid)| {
            let limits = *inner.wanted.get(&(guest, epoch))?;
            let is_current = inner.applied.get(&dir).is_some_and(|applied| {
                applied.limits == limits
                    && applied
                        .error
                        .as_ref()
                        .is_none_or(|(_, at)| at.elapsed() < RETRY)
            });
            (!is_current).then_some(Change {
                guest,
                dir,
                pid,
                limits,
            })
        });
        changes.collect()
    }

    fn change_limits(&self, change: Change) {
        let (guest, dir, limits) = (change.guest, change.dir, change.limits);
        let error = self.apply_limits(&dir, change.pid, limits).err();
        let mut inner = self.limits.lock();
        let known = inner.applied.get(&dir).and_then(|one| one.error.as_ref());
        if let Some(error) = &error
            && known.is_none_or(|(known, _)| known != error)
        {
            tracing::warn!(error, %guest, "cannot apply a VM's limits");
        }
        let error = error.map(|error| (error, Instant::now()));
        let applied = Applied {
            guest,
            limits,
            error,
        };
        inner.applied.insert(dir, applied);
    }

    fn apply_limits(&self, dir: &Path, pid: i32, limits: ResourceLimits) -> Result<(), String> {
        let marker = dir.join(MARKER);
        let before = self.limits.lock().applied.get(dir).map(|one| one.limits);
        let had_limits = before.is_some_and(|before| before != limits);
        if limits == ResourceLimits::default() && !had_limits && !marker.exists() {
            return Ok(());
        }
        // A full disk must not prevent a limit. Without the marker, only a removal while the daemon is down is missed.
        let _ = fs::write(marker, "");
        let has_cpu = limits.cpu_weight != 0 || limits.cpu_permille != 0;
        let has_io = ResourceLimits {
            cpu_weight: 0,
            cpu_permille: 0,
            ..limits
        } != ResourceLimits::default();
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        let cpu = match &self.groups {
            Some(groups) => groups
                .limit_cpu(&name, pid, limits)
                .map_err(|error| format!("cannot set the CPU weight or limit: {error}")),
            None if has_cpu => {
                Err("a CPU weight or limit needs cgroups, which the node cannot use; see `godwit node show`".into())
            }
            None => Ok(()),
        };
        let io = match binary::recorded(dir) {
            Some(_) => Client::connect(&dir.join("guest.sock"))
                .and_then(|mut client| client.set_limits(limits))
                .map_err(|error| format!("cannot set the disk and network limits: {error}")),
            None if has_io => Err(format!(
                "the VM was started by {UNSUPPORTED_RELEASES}; stop it and start it again"
            )),
            None => Ok(()),
        };
        cpu.and(io)
    }
}
