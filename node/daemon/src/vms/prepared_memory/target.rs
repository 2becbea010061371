//! Receives copies of memory, and retains them for as long as the log names them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::state::{State, prepare_drain};
use godwit_guest::guest_process::retained_memory;
use godwit_proto::cluster::{MemoryCopy, PreparationChange, PreparedMemory as Logged};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, NodeId};
use godwit_proto::peer::PeerResponse;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::{PreparedMemory, REPORT_TIMEOUT};
use crate::host::poll::next_poll;
use crate::threads::{locked, run_blocking};
use crate::vms::migrations;

const POLL: Duration = Duration::from_secs(1);
/// How long this node's state may lag behind the source's.
const LEARN_TIMEOUT: Duration = Duration::from_secs(3);

impl PreparedMemory {
    /// Starts a process that receives `copy` from `source`, and responds with its address and token.
    ///
    /// # Errors
    /// The log asks for no such copy, or this host cannot take it.
    pub(crate) async fn receive(
        self: &Arc<Self>,
        source: NodeId,
        copy: MemoryCopy,
    ) -> Result<PeerResponse, CodedError> {
        let planned = |state: &State| {
            let preparation = state.preparation(source)?;
            let vm = preparation.vm(copy.guest)?;
            // A keeper ends after this time even without a daemon.
            let expires = preparation.expires.as_millis();
            let left = Duration::from_millis(expires.saturating_sub(state.now().as_millis()));
            let is_current = state.guest(copy.guest)?.ownership.highest == copy.epoch;
            let stand_in = migrations::stand_in(state, copy.guest)?;
            (vm.target == Some(self.me) && is_current).then_some((
                stand_in,
                vm.memory.is_some(),
                left,
            ))
        };
        self.log
            .learn(LEARN_TIMEOUT, |state| planned(state).is_some())
            .await;
        let ((launch, moves), is_refresh, left) =
            self.log.with_state(planned).ok_or_else(|| {
                CodedError::new(
                    ErrorCode::NotFound,
                    "no drain of that VM is prepared for this node",
                )
            })?;
        if !is_refresh {
            retained_memory::check_capacity(launch.machine.memory_bytes)?;
        }
        let (this, guests, runtime) = (self.clone(), self.guests.clone(), Handle::current());
        let received = move |id, memory: File| {
            // The ID in the offer is only the source's claim.
            if id != copy.id {
                return tracing::warn!(%id, "ignoring a copy of memory with an unexpected ID");
            }
            match this.retain(id, &memory, left + REPORT_TIMEOUT) {
                Ok(()) => drop(runtime.spawn(async move {
                    this.report(source, PreparationChange::MemoryCopied(this.me, copy))
                        .await;
                })),
                Err(error) => {
                    tracing::warn!(%error, "cannot retain the memory of a VM for a prepared drain");
                }
            }
        };
        let (address, token) =
            run_blocking(move || guests.await_memory(launch, moves, received)).await??;
        Ok(PeerResponse::Awaiting { address, token })
    }

    fn retain(&self, id: MigrationId, memory: &File, lifetime: Duration) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        // Otherwise the source could name the memory that another VM has left here.
        if retained_memory::exists(id) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        locked(&self.recent).insert(id, Instant::now());
        File::create(self.dir.join(id.to_string()))?;
        retained_memory::start(memory, id, lifetime)
    }

    /// Releases the copies that the log no longer names, and reports those that are gone, as long as the daemon runs.
    pub(crate) async fn watch(self: Arc<Self>) {
        // An earlier daemon may have left some.
        let mut may_retain = true;
        loop {
            next_poll(POLL).await;
            may_retain |= !locked(&self.recent).is_empty();
            if !may_retain && self.log.with_state(|state| self.logged(state).is_empty()) {
                continue;
            }
            let this = self.clone();
            let found = run_blocking(move || this.markers())
                .await
                .unwrap_or_default();
            // An outdated state could lack a copy that is needed.
            let is_needed = self.log.with_state(|state| self.logged(state));
            if found
                .iter()
                .any(|id| is_needed.iter().all(|(_, one)| one.copy.id != *id))
                && !self.membership.was_removed()
                && self.log.linearize().await.is_err()
            {
                continue;
            }
            may_retain = !found.is_empty();
            let (this, logged) = (
                self.clone(),
                self.log.with_state(|state| self.logged(state)),
            );
            let lost = run_blocking(move || this.compare(&found, logged)).await;
            for (source, copy) in lost.unwrap_or_default() {
                self.report(source, PreparationChange::MemoryLost(self.me, copy))
                    .await;
            }
        }
    }

    /// The copies that this node has according to the log, with their sources.
    fn logged(&self, state: &State) -> Vec<(NodeId, Logged)> {
        // The log of a removed node ends before its removal.
        if self.membership.was_removed() {
            return Vec::new();
        }
        let all = state.preparations().flat_map(|(source, found)| {
            let own = found.vms.iter().filter(|vm| vm.target == Some(self.me));
            own.filter_map(move |vm| Some((source, vm.memory?)))
        });
        all.collect()
    }

    fn markers(&self) -> BTreeSet<MigrationId> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        ids.collect()
    }

    /// Releases what is `found` but not `logged`, and returns what is logged but gone.
    fn compare(
        &self,
        found: &BTreeSet<MigrationId>,
        logged: Vec<(NodeId, Logged)>,
    ) -> Vec<(NodeId, MemoryCopy)> {
        let is_logged = |id: &MigrationId| logged.iter().any(|(_, one)| one.copy.id == *id);
        let mut recent = locked(&self.recent);
        recent.retain(|id, since| !is_logged(id) && since.elapsed() < 2 * REPORT_TIMEOUT);
        let unneeded = found
            .iter()
            .filter(|id| !is_logged(id) && !recent.contains_key(id));
        let unneeded = Vec::from_iter(unneeded);
        drop(recent);
        for id in unneeded {
            drop(retained_memory::take(*id));
            if let Err(error) = fs::remove_file(self.dir.join(id.to_string())) {
                tracing::debug!(%error, "cannot remove the marker of a copy of memory");
            }
        }
        // The copy that replaces an outdated one takes it from its keeper.
        let lost = logged
            .into_iter()
            .filter(|(_, one)| !one.is_outdated && !retained_memory::exists(one.copy.id));
        lost.map(|(source, one)| (source, one.copy)).collect()
    }

    /// The source repeats a copy that was not reported, and [`Self::watch`] reports a loss again.
    async fn report(&self, source: NodeId, change: PreparationChange) {
        let proposal = self.log.propose_as_node(prepare_drain(source, change));
        if let Ok(Err(error)) = timeout(REPORT_TIMEOUT, proposal).await {
            tracing::debug!(%error, "a report on a copy of memory was not committed");
        }
    }
}
