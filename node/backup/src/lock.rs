//! restic's locks: any number of shared ones, or one that is exclusive (BAK-12).

use std::fs;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::parallel::{for_each, locked};
use crate::store::Folder;
use crate::{Error, Id, Repository};

const REFRESH_INTERVAL: Duration = Duration::from_mins(5);
/// restic's value.
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(30);
/// How long a holder relies on its lock, which leaves a margin for clocks that differ.
const VALID_FOR: SignedDuration = SignedDuration::from_mins(20);
/// How long to wait for the locks of others.
const WAIT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 60 });
/// How often to list the locks again because one has been replaced.
const LISTINGS: usize = 20;

/// A lock file, or why it cannot be read.
type Listed = (Id, Result<LockFile, Error>);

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
        self.require_config()?;
        if exclusive {
            // One that stayed behind would stop all backups.
            self.check_deletable()?;
        }
        let deadline = Instant::now() + WAIT;
        loop {
            match self.try_lock(exclusive) {
                Err(Error::Locked(_)) if Instant::now() < deadline => {
                    self.await_locks(exclusive, deadline)?;
                }
                lock => return lock,
            }
        }
    }

    pub(crate) fn try_lock(&self, exclusive: bool) -> Result<Lock, Error> {
        self.require_config()?;
        let held = self.write_lock(exclusive)?;
        let mut lock = Lock {
            repository: self.clone(),
            held: Arc::new(Mutex::new(held)),
            refresher: None,
        };
        // Of two processes that lock concurrently, at least one sees the other's file here.
        self.check_locks(Some(held.0), exclusive)?;
        lock.keep_fresh(exclusive);
        Ok(lock)
    }

    /// Waits without writing, because the target may keep every file.
    fn await_locks(&self, exclusive: bool, deadline: Instant) -> Result<(), Error> {
        loop {
            let [jitter] = godwit_backup_crypto::random();
            thread::sleep(Duration::from_millis(200 + 4 * u64::from(jitter)));
            match self.check_locks(None, exclusive) {
                Err(Error::Locked(_)) if Instant::now() < deadline => {}
                checked => return checked,
            }
        }
    }

    /// A shared lock, unless the target does not accept one. Services report a quota or a missing right in many ways.
    pub(crate) fn lock_if_writable(&self) -> Result<Option<Lock>, Error> {
        match self.lock(false) {
            Err(error @ Error::Locked(_)) => Err(error),
            lock => Ok(lock.ok()),
        }
    }

    /// Fails unless the target deletes locks and other files, which a policy may treat differently.
    pub(crate) fn check_deletable(&self) -> Result<(), Error> {
        let remove = |path: String| {
            self.store
                .remove(&path)
                .map_err(|error| match error.is_unwritable() {
                    true => Error::CannotDelete(error.into()),
                    false => error,
                })
        };
        remove(Folder::Locks.path(self.write_lock(false)?.0))?;
        // No file has this name.
        remove(Folder::Snapshots.path(Id::default()))
    }

    /// The locks that would never expire: those that cannot be read, and those from a clock that was far ahead.
    pub(crate) fn damaged_locks(&self) -> Result<Vec<(String, Error)>, Error> {
        let damaged = self.read_locks(None)?.into_iter().filter_map(|(id, file)| {
            let path = Folder::Locks.path(id);
            match file {
                Ok(file) if file.time.duration_since(Timestamp::now()) > STALE_AFTER => {
                    Some((path.clone(), Error::Damaged(path)))
                }
                Ok(_) => None,
                Err(error) => Some((path, error)),
            }
        });
        Ok(damaged.collect())
    }

    fn read_locks(&self, own: Option<Id>) -> Result<Vec<Listed>, Error> {
        for _ in 0..LISTINGS {
            let (mut files, found) = (self.store.list(Folder::Locks)?, Mutex::new(Vec::new()));
            files.retain(|(id, size)| Some(*id) != own && *size > 0);
            let read = for_each(files, |(id, _)| {
                let file = match self.load(Folder::Locks, id) {
                    Err(error @ (Error::Damaged(_) | Error::Unreadable(_))) => Err(error),
                    file => Ok(file?),
                };
                locked(&found).push((id, file));
                Ok(())
            });
            // It may have been replaced by one that the listing lacks.
            if !matches!(read, Err(Error::Missing(_))) {
                return read.map(|()| std::mem::take(&mut *locked(&found)));
            }
        }
        Err(Error::Locked("other processes".into()))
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
        for (id, other) in self.read_locks(own)? {
            let other = match other {
                Ok(other) => other,
                // Another user may be pruning.
                Err(error) if error.is_denied() => return Err(error),
                Err(_) if exclusive => {
                    return Err(Error::NeedsRepair(vec![Folder::Locks.path(id)]));
                }
                Err(_) => continue,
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
            match self.store.remove(&Folder::Locks.path(id)) {
                // It has also stopped relying on the lock by its own clock.
                Err(error) if !exclusive && error.is_unwritable() => {}
                removed => removed?,
            }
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
