//! restic's locks: any number of shared ones, or one that is exclusive (BAK-12).

use std::fs;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::parallel::locked;
use crate::store::Folder;
use crate::{Error, Id, Repository};

const REFRESH_INTERVAL: Duration = Duration::from_mins(5);
/// restic's value.
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(30);
/// How long a holder relies on its lock, which leaves a margin for clocks that differ.
const VALID_FOR: SignedDuration = SignedDuration::from_mins(20);
/// How long to wait for the locks of others.
const WAIT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 60 });

#[derive(Serialize, Deserialize)]
struct LockFile {
    time: Timestamp,
    exclusive: bool,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    username: String,
    #[serde(default)]
    pid: u32,
    /// Identifies where `pid` has a meaning. Host names are not unique enough to remove a lock.
    #[serde(default)]
    pid_scope: Option<String>,
}

/// A lock, which is refreshed until it is dropped.
pub(crate) struct Lock {
    repository: Repository,
    /// The current file, and the time in it.
    held: Arc<Mutex<(Id, Timestamp)>>,
    refresher: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

fn pid_scope() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!(
        "{} {}",
        boot.trim(),
        fs::read_link("/proc/self/ns/pid").ok()?.display()
    ))
}

impl LockFile {
    fn is_stale(&self) -> bool {
        let is_dead = self.pid_scope.is_some()
            && self.pid_scope == pid_scope()
            && !Path::new(&format!("/proc/{}", self.pid)).exists();
        is_dead || Timestamp::now().duration_since(self.time) > STALE_AFTER
    }
}

impl Repository {
    pub(crate) fn lock(&self, exclusive: bool) -> Result<Lock, Error> {
        let deadline = Instant::now() + WAIT;
        loop {
            let held = self.write_lock(exclusive)?;
            let mut lock = Lock {
                repository: self.clone(),
                held: Arc::new(Mutex::new(held)),
                refresher: None,
            };
            // Of two processes that lock concurrently, at least one sees the other's file here.
            match self.check_locks(Some(held.0), exclusive) {
                Ok(()) => {
                    lock.keep_fresh(exclusive);
                    return Ok(lock);
                }
                Err(Error::Locked(_)) if Instant::now() < deadline => drop(lock),
                Err(error) => return Err(error),
            }
            thread::sleep(Duration::from_millis(200 + 4 * u64::from(held.0.0[0])));
        }
    }

    /// A shared lock, unless the target cannot be written: a restore must work from a read-only copy.
    pub(crate) fn lock_for_reading(&self) -> Result<Option<Lock>, Error> {
        match self.lock(false) {
            Err(error) if error.is_unwritable() => Ok(None),
            lock => lock.map(Some),
        }
    }

    fn write_lock(&self, exclusive: bool) -> Result<(Id, Timestamp), Error> {
        let file = LockFile {
            time: Timestamp::now(),
            exclusive,
            hostname: rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .into_owned(),
            username: "godwit".into(),
            pid: std::process::id(),
            pid_scope: pid_scope(),
        };
        Ok((self.save(Folder::Locks, &file)?, file.time))
    }

    fn check_locks(&self, own: Option<Id>, exclusive: bool) -> Result<(), Error> {
        for (id, size) in self.store.list(Folder::Locks)? {
            if Some(id) == own || size == 0 {
                continue;
            }
            let other: LockFile = match self.load(Folder::Locks, id) {
                // It may have been replaced by one that the listing lacks.
                Err(Error::Missing(_)) if !exclusive => return self.check_locks(own, exclusive),
                Err(Error::Missing(_)) => return Err(Error::Locked("another process".into())),
                Err(Error::Damaged(path)) if exclusive => {
                    return Err(Error::Locked(format!("the unreadable file {path}")));
                }
                Err(Error::Damaged(_)) => continue,
                other => other?,
            };
            if !exclusive && !other.exclusive {
                continue;
            }
            if !other.is_stale() {
                let host = other.hostname.escape_debug();
                return Err(Error::Locked(format!(
                    "process {} on {host}, as of {:.0}",
                    other.pid, other.time
                )));
            }
            // If its holder is alive after all, this is how it finds out.
            self.store.remove(&Folder::Locks.path(id))?;
        }
        Ok(())
    }

    fn check_held(&self, (id, time): (Id, Timestamp)) -> Result<(), Error> {
        match self.store.get(&Folder::Locks.path(id), None) {
            Ok(_) if Timestamp::now().duration_since(time) < VALID_FOR => Ok(()),
            Ok(_) | Err(Error::Missing(_)) => Err(Error::LockLost),
            Err(error) => Err(error),
        }
    }
}

impl Lock {
    /// Fails unless the lock has been held without a gap.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.repository.check_held(*locked(&self.held))
    }

    fn keep_fresh(&mut self, exclusive: bool) {
        let (stop, stopped) = mpsc::channel();
        let (repository, held) = (self.repository.clone(), self.held.clone());
        let refresh = move || {
            while stopped.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let mut held = locked(&held);
                let Ok(mut unused) = repository.write_lock(exclusive) else {
                    continue;
                };
                if repository.check_held(*held).is_ok() {
                    std::mem::swap(&mut *held, &mut unused);
                }
                // A lock that stays behind expires.
                let _ = repository.store.remove(&Folder::Locks.path(unused.0));
            }
        };
        // Without the thread the lock expires, which `check` reports.
        self.refresher = thread::Builder::new()
            .name("lock".into())
            .spawn(refresh)
            .ok()
            .map(|thread| (stop, thread));
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.refresher.take() {
            drop(stop);
            let _ = thread.join();
        }
        // A lock that stays behind expires.
        let _ = self
            .repository
            .store
            .remove(&Folder::Locks.path(locked(&self.held).0));
    }
}
