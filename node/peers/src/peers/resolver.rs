//! Resolves the names of nodes, and remembers the results. The DNS server may be a VM that only this cluster can start.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use godwit_system::atomic_file;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// How long a lookup may take before the last result is used, and if there is none.
const KNOWN_TIMEOUT: Duration = Duration::from_millis(200);
const FIRST_TIMEOUT: Duration = Duration::from_secs(5);

type Known = BTreeMap<String, Vec<SocketAddr>>;
type Outcome = Option<Result<Vec<SocketAddr>, String>>;
type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A resolver. Clones share their results.
///
/// An outdated address does no harm to security, because TLS verifies which node answers.
#[derive(Clone)]
pub struct Resolver(Arc<Shared>);

struct Shared {
    lookup: Box<Lookup>,
    /// Locked while it is written.
    file: Option<Mutex<PathBuf>>,
    known: Mutex<Known>,
    /// The lookups in progress, with their starts. Without a DNS server, each blocks a thread for many seconds.
    pending: Mutex<BTreeMap<String, (Instant, watch::Receiver<Outcome>)>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Resolver {
    /// A resolver that keeps its results in `file`, or else only in memory.
    #[must_use]
    pub fn new(file: Option<PathBuf>) -> Self {
        let lookup = |address: &str| Ok(address.to_socket_addrs()?.collect());
        Self::with_lookup(file, Box::new(lookup))
    }

    fn with_lookup(file: Option<PathBuf>, lookup: Box<Lookup>) -> Self {
        // A damaged file is replaced after the next lookup.
        let stored = file.as_ref().and_then(|file| fs::read(file).ok());
        let known = stored.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self(Arc::new(Shared {
            lookup,
            file: file.map(Mutex::new),
            known: Mutex::new(known.unwrap_or_default()),
            pending: Mutex::default(),
        }))
    }

    /// The current addresses of `HOST:PORT` or, if the lookup fails or is slow, the last ones.
    ///
    /// # Errors
    /// The name has never been resolved.
    pub async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, String> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let last = self.last_result(address);
        let limit = if last.is_empty() {
            FIRST_TIMEOUT
        } else {
            KNOWN_TIMEOUT
        };
        let (began, mut outcome) = self.begin(address);
        let ended = timeout_at(began + limit, outcome.wait_for(Option::is_some)).await;
        let result = ended.ok().and_then(|ended| ended.ok()?.clone());
        match result.unwrap_or_else(|| Err("the DNS server does not respond".into())) {
            Err(_) if !last.is_empty() => Ok(last),
            result => result.map_err(|error| format!("cannot resolve {address}: {error}")),
        }
    }

    /// The addresses of `HOST:PORT` as far as they are known without a lookup.
    #[must_use]
    pub fn last_result(&self, address: &str) -> Vec<SocketAddr> {
        match address.parse() {
            Ok(literal) => vec![literal],
            Err(_) => locked(&self.0.known)
                .get(address)
                .cloned()
                .unwrap_or_default(),
        }
    }

    /// Forgets the names that `is_used` rejects.
    pub fn retain(&self, is_used: impl Fn(&str) -> bool) {
        locked(&self.0.known).retain(|address, _| is_used(address));
    }

    fn begin(&self, address: &str) -> (Instant, watch::Receiver<Outcome>) {
        let mut pending = locked(&self.0.pending);
        if let Some(running) = pending.get(address) {
            return running.clone();
        }
        let (sender, receiver) = watch::channel(None);
        let (shared, name) = (self.0.clone(), address.to_owned());
        // Not on Tokio's threads, which the daemon waits for when it exits.
        let thread = std::thread::Builder::new().name("resolver".into());
        let running = (Instant::now(), receiver);
        if thread.spawn(move || shared.look_up(&name, &sender)).is_ok() {
            pending.insert(address.into(), running.clone());
        }
        running
    }
}

impl Shared {
    fn look_up(&self, address: &str, outcome: &watch::Sender<Outcome>) {
        let result = (self.lookup)(address).map_err(|error| error.to_string());
        let has_changed = result.as_ref().is_ok_and(|found| {
            // Servers rotate the order.
            let is_same = |old: Vec<SocketAddr>| {
                old.len() == found.len() && found.iter().all(|one| old.contains(one))
            };
            !locked(&self.known)
                .insert(address.into(), found.clone())
                .is_some_and(is_same)
        });
        locked(&self.pending).remove(address);
        outcome.send_replace(Some(result));
        if let Some(file) = self.file.as_ref().filter(|_| has_changed)
            && let Err(error) = self.store(&locked(file))
        {
            tracing::warn!(%error, "cannot store the addresses of the nodes' names");
        }
    }

    fn store(&self, file: &Path) -> io::Result<()> {
        let bytes = serde_json::to_vec_pretty(&*locked(&self.known))?;
        let (directory, name) = file
            .parent()
            .zip(file.file_name())
            .ok_or(io::ErrorKind::InvalidInput)?;
        atomic_file::replace_in(&File::open(directory)?, name, &bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};
    use std::sync::mpsc;

    use super::*;

    fn at(host: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([192, 0, 2, host], 7400))]
    }

    #[tokio::test]
    async fn a_name_follows_its_record_and_outlives_its_server_and_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (file, record) = (
            dir.path().join("addresses.json"),
            Arc::new(AtomicU8::new(1)),
        );
        let served = record.clone();
        let lookup = move |_: &str| match served.load(Ordering::Relaxed) {
            0 => Err(io::Error::other("no such name")),
            host => Ok(at(host)),
        };
        let resolver = Resolver::with_lookup(Some(file.clone()), Box::new(lookup));
        assert_eq!(resolver.resolve("a:7400").await, Ok(at(1)));
        record.store(2, Ordering::Relaxed);
        let deadline = Instant::now() + Duration::from_secs(60);
        while Resolver::new(Some(file.clone())).last_result("a:7400") != at(2) {
            assert!(Instant::now() < deadline, "the new address is not stored");
            resolver.resolve("a:7400").await.unwrap();
        }
        record.store(0, Ordering::Relaxed);
        assert_eq!(resolver.resolve("a:7400").await, Ok(at(2)));
        assert!(resolver.resolve("b:7400").await.is_err());

        let (_release, held) = mpsc::channel::<()>();
        let held = Mutex::new(held);
        let hangs = move |_: &str| Err(io::Error::other(locked(&held).recv().unwrap_err()));
        let restarted = Resolver::with_lookup(Some(file), Box::new(hangs));
        for _ in 0..2 {
            assert_eq!(restarted.resolve("a:7400").await, Ok(at(2)));
        }
        assert_eq!(locked(&restarted.0.pending).len(), 1);
    }
}
